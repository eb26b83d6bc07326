"""Applies what was decided about a replaced clip to its successors, the clips that show its frames under a new ID.

A clip gets a new ID if its calibration or the cutting options change. Decisions about its footage still hold: its drop,
its place in a `keep_list`, and its split. Reviews of its labels do not, because the labels are new.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from ...shared import shards
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import replaced
from ...shared.shards.row_types import IndexRow
from ..verdicts.clip_lists import ClipList
from ..verdicts.not_copies import NotCopies
from ..verdicts.reviews import MarksByClip
from .footage.datasets import find_copies, list_clip_ids

log = logging.getLogger(__name__)

_COLUMNS = ("clip_id", "source", "source_sha256", "first_frame", "last_frame", "num_frames")


@dataclass(kw_only=True)
class _Successors:
    """The present clips that show frames of some replaced clips."""

    predecessors: dict[str, str] = field(default_factory=dict)
    """The ID of a replaced clip, by the ID of each successor."""
    covered: set[str] = field(default_factory=set)
    """The successors that show nothing but the frames of these replaced clips."""
    without_video: set[str] = field(default_factory=set)
    """The replaced clips whose video has no clips any more, for example because its file has changed."""


def inherit_marks(dataset_folder: str, marks: MarksByClip, denied: NotCopies) -> MarksByClip:
    """Returns the reviews with `drop` for each successor of a dropped clip."""
    successors = _find_with_copies(dataset_folder, [clip_id for clip_id in marks if "drop" in marks[clip_id]], denied)
    heirs = {new: old for new, old in successors.predecessors.items() if "drop" not in marks.get(new, ())}
    if heirs:
        messages.note(
            f"Your reviews drop {_describe(heirs)}. "
            "To take that back, give the replaced clip the mark `none` in a file of reviews."
        )
    return {**marks, **dict.fromkeys(heirs, ("drop",))}


def inherit_list(dataset_folder: str, clip_list: ClipList, denied: NotCopies) -> ClipList:
    """Adds the successors of its clips to a list. A `keep_list` gains only those that show no unlisted frames."""
    successors = _find_with_copies(dataset_folder, clip_list.ids, denied)
    heirs = {new: old for new, old in successors.predecessors.items() if new not in clip_list.ids}
    if clip_list.option == "drop_list":
        if heirs:
            messages.note(f"Your `drop_list` drops {_describe(heirs)}.")
        return clip_list._replace(ids=clip_list.ids.union(heirs))

    if partly_listed := {new: old for new, old in heirs.items() if new not in successors.covered}:
        log.warning(
            f"Your `keep_list` drops {_describe(partly_listed)}. Such a clip also has frames that the listed clips did "
            "not have. To keep it, add its ID or its video to the list."
        )
    return clip_list._replace(ids=clip_list.ids | successors.covered)


def inherit_originals(dataset_folder: str, removed_originals: Mapping[str, str]) -> dict[str, str]:
    """Adds the successors of the duplicates of removed clips to {ID of the duplicate: ID of the removed clip}."""
    predecessors = _find(dataset_folder, removed_originals).predecessors
    return {new: removed_originals[old] for new, old in predecessors.items()} | dict(removed_originals)


def inherit_rows(dataset_folder: str, previous: pa.Table) -> pa.Table:
    """Adds to the rows of the previous selection a copy of each replaced clip's row under the ID of each successor."""
    if not replaced.has_any(dataset_folder):
        return previous
    row_by_id = {clip_id: row for row, clip_id in enumerate(previous["clip_id"].to_pylist())}
    heirs = {new: old for new, old in _find(dataset_folder, row_by_id).predecessors.items() if new not in row_by_id}
    copies = previous.take(pa.array([row_by_id[old] for old in heirs.values()], pa.int64()))
    ids = previous.schema.field("clip_id")
    copies = copies.set_column(previous.column_names.index(ids.name), ids, pa.array(heirs, ids.type))
    return pa.concat_tables([previous, copies])


def _find_with_copies(dataset_folder: str, clip_ids: Collection[str], denied: NotCopies) -> _Successors:
    """Finds successors like `_find`, and by their content where the video has changed, as by blurring its faces."""
    successors = _find(dataset_folder, clip_ids)
    if successors.without_video:
        fingerprints = replaced.read(dataset_folder, successors.without_video)
        copies = find_copies(dataset_folder, list_clip_ids(dataset_folder), fingerprints)
        successors.predecessors |= {new: old for new, old in copies.items() if not denied.denies(new, old)}
    return successors


def _find(dataset_folder: str, clip_ids: Collection[str]) -> _Successors:
    """Finds the successors of the replaced clips among `clip_ids`, by their frame numbers in the same video."""
    successors = _Successors()
    if not clip_ids or not replaced.has_any(dataset_folder):
        return successors

    absent_ids = set(clip_ids) - list_clip_ids(dataset_folder)
    old_by_video = defaultdict[str, list[IndexRow]](list)
    for old in replaced.read(dataset_folder, absent_ids, _COLUMNS).to_pylist():
        old_by_video[old["source_sha256"] or old["source"]].append(old)
    if not old_by_video:
        return successors

    new_by_video = defaultdict[str, list[IndexRow]](list)
    for table in shards.iter_index(dataset_folder, (*_COLUMNS, "status")):
        for new in table.to_pylist():
            if new["status"] == "annotated":
                for video in old_by_video.keys() & {new["source_sha256"], new["source"]}:
                    new_by_video[video].append(new)

    for video, old_clips in old_by_video.items():
        if new_clips := new_by_video.get(video):
            _match_frames(old_clips, new_clips, successors)
        else:
            successors.without_video.update(old["clip_id"] for old in old_clips)
    return successors


def _match_frames(old_clips: list[IndexRow], new_clips: list[IndexRow], successors: _Successors) -> None:
    """Adds to `successors` the new clips of one video that have an old clip's frame range, or else overlap it."""
    first, last = np.array([(new["first_frame"], new["last_frame"]) for new in new_clips]).T
    is_covered = np.zeros(last.max() + 1, bool)
    for old in old_clips:
        matches = (first == old["first_frame"]) & (last == old["last_frame"])
        if not matches.any():
            matches = (first < old["last_frame"]) & (old["first_frame"] < last)  # neighbors may share one frame
        for index in np.flatnonzero(matches):
            successors.predecessors[new_clips[index]["clip_id"]] = old["clip_id"]

        # A clip that skips frames also stands for those between its last frame and the next clip.
        stride = math.ceil((old["last_frame"] - old["first_frame"]) / max(old["num_frames"] - 1, 1))
        is_covered[old["first_frame"] : old["last_frame"] + stride] = True

    for new, start, stop in zip(new_clips, first, last + 1):
        if new["clip_id"] in successors.predecessors and is_covered[start:stop].all():
            successors.covered.add(new["clip_id"])


def _describe(heirs: Mapping[str, str]) -> str:
    new = min(heirs)
    return f"{number(len(heirs), 'clip')} with a new ID, such as {new}, which replaced {heirs[new]}"
