"""Finds out from the index whether one clip continues another, and explains why not."""

import functools
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from ....annotate.ingest.sampling import GAP, NEXT_CUT, NEXT_PAUSE, NEXT_STEP, SKIPPED
from ....curate.config import Licences
from ....curate.verdicts import licences
from ....shared import shards
from ....shared.shards.index import SCORE
from ....shared.shards.row_types import IndexRow

_ENDINGS = {NEXT_CUT: "there is a cut before frame {}", NEXT_PAUSE: "the recording pauses before frame {}"}
_COLUMNS = ("source", "source_sha256", "status", "reason", "first_frame", "last_frame", "licence", "annotator_licences")
_MAX_CAUSES = 4
"""The number of causes that one message names."""


class _Cause(NamedTuple):
    """Says what became of the frames `first` to `last`. If `last` is None, the shot ends before frame `first`."""

    first: int
    last: int | None
    text: str


def follows(earlier: IndexRow, later: IndexRow) -> bool:
    """Returns whether a clip continues an earlier one, with no cut, pause or missing frames between them."""
    if _select_between(_list_endings(earlier), earlier, later):
        return False
    step = later["first_frame"] - earlier["last_frame"]
    mean_step = (earlier["last_frame"] - earlier["first_frame"]) / max(earlier["num_frames"] - 1, 1)
    return 0 < step <= math.ceil(mean_step) or step == earlier.get(SCORE + NEXT_STEP)


class BreakExplainer:
    """Tells the user where and why the videos of a dataset fall into several pieces."""

    def __init__(self, dataset_folder: str, *, commercial: bool) -> None:
        self._dataset_folder = dataset_folder
        self._licences = Licences(commercial_ok=commercial)

    def explain(self, earlier: IndexRow, later: IndexRow, unfiltered_rows: Sequence[IndexRow]) -> str:
        """Returns the message for two chosen clips of a video that do not continue each other.

        `unfiltered_rows` are both clips and all clips between them, as they were before `curate` excluded frames.
        """
        start = f"{later['source']}: a new piece begins at frame {later['first_frame']}, because "
        first, last = earlier["last_frame"] + 1, later["first_frame"] - 1
        if first > later["first_frame"]:
            return f"{start}the clips {earlier['clip_id']} and {later['clip_id']} overlap"

        causes = list(self._unused_footage.get(_video_of(later), ()))
        for row in unfiltered_rows:
            causes += _list_endings(row)
            dropped = max(row["first_frame"], first), min(row["last_frame"], last)
            if dropped[0] <= dropped[1]:
                causes.append(_Cause(*dropped, "were not kept by `worldreel curate`"))

        texts = _describe(_select_between(causes, earlier, later))
        if len(texts) > _MAX_CAUSES:
            texts[_MAX_CAUSES:] = ["and so on"]
        return start + ("; ".join(texts) or f"frames {first} to {last} are in no clip{_find_hint(earlier, later)}")

    @functools.cached_property
    def _unused_footage(self) -> dict[tuple[str, str | None], list[_Cause]]:
        """The footage that was skipped, has failed or lacks a suitable licence, by its video."""
        causes = defaultdict[tuple[str, str | None], list[_Cause]](list)
        for table in shards.iter_index(self._dataset_folder, [*_COLUMNS, *(SCORE + name for name in _ENDINGS)]):
            for row in table.to_pylist():
                if row["first_frame"] is not None and (fate := self._describe_fate(row)):
                    causes[_video_of(row)] += [_Cause(row["first_frame"], row["last_frame"], fate), *_list_endings(row)]
        return causes

    def _describe_fate(self, row: IndexRow) -> str:
        """Says why the frames of a row cannot be used, or returns "" if they can."""
        if row["status"] != "annotated":
            return f"{'were skipped' if row['status'] == 'screened' else 'failed to be labeled'} ({row['reason']})"
        refusal = licences.refusal(self._licences, row["licence"], row["annotator_licences"] or ())
        return f"are left out by --commercial ({refusal})" if refusal else ""


def _video_of(row: IndexRow) -> tuple[str, str | None]:
    return row["source"], row.get("source_sha256")


def _list_endings(row: IndexRow) -> list[_Cause]:
    """Lists the cut and the pause that `annotate` has found after a clip, if any."""
    frames = {text: row.get(SCORE + name) for name, text in _ENDINGS.items()}
    return [_Cause(int(frame), None, text.format(int(frame))) for text, frame in frames.items() if frame is not None]


def _select_between(causes: Iterable[_Cause], earlier: IndexRow, later: IndexRow) -> list[_Cause]:
    return [cause for cause in causes if earlier["last_frame"] < cause.first <= later["first_frame"]]


def _describe(causes: Iterable[_Cause]) -> list[str]:
    """Puts causes into words, in the order of the video. Consecutive clips with the same fate are named together."""
    in_order = sorted(causes, key=lambda cause: (cause.first, cause.last is not None))
    texts = []
    for text, group in groupby(in_order, key=lambda cause: cause.text):
        same = list(group)
        texts.append(text if same[0].last is None else f"frames {same[0].first} to {same[-1].last} {text}")
    return texts


def _find_hint(earlier: IndexRow, later: IndexRow) -> str:
    """Says what is known about frames that have no row in the index. Earlier releases recorded no cuts or pauses."""
    if earlier.get(SCORE + SKIPPED):
        return " (they are beyond cut.max_clips_per_shot)"
    if seconds := earlier.get(SCORE + GAP):
        return f" (the video or its imported labels have a gap of {seconds:.2f} s there)"
    if unused := later["unused"] or earlier["unused"]:
        return f" (a part of the video is unusable: {unused})"
    return " (the dataset does not record why; they may lie at a cut or a change of frame rate, or have been removed)"
