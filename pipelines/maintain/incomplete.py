"""Handles incomplete shards, which have lost their tar or their index.

The shard's batch of videos is labeled again only if all of them can be read, and the remaining file stays until that
has succeeded. Otherwise nothing changes, because the missing file may return.
"""

import contextlib
import itertools
import logging
from collections.abc import Collection, Iterable, Iterator

from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.process import terminal
from ...shared.process.terminal import number
from ...shared.shards.row_types import IndexRow
from ..dataset.tars import batch_key
from ..sources import stamping
from .edit import DatasetEdit, with_replaced
from .hashes import VideoHashCache
from .moves import Pairs
from .stored import EVERY_ROW, DatasetContents, StoredRow, StoredVideo

log = logging.getLogger(__name__)


def find_unreadable(stored: DatasetContents) -> dict[int, list[StoredVideo]]:
    """Finds the source videos that are needed to rebuild broken shards, but cannot be read.

    A shard is broken if its tar or index file is missing. Returns a list, possibly empty, for each batch of videos with
    such a shard. A video also counts as unreadable if a label file that was imported with it is gone.
    """
    unreadable_by_batch: dict[int, list[StoredVideo]] = {
        batch: [] for batch in stored.by_batch if stored.find_incomplete(batch)
    }
    if not unreadable_by_batch:
        return {}

    videos = (video for video in stored.videos() if video.batch in unreadable_by_batch)
    for video, _ in find_unreadable_inputs(video for video in videos if video.entry.is_change_tracked):
        unreadable_by_batch[video.batch].append(video)
    return unreadable_by_batch


def find_unreadable_inputs(videos: Iterable[StoredVideo]) -> Iterator[tuple[StoredVideo, str]]:
    """Yields each video whose file or imported label file can no longer be read, with the URI of that file."""
    reader = stamps.Reader()
    label_stamper = stamping.Stamper()
    for group in itertools.batched(videos, 1000, strict=False):
        entries = [video.entry for video in group]
        video_stamps = reader.read([entry.signed or entry.uri for entry in entries])
        for video, stamp, label_stamps in zip(group, video_stamps, label_stamper.read_labels(entries)):
            if stamp in (stamps.ABSENT, stamps.UNREACHABLE):
                yield video, video.entry.uri
            elif lost_file := stamping.find_lost_file(video.entry.label_uris, video.entry.label_stamps, label_stamps):
                yield video, lost_file


def refuse_overwriting(stored: DatasetContents, others: Pairs, changed: Pairs, hashes: VideoHashCache) -> None:
    """Raises InputError if an incomplete shard would be rebuilt from a video that has changed since.

    `changed` are the videos that are known to have other bytes. Of the `others`, only such a shard may tell.
    """
    for video, entry in (others | changed).items():
        if entry.stamp == video.entry.stamp or not stored.find_incomplete(video.batch):
            continue
        labeled_hashes = _read_source_hashes(stored, video)
        if (labeled_hashes and hashes.read(entry) not in labeled_hashes) or (video in changed and stored.clips(video)):
            raise InputError(
                f"{stored.find_missing_file(video.batch)}: is missing, and cannot be made again because "
                f"{files.printable(entry.uri)} has changed. Restore either file, or give up the earlier clips of "
                "all changed videos with `--changed replace`."
            )


def schedule_relabeling(stored: DatasetContents, edit: DatasetEdit, located: Collection[str]) -> list[int]:
    """Schedules broken shards (tar or index file missing) to be rebuilt, by labeling their source videos again.

    Videos are labeled in batches, and a shard can be rebuilt only if all videos of its batch are available. `located`
    names videos that are available although their stored path is unreadable, for example because they were moved.

    Returns:
        The numbers of the batches that cannot be rebuilt, which are left as they are.

    Raises:
        InputError: If such a batch is only partly labeled. It cannot be resumed without knowing its stored clips.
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
    """Checks whether there are incomplete shards, and only the absence of these videos prevents rebuilding them."""
    video_uris = {video.entry.uri for video in videos}
    blockers = [{video.entry.uri for video in unreadable} for unreadable in find_unreadable(stored).values()]
    return bool(blockers) and all(uris and uris <= video_uris for uris in blockers)


def drop_videos(stored: DatasetContents, edit: DatasetEdit, videos: Collection[StoredVideo]) -> list[IndexRow]:
    """Removes these videos' clips from broken shards (tar or index file missing), and returns the clips' metadata.

    Other videos in those shards are scheduled for relabeling. Raises InputError if a tar whose index is missing also
    holds other videos' clips, because rewriting it would lose their metadata.
    """
    sources = {files.printable(video.entry.uri) for video in videos}
    dropped = []
    for batch in stored.by_batch:
        for key in stored.find_incomplete(batch):
            result = stored.target.results[key]
            index, tar = map(stored.target.uri, result.files)
            rows = _read_remaining_rows(index, tar)
            rows_to_drop = [row | {"tar": key} for row in rows if row["source"] in sources]
            if files.exists(tar) and 0 < len(rows_to_drop) < len(rows):
                raise InputError(
                    f"{index}: is missing, and its tar also holds {number(len(rows) - len(rows_to_drop), 'clip')} of "
                    "other videos, so nothing was removed. Restore this index. "
                    "If it is lost for good, move the tar out of the folder and repeat this command; "
                    "`worldreel annotate` then labels the other videos again."
                )

            edit.results[key] = with_replaced(result, [EVERY_ROW]) if rows else None
            _reopen(stored, edit, batch)
            dropped += rows_to_drop

    edit.drop_rows(dropped)
    return dropped


def _read_source_hashes(stored: DatasetContents, video: StoredVideo) -> set[str]:
    """Returns the hashes that a video had when its clips in incomplete shards were labeled, if they are known."""
    clips = (row for key in stored.find_incomplete(video.batch) for row in _read_remaining_clips(stored, key))
    source = files.printable(video.entry.uri)
    return {sha256 for row in clips if row["source"] == source and (sha256 := row.get("source_sha256"))}


def _read_remaining_clips(stored: DatasetContents, key: str) -> list[IndexRow]:
    try:
        rows = _read_remaining_rows(*map(stored.target.uri, stored.target.results[key].files))
    except InputError:  # a damaged file holds nothing to keep
        return []
    return [row for row in rows if row["status"] == "annotated"]


def _read_remaining_rows(index: str, tar: str) -> list[IndexRow]:
    """The rows of an incomplete shard, from whichever of its two files is left."""
    if not files.exists(index) and not files.exists(tar):
        return []
    table = shards.read_stored_index(tar, ["clip_id", "status", "source", "source_sha256"])
    return table.to_pylist()


def drop_replaced(stored: DatasetContents, edit: DatasetEdit, batch: int, new_rows: list[StoredRow]) -> None:
    """Removes broken shards (tar or index file missing) from a dataset, once their videos have been labeled again.

    `new_rows` describes the new clips. Raises InputError if labeling failures have left fewer new clips than the old
    tars still hold.
    """
    keys = [key for key in stored.find_incomplete(batch) if stored.is_replaced_whole(key)]
    failures = [row["reason"] if row["status"] == "failed" else row["unused"] for row in new_rows]
    num_new = sum(row["status"] == "annotated" for row in new_rows)
    if keys and any(failures) and num_new < sum(_count_clips(stored, key) for key in keys):
        problem = f"its clips could not be labeled again ({next(filter(None, failures))}), so its tar is kept"
        advice = "Restore this index, or add `--retry failed` to try again."
        raise InputError(f"{stored.find_missing_file(batch)}: is missing, and {problem}. {advice}")

    new_ids = {row["clip_id"] for row in new_rows}
    for key in keys:
        for row in _read_remaining_clips(stored, key):
            if row["clip_id"] not in new_ids:
                edit.retire(row | {"tar": key}, "relabeled")
    edit.results |= dict.fromkeys(keys)


def _count_clips(stored: DatasetContents, key: str) -> int:
    tar = stored.target.uri(stored.target.results[key].files[1])
    with contextlib.suppress(InputError):  # a damaged tar holds nothing to keep
        if files.exists(tar):
            return len(shards.read_stored_index(tar, ["clip_id"]))
    return 0


def _reopen(stored: DatasetContents, edit: DatasetEdit, batch: int) -> None:
    edit.results |= dict.fromkeys(map(batch_key, stored.names(batch)))


def _warn(stored: DatasetContents, batches: list[int], effect: str) -> None:
    num_tars = sum(len(stored.find_incomplete(batch)) for batch in batches)
    problem = (
        f"lacks the tar or the index of {number(num_tars, 'shard')}, such as {stored.find_missing_file(batches[0])}"
    )
    log.warning(terminal.plain(f"{stored.out}: {problem}. {effect}"))
