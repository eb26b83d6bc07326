"""Decides what becomes of a tar that lacks one of its two files: the tar itself, or its index.

Its batch is labeled again only if all its videos can be read, and what is left of the tar stays until the new clips are sound.
Otherwise the batch stays as it is, because the missing file may return.
"""

import contextlib
import logging
from collections.abc import Collection

from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.process import terminal
from ...shared.process.terminal import number
from ..engine.shard import Row
from ..engine.tars import shard_key
from .edit import Edit, with_replaced
from .stored import EVERY_ROW, Recorded, Stored

log = logging.getLogger(__name__)


def find_unreadable(stored: Stored) -> dict[int, list[Recorded]]:
    """For each batch with an incomplete tar, the videos that cannot be read at their recorded places."""
    found: dict[int, list[Recorded]] = {shard: [] for shard in stored.by_shard if stored.find_incomplete(shard)}
    if not found:
        return {}
    videos = [video for video in stored.videos() if video.shard in found and video.entry.followed]
    uris = [video.entry.signed or video.entry.uri for video in videos]
    for video, stamp in zip(videos, stamps.Reader().read(uris)):
        if stamp in (stamps.ABSENT, stamps.UNREACHABLE):
            found[video.shard].append(video)
    return found


def label_again(stored: Stored, edit: Edit, located: Collection[str]) -> list[int]:
    """Reopens each batch with an incomplete tar whose videos are all there, and returns the other such batches.

    `located` has the keys of videos that the source has elsewhere. Raises InputError for a batch that is unfinished and lacks
    a video: it cannot stay as it is, and its clips in the incomplete tar are not known.
    """
    reopened = []
    kept = []
    for shard, unreadable in find_unreadable(stored).items():
        if all(video.entry.key in located for video in unreadable):
            reopened.append(shard)
            for key in stored.find_incomplete(shard):
                edit.results[key] = with_replaced(stored.target.results[key], [EVERY_ROW])
            _reopen(stored, edit, shard)
        elif stored.is_finished(stored.names(shard)[0]):
            kept.append(shard)
        else:
            raise InputError(stored.describe_incomplete(shard))
    if reopened:
        _warn(stored, reopened, "their clips are labeled again")
    if kept:
        _warn(stored, kept, "they stay as they are until these files or all their videos are back")
    return kept


def give_up(stored: Stored, edit: Edit, removed: Collection[Recorded]) -> bool:
    """For `remove`: drops the incomplete tars, if only the removed videos keep them from being labeled again.

    Returns False, and drops nothing, if one of them has another reason to stay.
    """
    found = find_unreadable(stored)
    places = {video.entry.uri for video in removed}
    for unreadable in found.values():
        if not unreadable or any(video.entry.uri not in places for video in unreadable):
            return False
    for shard in found:
        edit.results |= dict.fromkeys(stored.find_incomplete(shard))
        _reopen(stored, edit, shard)
    return bool(found)


def drop_replaced(stored: Stored, edit: Edit, shard: int, new: list[Row]) -> None:
    """Drops the incomplete tars of a batch that was labeled again into the rows `new`.

    Raises InputError if trouble has left fewer clips than those tars still hold.
    """
    keys = [key for key in stored.find_incomplete(shard) if stored.is_replaced_whole(key)]
    troubles = [row["reason"] if row["status"] == "failed" else row["unused"] for row in new]
    num_new = sum(row["status"] == "annotated" for row in new)
    if keys and any(troubles) and num_new < sum(_count_clips(stored, key) for key in keys):
        found = f"its clips could not be labeled again ({next(filter(None, troubles))}), so its tar is kept"
        advice = "restore the index, or add --retry failed"
        raise InputError(f"{stored.find_missing_file(shard)}: is missing, and {found}; {advice}")
    edit.results |= dict.fromkeys(keys)


def _count_clips(stored: Stored, key: str) -> int:
    tar = stored.target.uri(stored.target.results[key].files[1])
    with contextlib.suppress(InputError):  # a damaged tar holds nothing to keep
        if files.exists(tar):
            return sum(map(len, shards.iter_index(tar, ["clip_id"])))
    return 0


def _reopen(stored: Stored, edit: Edit, shard: int) -> None:
    edit.results |= dict.fromkeys(map(shard_key, stored.names(shard)))


def _warn(stored: Stored, batches: list[int], effect: str) -> None:
    num_tars = sum(len(stored.find_incomplete(shard)) for shard in batches)
    found = f"lacks files of {number(num_tars, 'shard')}, such as {stored.find_missing_file(batches[0])}"
    log.warning(terminal.plain(f"{stored.out}: {found}; {effect}"))
