"""Finds the labels that nothing in a clip could test. They pass every check, but that does not confirm them."""

import numpy as np
import pyarrow as pa
from jaxtyping import Bool

from ...shared.labels.exclusions import ACROSS
from ...shared.shards.index import SCORE
from .. import frame_ranges
from ..checks.relief import MIN_RELIEF
from .rules import JUDGED, JudgedTable, column

UNTESTED = {
    "depth": "the video has too little parallax to check the depth",
    "focal_length": "the video does not determine the focal length, so it is a guess",
    "scene_flow": "the optical flow loses the moving objects, so it cannot check the 4-D model's vectors",
}
"""The values of the selection's column `untested`, each with its explanation."""
MIN_PARALLAX = 0.02
"""The least travel of the camera, as a share of the scene's depth. With less, a depth error of 10% moves a point by
about a pixel during the whole clip."""
MIN_TESTED_VECTORS = 0.1
"""The least share of a 4-D model's vectors that the video must test."""
_WITHOUT_PARALLAX = ("is_static_camera", "is_rotation_only", "is_low_parallax")
_SCORES = (
    *_WITHOUT_PARALLAX,
    "parallax",
    "relief",
    "static_cover",
    "depth_cover",
    "is_without_parallax",
    "is_focal_weak",
    "sf_model_tested",
)
COLUMNS = tuple(SCORE + score for score in _SCORES)


def lacks_depth(table: pa.Table) -> Bool[np.ndarray, " N"]:
    """Marks the clips whose depth maps have no valid pixel."""
    return (column(table, "is_without_parallax") > 0) | (column(table, "depth_cover") == 0)


def find_untested(table: pa.Table) -> dict[str, Bool[np.ndarray, " N"]]:
    """Marks, for each name in `UNTESTED`, the clips in which that label is an estimate without evidence."""
    is_estimated = ~np.isnan(column(table, "static_cover"))  # ground truth and measured depth lack this score
    lacks_parallax = (column(table, "parallax") < MIN_PARALLAX) | (column(table, "relief") < MIN_RELIEF)
    for score in _WITHOUT_PARALLAX:
        lacks_parallax |= column(table, score) > 0
    return {
        "depth": is_estimated & lacks_parallax,
        "focal_length": column(table, "is_focal_weak") > 0,
        "scene_flow": column(table, "sf_model_tested") < MIN_TESTED_VECTORS,
    }


def find_untested_in_use(judged: JudgedTable) -> dict[str, Bool[np.ndarray, " N"]]:
    """Like `find_untested`, but leaves out the labels that a check has excluded from the whole clip."""
    untested = find_untested(judged.table)
    for name, label in (("depth", "depth"), ("focal_length", "cameras"), ("scene_flow", ACROSS)):
        range_masks = judged.excluded()[:, JUDGED.index(label)]
        for row in np.flatnonzero(untested[name] & (range_masks > 0)).tolist():
            num_frames = judged.table["num_frames"][row].as_py()
            untested[name][row] = frame_ranges.lost_frames(int(range_masks[row]), num_frames) != ((0, num_frames - 1),)
    return untested
