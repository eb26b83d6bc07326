"""Whether steps in depth are where surfaces end, and not beside."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from curate.check import DEPTH, Check, Thresholds, error_above
from curate.checks.depth_reprojection import log_ratios
from curate.checks.rigid_flow import OFF_PX, is_outlier, residual
from shared.labels import pixel_filter

if TYPE_CHECKING:
    from torch import Tensor

    from curate.label_grid import View

REACH_PX = 24
"""Pixels this near to a depth step are judged, at 720 wide."""
OFF_RATIO = 0.1
"""A pixel is wrong if its depth misses its flow, or changes by this share within four frames."""
APART_PX = 2 * OFF_PX
"""Flow must differ by this much within the reach of a pixel. Elsewhere (a static camera, walls far away) a surface that is drawn
too wide moves like the one behind it, and its pixels prove nothing."""


class DepthEdges(Check):
    """Beside a depth step, pixels of a surface that is drawn too wide move with the surface on the other side."""

    complaint: ClassVar[str] = "depth is wrong at object boundaries"
    doubts: ClassVar = DEPTH
    notices: ClassVar = {"edge_outliers": ("wide_edges",)}
    is_confidence: ClassVar[bool] = True
    edge_outliers: Thresholds | None = error_above(0.33)
    """Share of wrong pixels among the static ones near a depth step where the two sides move apart, over four frames.
    It is not measured for estimated depth: on filmed clips, the flow's own errors at boundaries put it above 0.5."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        error, explained = residual(view, 4)
        if view.is_depth_estimated or not explained.any():
            return {}
        log_ratio, stored = log_ratios(view, 4, every=4)
        judged = explained & _near_step(view) & _moves_apart(view)
        if int(judged.sum()) < 200:
            return {}
        wrong = is_outlier(view, error) | (stored & (log_ratio.abs() > OFF_RATIO))
        return {"edge_outliers": float(wrong[judged].double().mean())}


def _near_step(view: "View") -> "Tensor":
    """P N: True within `REACH_PX` of a depth step, in every latent frame but the last."""
    assert view.depth is not None
    z, valid = view.depth
    frames = range(0, view.num_frames - 4, 4)
    return view.grid(np.stack([pixel_filter.near_step(z[t], valid[t], _reach(view)) for t in frames]))


def _moves_apart(view: "View") -> "Tensor":
    """P N: True where key flow differs by at least `APART_PX` within `REACH_PX`."""
    import cv2

    assert view.clip.key_flow is not None
    window = np.ones((2 * _reach(view) + 1,) * 2, np.uint8)
    flow = view.clip.key_flow.forward.transpose(0, 3, 1, 2)
    ranges = [[cv2.dilate(axis, window) - cv2.erode(axis, window) for axis in np.ascontiguousarray(f)] for f in flow]
    return view.grid(np.stack([np.hypot(u, v) for u, v in ranges])) * view.to_reference > APART_PX


def _reach(view: "View") -> int:
    """`REACH_PX` in pixels of the labels."""
    return max(1, round(REACH_PX / view.to_reference))
