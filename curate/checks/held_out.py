"""Estimates the error of the depth that was stored from a network, by how well one frame predicts another.

The parallax is no independent witness: the flow that measures it has also corrected the stored depth. So the difference between
the network's own frames has a threshold too.
"""

import math
from typing import TYPE_CHECKING, ClassVar

from ..check import DEPTH, RegionThresholds, Thresholds
from ..upgrade import FormerHeldOut

if TYPE_CHECKING:
    from ..label_grid import View

MIN_PARALLAX_PX, MIN_PARALLAX_SHARE = 4.0, 0.25
"""Flow measures depth if this share of the static pixels has this parallax over four frames, in px at 720 wide."""
DEPTH_SHARE = 0.6
"""The share of the parallax's error that is counted as that of depth. The rest is that of the flow and the cameras."""


class HeldOut(FormerHeldOut):
    """The depth of a network is consistent. Only `depth_held_out` compares it with frames that it did not use."""

    complaint: ClassVar[str] = "the depth of one frame does not predict that of another"
    doubts: ClassVar = DEPTH
    complaints_by_score: ClassVar = {"depth_error": "the stored depth does not fit the parallax or the other frames"}
    is_confidence: ClassVar[bool] = True
    depth_error: Thresholds | None = Thresholds(fail_above=0.105)
    """An estimate of the stored depth's AbsRel, from the relative error of the parallax that it predicts. It is at most
    `depth_held_out`, because water and blur spoil only the flow. Without parallax, it is the error of one of two frames that
    differ by `depth_held_out`. The same flow has corrected the depth, so a low value does not prove it right."""
    depth_held_out: RegionThresholds | None = RegionThresholds(flag_above=0.105, exclude_above=0.105, fail_above=0.16)
    """The mean relative difference of static depth between the frames that the network saw, before they are merged. It comes with
    the clip. Single regions that are far off do not count: they have a low confidence."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        between_frames = view.clip.scores.get("depth_held_out")
        if between_frames is None:
            return {}
        of_parallax = _parallax_error(view)
        if of_parallax is None:
            return {"depth_error": between_frames / math.sqrt(2)}
        return {"depth_error": min(DEPTH_SHARE * of_parallax, between_frames)}


def _parallax_error(view: "View") -> float | None:
    """The median error of static flow over four frames, relative to the part that depth causes; None without enough parallax."""
    landing = view.landing(4, every=4)
    far = view.landing(4, every=4, translates=False)
    cycle = view.cycle.get(4)
    if landing is None or far is None or cycle is None:
        return None
    parallax = (landing.uv - far.uv).norm(dim=-1)
    usable = landing.usable & cycle.agrees
    is_measured = usable & (view.to_reference * parallax > MIN_PARALLAX_PX)
    if is_measured.sum() <= MIN_PARALLAX_SHARE * usable.sum():
        return None
    error = (landing.uv - view.uv - cycle.forward).norm(dim=-1)
    return float((error / parallax)[is_measured].median())
