"""Looks up the clip IDs that the user's lists, reviews and options name."""

from collections.abc import Iterable

from ...shared import shards


def find_absent(dataset_folder: str, clip_ids: Iterable[str]) -> set[str]:
    """Returns those of these IDs that no index of the dataset has."""
    absent = set(clip_ids)
    for table in shards.iter_index(dataset_folder, ["clip_id"]) if absent else ():
        absent.difference_update(table["clip_id"].to_pylist())
    return absent
