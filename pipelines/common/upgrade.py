"""Recognizes the pages and Hugging Face cards of earlier releases, which no folder record lists."""

import re

from ...shared import files
from ...shared.errors import InputError
from ...shared.output import Output, RecordEntry

_PAGE = rb'(?s)<!doctype html>\n<html lang="en">.*(<div id="stages" class=|<input id="scrub" type="range")'
_CARD = rb"(?s)---\npretty_name: .* with worldreel\. .*\n(No annotated clip was left out\.|\| left out bec[^#]*\|)\n"
_MODEL_CARD = rb"(?s)(?!.*<!-- worldreel)---\n.* It was trained with worldreel from `.*"


def adopt_page(target: Output, name: str) -> None:
    """Registers a viewer page of an earlier release as worldreel's own file, so that it may be overwritten."""
    if not target.results and files.exists(uri := target.uri(name)) and re.match(_PAGE, files.read_bytes(uri)):
        target.commit({name: RecordEntry(files=[name])})


def is_old_card(content: bytes) -> bool:
    """Whether a README.md is the card of a dataset or a model, as an earlier release wrote it."""
    return any(re.fullmatch(pattern, content) for pattern in (_CARD, _MODEL_CARD))


def check_card(target: Output, name: str) -> None:
    """Raises InputError if the user has replaced or extended a dataset card that an earlier release wrote."""
    uri = target.uri(name)
    if name in target.results and files.exists(uri) and not re.fullmatch(_CARD, files.read_bytes(uri)):
        raise InputError(
            f"{uri}: is not the Hugging Face card that worldreel wrote, and would be replaced; move it away"
        )
