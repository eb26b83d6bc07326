"""Reads removed.jsonl, in which `worldreel remove` logs videos and clips before it deletes them from a dataset.

Deleting can take hours, and may be interrupted. The readers of the index and of the selection therefore leave out the
logged clips, so that a removal holds from the moment it is logged.
"""

import codecs
import functools
import json
from collections.abc import Callable, Container
from typing import Any

import numpy as np
import pyarrow as pa
from jaxtyping import Bool

from .. import files
from ..errors import InputError
from ..files import url_secrets
from ..output import kinds

COLUMNS = ("clip_id", "num_frames")
"""The columns by which `mark_rows` recognizes a removed clip."""


def removed_uri(dataset_folder: str) -> str:
    return files.join(dataset_folder, "removed.jsonl")


def inherited_uri(dataset_folder: str) -> str:
    """Returns where a published or repaired dataset keeps the log of the dataset that it was made from."""
    return removed_uri(files.join(dataset_folder, kinds.FOLDER))


def _find_logs(dataset_folder: str) -> list[str]:
    return list(filter(files.exists, (removed_uri(dataset_folder), inherited_uri(dataset_folder))))


def read[T](dataset_folder: str, parse: Callable[[dict[str, Any]], T]) -> list[T]:
    """Reads removed.jsonl, a dataset's log of deleted videos and clips, and applies `parse` to each entry.

    Raises InputError for a line that cannot be parsed.
    """
    return [entry for uri in _find_logs(dataset_folder) for entry in _parse_lines(uri, files.read_bytes(uri), parse)]


def _parse_lines[T](uri: str, content: bytes, parse: Callable[[dict[str, Any]], T]) -> list[T]:
    lines = content.removeprefix(codecs.BOM_UTF8).splitlines()
    removals = []
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                removals.append(parse(json.loads(line)))
        except ValueError, TypeError, AttributeError, KeyError:
            raise InputError(
                f"{uri}, line {number}: is damaged. Restore the line, or delete it and repeat its `worldreel remove`."
            ) from None
    return removals


def clip_ids(dataset_folder: str) -> set[str]:
    """Returns the IDs of all removed clips, including the clips of removed videos."""
    return set().union(*(_parse_clip_ids(uri, files.read_bytes(uri)) for uri in _find_logs(dataset_folder)))


@functools.lru_cache(maxsize=1)  # a command reads the index and the selection several times
def _parse_clip_ids(uri: str, content: bytes) -> frozenset[str]:
    ids_per_removal = _parse_lines(uri, content, lambda removal: [removal.get("clip"), *removal.get("clips", ())])
    return frozenset(clip_id for ids in ids_per_removal for clip_id in ids if clip_id)


def videos(dataset_folder: str) -> set[str]:
    """Returns the paths of the videos that were removed, or that a removed clip came from."""
    return set(read(dataset_folder, lambda removal: url_secrets.public(removal["video"])))


def mark_rows(rows: pa.Table | pa.RecordBatch, removed_ids: Container[str]) -> Bool[np.ndarray, " N"]:
    """Marks the rows of removed clips in an index or a selection, which must have the `COLUMNS`.

    A row without frames is never marked. It reports a video that could not be read, and its ID comes from the path
    alone, where the user may since have put another file.
    """
    clips = zip(rows["clip_id"].to_pylist(), rows["num_frames"].to_pylist())
    return np.array([clip_id in removed_ids and bool(num_frames) for clip_id, num_frames in clips], bool)
