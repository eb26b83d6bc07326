"""Reports the shards that are missing from a partial copy of a dataset. Readers use the shards that are present."""

import functools
import logging
from collections.abc import Mapping

from .. import files
from ..errors import InputError
from ..process import terminal
from ..process.terminal import number
from .current import ShardListing, folder_of, list_shards
from .index_file import read_table

log = logging.getLogger(__name__)


def warn_of_missing_files(listing: ShardListing, selected: Mapping[str, int] | None = None) -> None:
    """Warns if a dataset folder lacks some of its tars or indexes. Raises InputError if all tars are missing.

    `selected` maps the name of each missing shard to its number of clips in selection.parquet.
    """
    if message := describe(listing, selected):
        if not listing.present:
            raise InputError(message)
        warn_once(message)

    if unindexed := [name for name, shard in listing.present.items() if not shard.has_index]:
        warn_once(
            f"{listing.folder}: lacks the index of {number(len(unindexed), 'tar')}, such as {unindexed[0]}.parquet. "
            "Their clips can be read, but without embeddings or later changes to their captions and splits. Copy the "
            "missing .parquet files too, and the files selection.* to keep the splits and the decisions of `curate`."
        )


def describe(listing: ShardListing, selected: Mapping[str, int] | None = None) -> str:
    """Returns a message that says how many shards and clips a dataset folder lacks, or "" if no tar is missing.

    `selected` maps the names of missing shards to their numbers of clips in selection.parquet. The clips of other
    missing shards are counted from their indexes, where those exist.
    """
    selected = selected or {}
    missing_names = sorted({*listing.absent, *selected})
    if not missing_names:
        return ""

    indexes = [index for name, index in listing.absent.items() if index and name not in selected]
    clip_counts = [*selected.values(), *files.for_each(_count_clips, indexes)]

    at_least = "" if len(clip_counts) == len(missing_names) else "at least "
    clips = f" with {at_least}{number(sum(clip_counts), 'clip')}" if clip_counts else ""
    shards = f"{len(missing_names)} of {number(len(missing_names) + len(listing.present), 'shard')}{clips}"
    effect = "Only the other shards are used" if listing.present else "No clip can be read"
    return (
        f"{listing.folder}: lacks {shards}, such as {missing_names[0]}.tar. "
        f"{effect} until you fetch or restore the missing tars."
    )


def is_partial(shards_uri: files.Uri) -> bool:
    """Checks whether a dataset lacks tars or indexes, in which case a missing clip need not have been removed."""
    return bool(_list_missing_files(list_shards(folder_of(shards_uri))))


def check_whole(listing: ShardListing) -> None:
    """Raises InputError if a dataset lacks a tar or an index. Commands that change shards need all of them."""
    if lacking := _list_missing_files(listing):
        raise InputError(
            f"{listing.folder}: lacks files of {number(len(lacking), 'shard')}, such as {lacking[0]}, and this command "
            "needs all shards; fetch or restore them, or repeat the command that wrote the folder"
        )


def _list_missing_files(listing: ShardListing) -> list[str]:
    """Returns the name of one missing file for each incomplete shard."""
    indexes = [f"{name}.parquet" for name, shard in listing.present.items() if not shard.has_index]
    return [*(f"{name}.tar" for name in listing.absent), *indexes]


def _count_clips(index: str) -> int:
    return read_table(index, ["status"])["status"].to_pylist().count("annotated")


@functools.lru_cache(maxsize=16)
def warn_once(sentence: str) -> None:
    """Logs a warning only once, although a command lists its shards several times."""
    log.warning(terminal.plain(sentence))
