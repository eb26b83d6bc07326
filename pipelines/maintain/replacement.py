"""Replaces rows of a dataset, for `--retry`, `--redo` and changed videos. No clip is deleted before its replacement is sound.

All three take one path. Rows are marked as replaced, and stay current. The scheduler labels their videos into staged tars. Then
`commit` makes those current in one step, and drops the marked rows, except clips whose replacement has failed.
"""

import itertools
import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace

from ...shared import files
from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.output import Output, RecordEntry
from ...shared.process import terminal
from ..engine import tars
from ..engine.batch import failure_files, read_failures, remove_leftovers, video_key
from ..engine.manifest import LabelingSetup, batch_name
from ..sources import Entry
from ..sources.imports import stamping
from . import incomplete
from .edit import Edit, with_replaced
from .stored import DatasetContents, StoredRow, StoredVideo

log = logging.getLogger(__name__)


def begin_retry(target: Output, retry: str) -> None:
    """Marks the rows that failed, and forgets their attempts. With `failed`, videos that were used only in part are cut again."""
    stored = DatasetContents(target)
    edit = Edit(stored)

    def is_retried(reason: str) -> bool:
        return bool(reason) and (retry == "failed" or not reason.startswith("refused"))

    for video in stored.videos():
        rows = [row for row in stored.rows(video) if "tar" in row and not row["is_replaced"]]
        failed = [row for row in rows if row["status"] != "screened" and is_retried(row["reason"])]
        if (failed or retry == "failed") and any(row["unused"] for row in rows):
            failed = rows
        if failed and (gone := _find_irreplaceable(stored, [video])):
            why = "cannot be read, so it is not retried; restore it, or delete its clips with `worldreel remove`"
            log.warning(terminal.plain(f"{gone}: {why}"))
        elif failed:
            edit.mark(failed, is_replaced=True)
            edit.reopen(video.batch)
    for uri in failure_files(target.uri("failures")):
        if is_retried(read_failures(uri)[-1].kind):
            files.remove(uri)
    edit.apply()


def begin_run(target: Output, run: LabelingSetup) -> None:
    """Records the setup in progress. If it is not the manifest's, all current rows count as replaced.

    What was staged under another setup is dropped, and its batches are reopened.
    """
    stored = DatasetContents(target)
    results: dict[str, RecordEntry | None] = {tars.RUN: tars.run_result(run)}
    if stored.run is not None and stored.run.name != run.name:
        for batch, keys in stored.by_batch.items():
            staged = [key for key in keys if not target.results[key].is_current]
            results |= dict.fromkeys(staged)
            if (staged and not stored.is_redo) or any(target.results[key].facts.get("replaced") for key in keys):
                results[tars.batch_key(stored.names(batch)[-1])] = None
        if stored.is_redo:
            results |= {key: None for key in target.results if key.startswith(tars.batch_key(stored.run.name))}
    target.commit(results)


def refuse_losing_clips(target: Output, run: LabelingSetup) -> None:
    """Raises InputError if a video with clips is unreadable, because `--redo` cuts every video again and would lose them."""
    stored = DatasetContents(target)
    for batch, unreadable in incomplete.find_unreadable(stored).items():
        if unreadable:
            raise InputError(stored.describe_incomplete(batch))
    to_cut = (each for each in stored.videos() if not stored.is_finished(batch_name(run.name, each.batch)))
    if gone := _find_irreplaceable(stored, to_cut):
        raise InputError(
            f"{files.printable(gone)}: cannot be read, so --redo would lose its clips; restore it, "
            "or delete its clips with `worldreel remove`"
        )


def commit(target: Output, changed: Mapping[str, Entry]) -> list[str]:
    """Puts the staged tars in place of the marked rows. Call it when all batches are finished.

    `changed` has the new entry of each changed video, by its key. Returns a sentence for each one that keeps its old clips.
    """
    stored = DatasetContents(target)
    troubles = []
    edit = Edit(stored)
    for batch, videos in itertools.groupby(stored.videos(), key=lambda video: video.batch):
        if not stored.is_replacing(batch):
            continue
        staged: list[StoredRow] = []
        for video in videos:
            rows = [row for row in stored.rows(video) if "tar" in row]
            old, new = ([row for row in rows if row["is_replaced"] == side] for side in (True, False))
            staged += (row for row in new if not row["is_current"])
            if video_key(video.entry) in stored.changed and (why := _why_unsound(old, new)):
                edit.cancel_change(video)  # it may be a copy in progress, so the next command looks at it again
                edit.correct(_annotated(old) if stored.is_redo else (), {"reason": f"refused: {why}"})
                advice = "so its old clips are kept; restore the earlier file, or give the new file another name"
                troubles.append(f"{video.entry.uri}: has changed and cannot be labeled ({why}), {advice}")
                continue
            if video_key(video.entry) in stored.changed:
                edit.end_change(video, changed[video.entry.key])
            _replace_rows(edit, old, new)
        for key in stored.by_batch.get(batch, ()):
            edit.results[key] = replace(with_replaced(target.results[key], ()), is_current=True)
        incomplete.drop_replaced(stored, edit, batch, staged)
        if stored.is_redo:
            edit.results[tars.batch_key(stored.names(batch)[-1])] = None
        edit.prepare()
    if stored.is_redo and stored.run is not None:
        edit.run = stored.run
        name = stored.run.name
        remove_leftovers(target.uri("failures"), keep=lambda batch: batch.startswith(name))
    edit.apply()
    return troubles


def _replace_rows(edit: Edit, old: list[StoredRow], new: list[StoredRow]) -> None:
    """Drops the old rows of a video, except clips that are still valid or whose replacement failed. The latter get the reason."""
    by_id = {row["clip_id"]: row for row in new}
    failed = [row for row in new if row["status"] == "failed"]
    for row in old:
        successor = by_id.get(row["clip_id"])
        if row["status"] != "annotated":
            edit.drop_rows([row])
        elif successor and (
            successor["status"] == "failed" or (row["is_valid"] and successor["status"] == "annotated")
        ):
            edit.correct([row], {name: successor[name] for name in ("reason", "unused")})
            edit.drop_rows([successor])
        elif not successor and (failure := next((each for each in failed if _overlap(row, each)), None)):
            edit.correct([row], {"reason": failure["reason"]})  # clips that are cut in another way have other IDs
        else:
            edit.drop_rows([row])


def _why_unsound(old: list[StoredRow], new: list[StoredRow]) -> str:
    """Why the rows of a changed file must not replace those of the earlier one: it gives no clip, or it has lost more frames."""

    def count_frames(rows: list[StoredRow]) -> int:
        return sum(row["last_frame"] - row["first_frame"] + 1 for row in rows if row["first_frame"] is not None)

    damage = next((row["unused"] for row in new if row["unused"]), "")
    if damage and (not any(row["unused"] for row in old) or count_frames(new) < count_frames(old)):
        return damage
    return "" if _annotated(new) else next((row["reason"] for row in new), "it gives no clip")


def _annotated(rows: list[StoredRow]) -> list[StoredRow]:
    return [row for row in rows if row["status"] == "annotated"]


def _overlap(clip: StoredRow, other: StoredRow) -> bool:
    """Whether a clip has frames of another one, or of a whole video. Consecutive clips may share one frame."""
    is_whole = other["first_frame"] is None
    return is_whole or (clip["first_frame"] < other["last_frame"] and other["first_frame"] < clip["last_frame"])


def _find_irreplaceable(stored: DatasetContents, videos: Iterable[StoredVideo]) -> str | None:
    """Returns the URI of the first video or label file that has given clips, and cannot be read any more."""
    videos = (video for video in videos if video.entry.dataset == "video")
    reader = stamps.Reader()
    label_stamper = stamping.LabelStamper()
    while group := list(itertools.islice(videos, 1000)):
        for video, stamp in zip(group, reader.read([video.entry.signed or video.entry.uri for video in group])):
            is_gone = stamp in (stamps.ABSENT, stamps.UNREACHABLE)
            if is_gone and stored.clips(video):
                return video.entry.uri

        for video, label_stamps in zip(group, label_stamper.read([video.entry for video in group])):
            lost_file = stamping.find_lost_file(video.entry.label_uris, video.entry.label_stamps, label_stamps)
            if lost_file and stored.clips(video):
                return lost_file
    return None
