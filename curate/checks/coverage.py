"""Checks how much of each frame has a reliable depth and optical flow."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np
from jaxtyping import Bool

from ...shared.labels.exclusions import LOW_CONFIDENCE
from ...shared.origin import Origin
from ..check import DEPTH, Check, RegionThresholds, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View

_MAX_GAP = 1 / 8
"""The widest gap between measured points that counts as covered, as a share of the image's longer side."""


class Coverage(Check):
    """Checks that enough pixels have a reliable depth."""

    complaint: ClassVar[str] = "too few pixels have a depth"
    complaints_by_score: ClassVar = {
        "doubted_cover": "the depth of some regions is unreliable",
        **dict.fromkeys(("uncertainty", "uncertain"), "the flow network is uncertain"),
    }
    doubts: ClassVar = DEPTH
    advice: ClassVar = dict.fromkeys(
        ("is_without_parallax", "static_cover"),
        "Some clips lack depth, because triangulation needs a moving camera and a textured scene. "
        "If you used no depth network, repeat `annotate` with `--redo --recipe light`. "
        "If you imported the sparse depth of a sensor, repeat it with `--redo --set source.metric=true`.",
    )
    depth_cover: Thresholds | None = Thresholds(fail_below=0.2, flag_below=0.5)
    """The fraction of pixels that have valid depth. Overlays and what is attached to the camera are not counted.
    If the depth was measured, as by LiDAR, the gaps between its points count as covered."""
    static_cover: Thresholds | None = Thresholds(fail_below=0.6)
    """The fraction of the static scene, without the sky, that has valid depth. Ground truth and measured depth
    may be sparse, and do not get this score."""
    doubted_cover: RegionThresholds | None = RegionThresholds(exclude_above=0.05)
    """The fraction of the image that is static and has a depth confidence below 0.25. Typical causes are windows,
    and regions that might be sky."""
    is_without_parallax: Thresholds | None = Thresholds(fail_above=0)
    """1 if no depth could be triangulated, because the camera is fixed or only rotates. Such a clip needs a depth
    network."""
    uncertainty: Thresholds | None = None
    """The mean uncertainty that the flow network reports for its own optical flow. 0 means certain."""
    uncertain: Thresholds | None = None
    """The fraction of pixels for which the flow network reports an uncertainty above 1."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures the fractions of pixels with valid and with low-confidence depth, and the flow's uncertainty."""
        scores = {}
        if view.depth is not None:
            _, valid = view.depth
            is_measured = _is_depth_measured(view)
            if is_measured:
                valid = _close_gaps(valid)
            cover = float(valid[_find_scene(view)].mean())
            if not cover and {"static_camera", "rotation_only"}.intersection(view.camera_flags):
                scores["is_without_parallax"] = 1.0
            else:
                scores["depth_cover"] = cover
                if view.is_depth_estimated and not is_measured and view.static.any():
                    scores["static_cover"] = float(view.grid(valid)[view.static].double().mean())

        depth = view.clip.depth
        is_network_depth = "depth_gap_frames" in view.clip.scores
        if is_network_depth and depth is not None and depth.confidence is not None and view.clip.motion is not None:
            is_unreliable = depth.valid & (depth.confidence < LOW_CONFIDENCE) & view.clip.motion.static()
            scores["doubted_cover"] = float(is_unreliable.mean())

        if view.clip.flow is not None and view.clip.flow.uncertainty is not None:
            uncertainty = view.grid(view.clip.flow.uncertainty)
            scores["uncertainty"] = float(uncertainty.mean())
            scores["uncertain"] = float((uncertainty > 1).double().mean())
        return scores


def _find_scene(view: "View") -> Bool[np.ndarray, "T H W"]:
    """Marks the pixels that show neither an overlay nor something that travels with the camera."""
    is_scene = np.ones(view.clip.shape, bool)
    for fixed in (view.clip.overlay, view.clip.motion and view.clip.motion.attached):
        if fixed is not None:
            is_scene &= ~fixed
    return is_scene


def _is_depth_measured(view: "View") -> bool:
    """Whether a sensor or a renderer gave the depth. Estimated depth that only has a measured scale does not count."""
    depth = view.clip.depth
    if depth is None or not depth.metric or depth.from_network or view.clip.origins.depth is Origin.ESTIMATED:
        return False
    return depth.scale_source == "measured"


def _close_gaps(valid: Bool[np.ndarray, "T H W"]) -> Bool[np.ndarray, "T H W"]:
    """Marks the regions that sparse points span, by morphological closing. Larger holes, such as the sky, remain."""
    import cv2

    side = int(max(valid.shape[1:]) * _MAX_GAP) | 1
    kernel = np.ones((side, side), np.uint8)
    return np.stack([cv2.morphologyEx(frame.astype(np.uint8), cv2.MORPH_CLOSE, kernel) > 0 for frame in valid])
