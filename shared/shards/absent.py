"""Says what a partial copy of a folder lacks. A part of a dataset is a dataset: readers use the shards that are there."""

import functools
import logging
from collections.abc import Mapping

from .. import files
from ..errors import InputError
from ..process import terminal
from ..process.terminal import number
from .current import Listing, folder_of, list_shards
from .index_file import read_table

log = logging.getLogger(__name__)


def announce(listing: Listing, selected: Mapping[str, int] | None = None) -> None:
    """Warns of the shards that are absent or have no index. Raises InputError if all are absent.

    `selected` counts the clips that a selection has in absent shards, by the shard's name.
    """
    if sentence := describe(listing, selected):
        if not listing.present:
            raise InputError(sentence)
        _warn_once(sentence)
    if lone := [name for name, shard in listing.present.items() if not shard.has_index]:
        _warn_once(
            f"{listing.folder}: lacks the index of {number(len(lone), 'tar')}, such as {lone[0]}.parquet. Their clips can be "
            "read, but without embeddings or later changes to their captions and splits. Copy the missing .parquet files too, "
            "and the files selection.* to keep the splits and the decisions of `curate`."
        )


def describe(listing: Listing, selected: Mapping[str, int] | None = None) -> str:
    """A sentence that counts the absent shards, and their clips as far as they are known; empty if none is absent."""
    selected = selected or {}
    names = sorted({*listing.absent, *selected})
    if not names:
        return ""
    indexes = [index for name, index in listing.absent.items() if index and name not in selected]
    counts = [*selected.values(), *files.for_each(_count_clips, indexes)]
    at_least = "" if len(counts) == len(names) else "at least "
    clips = f" with {at_least}{number(sum(counts), 'clip')}" if counts else ""
    shards = f"{len(names)} of {number(len(names) + len(listing.present), 'shard')}{clips}"
    effect = "Only the other shards are used" if listing.present else "No clip can be read"
    return f"{listing.folder}: lacks {shards}, such as {names[0]}.tar. {effect} until you fetch or restore the missing tars."


def is_partial(shards_uri: files.Uri) -> bool:
    """Whether the folder may be a part of a larger one. A clip that it lacks then need not have been removed."""
    return bool(_lacking(list_shards(folder_of(shards_uri))))


def check_whole(listing: Listing) -> None:
    """For commands that change shards: raises InputError if a tar or an index is absent."""
    if lacking := _lacking(listing):
        raise InputError(
            f"{listing.folder}: lacks files of {number(len(lacking), 'shard')}, such as {lacking[0]}, and this command "
            "needs all shards; fetch or restore them, or repeat the command that wrote the folder"
        )


def _lacking(listing: Listing) -> list[str]:
    """One absent file of each shard that is not whole."""
    indexes = [f"{name}.parquet" for name, shard in listing.present.items() if not shard.has_index]
    return [*(f"{name}.tar" for name in listing.absent), *indexes]


def _count_clips(index: str) -> int:
    return read_table(index, ["status"])["status"].to_pylist().count("annotated")


@functools.lru_cache(maxsize=16)
def _warn_once(sentence: str) -> None:
    """A command lists its shards several times."""
    log.warning(terminal.plain(sentence))
