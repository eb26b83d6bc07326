"""Estimates the error of the depth that was stored from a network, by how well one frame predicts another.

The parallax is no independent evidence: the flow that measures it has also corrected the stored depth. So the
difference between the network's own frames has a threshold too.
"""

import math
from typing import TYPE_CHECKING, ClassVar

from ..check import DEPTH, RegionThresholds, Thresholds
from ..retired_scores import FormerHeldOut

if TYPE_CHECKING:
    from ..label_grid import View

MIN_PARALLAX_PX, MIN_PARALLAX_SHARE = 4.0, 0.25
"""Flow measures depth if this share of the static pixels has this parallax over four frames (longer side 720)."""
DEPTH_SHARE = 0.6
"""The fraction of the parallax error that is blamed on the depth. The rest comes from the flow and the cameras."""


class HeldOut(FormerHeldOut):
    """Checks that a depth network's predictions agree between frames, and with the parallax in the video."""

    complaint: ClassVar[str] = "the depth of one frame does not predict that of another"
    doubts: ClassVar = DEPTH
    complaints_by_score: ClassVar = {"depth_error": "the stored depth does not fit the parallax or the other frames"}
    is_confidence: ClassVar[bool] = True
    depth_error: Thresholds | None = Thresholds(fail_above=0.105)
    """An estimate of the depth's relative error (AbsRel), based on how well the depth predicts the observed
    parallax. A low value does not prove that the depth is right, because the same parallax was used to refine it."""
    depth_held_out: RegionThresholds | None = RegionThresholds(flag_above=0.105, exclude_above=0.105, fail_above=0.16)
    """The mean relative difference between the depths that the network predicted for the same static surface in
    different frames. 0.1 means 10%."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Estimates the relative error of a network's depth, from its reprojection error and its flicker."""
        frame_difference = view.clip.scores.get("depth_held_out")
        if frame_difference is None:
            return {}

        parallax_error = _parallax_error(view)
        if parallax_error is None:
            return {"depth_error": frame_difference / math.sqrt(2)}  # each of two frames has its own error
        # Water and blur spoil only the flow, so the difference between frames caps the estimate.
        return {"depth_error": min(DEPTH_SHARE * parallax_error, frame_difference)}


def _parallax_error(view: "View") -> float | None:
    """Returns the median reprojection error of static pixels over four frames, as a fraction of their parallax.

    Parallax is the part of the flow that the camera's translation causes. Returns None if there is too little of it, or
    if the clip lacks depth, cameras or the flow over four frames.
    """
    reprojected = view.landing(4, every=4)
    rotation_only = view.landing(4, every=4, translates=False)
    cycle = view.cycle.get(4)
    if reprojected is None or rotation_only is None or cycle is None:
        return None

    parallax = (reprojected.uv - rotation_only.uv).norm(dim=-1)
    usable = reprojected.usable & cycle.agrees
    is_measured = usable & (view.to_reference * parallax > MIN_PARALLAX_PX)
    if is_measured.sum() <= MIN_PARALLAX_SHARE * usable.sum():
        return None

    error = (reprojected.uv - view.uv - cycle.forward).norm(dim=-1)
    return float((error / parallax)[is_measured].median())
