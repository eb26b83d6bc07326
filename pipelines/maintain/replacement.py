"""Replaces clips for `--retry`, `--redo` and changed label files, and deletes none before its replacement exists.

All three work alike. Old rows are marked for replacement, but stay readable. The scheduler labels their videos into
staged tars, which readers do not see. Then `commit` makes those current in one step, and drops the marked rows, except
clips whose replacement has failed.
"""

import itertools
import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace

from ...shared import files
from ...shared.errors import InputError
from ...shared.output import Output, RecordEntry
from ...shared.process import terminal
from ...shared.shards import undecided
from ..dataset import tars
from ..dataset.batch import failure_files, read_failures, remove_leftovers, video_key
from ..dataset.manifest import LabelingSetup, batch_name
from ..sources import Entry
from . import incomplete
from .edit import DatasetEdit, with_replaced
from .stored import DatasetContents, StoredRow, StoredVideo

log = logging.getLogger(__name__)


def begin_retry(target: Output, retry: str) -> None:
    """Prepares `annotate --retry`: marks the failed clips for relabeling, and resets their attempt counts.

    `retry="quarantined"` covers errors, crashes, timeouts and lack of memory. `retry="failed"` also covers invalid
    input and partly readable videos. A video that has clips but can no longer be read is skipped, with a warning.
    """
    stored = DatasetContents(target)
    edit = DatasetEdit(stored)

    def is_retried(reason: str) -> bool:
        return bool(reason) and (retry == "failed" or not reason.startswith("refused"))

    for video in stored.videos():
        rows = [row for row in stored.rows(video) if "tar" in row and not row["is_replaced"]]
        failed = [row for row in rows if row["status"] != "screened" and is_retried(row["reason"])]

        # A video that was only partly readable is cut again as a whole.
        if (failed or retry == "failed") and any(row["unused"] for row in rows):
            failed = rows
        if not failed:
            continue

        if unreadable_uri := _find_unreadable_input(stored, [video]):
            problem = "cannot be read, so it is not retried; restore it first"
            log.warning(terminal.plain(f"{unreadable_uri}: {problem}"))
        else:
            edit.mark(failed, is_replaced=True)
            edit.reopen(video.batch)

    for uri in failure_files(target.uri("failures")):
        if is_retried(read_failures(uri)[-1].kind):
            files.remove(uri)
    edit.apply()


def begin_run(target: Output, run: LabelingSetup) -> None:
    """Saves the settings of a labeling run, such as its recipe and stage versions, in the dataset folder.

    If the existing clips were labeled with other settings, they all count as outdated. If a run with other settings was
    interrupted, its pending shards are discarded. Their videos are labeled again, unless they are already finished
    with the settings of `run`.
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


def refuse_losing_clips(target: Output, run: LabelingSetup, *, replaces_changed: bool) -> None:
    """Checks that the source videos of a dataset's clips are still readable before `--redo` labels them again.

    Raises InputError otherwise, because the existing clips of an unreadable video would be lost. With
    `replaces_changed`, the user has given up the undecided clips of changed videos.
    """
    undecided_names = undecided.read(target.folder).keys()
    if undecided_names and not replaces_changed:
        raise InputError(undecided.describe(target.folder))

    stored = DatasetContents(target)
    for batch, unreadable in incomplete.find_unreadable(stored).items():
        if unreadable:
            raise InputError(stored.describe_incomplete(batch))

    to_cut = (video for video in stored.videos() if not stored.is_finished(batch_name(run.name, video.batch)))
    needed = (video for video in to_cut if video.entry.uri not in undecided_names)
    if unreadable_uri := _find_unreadable_input(stored, needed):
        raise InputError(
            f"{files.printable(unreadable_uri)}: cannot be read, so --redo would lose its clips; restore it, "
            "or annotate into a new folder"
        )


def commit(target: Output, changed: Mapping[str, Entry]) -> list[str]:
    """Atomically replaces a dataset's old clips with their relabeled versions, once all labeling has finished.

    `changed` describes the source videos whose labels were modified, by their key. If such a video could not be
    labeled, it keeps its old clips. Returns an error message for each of these failures.
    """
    stored = DatasetContents(target)
    errors = []
    edit = DatasetEdit(stored)
    for batch, videos in itertools.groupby(stored.videos(), key=lambda video: video.batch):
        if not stored.is_replacing(batch):
            continue

        staged: list[StoredRow] = []
        for video in videos:
            rows = [row for row in stored.rows(video) if "tar" in row]
            old_rows = [row for row in rows if row["is_replaced"]]
            new_rows = [row for row in rows if not row["is_replaced"]]
            staged += (row for row in new_rows if not row["is_current"])

            has_changed = video_key(video.entry) in stored.changed
            if has_changed and (problem := find_reason_to_keep_old_clips(old_rows, new_rows)):
                edit.cancel_change(video)  # it may be a copy in progress, so the next command looks at it again
                if stored.is_redo:
                    edit.correct(_annotated(old_rows), {"reason": f"refused: {problem}"})
                advice = "so its old clips are kept; correct its files, or restore the earlier ones"
                errors.append(f"{video.entry.uri}: has changed and cannot be labeled ({problem}), {advice}")
                continue
            if has_changed:
                edit.end_change(video, changed[video.entry.key])
            _replace_rows(edit, old_rows, new_rows)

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
    return errors


def _replace_rows(edit: DatasetEdit, old_rows: list[StoredRow], new_rows: list[StoredRow]) -> None:
    """Drops the old clips of a relabeled video from the dataset, so that the new clips take their place.

    An old clip is kept if its labels are still valid, or if relabeling it failed. The reason for a failure is written
    to its index row.
    """
    new_by_id = {row["clip_id"]: row for row in new_rows}
    failed_rows = [row for row in new_rows if row["status"] == "failed"]

    for row in old_rows:
        successor = new_by_id.get(row["clip_id"])
        if row["status"] != "annotated":
            edit.drop_rows([row])
        elif successor is None:
            # Clips that are cut in another way have other IDs, so compare their frame ranges.
            failure = next((failed for failed in failed_rows if _overlap(row, failed)), None)
            if failure:
                edit.correct([row], {"reason": failure["reason"]})
            else:
                edit.retire(row, "relabeled")
        elif successor["status"] == "failed" or (row["is_valid"] and successor["status"] == "annotated"):
            edit.correct([row], {name: successor[name] for name in ("reason", "unused")})
            edit.drop_rows([successor])
        elif successor["status"] == "screened":
            edit.retire(row, "skipped")
        else:
            edit.drop_rows([row])


def find_reason_to_keep_old_clips(old_rows: list[StoredRow], new_rows: list[StoredRow]) -> str:
    """Returns why the clips of a changed video file must not replace its old clips, or "" if they may.

    The new file is rejected if it gives no clip, or if it is more damaged than the old one.
    """

    def count_frames(rows: list[StoredRow]) -> int:
        return sum(row["last_frame"] - row["first_frame"] + 1 for row in rows if row["first_frame"] is not None)

    damage = next((row["unused"] for row in new_rows if row["unused"]), "")
    if damage and (not any(row["unused"] for row in old_rows) or count_frames(new_rows) < count_frames(old_rows)):
        return damage
    return "" if _annotated(new_rows) else next((row["reason"] for row in new_rows), "it gives no clip")


def _annotated(rows: list[StoredRow]) -> list[StoredRow]:
    return [row for row in rows if row["status"] == "annotated"]


def _overlap(clip: StoredRow, other: StoredRow) -> bool:
    """Whether a clip has frames of another one, or of a whole video. Consecutive clips may share one frame."""
    is_whole = other["first_frame"] is None
    return is_whole or (clip["first_frame"] < other["last_frame"] and other["first_frame"] < clip["last_frame"])


def _find_unreadable_input(stored: DatasetContents, videos: Iterable[StoredVideo]) -> str | None:
    """Returns the URI of a video or imported label file that gave clips but can no longer be read, or None.

    The scenes of published datasets and of COLMAP or nerfstudio captures are not checked.
    """
    unreadable = incomplete.find_unreadable_inputs(video for video in videos if video.entry.dataset == "video")
    return next((uri for video, uri in unreadable if stored.clips(video)), None)
