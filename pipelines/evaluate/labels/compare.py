"""Compares the labels of a clip with ground truth. docs/contributing/benchmark.md defines the errors."""

import math
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Bool, Float32
from torch import Tensor

from ....shared import camera
from ....shared.clip import KEY_STRIDE, SCENE_FLOW_STRIDES, AnnotatedClip, depth_maps
from ....shared.geometry import align, metrics
from ..ground_truth.truth import GroundTruth, PerFrame, stack

AFFINE_PIXELS = 1 << 18
"""Scale and shift are fitted on evenly spaced pixels, of which there are fewer than twice this number."""

Errors = dict[str, float]


class _PairedDepths(NamedTuple):
    """Predicted and true depth in the frames that have ground truth."""

    times: list[int]
    predicted: Float32[Tensor, "K H W"]
    true: Float32[Tensor, "K H W"]
    both: Bool[Tensor, "K H W"]
    """True where both predicted and true depth are valid."""


def compare(clip: AnnotatedClip, truth: GroundTruth | None) -> Errors:
    """Compares a clip's labels with ground truth, and returns metrics with names such as `depth.median.abs_rel`.

    A metric is left out if its label or its ground truth is missing. Only `coverage` needs no ground truth.
    """
    truth = (truth or GroundTruth(frames=())).for_clip(clip)
    depths = _pair_depths(clip, truth)
    point_errors, point_scale = _compare_points(clip, truth, depths)
    errors = {
        **_compare_depth(truth, depths),
        **metrics.prefixed("cameras.", _compare_poses(clip, truth, depths) | _compare_focal_length(clip, truth)),
        **metrics.prefixed("points.", point_errors),
        **metrics.prefixed("flow.", _compare_flow(clip, truth)),
        **metrics.prefixed("dynamic.", _compare_masks(clip, truth)),
        **metrics.prefixed("scene_flow.", _compare_scene_flow(clip, truth, point_scale, 1)),
        **metrics.prefixed("key_scene_flow.", _compare_scene_flow(clip, truth, point_scale, KEY_STRIDE)),
        **metrics.prefixed("track.", _compare_track(clip, truth)),
    }
    errors["coverage"] = errors.get("depth.coverage", _measure_coverage(clip))
    return {name: value for name, value in errors.items() if math.isfinite(value)}


def _measure_coverage(clip: AnnotatedClip) -> float:
    """Returns the share of the pixels that have depth, among those that are marked neither as dynamic nor as sky."""
    if clip.depth is None or clip.motion is None:
        return math.nan
    expected = ~clip.motion.dynamic if clip.motion.sky is None else ~clip.motion.dynamic & ~clip.motion.sky
    return _share(clip.depth.valid & expected, expected)


def _pair_depths(clip: AnnotatedClip, truth: GroundTruth) -> _PairedDepths | None:
    """Stacks the predicted and true depth maps of the frames with ground truth. Returns None if either is missing."""
    depth = depth_maps(clip)
    if depth is None:
        return None
    z, valid = depth
    if not any((true > 0).any() for true in truth.depth.values()):
        return None

    times = list(truth.depth)
    true = _stack(truth.depth)
    predicted = torch.tensor(z[times])
    return _PairedDepths(times, predicted, true, torch.tensor(valid[times]) & (predicted > 0) & (true > 0))


def _compare_depth(truth: GroundTruth, depths: _PairedDepths | None) -> Errors:
    """Computes depth coverage, and depth errors after aligning by a median scale, an L1 scale, and scale and shift.

    If the ground truth has motion masks, the static pixels are also scored on their own.
    """
    if depths is None:
        return {}

    errors = {"depth.coverage": _share(depths.both, depths.true > 0), "depth.pixels": float(depths.both.sum())}
    if depths.both.any():
        predicted = depths.predicted[depths.both]
        true = depths.true[depths.both]
        step = max(1, len(true) // AFFINE_PIXELS)
        scale, shift = align.lad_scale_shift(predicted[::step], true[::step])
        errors |= metrics.prefixed("depth.median.", metrics.scaled_depth(predicted, true))
        errors |= metrics.prefixed("depth.lad.", metrics.depth(align.lad_scale(predicted, true) * predicted, true))
        errors |= metrics.prefixed("depth.affine.", metrics.depth(scale * predicted + shift, true))

    if truth.dynamic.keys() >= set(depths.times):
        static = ~_stack(truth.dynamic, depths.times) & (depths.true > 0)
        errors["static_depth.coverage"] = _share(depths.both & static, static)
        if (both := depths.both & static).any():
            errors |= metrics.prefixed("static_depth.", metrics.scaled_depth(depths.predicted[both], depths.true[both]))
    return errors


def _compare_poses(clip: AnnotatedClip, truth: GroundTruth, depths: _PairedDepths | None) -> Errors:
    """Computes the errors of the camera trajectory, such as ATE and relative pose errors, against the true poses."""
    if clip.cameras is None or len(truth.world_from_cam) < 2:
        return {}
    predicted = torch.tensor(clip.cameras.world_from_cam[list(truth.world_from_cam)])
    true = _stack(truth.world_from_cam)
    if depths is not None and depths.both.any():  # depth gives the scale, even for a static camera
        predicted[:, :3, 3] *= align.median_scale(depths.predicted[depths.both], depths.true[depths.both])

    valid_depths = [z[z > 0] for z in truth.depth.values() if (z > 0).any()]
    scene_depth = float(np.median(np.concatenate(valid_depths))) if valid_depths else metrics.path_length(true)
    errors = metrics.cameras(predicted, true, scene_depth=scene_depth)
    if not errors["near_still"]:  # a static camera has no direction of travel
        errors["auc30"] = metrics.pairwise_auc(predicted, true)
    return errors | metrics.trajectory(predicted, true)


def _compare_focal_length(clip: AnnotatedClip, truth: GroundTruth) -> Errors:
    """Compares the clip's focal lengths with the true ones, and returns three errors in percent.

    They are the mean absolute error, how much the error varies over the clip (a false zoom), and the signed error in
    the first frame that has ground truth.
    """
    if clip.cameras is None or not truth.intrinsics:
        return {}
    predicted = clip.cameras.intrinsics[list(truth.intrinsics), :2]
    true = stack(truth.intrinsics)[:, :2]
    ratios = predicted.mean(1) / true.mean(1)
    return {
        "focal_error_percent": 100 * float(np.abs(ratios - 1).mean()),
        "false_zoom_percent": 100 * float(ratios.max() / ratios.min() - 1),
        "focal_bias_percent": 100 * float(predicted[0, 0] / true[0, 0] - 1),
    }


def _compare_points(clip: AnnotatedClip, truth: GroundTruth, depths: _PairedDepths | None) -> tuple[Errors, float]:
    """Compares the clip's pointmap with the true 3-D points, in the frame of the first camera.

    Returns the errors, and the least-squares scale that aligns the two, which is 1 if they cannot be compared.
    """
    if depths is None or clip.cameras is None or not depths.both.any():
        return {}, 1.0
    if not truth.world_from_cam.keys() & truth.intrinsics.keys() >= {0, *depths.times}:
        return {}, 1.0

    poses = _stack(truth.world_from_cam, depths.times)
    intrinsics = _stack(truth.intrinsics, depths.times)
    true = camera.pointmap(depths.true.double(), poses, intrinsics).float()[depths.both]
    predicted = torch.tensor(clip.pointmap()[depths.times])[depths.both]
    scale = align.least_squares_scale(predicted, true)
    return metrics.points(scale * predicted, true), scale


def _compare_flow(clip: AnnotatedClip, truth: GroundTruth) -> Errors:
    """Computes the errors of forward optical flow on all pixels and, if occlusions are known, on the visible ones."""
    if clip.flow is None or not truth.flow:
        return {}
    predicted = torch.tensor(clip.flow.forward[list(truth.flow)])
    true = _stack(truth.flow)
    errors = metrics.flow(predicted.reshape(-1, 2), true.reshape(-1, 2))
    if truth.visible:
        visible = _stack(truth.visible)
        errors |= metrics.prefixed("visible.", metrics.flow(predicted[visible], true[visible]))
    return errors


def _compare_masks(clip: AnnotatedClip, truth: GroundTruth) -> Errors:
    """Scores the clip's motion masks against the true masks, if there are any.

    If the scene is known to be static, it also returns the share of the pixels that are wrongly marked as moving.
    """
    if clip.motion is None:
        return {}
    errors = {"false_share": float(clip.motion.dynamic.mean())} if truth.static else {}
    if truth.dynamic:
        predicted = torch.tensor(clip.motion.dynamic[list(truth.dynamic)])
        true = _stack(truth.dynamic)
        errors |= metrics.mask(predicted, true)
        errors["jaccard"] = float(np.mean([metrics.mask(*frames)["iou"] for frames in zip(predicted, true)]))
    return errors


def _compare_scene_flow(clip: AnnotatedClip, truth: GroundTruth, scale: float, stride: int) -> Errors:
    """Computes the errors of the valid scene flow over `stride` frames, on truly moving and on static pixels.

    `scale` converts the clip's unit of length to that of the ground truth. The metric `kept` is the share of the moving
    pixels that have valid scene flow.
    """
    true_vectors = truth.scene_flow if stride == 1 else truth.key_scene_flow
    true_valid = truth.scene_flow_valid if stride == 1 else truth.key_scene_flow_valid
    if clip.motion is None or not true_vectors or not truth.dynamic or not len((steps := clip.motion.steps(stride))[0]):
        return {}
    times = list(true_vectors)
    predicted, valid = (torch.tensor(maps[np.array(times) // stride]) for maps in steps)
    predicted *= scale
    true = _stack(true_vectors)
    moving = _stack(truth.dynamic, times)
    has_truth = _stack(true_valid) if true_valid else torch.ones_like(moving)
    valid &= has_truth

    errors = {"kept": _share(valid & moving, has_truth & moving)}
    if (valid & moving).any():
        errors |= metrics.scene_flow(predicted[valid & moving], true[valid & moving])
    if (valid & ~moving).any():
        length = predicted[valid & ~moving].norm(dim=-1)
        errors |= {"static_epe3d": float(length.mean()), "static_zero": float((length == 0).double().mean())}
    return errors


def _compare_track(clip: AnnotatedClip, truth: GroundTruth) -> Errors:
    """Scores the clip's pointmap and scene flow against the ground-truth 3-D track of a single moving point.

    Both errors are scale-aligned and relative to the true motion, so 1 is no better than predicting no motion. Invalid
    scene flow counts as no motion. Frames that do not show the point are left out.
    """
    if clip.depth is None or clip.cameras is None or clip.motion is None:
        return {}

    pixels = {t: uv for t, uv in truth.track_px.items() if ((uv >= 0) & (uv < clip.shape[:0:-1])).all()}
    poses = truth.world_from_cam or dict.fromkeys(pixels, np.eye(4))
    times = [t for t in pixels if t in poses and t in truth.track and np.isfinite(truth.track[t]).all()]
    true = {t: (poses[t] @ (*truth.track[t], 1))[:3] for t in times}
    if not any((true[t + 1] - true[t]).any() for t in times if t + 1 in true):
        return {}

    points = sample_patch_medians(clip.pointmap(), [(t, pixels[t]) for t in times])
    has_depth = points[:, 2] != 0
    scale = np.median(stack(true)[has_depth, 2] / points[has_depth, 2]) if has_depth.any() else 0.0
    motion = stack(true) - stack(true).mean(0)
    errors = {"error": float(np.linalg.norm(scale * (points - points.mean(0)) - motion) / np.linalg.norm(motion))}

    for name, stride in SCENE_FLOW_STRIDES.items():
        vectors, valid = clip.motion.steps(stride)
        true_steps = {t: true[t + stride] - true[t] for t in times if t + stride in true and t % stride == 0}
        if true_steps and len(vectors):
            steps = sample_patch_medians(vectors * valid[..., None], [(t // stride, pixels[t]) for t in true_steps])
            errors[f"{name}_error"] = metrics.scene_flow_error(scale * steps, stack(true_steps)).relative
    return errors


def sample_patch_medians(maps: np.ndarray, locations: list[tuple[int, np.ndarray]]) -> np.ndarray:
    """Returns the median of the 3 x 3 patch of `maps` at each location, given as (frame, pixel coordinates)."""
    samples = []
    for t, uv in locations:
        x, y = uv.astype(int)
        samples.append(np.median(maps[t, max(y - 1, 0) : y + 2, max(x - 1, 0) : x + 2], axis=(0, 1)))
    return np.array(samples, np.float64)


def _stack(label: PerFrame, times: list[int] | None = None) -> Tensor:
    return torch.from_numpy(stack(label, times))


def _share(part: np.ndarray | Tensor, whole: np.ndarray | Tensor) -> float:
    return int(part.sum()) / max(int(whole.sum()), 1)
