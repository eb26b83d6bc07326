"""Finds the clips that follow each other in their video, from the index alone."""

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from ....shared.shards.row_types import IndexRow
from ...common.clip_filter import ClipFilter


@dataclass(frozen=True, kw_only=True)
class ClipGroup:
    """The clips that are exported together: a single clip, or consecutive clips of a video, normally one shot.

    It also lists clips of the shot that are not exported, but are needed to estimate its camera path.
    """

    rows: list[IndexRow]
    """The index rows of the chosen clips, with the frames and pixels that `--kept` excludes."""
    solved_rows: list[IndexRow]
    """The unfiltered rows of all clips from which the shot's cameras are solved."""

    @property
    def unchosen_rows(self) -> list[IndexRow]:
        """The index rows of the clips that are filtered out, but still help to solve the shot's cameras."""
        chosen_ids = {row["clip_id"] for row in self.rows}
        return [row for row in self.solved_rows if row["clip_id"] not in chosen_ids]


def choose_groups(dataset_folder: str, filters: ClipFilter, left_out: Counter[str]) -> Iterator[ClipGroup]:
    """Yields the clips to export, in groups of consecutive ones. `left_out` counts the filtered clips by reason.

    Clips that curation dropped stay in their group, only to help estimate the shot's camera path. Clips whose licence
    fails `--commercial` do not, because nothing may be derived from them.
    """
    chosen_rows = filters.rows(dataset_folder, left_out)
    next_chosen = next(chosen_rows, None)
    for video_rows in _group_by_video(replace(filters, kept=False).rows(dataset_folder, Counter())):
        # Both iterators follow the order of the index, so memory holds the rows of only one video.
        video_ids = {row["clip_id"] for row in video_rows}
        chosen_by_id = {}
        while next_chosen is not None and next_chosen["clip_id"] in video_ids:
            chosen_by_id[next_chosen["clip_id"]] = next_chosen
            next_chosen = next(chosen_rows, None)

        for shot_rows in group_consecutive_clips(video_rows):
            rows = [chosen_by_id[row["clip_id"]] for row in shot_rows if row["clip_id"] in chosen_by_id]
            if rows:
                yield ClipGroup(rows=rows, solved_rows=shot_rows)


def group_consecutive_clips(rows: Iterable[IndexRow]) -> Iterator[list[IndexRow]]:
    """Groups clips that follow each other in their source video without a gap, and yields each group's metadata rows.

    `rows` must already be grouped by video.
    """
    for video_rows in _group_by_video(rows):
        group: list[IndexRow] = []
        for row in sorted(video_rows, key=lambda row: row["first_frame"]):
            if group and not _follows(group[-1], row):
                yield group
                group = []
            group.append(row)
        yield group


def has_clip(rows: Iterable[IndexRow], clip_id: str) -> bool:
    return any(row["clip_id"] == clip_id for row in rows)


def _group_by_video(rows: Iterable[IndexRow]) -> Iterator[list[IndexRow]]:
    """Yields the rows of each video, which are neighbors in the index."""
    for _, video_rows in itertools.groupby(rows, lambda row: row["source"]):
        yield list(video_rows)


def _follows(earlier: IndexRow, later: IndexRow) -> bool:
    """Returns whether the step from one clip to the next is no longer than a step within the earlier clip."""
    step = (earlier["last_frame"] - earlier["first_frame"]) / max(earlier["num_frames"] - 1, 1)
    return 0 < later["first_frame"] - earlier["last_frame"] <= math.ceil(step)
