"""Restores the limbs that instance masks lose: masks lag between keyframes, and SAM drops blurred parts."""

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8, UInt16

from ...shared.geometry.nearest import box_of, nearest
from ..depth.far_masks import COLOR_BINS, color_bins
from .evidence import DYNAMIC_LOGIT, MotionLogits

MAX_LIMB_DISTANCE = 0.05
"""The largest distance of a limb from its mask, as a share of the long side."""
COLOR_WEIGHT = 1.5
"""The weight of the colors' log odds. The motion logits count less, because they spill over a moving outline."""


def add_limbs(
    dynamic: Bool[np.ndarray, "T H W"],
    ids: Int32[np.ndarray, "T H W"],
    rgb: UInt8[np.ndarray, "T H W 3"],
    logits: MotionLogits,
    rejected: Bool[np.ndarray, "T H W"],
) -> None:
    """Grows the motion masks and instance IDs, in place, over adjoining moving pixels such as a limb that SAM missed.

    The motion logits are coarse, so a color term is added: the log odds that a pixel's color belongs to the moving
    instances rather than to their surroundings. No mask grows into the regions that were `rejected` as moving objects.
    """
    object_colors = _log_histogram(color_bins(rgb[dynamic]))
    for t in np.flatnonzero(dynamic.any((1, 2))):
        around, source = nearest(dynamic[t], (ids[t] == 0) & ~rejected[t], MAX_LIMB_DISTANCE * max(ids.shape[1:]))
        by_motion = cv2.resize(logits[t], ids.shape[:0:-1])
        bins = color_bins(rgb[t][around])
        by_color = np.zeros_like(by_motion)
        by_color[around] = (object_colors - _log_histogram(bins[by_motion[around] < DYNAMIC_LOGIT]))[bins]

        # Keep only the moving pixels that are connected to a mask.
        moves = dynamic[t].copy()
        moves[around] = (by_motion + COLOR_WEIGHT * cv2.blur(by_color, (3, 3)))[around] > DYNAMIC_LOGIT
        moves |= dynamic[t]
        box = box_of(moves)
        count, regions = cv2.connectedComponents(moves[box].view(np.uint8), connectivity=4)
        has_mask = np.bincount(regions[dynamic[t][box]], minlength=count) > 0
        dynamic[t][box] = has_mask[regions]
        ids[t][around] = ids[t][source] * dynamic[t][around]


def _log_histogram(bins: UInt16[np.ndarray, " N"]) -> Float32[np.ndarray, " B"]:
    """Returns the log frequency of each color bin, plus a uniform prior so that rare colors decide nothing."""
    counts = np.bincount(bins, minlength=COLOR_BINS**3)
    return np.log(counts / max(len(bins), 1) + 1 / len(counts), dtype=np.float32)
