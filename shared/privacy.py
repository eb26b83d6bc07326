"""Keeps local paths, addresses and secrets out of the files that are made for others.

Publications, models, exports and pages pass their metadata through `anonymize`. File names stay. A hash stands for all
that says where a file is, so that videos of the same name stay apart.
"""

import re
from collections import Counter
from collections.abc import Collection
from typing import Any

from .config import digest
from .files import url_secrets

_VERBATIM = {
    *("caption", "prompt", "negative_prompt", "then"),
    *("licence", "annotator_licences", "allowed"),
    *("clip_id", "embedding", "sketch", "parts"),
}
"""The fields that stay unchanged, even if they look like paths.

`then` has the later prompts of a generated clip, and `allowed` the licences that `curate` accepts.
A `sketch` is in Base64, which has slashes.
"""
_LICENCE = re.compile(r"^licences: | \(licence: ")
"""Matches where a reason or the name of a model goes on to quote a licence, which may be an address."""

_LOCATION = re.compile(r"(?:[\w-]+:)?(?:(?P<scheme>https?|s3|gs|file)://|/(?!/))", re.IGNORECASE)
"""Matches the beginning of an absolute path or an address, which may follow the kind of a dataset."""
_LOCATION_IN_TEXT = re.compile(
    r"""
    https?://\S*[^\s:,;.)'"]
    | (?: (?:s3|gs|file)://(?=[^\s,)]) | (?<![^\s(\[='"`:]) (?:\.\.?|[~*])? /(?=[^\s/]) )
      (?: (?: (?!:\s|://)[^()\n] | \([^()/]*\) )* /(?!/) )?  # the folders, whose names may have spaces
      [^\s:,;()'"`]*
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Matches a path or an address that a message or the name of a model quotes."""


def anonymize(value: Any, known: Collection[str] = ()) -> Any:
    """Returns a copy of a text, or of nested dictionaries and lists, in which each location has its `public_name`.

    Captions and licences stay as they are. Applying it again changes nothing.

    Args:
        known: Paths and addresses that the texts may quote. They are replaced exactly, whatever characters they have.
            The `source` of a dictionary is known throughout that dictionary.
    """
    if isinstance(value, float):  # first, because nearly all values are scores or coordinates
        return value
    if isinstance(value, str):
        return _anonymize_text(value, known)
    if isinstance(value, dict):
        known = (*known, source) if isinstance(source := value.get("source"), str) else known
        items = {
            anonymize(name, known): item if _is_verbatim(name, item) else anonymize(item, known)
            for name, item in value.items()
        }
        return Counter(items) if isinstance(value, Counter) else items
    if isinstance(value, list | tuple):
        return type(value)(anonymize(item, known) for item in value)
    return value


def public_name(location: str) -> str:
    """Returns `HASH/NAME` for an absolute path or an address, and any other text unchanged."""
    if (start := _LOCATION.match(location)) is None:
        return location

    scheme = (start["scheme"] or "file").lower()
    if scheme == "file":
        return _hash_folder(location)

    address = url_secrets.public(location[start.start("scheme") :]).rstrip("/")
    is_link = scheme.startswith("http")
    without_query = re.split(r"[?#;]", address)[0] if is_link else address
    path = without_query.partition("://")[2].partition("/")[2]
    name = path.rpartition("/")[2]
    if is_link and "." not in name:  # a link that does not end with a file's name often ends with its key
        name = ""
    return f"{digest(address, 8)}/{name}".rstrip("/")


def _is_verbatim(name: object, value: object) -> bool:
    return name in _VERBATIM and not isinstance(value, dict)  # the options of the stage `caption` are no caption


def _hash_folder(path: str) -> str:
    folder, _, name = path.rstrip("/").rpartition("/")
    return f"{digest(folder, 4)}/{name}"


def _anonymize_text(text: str, known: Collection[str]) -> str:
    if "/" not in text:
        return text
    if text in known and _LOCATION.match(text):
        return public_name(text)

    for location in sorted(known, key=len, reverse=True):
        text = text.replace(location, public_name(location))
    end = quote.start() if (quote := _LICENCE.search(text)) else len(text)
    return _LOCATION_IN_TEXT.sub(_replace_match, text[:end]) + text[end:]


def _replace_match(match: re.Match[str]) -> str:
    return public_name(match[0]) if _LOCATION.match(match[0]) else _hash_folder(match[0])
