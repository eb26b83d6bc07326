"""Finds the labels that nothing in a clip could test. They pass every check, but that does not confirm them."""

import numpy as np
import pyarrow as pa
from jaxtyping import Bool

from ...shared.shards.index import SCORE
from .rules import column

UNTESTED = {
    "depth": "the camera travels too little to check the depth by parallax",
    "focal_length": "the video does not determine the focal length, so it is a guess",
}
"""The values of the selection's column `untested`, each with its explanation."""
MIN_PARALLAX = 0.02
"""The least travel of the camera, as a share of the scene's depth. With less, a depth error of 10% moves a point by
about a pixel during the whole clip."""
_WITHOUT_PARALLAX = ("is_static_camera", "is_rotation_only", "is_low_parallax")
COLUMNS = tuple(SCORE + score for score in (*_WITHOUT_PARALLAX, "parallax", "static_cover", "is_focal_weak"))


def find_untested(table: pa.Table) -> dict[str, Bool[np.ndarray, " N"]]:
    """Marks, for each name in `UNTESTED`, the clips in which that label is an estimate without evidence."""
    is_estimated = ~np.isnan(column(table, "static_cover"))  # ground truth and measured depth lack this score
    lacks_parallax = column(table, "parallax") < MIN_PARALLAX
    for score in _WITHOUT_PARALLAX:
        lacks_parallax |= column(table, score) > 0
    return {"depth": is_estimated & lacks_parallax, "focal_length": column(table, "is_focal_weak") > 0}


def list_untested(table: pa.Table) -> pa.ListArray:
    """Returns the names of each clip's untested labels, as the column `untested` of the selection."""
    untested = find_untested(table)
    is_untested = np.column_stack(list(untested.values()))
    names = pa.array(list(untested)).take(is_untested.nonzero()[1])
    offsets = np.r_[0, is_untested.sum(axis=1).cumsum()]
    return pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), names)
