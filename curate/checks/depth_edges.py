"""Checks that depth edges lie on the boundaries of surfaces."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ...shared.labels import pixel_filter
from ..check import DEPTH, Check, Thresholds, error_above
from .depth_reprojection import log_depth_ratios
from .rigid_flow import OFF_PX, is_outlier, rigid_flow_error

if TYPE_CHECKING:
    from torch import Tensor

    from ..label_grid import View

REACH_PX = 24
"""The distance from a depth edge within which pixels are judged, in px at a longer side of 720."""
OFF_RATIO = 0.1
"""The relative depth error over four frames above which a pixel is wrong, even if its depth explains its flow."""
MIN_FLOW_RANGE_PX = 2 * OFF_PX
"""The least variation of flow within `REACH_PX` of a judged pixel. With less (a static camera, distant walls), a
surface whose depth spills over its boundary moves like the one behind it, so the error cannot be seen."""


class DepthEdges(Check):
    """Checks that the edges in ground-truth depth line up with the boundaries of objects. Estimated depth is not
    checked."""

    complaint: ClassVar[str] = "depth is wrong at object boundaries"
    doubts: ClassVar = DEPTH
    notices: ClassVar = {"edge_outliers": ("wide_edges",)}
    is_confidence: ClassVar[bool] = True
    edge_outliers: Thresholds | None = error_above(0.33)
    """The fraction of static pixels near depth edges whose depth disagrees with the optical flow, or with the depth
    four frames later."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures the fraction of static pixels near depth edges whose ground-truth depth reprojects wrongly."""
        error, has_flow_error = rigid_flow_error(view, 4)
        # On real clips, errors of the estimated flow at boundaries would put the score above 0.5.
        if view.is_depth_estimated or not has_flow_error.any():
            return {}

        log_ratio, has_depth_ratio = log_depth_ratios(view, 4, every=4)
        judged = has_flow_error & _mark_near_depth_edges(view) & _mark_near_flow_edges(view)
        if int(judged.sum()) < 200:
            return {}

        wrong = is_outlier(view, error) | (has_depth_ratio & (log_ratio.abs() > OFF_RATIO))
        return {"edge_outliers": float(wrong[judged].double().mean())}


def _mark_near_depth_edges(view: "View") -> "Tensor":
    """Marks the grid points within `REACH_PX` of a depth edge, in the frames 0, 4, 8, ... but the last of these."""
    assert view.depth is not None
    z, valid = view.depth
    frames = range(0, view.num_frames - 4, 4)
    return view.grid(np.stack([pixel_filter.near_step(z[t], valid[t], _reach(view)) for t in frames]))


def _mark_near_flow_edges(view: "View") -> "Tensor":
    """Returns a mask of the sampled pixels near motion boundaries, where a misplaced depth edge can be detected.

    A pixel qualifies if the optical flow within `REACH_PX` of it varies by more than `MIN_FLOW_RANGE_PX`. The flow is
    measured over four frames.
    """
    import cv2

    assert view.clip.key_flow is not None
    window = np.ones((2 * _reach(view) + 1,) * 2, np.uint8)
    flow = view.clip.key_flow.forward.transpose(0, 3, 1, 2)
    ranges = [[cv2.dilate(axis, window) - cv2.erode(axis, window) for axis in np.ascontiguousarray(f)] for f in flow]
    return view.grid(np.stack([np.hypot(u, v) for u, v in ranges])) * view.to_reference > MIN_FLOW_RANGE_PX


def _reach(view: "View") -> int:
    """Converts `REACH_PX` to pixels at the resolution of the clip's labels."""
    return max(1, round(REACH_PX / view.to_reference))
