"""Measures how much of the scene moves, and checks that the motion masks are reliable."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ...shared.labels.occlusion import SAME_SURFACE
from ..check import MASKS, Check, Thresholds
from ..frame_ranges import reduce_by_frame_range
from ..retired_scores import FormerMask

if TYPE_CHECKING:
    from torch import Tensor

    from ..label_grid import View


MIN_MASK = 0.02
"""The least share of the clip that a mask must cover to be judged. Stray pixels always flicker, but do little harm."""
STRAY_SHARE = MIN_MASK / 4
"""The share of a frame that stray pixels may cover. It is added to the denominators of the mask scores."""
DERIVED_MASKS = ("motion_unet(", "rigid(")
"""The name prefixes of the annotators that derive motion masks from the flow that the cameras do not explain."""
MIN_DETECTED = 0.6
"""The least `mask_detected` at which derived masks are usable although their cameras are not."""
GAP_FRAMES = 4
"""The radius, in frames, of the test for lost masks: a mask is lost if it is larger both before and after."""


class Motion(Check):
    """Lets you filter clips by how much of the scene moves, and how fast."""

    complaint: ClassVar[str] = "the objects move too little or too much"
    content: ClassVar = {
        "dyn_ratio": ("too little of the frame is dynamic", "too much of the frame is dynamic"),
        "motion_strength": ("the objects move too slowly", "the objects move too fast"),
    }
    dyn_ratio: Thresholds | None = Thresholds(flag_above=0.6)
    """The fraction of pixels that show moving objects, without what is attached to the camera, such as a car's hood.
    If it is high, little background is left to estimate the cameras from."""
    motion_strength: Thresholds | None = None
    """The speed of moving objects: their median optical flow per frame after the camera's motion is removed, as a
    fraction of the image's longer side."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        if view.clip.motion is None:
            return {}
        return {
            "dyn_ratio": float(view.clip.motion.dynamic_in_scene.mean()),
            "motion_strength": _measure_object_speed(view),
        }


class Mask(FormerMask):
    """Checks that the masks of moving objects follow the objects and do not flicker."""

    complaint: ClassVar[str] = "the motion masks are unreliable"
    doubts: ClassVar = MASKS
    is_confidence: ClassVar[bool] = True
    motion_mask_stability: Thresholds | None = Thresholds(flag_below=0.3)
    """The IoU between the masks of moving objects and the individual pixels at which motion was detected."""
    mask_error: Thresholds | None = Thresholds(fail_above=0.15)
    """How much the masks flicker: 1 minus the IoU of consecutive masks, after aligning them with optical flow, or
    with the scene flow of a 4-D model. Boundaries and occlusions are ignored."""
    mask_lost: Thresholds | None = Thresholds(fail_above=0.33)
    """The largest fraction of the moving area that vanishes from the mask for a few frames, although nothing
    occludes it."""
    mask_detected: Thresholds | None = None
    """The IoU between the masks of moving objects and the objects that the detector found. If it is at least 0.6,
    the masks stay usable even when the clip's cameras fail a check."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures how much the motion masks flicker or briefly vanish, and how well they match detected objects."""
        motion = view.clip.motion
        cycle = view.cycle.get(1)
        scores = _compare_with_detector(view)
        if motion is None or cycle is None or not len(cycle.forward) or motion.dynamic_in_scene.mean() < MIN_MASK:
            return scores

        gained, lost, union = _measure_mask_changes(view)
        scores["mask_error"] = float((gained + lost).mean()) / (union + STRAY_SHARE)
        if not view.is_depth_estimated or motion.instances is None:
            return scores

        # Summing gains and losses gives the mask's area over time, without the effect of occlusion.
        gaps = _find_gaps(np.r_[0, (gained - lost).cumsum()])
        gaps /= gaps + motion.dynamic_in_scene.mean(axis=(1, 2)) + STRAY_SHARE
        return scores | reduce_by_frame_range("mask_lost", np.maximum(gaps[:-1], gaps[1:]))


def _compare_with_detector(view: "View") -> dict[str, float]:
    """Returns the score `mask_detected`: a smoothed IoU of the motion masks and the detected objects' masks."""
    motion = view.clip.motion
    if motion is None or motion.instances is None:
        return {}
    detected_ids = [number for number, name in enumerate(motion.classes, 1) if name]
    detected = np.isin(view.grid(motion.instances).numpy(), detected_ids)
    dynamic = view.grid(motion.dynamic_in_scene).numpy()
    return {"mask_detected": float(1 - np.mean(detected != dynamic) / (np.mean(detected | dynamic) + STRAY_SHARE))}


def _measure_mask_changes(view: "View") -> tuple[np.ndarray, np.ndarray, float]:
    """Compares each frame's motion mask with that of the next frame, following each pixel there.

    Returns:
        The fraction of pixels that become dynamic in each frame pair, the fraction that become static, and the mean
        fraction that is dynamic in either frame.
    """
    assert view.clip.motion is not None
    mask = view.grid(view.clip.motion.dynamic_in_scene[:-1])
    next_mask, judged = _follow_scene_flow(view) if view.has_model_vectors else _follow_optical_flow(view, mask)

    # A point between a dynamic and a static pixel may be either.
    gained, lost, union = (
        (where & judged).double().mean(1).numpy()
        for where in (~mask & next_mask.all(0), mask & ~next_mask.any(0), mask | next_mask.all(0))
    )
    return gained, lost, float(union.mean())


def _follow_optical_flow(view: "View", mask: "Tensor") -> tuple["Tensor", "Tensor"]:
    """Returns the next frame's mask at the four pixels around each grid point's target, and which points to judge."""
    import torch

    assert view.clip.motion is not None
    cycle = view.cycle[1]
    pixels, _ = view.around(torch.arange(1, view.num_frames), view.uv + cycle.forward)
    next_mask = torch.from_numpy(view.clip.motion.dynamic_in_scene[pixels])

    is_hidden = False
    if view.depth is not None and view.z is not None:
        next_z = torch.from_numpy(view.depth[0][pixels])
        is_hidden = ((next_z > 0) & (next_z < view.z[:-1])).any(0) & ~next_mask.any(0)

    # Inconsistent flow excuses a masked pixel only if something nearer hides it. Background may be about to be covered.
    return next_mask, cycle.agrees | (mask & cycle.error_px.isfinite() & (is_hidden == 0))


def _follow_scene_flow(view: "View") -> tuple["Tensor", "Tensor"]:
    """Does the same along a 4-D model's scene flow, which keeps the objects that the optical flow loses.

    A point is judged if the next frame shows a surface at its depth, and is sure whether that surface moves. A moving
    point without a valid vector counts as steady, because a model's error says nothing against the mask.
    """
    import torch

    from ...shared import camera

    motion = view.clip.motion
    assert motion is not None
    assert view.depth is not None
    assert view.z is not None
    assert view.intrinsics is not None
    assert view.world_from_cam is not None

    p_cam = camera.unproject(view.uv, view.z[:-1], view.intrinsics[:-1, None])
    p_world = camera.transform(view.world_from_cam[:-1, None], p_cam) + view.grid(motion.scene_flow)
    p_next = camera.transform(camera.invert(view.world_from_cam[1:])[:, None], p_world)
    uv = camera.project(p_next, view.intrinsics[1:, None])
    pixels, _ = view.around(torch.arange(1, view.num_frames), uv)

    is_visible = ((torch.from_numpy(view.depth[0][pixels]) / p_next[..., 2] - 1).abs() < SAME_SURFACE).all(0)
    judged = is_visible & view.grid(motion.scene_flow_valid) & (view.z[:-1] > 0)
    if motion.unknown is not None:
        judged &= ~torch.from_numpy(motion.unknown[pixels]).any(0)
    is_unfollowed = view.grid(motion.dynamic_in_scene[:-1]) & ~view.grid(motion.scene_flow_valid)
    return torch.from_numpy(motion.dynamic_in_scene[pixels]) | is_unfollowed, judged | is_unfollowed


def _find_gaps(areas: np.ndarray) -> np.ndarray:
    """Returns how far each frame's mask area dips below the areas both before and after it, within `GAP_FRAMES`.

    A dip means that the mask briefly lost an object. An object that starts or stops moving causes none.
    """
    nearby = np.lib.stride_tricks.sliding_window_view(np.pad(areas, GAP_FRAMES, "edge"), GAP_FRAMES + 1).max(axis=1)
    return np.minimum(nearby[:-GAP_FRAMES], nearby[GAP_FRAMES:]) - areas


def _measure_object_speed(view: "View") -> float | None:
    """Returns the median flow of moving objects without the camera's motion, as a fraction of the longer image side.

    It is 0 if no moving pixel has a depth, and None if the clip lacks depth, cameras, flow or motion masks.
    """
    reprojected = view.landing(1)
    cycle = view.cycle.get(1)
    if reprojected is None or cycle is None or view.z is None or view.clip.motion is None:
        return None

    moving = view.grid(view.clip.motion.dynamic_in_scene[:-1]) & (view.z[:-1] > 0) & (reprojected.z > 0)
    if not moving.any():
        return 0.0
    object_flow_px = ((cycle.forward - (reprojected.uv - view.uv)).norm(dim=-1) / view.durations)[moving]
    return float(object_flow_px.median()) / max(view.height, view.width)
