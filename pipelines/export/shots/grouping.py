"""Finds the clips that follow each other in their video, from the index alone."""

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from ....shared.shards.row_types import IndexRow
from ...common.clip_filter import ClipFilter
from .breaks import BreakExplainer, follows


@dataclass(frozen=True, kw_only=True)
class ClipGroup:
    """The clips that are exported together: a single clip, or consecutive clips of a video, normally one shot.

    It also lists clips of the shot that are not exported, but are needed to estimate its camera path.
    """

    rows: list[IndexRow]
    """The index rows of the chosen clips, with the frames and pixels that `curate` excludes."""
    solved_rows: list[IndexRow]
    """The unfiltered rows of all clips from which the shot's cameras are solved."""
    breaks: Mapping[str, str] = field(default_factory=dict)
    """For each chosen clip that does not continue the chosen clip before it in its video, the reason, by its ID."""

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
    explainer = BreakExplainer(dataset_folder, commercial=filters.commercial)
    chosen_rows = filters.rows(dataset_folder, left_out)
    next_chosen = next(chosen_rows, None)
    for video_rows in _group_by_video(filters.rows_with_dropped(dataset_folder)):
        # Both iterators follow the order of the index, so memory holds the rows of only one video.
        video_ids = {row["clip_id"] for row in video_rows}
        chosen_by_id = {}
        while next_chosen is not None and next_chosen["clip_id"] in video_ids:
            chosen_by_id[next_chosen["clip_id"]] = next_chosen
            next_chosen = next(chosen_rows, None)

        yield from _group_chosen_clips(video_rows, chosen_by_id, explainer)


def group_video(dataset_folder: str, clip_row: IndexRow) -> list[ClipGroup]:
    """Returns a clip and those of its video that `curate` has not dropped, in groups of consecutive ones."""
    dropped_ids = ClipFilter.without_dropped(dataset_folder, clip_row["clip_id"]).withheld
    path_rows = (row for row in ClipFilter().rows(dataset_folder, Counter()) if row["source"] == clip_row["source"])
    video_rows = next((rows for rows in _group_by_video(path_rows) if has_clip(rows, clip_row["clip_id"])), [])
    chosen_by_id = {row["clip_id"]: row for row in video_rows if row["clip_id"] not in dropped_ids}
    return list(_group_chosen_clips(video_rows, chosen_by_id, BreakExplainer(dataset_folder, commercial=False)))


def _group_chosen_clips(
    video_rows: Iterable[IndexRow], chosen_by_id: Mapping[str, IndexRow], explainer: BreakExplainer
) -> Iterator[ClipGroup]:
    """Groups the clips of one video, and explains each break between the chosen ones."""
    groups = list(group_consecutive_clips(video_rows))
    in_order = list(itertools.chain(*groups))
    chosen = [(i, chosen_by_id[row["clip_id"]]) for i, row in enumerate(in_order) if row["clip_id"] in chosen_by_id]
    breaks = {}
    for (first, earlier), (last, later) in itertools.pairwise(chosen):
        unfiltered = in_order[first : last + 1]
        ends = earlier["last_frame"], later["first_frame"]
        is_complete = len(unfiltered) == 2 and ends == (unfiltered[0]["last_frame"], unfiltered[1]["first_frame"])
        if not (is_complete and follows(*unfiltered)):
            breaks[later["clip_id"]] = explainer.explain(earlier, later, unfiltered)

    for shot_rows in groups:
        if clip_ids := [row["clip_id"] for row in shot_rows if row["clip_id"] in chosen_by_id]:
            yield ClipGroup(
                rows=[chosen_by_id[clip_id] for clip_id in clip_ids],
                solved_rows=shot_rows,
                breaks={clip_id: breaks[clip_id] for clip_id in clip_ids if clip_id in breaks},
            )


def group_consecutive_clips(rows: Iterable[IndexRow]) -> Iterator[list[IndexRow]]:
    """Groups clips that follow each other in their source video without a gap, and yields each group's metadata rows.

    `rows` must already be grouped by video.
    """
    for video_rows in _group_by_video(rows):
        group: list[IndexRow] = []
        for row in sorted(video_rows, key=lambda row: row["first_frame"]):
            if group and not follows(group[-1], row):
                yield group
                group = []
            group.append(row)
        yield group


def has_clip(rows: Iterable[IndexRow], clip_id: str) -> bool:
    return any(row["clip_id"] == clip_id for row in rows)


def _group_by_video(rows: Iterable[IndexRow]) -> Iterator[list[IndexRow]]:
    """Yields the rows of each video, which are neighbors in the index.

    In a merged dataset, several videos may have one path. Their hashes tell them apart, but not every row has one.
    """
    for _, group in itertools.groupby(rows, lambda row: row["source"]):
        path_rows = list(group)
        if len({row.get("source_sha256") for row in path_rows} - {None}) <= 1:
            yield path_rows
            continue
        for _, video_rows in itertools.groupby(path_rows, lambda row: row["source_sha256"]):
            yield list(video_rows)
