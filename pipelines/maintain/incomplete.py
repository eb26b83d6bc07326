"""Decides what becomes of a tar that lacks one of its two files: the tar itself, or its index.

Its batch is labeled again only if all its videos can be read, and what is left of the tar stays until the new clips are sound.
Otherwise the batch stays as it is, because the missing file may return.
"""

import contextlib
import logging
from collections.abc import Collection

from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.files import stamps, url_secrets
from ...shared.process import terminal
from ...shared.process.terminal import number
from ...shared.shards.row_types import IndexRow
from ..engine.tars import batch_key
from ..sources.imports import stamping
from .edit import Edit, with_replaced
from .stored import EVERY_ROW, DatasetContents, StoredRow, StoredVideo

log = logging.getLogger(__name__)


def find_unreadable(stored: DatasetContents) -> dict[int, list[StoredVideo]]:
    """For each batch with an incomplete tar, the videos that cannot be read at their recorded places."""
    found: dict[int, list[StoredVideo]] = {batch: [] for batch in stored.by_batch if stored.find_incomplete(batch)}
    if not found:
        return {}
    videos = [video for video in stored.videos() if video.batch in found and video.entry.followed]
    uris = [video.entry.signed or video.entry.uri for video in videos]
    all_label_stamps = stamping.LabelStamper().read([video.entry for video in videos])
    for video, stamp, label_stamps in zip(videos, stamps.Reader().read(uris), all_label_stamps):
        lost_label_file = stamping.find_lost_file(video.entry.label_uris, video.entry.label_stamps, label_stamps)
        if lost_label_file or stamp in (stamps.ABSENT, stamps.UNREACHABLE):
            found[video.batch].append(video)
    return found


def label_again(stored: DatasetContents, edit: Edit, located: Collection[str]) -> list[int]:
    """Reopens each batch with an incomplete tar whose videos are all there, and returns the other such batches.

    `located` has the keys of videos that the source has elsewhere. Raises InputError for a batch that is unfinished and lacks
    a video: it cannot stay as it is, and its clips in the incomplete tar are not known.
    """
    reopened = []
    kept = []
    for batch, unreadable in find_unreadable(stored).items():
        if all(video.entry.key in located for video in unreadable):
            reopened.append(batch)
            for key in stored.find_incomplete(batch):
                edit.results[key] = with_replaced(stored.target.results[key], [EVERY_ROW])
            _reopen(stored, edit, batch)
        elif stored.is_finished(stored.names(batch)[0]):
            kept.append(batch)
        else:
            raise InputError(stored.describe_incomplete(batch))
    if reopened:
        _warn(stored, reopened, "Their videos will be labeled again.")
    if kept:
        _warn(stored, kept, "Some of their videos are missing too. Restore the files, or the videos to label again.")
    return kept


def is_blocked_by(stored: DatasetContents, videos: Collection[StoredVideo]) -> bool:
    """Whether there are incomplete tars, and only the absence of these videos keeps them from being labeled again."""
    places = {video.entry.uri for video in videos}
    blockers = [{video.entry.uri for video in unreadable} for unreadable in find_unreadable(stored).values()]
    return bool(blockers) and all(uris and uris <= places for uris in blockers)


def drop_videos(stored: DatasetContents, edit: Edit, videos: Collection[StoredVideo]) -> list[IndexRow]:
    """Drops the rows of these videos from all incomplete tars, and returns those rows.

    The rows of other videos stay until `annotate` has labeled them again. Raises InputError if a tar without an index has
    clips of other videos, because rewriting the tar would lose what only the index knows about them.
    """
    sources = {files.printable(video.entry.uri) for video in videos}
    dropped = []
    for batch in stored.by_batch:
        for key in stored.find_incomplete(batch):
            result = stored.target.results[key]
            index, tar = map(stored.target.uri, result.files)
            rows = _read_remaining_rows(index, tar)
            of_videos = [row | {"tar": key} for row in rows if url_secrets.public(row["source"]) in sources]
            if files.exists(tar) and 0 < len(of_videos) < len(rows):
                raise InputError(
                    f"{index}: is missing, and its tar also holds {number(len(rows) - len(of_videos), 'clip')} of other "
                    "videos, so nothing was removed. Restore this index. If it is lost for good, move the tar out of the "
                    "folder and repeat this command; `worldreel annotate` then labels the other videos again."
                )
            edit.results[key] = with_replaced(result, [EVERY_ROW]) if rows else None
            _reopen(stored, edit, batch)
            dropped += of_videos
    edit.drop_rows(dropped)
    return dropped


def _read_remaining_rows(index: str, tar: str) -> list[IndexRow]:
    """The rows of an incomplete shard, from whichever of its two files is left."""
    if not files.exists(index) and not files.exists(tar):
        return []
    (table,) = shards.iter_index(tar, ["clip_id", "status", "source"])
    return table.to_pylist()


def drop_replaced(stored: DatasetContents, edit: Edit, batch: int, new: list[StoredRow]) -> None:
    """Drops the incomplete tars of a batch that was labeled again into the rows `new`.

    Raises InputError if trouble has left fewer clips than those tars still hold.
    """
    keys = [key for key in stored.find_incomplete(batch) if stored.is_replaced_whole(key)]
    troubles = [row["reason"] if row["status"] == "failed" else row["unused"] for row in new]
    num_new = sum(row["status"] == "annotated" for row in new)
    if keys and any(troubles) and num_new < sum(_count_clips(stored, key) for key in keys):
        found = f"its clips could not be labeled again ({next(filter(None, troubles))}), so its tar is kept"
        advice = "Restore this index, or add `--retry failed` to try again."
        raise InputError(f"{stored.find_missing_file(batch)}: is missing, and {found}. {advice}")
    edit.results |= dict.fromkeys(keys)


def _count_clips(stored: DatasetContents, key: str) -> int:
    tar = stored.target.uri(stored.target.results[key].files[1])
    with contextlib.suppress(InputError):  # a damaged tar holds nothing to keep
        if files.exists(tar):
            return sum(map(len, shards.iter_index(tar, ["clip_id"])))
    return 0


def _reopen(stored: DatasetContents, edit: Edit, batch: int) -> None:
    edit.results |= dict.fromkeys(map(batch_key, stored.names(batch)))


def _warn(stored: DatasetContents, batches: list[int], effect: str) -> None:
    num_tars = sum(len(stored.find_incomplete(batch)) for batch in batches)
    found = f"lacks the tar or the index of {number(num_tars, 'shard')}, such as {stored.find_missing_file(batches[0])}"
    log.warning(terminal.plain(f"{stored.out}: {found}. {effect}"))
