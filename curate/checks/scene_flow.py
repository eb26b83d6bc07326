"""Checks the scene flow.

It must agree with the optical flow, be zero on static pixels, and preserve each object's size. The depth network must
also have run on enough frames to observe it.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ...shared.clip import KEY_STRIDE, SCENE_FLOW_STRIDES, AnnotatedClip
from ...shared.labels.instances import size_changes, unsteady_motion
from ...shared.labels.weights import FULL_CONFIDENCE
from ..check import (
    ALONG_RAY,
    FAST_PX,
    INSTANCE_SEPARATOR,
    MAX_INSTANCES,
    SCENE_FLOW,
    Check,
    RegionThresholds,
    Thresholds,
    error_above,
)
from ..retired_scores import FormerBodySize
from .motion import MIN_MASK

if TYPE_CHECKING:
    from ..label_grid import View

CLEARLY_BETTER = 0.9
"""The ratio of color errors below which scene flow beats optical flow.

Exact scene flow has 0.4 to 0.8 times the color error of the classical optical flow, a wrong one over 1.4.
"""
SIZE_NOISE = 0.005
"""The relative change of size per frame that skin, clothes and the bias of flow cause even in correct labels.

It is added to an object's motion, by which the error is divided.
"""
MIN_CONFIRMED_SHARE = 0.25
"""With fewer confirmed vectors, a 4-D model's change of size is not measured, because stray regions would decide it."""


class SceneFlow(Check):
    """Checks that the 3-D motion of objects agrees with their motion in the image."""

    complaint: ClassVar[str] = "scene flow does not agree with optical flow"
    complaints_by_score: ClassVar = {
        "sf_static": "static pixels have scene flow",
        "sf_kept": "few dynamic pixels have valid scene flow",
    }
    content: ClassVar = {"sf_speed": ("the objects move too slowly", "the objects move too fast")}
    doubts: ClassVar = SCENE_FLOW
    notices: ClassVar = {"sf_reproj_px": ("wrong_scene_flow",), "sf_static": ("leaking_scene_flow",)}
    sf_reproj_px: Thresholds | None = error_above(2.5)
    """The median difference between the projected scene flow and the optical flow of moving objects, in pixels at an
    image size of 720. It is scaled down for motion faster than 20 pixels per frame. If half the difference over four
    frames is larger, that counts. Scene flow that matches the frames clearly better than the optical flow gets 0.
    Over four frames, an object that the optical flow loses is not tested. The vectors of a 4-D model have the scores
    of `model_motion` instead."""
    sf_static: Thresholds | None = Thresholds(fail_above=0)
    """The largest scene flow of any static pixel, divided by the scene's median depth. In correct labels it is
    exactly 0."""
    sf_kept: Thresholds | None = Thresholds(flag_below=0.3)
    """Among the moving pixels that have a depth, the fraction that also has valid scene flow. It is measured only if
    these pixels cover more than 2% of the image."""
    sf_speed: Thresholds | None = None
    """The speed of the fastest objects: the 99th percentile of the scene flow per frame, divided by the scene's
    median depth."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        """Measures the scene flow's size on static pixels, and its coverage, speed and 2-D error on moving ones."""
        from ..label_grid import quantile

        motion = view.clip.motion
        if motion is None or view.median_depth is None:
            return {}

        moving = view.grid(motion.dynamic[:-1])
        valid = view.grid(motion.scene_flow_valid)
        length = view.grid(motion.scene_flow).double().norm(dim=-1) / view.median_depth
        static = length[~moving].tolist()
        if view.is_depth_estimated and len(key_steps := motion.steps(KEY_STRIDE)[0]):  # ground truth may start to move
            key_length = view.grid(key_steps).double().norm(dim=-1) / view.median_depth
            static += key_length[~moving[: 1 - KEY_STRIDE : KEY_STRIDE]].tolist()
        with_depth = moving if view.z is None else moving & (view.z[:-1] > 0)
        strides = () if view.has_model_vectors else SCENE_FLOW_STRIDES.values()
        errors_px = [px for stride in strides if (px := _reprojection_px(view, stride)) is not None]
        speed = quantile((length / view.durations)[valid & moving], 0.99)

        return {
            "sf_static": max(static, default=None),
            "sf_kept": float(valid[with_depth].double().mean()) if with_depth.double().mean() > MIN_MASK else None,
            "sf_speed": _measure_speed_of_all_pixels(view) if speed is None else speed,
            "sf_reproj_px": max(errors_px, default=None),
        }


class ModelMotion(Check):
    """Checks the scene flow of a 4-D model, such as 4RC, against the video. An error costs only the model's own
    vectors, so the clip stays kept. Errors below these thresholds lower the weight of the object that has them."""

    complaint: ClassVar[str] = "the 4-D model's scene flow contradicts the video"
    complaints_by_score: ClassVar = {
        "sf_model_bias": "the 4-D model's scene flow is too long, too short or reversed",
        "sf_model_camera": "the 4-D model's scene flow includes the camera's motion",
        "sf_model_size": "the 4-D model's objects grow or shrink as they move",
        "sf_model_unearned": "the 4-D model's scene flow is untested, and the model has not passed in other clips",
    }
    doubts: ClassVar = SCENE_FLOW
    sf_model_camera: RegionThresholds | None = RegionThresholds(exclude_above=0.3)
    """The share of the camera's motion that the model's vectors show on the static scene, where they should be 0."""
    sf_model_bias: RegionThresholds | None = RegionThresholds(exclude_above=0.3)
    """The share by which the vectors are longer or shorter, in the median, than the motion that the video shows. It is
    about 0.5 for halved vectors and 2 for reversed ones. Noise counts little."""
    sf_model_error: RegionThresholds | None = RegionThresholds(exclude_above=0.6)
    """The mean error of the vectors over four frames, as a share of their length. Predicting no motion gives 1.
    Only pixels whose colors the video finds again are tested."""
    sf_model_size: RegionThresholds | None = RegionThresholds(exclude_above=0.7)
    """The same as `body_size.size_error`. A model's noise also stretches an object, so only its confirmed vectors
    count, and only their net change of size."""
    sf_model_unearned: RegionThresholds | None = RegionThresholds(exclude_above=0.9)
    """The share of the vectors that are untested and have no weight, because the same model did not pass in most of
    its tested clips. `curate` computes it from the whole dataset folder, so it is not stored."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures how much a model's vectors make its objects grow or shrink. `annotate` gives the other scores."""
        if not (view.has_model_vectors and view.is_depth_estimated):
            return {}
        return _score_size_changes("sf_model_size", _with_confirmed_vectors(view.clip), net=True)


class BodySize(FormerBodySize):
    """Checks that moving objects keep their size in 3-D. An object seems to grow or shrink if its motion toward or
    away from the camera was estimated wrongly."""

    complaint: ClassVar[str] = "the dynamic objects grow or shrink as they move"
    doubts: ClassVar = SCENE_FLOW
    is_confidence: ClassVar[bool] = True
    large_size_error: Thresholds | None = Thresholds(fail_above=1.4)
    """The same score as `size_error`, but only for clips whose moving objects cover at least 2% of the image.
    Setting `size_error.fail_above` switches this score off."""
    size_error: RegionThresholds | None = RegionThresholds(flag_above=0.7, exclude_above=0.7)
    """The error in an object's motion that its change of size implies, as a fraction of that motion. If one object
    exceeds `exclude_above`, training ignores its motion in depth. If three quarters of all moving pixels do,
    training ignores the scene flow of every object. The worse of the errors over one and four frames counts."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Estimates the error of each object's scene flow from how much that flow makes the object grow or shrink.

        The error is relative to the object's motion. Clips with ground-truth depth or a 4-D model get no score.
        """
        if view.has_model_vectors or not view.is_depth_estimated:
            return {}
        return _score_size_changes("size_error", view.clip, net=False)


class UnseenMotion(Check):
    """Checks whether the depth network ran on enough frames to follow the objects. Depth is interpolated in the
    other frames, which works for a passing car, but not for a dancer."""

    complaint: ClassVar[str] = "the depth network saw too few frames to observe how the objects move in depth"
    doubts: ClassVar = ALONG_RAY
    advice: ClassVar = {
        "unseen_share": "The depth network skipped frames, so some objects' motion in depth is unreliable. "
        "To run the network on every frame, repeat `annotate` with `--redo --set depth.every=1`."
    }
    unseen_share: RegionThresholds | None = RegionThresholds(exclude_above=0.5)
    """The estimated fraction of an object's motion that is missed because the depth network skipped frames. Above
    `exclude_above`, training ignores the object's motion toward or away from the camera."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Estimates the fraction of each object's motion that is missed because the depth network skipped frames."""
        gap = view.clip.scores.get("depth_gap_frames", 1)
        if gap <= 1 or view.has_model_vectors or not (sums := unsteady_motion(view.clip, gap)):
            return {}
        pixels, unsteady, length = np.transpose(list(sums.values()))
        return _score_instances_and_clip(
            "unseen_share", sums, pixels, (1 - 1 / gap) * unsteady / length.clip(min=1e-12)
        )


def _measure_speed_of_all_pixels(view: "View") -> float | None:
    """Measures `sf_speed` of objects that the grid misses. Without that score, they count as lacking scene flow."""
    motion = view.clip.motion
    assert motion is not None
    pixels = np.nonzero(motion.dynamic_in_scene[:-1] & motion.scene_flow_valid)
    speeds = np.linalg.norm(motion.scene_flow[pixels], axis=-1) / np.diff(view.clip.frame_times)[pixels[0]]
    return float(np.quantile(speeds, 0.99) / view.median_depth) if len(speeds) else None


def _score_size_changes(score: str, clip: AnnotatedClip, *, net: bool) -> dict[str, float]:
    """Returns the errors of motion that the objects' changes of size imply: the worse over one and over four frames."""
    scores = {}
    for stride in SCENE_FLOW_STRIDES.values():
        if changes := size_changes(clip, stride, net=net):
            pixels, depth_motion_error, motion_length, z = np.transpose(list(changes.values()))
            errors = depth_motion_error / (motion_length + stride * SIZE_NOISE * z)
            measured = _score_instances_and_clip(score, changes, pixels, errors)
            scores |= {name: max(error, scores.get(name, 0.0)) for name, error in measured.items()}
    return scores


def _with_confirmed_vectors(clip: AnnotatedClip) -> AnnotatedClip:
    """Returns the clip with a 4-D model's vectors marked as invalid, unless the video has fully confirmed them."""
    motion = clip.motion
    if motion is None or motion.scene_flow_confidence is None:
        return clip

    def keep_confirmed(valid: np.ndarray, confidence: np.ndarray, stride: int) -> np.ndarray:
        moving = valid & motion.dynamic[:-stride:stride]
        confirmed = moving & (confidence >= FULL_CONFIDENCE)
        return confirmed & (confirmed.sum() >= MIN_CONFIRMED_SHARE * moving.sum())

    valid = keep_confirmed(motion.scene_flow_valid, motion.scene_flow_confidence, 1)
    key_valid = motion.key_scene_flow_valid
    if key_valid is not None and motion.key_scene_flow_confidence is not None:
        key_valid = keep_confirmed(key_valid, motion.key_scene_flow_confidence, KEY_STRIDE)
    return clip.with_(motion=replace(motion, scene_flow_valid=valid, key_scene_flow_valid=key_valid))


def _score_instances_and_clip(
    score: str, ids: Iterable[int], pixels: np.ndarray, errors: np.ndarray
) -> dict[str, float]:
    """Returns a dictionary of scores with the error of each object, and an overall error for the clip.

    The overall error has the key `score`. It is the 25th percentile of the objects' errors, weighted by their area in
    `pixels`. The objects have the keys `score#ID`, for IDs below `MAX_INSTANCES`.
    """
    order = errors.argsort()
    clip_error = errors[order][np.searchsorted(pixels[order].cumsum(), pixels.sum() / 4)]
    instance_scores = {
        f"{score}{INSTANCE_SEPARATOR}{n}": float(error) for n, error in zip(ids, errors) if n < MAX_INSTANCES
    }
    return instance_scores | {score: float(clip_error)}


def _reprojection_px(view: "View", stride: int) -> float | None:
    """Projects the moving objects' scene flow into the image, and returns its median error against the optical flow.

    The error is in pixels of an image whose longer side is 720. It is scaled down where objects move more
    than `FAST_PX` per frame. Returns None if a label is missing, or if no moving pixel has valid depth and scene flow.

    The error is 0 if the scene flow matches the frames' colors clearly better. The optical flow is then the wrong one.
    """
    import torch

    from ...shared import camera
    from ..label_grid import median

    motion = view.clip.motion
    cycle = view.cycle.get(stride)
    if motion is None or cycle is None or view.z is None or view.world_from_cam is None or view.intrinsics is None:
        return None
    vectors, valid = motion.steps(stride)
    if not len(vectors):
        return None

    # Transform each point into the later camera, with and without its scene flow.
    starts, ends = slice(0, -stride, stride), slice(stride, None, stride)
    p_cam = camera.unproject(view.uv, view.z[starts], view.intrinsics[starts, None])
    p_world = camera.transform(view.world_from_cam[starts, None], p_cam)
    later_from_world = camera.invert(view.world_from_cam[ends])[:, None]
    p_static = camera.transform(later_from_world, p_world)
    p_moved = camera.transform(later_from_world, p_world + view.grid(vectors).double())

    usable = view.grid(motion.dynamic[starts]) & view.grid(valid) & (view.z[starts] > 0)
    usable &= (p_static[..., 2] > 0) & (p_moved[..., 2] > 0)

    def sample(images: np.ndarray, uv: torch.Tensor) -> torch.Tensor:
        pixels, weights = view.around(torch.arange(view.num_frames)[ends], uv)
        return (weights[..., None] * torch.from_numpy(images[pixels])).sum(0)

    flow_target = view.uv + cycle.forward
    if stride > 1:  # within four frames, optical flow often loses an object, or the object gets hidden
        usable &= cycle.agrees & (sample(motion.dynamic[..., None], flow_target)[..., 0] > 0.5)

    static, moved = (camera.project(p, view.intrinsics[ends, None]) for p in (p_static, p_moved))
    colors = view.grid(view.clip.rgb[starts])
    by_scene_flow, by_flow = ((sample(view.clip.rgb, uv) - colors)[usable].abs().mean() for uv in (moved, flow_target))
    if by_scene_flow < CLEARLY_BETTER * by_flow:
        return 0.0
    error_px, motion_px = (view.to_reference * (uv - flow_target)[usable].norm(dim=-1) for uv in (moved, static))
    return median(error_px / stride**0.5 / (motion_px / stride / FAST_PX).clamp(min=1))  # as independent errors add up
