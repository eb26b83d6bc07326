"""Checks the forward-backward consistency of flow."""

from typing import TYPE_CHECKING, ClassVar

from ..check import FLOW, Check, Thresholds
from ..frame_ranges import reduce_by_frame_range

if TYPE_CHECKING:
    from ..label_grid import View


class FlowCycle(Check):
    """Checks the forward-backward consistency of the optical flow."""

    complaint: ClassVar[str] = "forward and backward flow disagree"
    content: ClassVar = {"flow_px": ("the image moves too slowly", "the image moves too fast")}
    doubts: ClassVar = FLOW
    notices: ClassVar = {"fb_ok": ("flow_noise",), "fb_ok_worst": ("flow_noise",)}
    is_confidence: ClassVar[bool] = True
    fb_ok: Thresholds | None = Thresholds(fail_below=0.5)
    """The fraction of pixels that return to within about one pixel of their start when they follow the forward flow
    and then the backward flow."""
    fb_ok_worst: Thresholds | None = Thresholds(fail_below=0.25)
    """The fraction of pixels with consistent forward and backward flow in the worst pair of consecutive frames."""
    flow_px: Thresholds | None = None
    """The mean length of the optical flow, in pixels per frame at an image size of 720. Use it to filter out slow or
    fast clips."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures the fraction of pixels whose forward and backward flow agree, and the flow's mean length."""
        if 1 not in view.cycle:
            return {}
        cycle = view.cycle[1]
        inside = cycle.error_px.isfinite()
        if not inside.any():
            return {}

        length = view.to_reference * cycle.forward.norm(dim=-1)
        by_pair = (cycle.is_accurate.sum(1) / inside.sum(1)).numpy()
        scores = {"fb_ok": float(cycle.is_accurate.sum() / inside.sum()), "flow_px": float(length.mean())}
        return {**scores, **reduce_by_frame_range("fb_ok_worst", by_pair, min)}
