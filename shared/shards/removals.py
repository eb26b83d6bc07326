"""Reads removed.jsonl, in which `worldreel remove` records the videos and clips that it has deleted from a dataset folder."""

import json
from collections.abc import Callable
from typing import Any, TypeVar

from .. import files
from ..errors import InputError
from ..files import url_secrets

T = TypeVar("T")


def removed_uri(out: str) -> str:
    return files.join(out, "removed.jsonl")


def read(out: str, parse: Callable[[dict[str, Any]], T]) -> list[T]:
    """Returns what `parse` makes of each removal. Raises InputError for a line that it cannot parse."""
    uri = removed_uri(out)
    lines = files.read_bytes(uri).splitlines() if files.exists(uri) else []
    removals = []
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                removals.append(parse(json.loads(line)))
        except (ValueError, TypeError, AttributeError, KeyError):
            raise InputError(
                f"{uri}, line {number}: is damaged. Restore the line, or delete it and repeat its `worldreel remove`."
            ) from None
    return removals


def clip_ids(out: str) -> set[str]:
    """Returns the IDs of all removed clips, including the clips of removed videos."""
    of_removals = read(out, lambda removal: [removal.get("clip"), *removal.get("clips", ())])
    return {clip_id for ids in of_removals for clip_id in ids if clip_id}


def videos(out: str) -> set[str]:
    """Returns the paths of the videos that were removed, or that a removed clip came from."""
    return set(read(out, lambda removal: url_secrets.public(removal["video"])))
