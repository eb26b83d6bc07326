"""How much of a frame moves, and whether the mask of it is reliable."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from curate.check import MASKS, Check, Thresholds
from curate.verdicts.stretches import worst_steps

if TYPE_CHECKING:
    from curate.label_grid import View


MIN_MASK = 0.02
"""Masks that cover a smaller share of the clip are not judged for flicker: stray pixels always flicker, and do little harm."""
STRAY = MIN_MASK / 4
"""So small a share of a frame is no object."""
GAP_FRAMES = 4
"""A mask is lost in a frame if it is larger within this many frames on both sides."""


class Motion(Check):
    """Share and strength of object motion."""

    complaint: ClassVar[str] = "most of the frame is dynamic"
    dyn_ratio: Thresholds | None = Thresholds(flag_above=0.6)
    """Share of dynamic pixels. Above the threshold, few pixels are left to estimate cameras from."""
    motion_strength: Thresholds | None = None
    """CamVid-30K's: median displacement of dynamic pixels beyond the camera's, over the image's longer side, per frame."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        if view.clip.motion is None:
            return {}
        return {"dyn_ratio": float(view.clip.motion.dynamic.mean()), "motion_strength": _strength(view)}


class Mask(Check):
    """The dynamic masks are steady, and agree with the evidence from which they were made."""

    complaint: ClassVar[str] = "the dynamic masks are doubtful"
    doubts: ClassVar = MASKS
    is_confidence: ClassVar[bool] = True
    motion_mask_stability: Thresholds | None = Thresholds(flag_below=0.6)
    """The IoU of the dynamic masks and the evidence of motion at single pixels. The annotator of the masks measures it."""
    mask_flicker: Thresholds | None = Thresholds(flag_above=0.08, fail_above=0.12)
    """1 - IoU of each mask and the next one, warped back by the flow. Masks that lose parts of an object, or that mark errors of
    the flow, do not follow the pixels."""
    mask_held_out: Thresholds | None = Thresholds(flag_above=0.08, fail_above=0.15)
    """Takes its place for estimated instances: the same error, in which stray pixels count for little. SAM made their masks
    without flow, and their IoU with the true masks falls as this rises. Right masks of fast limbs reach 0.12."""
    mask_lost: Thresholds | None = Thresholds(fail_above=0.33)
    """Of estimated instances: the share of the dynamic area that the worst frame lacks, compared with frames before and after."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        motion, cycle = view.clip.motion, view.cycle.get(1)
        if motion is None or cycle is None or not len(cycle.forward) or motion.dynamic.mean() < MIN_MASK:
            return {}
        wrong, union = _compare_with_next(view)
        if not view.is_depth_estimated or motion.instances is None:
            return {"mask_flicker": wrong / union} if union else {}
        lost = _lost_shares(motion.dynamic.mean(axis=(1, 2)))
        return {"mask_held_out": wrong / (union + STRAY), **worst_steps("mask_lost", np.maximum(lost[:-1], lost[1:]))}


def _compare_with_next(view: "View") -> tuple[float, float]:
    """The shares of the clip on which a mask and the next one, warped back by the flow, differ, and which either of them covers."""
    import torch

    assert view.clip.motion is not None
    dynamic, cycle = view.clip.motion.dynamic, view.cycle[1]
    now = view.grid(dynamic[:-1])
    pixels, weights = view.around(torch.arange(1, view.num_frames), view.uv + cycle.forward)
    then = (weights * torch.from_numpy(dynamic[pixels])).sum(0) > 0.5
    judged = cycle.agrees | (now & cycle.error_px.isfinite())  # not the background that an object is about to cover
    return float(((now ^ then) & judged).double().mean()), float(((now | then) & judged).double().mean())


def _lost_shares(areas: np.ndarray) -> np.ndarray:
    """The share of its mask that each frame lacks, from the masks' shares of the frames. Objects may start and stop to move."""
    nearby = np.lib.stride_tricks.sliding_window_view(np.pad(areas, GAP_FRAMES), GAP_FRAMES + 1).max(axis=1)
    expected = np.minimum(nearby[:-GAP_FRAMES], nearby[GAP_FRAMES:])
    return (expected - areas) / (expected + STRAY)


def _strength(view: "View") -> float | None:
    """0 where nothing moves; None without depth, cameras or flow."""
    landing, cycle = view.landing(1), view.cycle.get(1)
    if landing is None or cycle is None or view.z is None or view.clip.motion is None:
        return None
    moving = view.grid(view.clip.motion.dynamic[:-1]) & (view.z[:-1] > 0) & (landing.z > 0)
    if not moving.any():
        return 0.0
    beyond_camera = (cycle.forward - (landing.uv - view.uv))[moving].norm(dim=-1)
    return float(beyond_camera.median()) / max(view.height, view.width)
