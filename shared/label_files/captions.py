"""Makes the captions that come with label files and datasets safe to store."""

import re

from .. import limits
from ..errors import InputError


def repair_unicode(text: str) -> str:
    """Replaces with U+FFFD the lone surrogates that JSON and file names can hold, because UTF-8 cannot encode them."""
    return re.sub("[\ud800-\udfff]", "\ufffd", text)


def clean_caption(uri: str, caption: str) -> str:
    """Returns the caption as valid Unicode. Raises InputError, naming the file `uri`, if it is too long."""
    if len(caption) > limits.MAX_CELL:
        raise InputError(
            f"{uri}: has a caption of {len(caption):,} characters, expected {limits.MAX_CELL:,} at most. Shorten it."
        )
    return repair_unicode(caption)
