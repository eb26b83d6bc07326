"""Reads removed.jsonl, in which `worldreel remove` logs the videos and clips that it has deleted from a dataset."""

import json
from collections.abc import Callable
from typing import Any, TypeVar

from .. import files
from ..errors import InputError
from ..files import url_secrets

T = TypeVar("T")


def removed_uri(dataset_folder: str) -> str:
    return files.join(dataset_folder, "removed.jsonl")


def read(dataset_folder: str, parse: Callable[[dict[str, Any]], T]) -> list[T]:
    """Reads removed.jsonl, a dataset's log of deleted videos and clips, and applies `parse` to each entry.

    Raises InputError for a line that cannot be parsed.
    """
    uri = removed_uri(dataset_folder)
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


def clip_ids(dataset_folder: str) -> set[str]:
    """Returns the IDs of all removed clips, including the clips of removed videos."""
    ids_per_removal = read(dataset_folder, lambda removal: [removal.get("clip"), *removal.get("clips", ())])
    return {clip_id for ids in ids_per_removal for clip_id in ids if clip_id}


def videos(dataset_folder: str) -> set[str]:
    """Returns the paths of the videos that were removed, or that a removed clip came from."""
    return set(read(dataset_folder, lambda removal: url_secrets.public(removal["video"])))
