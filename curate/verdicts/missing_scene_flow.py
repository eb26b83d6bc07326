"""Finds the clips in which something moves, but no moving pixel has scene flow, as without a depth network.

Such a clip lacks the label `scene_flow`. That is no failure: it stays kept, and its motion masks still give the static
scene its scene flow of zero.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from jaxtyping import Int32

from ...shared.labels.exclusions import ACROSS
from ...shared.shards.index import SCORE
from .. import frame_ranges
from .rules import JUDGED, JudgedTable, column

COLUMNS = (SCORE + "dyn_ratio", SCORE + "sf_speed")


def is_missing(read_score: Callable[[str], Any]) -> Any:
    """Returns whether the moving pixels of a clip, or of each clip, have no scene flow. An absent score reads NaN."""
    return (read_score("dyn_ratio") > 0) & np.isnan(read_score("sf_speed"))


def mark_absent(judged: JudgedTable) -> Int32[np.ndarray, "N L"]:
    """Returns the bit masks of `judged.excluded`, with `frame_ranges.ABSENT` for the scene flow that is missing."""
    excluded = judged.excluded()
    is_absent = np.outer(is_missing(partial(column, judged.table)), np.isin(JUDGED, ("scene_flow", ACROSS)))
    return np.where(is_absent & (excluded != frame_ranges.ALL), frame_ranges.ABSENT, excluded)
