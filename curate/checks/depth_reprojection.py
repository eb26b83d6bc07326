"""Checks that the depth of static points, reprojected into a later camera, equals the depth that is labeled there."""

from typing import TYPE_CHECKING, ClassVar

from ..check import DEPTH, Check, Thresholds, error_above
from ..frame_ranges import reduce_by_frame_range

if TYPE_CHECKING:
    from torch import Tensor

    from ..label_grid import View

_RATIO = error_above(0.08)


class DepthReprojection(Check):
    """Checks that depth does not flicker. Static points are reprojected into a later frame and compared with that
    frame's depth."""

    complaint: ClassVar[str] = "the depth of static points changes from frame to frame"
    doubts: ClassVar = DEPTH
    notices: ClassVar = dict.fromkeys(
        ("depth_ratio_1", "depth_ratio_4", "depth_ratio_8", "depth_ratio_worst"), ("scale_flicker",)
    )
    is_confidence: ClassVar[bool] = True
    depth_ratio_1: Thresholds | None = _RATIO
    """The median relative depth difference of static points between consecutive frames. 0.08 means 8%."""
    depth_ratio_4: Thresholds | None = _RATIO
    """The median relative depth difference of static points between frames that are four apart. 0.08 means 8%."""
    depth_ratio_8: Thresholds | None = _RATIO
    """The median relative depth difference of static points between frames that are eight apart. 0.08 means 8%."""
    depth_ratio_worst: Thresholds | None = error_above(0.2)
    """The median relative depth difference of static points in the worst pair of consecutive frames."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        """Measures the median relative depth difference of static points between frames 1, 4 and 8 apart."""
        from ..label_grid import frame_medians, median

        scores = {}
        for stride in (1, 4, 8):
            log_ratio, usable = log_depth_ratios(view, stride, every=max(1, stride // 2))
            error = log_ratio.abs().expm1()
            scores[f"depth_ratio_{stride}"] = median(error[usable])
            if stride == 1:
                scores |= reduce_by_frame_range("depth_ratio_worst", frame_medians(error, usable))
        return scores


class ScaleDrift(Check):
    """Checks that the scale of the depth stays constant during the clip."""

    complaint: ClassVar[str] = "the scale of depth drifts against the camera"
    doubts: ClassVar = DEPTH
    notices: ClassVar = {"scale_drift": ("scale_drift",)}
    is_confidence: ClassVar[bool] = True
    scale_drift: Thresholds | None = error_above(0.03)
    """The standard deviation of the depth's log scale over the clip. 0.03 means that the scale varies by about 3%."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures how much the scale of the depth maps drifts over a clip, as the standard deviation of the log scale.

        Each frame's scale is the running product of the median depth ratios between frames. A clip is skipped if
        labeling has already scored its depth's consistency across frames (`depth_held_out`).
        """
        import torch

        if "depth_held_out" in view.clip.scores:  # where that score exists, this one only rejects correct depth
            return {}

        stride = max(1, min(4, view.num_frames - 1))
        log_ratio, usable = log_depth_ratios(view, stride, every=stride)
        if not len(usable) or int(usable.sum(dim=1).min()) < 50:
            return {}  # a link of the chain is missing, and with it the scale of the frames after it

        steps = torch.stack([ratio[mask].median() for ratio, mask in zip(log_ratio, usable)])
        log_scale = torch.cat((torch.zeros(1, dtype=torch.float64), steps.cumsum(0)))
        return {"scale_drift": float(log_scale.std(correction=0))}


def log_depth_ratios(view: "View", stride: int, every: int = 1) -> "tuple[Tensor, Tensor]":
    """Reprojects static points into the frame `stride` frames later, and compares them with that frame's depth map.

    `every` is the spacing of the source frames.

    Returns:
        log(labeled depth / reprojected depth) and its validity mask, both of shape (frame pairs, grid points).
        They are empty if the clip lacks depth or cameras.
    """
    import torch

    reprojected = view.landing(stride, every)
    if reprojected is None:
        return torch.zeros(0), torch.zeros(0, dtype=torch.bool)

    target_frames = torch.arange(len(reprojected.z)) * every + stride
    labeled = view.depth_at(target_frames, reprojected.uv)
    usable = reprojected.usable & (labeled > 0)
    if stride in view.cycle and len(view.cycle[stride].agrees) == len(usable):
        usable &= view.cycle[stride].agrees
    return torch.where(usable, labeled / reprojected.z, 1).log(), usable
