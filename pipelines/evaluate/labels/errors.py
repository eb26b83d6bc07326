"""The errors of one clip against filmed ground truth, and which of its labels they show to be wrong.

docs/benchmark.md defines each figure.
"""

import math
from collections.abc import Mapping

import numpy as np
import torch

from annotate.datasets import poses
from pipelines.evaluate.ground_truth.filmed import GroundTruth, PerFrame
from shared.clip import AnnotatedClip, Cameras, Clip, Depth
from shared.errors import InputError
from shared.geometry import align, metrics
from shared.source_map import SourceMap

# The thresholds leave room for the noise of filmed ground truth: COLMAP is up to 3.2 degrees away from it.
MAX_ATE_CM = 1.5
MAX_ATE_OF_SPREAD = 0.15
MAX_ROTATION_ERROR_DEG = 4.0
MAX_ROTATION_ERROR_SHARE = 0.1
MAX_ABS_REL = 0.12
MIN_COVERAGE = 0.6
MIN_JACCARD = 0.6
MAX_FALSE_DYNAMIC = 0.05
MIN_DEPTH_PIXELS = 100


def measure(clip: AnnotatedClip, truth: GroundTruth | None) -> dict[str, float]:
    """Every figure that the ground truth allows. NaN stands for an error that the clip's labels do not allow to measure."""
    if clip.cameras is None or clip.depth is None or clip.motion is None:
        raise InputError(f"{clip.source}: clip {clip.id} lacks a label, expected cameras, depth and dynamic masks")
    dynamic = clip.motion.dynamic
    errors = {"coverage": float(clip.depth.valid[~dynamic].sum() / max((~dynamic).sum(), 1))}
    if truth is None:
        return errors
    errors |= _trajectory(clip, clip.cameras, truth) | _depth(clip, clip.depth, truth)
    if truth.focal_px is not None:
        true_focal = truth.focal_px * clip.shape[2] / _source_map(clip, truth).window[2]
        errors["focal_error_percent"] = 100 * float(clip.cameras.intrinsics[0, 0] / true_focal - 1)
    if masks := resampled(truth.dynamic, clip, truth):
        overlaps = [metrics.mask(torch.tensor(dynamic[t]), torch.tensor(mask > 0))["iou"] for t, mask in masks.items()]
        errors["jaccard"] = float(np.mean(overlaps))
    if truth.static:
        errors["false_dynamic"] = float(dynamic.mean())
    return errors


def wrong_labels(errors: Mapping[str, float]) -> list[str]:
    """Which of trajectory, rotation, depth, coverage and masks miss their thresholds. A clip is right if none does."""
    allowed_deg = max(MAX_ROTATION_ERROR_DEG, MAX_ROTATION_ERROR_SHARE * errors.get("rotation_deg", 0))
    passes = {
        "trajectory": errors.get("ate_cm", 0) <= MAX_ATE_CM or errors["ate_of_spread"] <= MAX_ATE_OF_SPREAD,
        "rotation": errors.get("rotation_error_deg", 0) <= allowed_deg,
        "depth": errors.get("abs_rel", 0) <= MAX_ABS_REL,
        "coverage": errors["coverage"] >= MIN_COVERAGE,
        "masks": errors.get("jaccard", 1) >= MIN_JACCARD and errors.get("false_dynamic", 0) <= MAX_FALSE_DYNAMIC,
    }
    return [label for label, passed in passes.items() if not passed]


def has_ground_truth(errors: Mapping[str, float]) -> bool:
    """Whether any label was compared. Coverage alone is measured without ground truth."""
    return not errors.keys().isdisjoint(("ate_cm", "abs_rel", "jaccard", "false_dynamic"))


def resampled(label: PerFrame, clip: Clip, truth: GroundTruth) -> dict[int, np.ndarray]:
    """A label at the pixels of the clip, by position in the clip, for the frames that have it. Takes the nearest value."""
    mapping, size = _source_map(clip, truth), clip.shape[1:]
    centers = np.stack(np.meshgrid(np.arange(size[1]), np.arange(size[0])), -1) + 0.5
    x, y = np.moveaxis(mapping.to_source(centers, size) / mapping.source_size[::-1], -1, 0)

    def sample(values: np.ndarray) -> np.ndarray:
        height, width = values.shape
        return values[(y * height).astype(int).clip(0, height - 1), (x * width).astype(int).clip(0, width - 1)]

    return {t: sample(label[number]()) for t, number in enumerate(clip.frames.tolist()) if number in label}


def _source_map(clip: Clip, truth: GroundTruth) -> SourceMap:
    """Clips of earlier releases store no map, and were cropped at the center."""
    return clip.source_map or SourceMap.centered((truth.height, truth.width), clip.shape[1:])


def _trajectory(clip: Clip, cameras: Cameras, truth: GroundTruth) -> dict[str, float]:
    known = {t: truth.world_from_cam[n] for t, n in enumerate(clip.frames.tolist()) if n in truth.world_from_cam}
    if len(known) < 2:
        return {}
    found, true = (
        torch.tensor(poses.relative_to_first(world_from_cam))
        for world_from_cam in (cameras.world_from_cam[list(known)], np.array(list(known.values()), np.float64))
    )
    centers, path = true[:, :3, 3], metrics.path_length(true)
    aligned = align.sim3(found[:, :3, 3], centers).points(found[:, :3, 3])
    ate, spread = (float((centers - other).square().sum(1).mean().sqrt()) for other in (aligned, centers.mean(0)))
    return {
        "ate_cm": 100 * ate,
        "ate_percent": 100 * ate / path if path else math.nan,
        "ate_of_spread": ate / spread if spread else math.nan,
        "rotation_deg": float(metrics.angle_deg(true[:, :3, :3]).max()),
        "rotation_error_deg": float(metrics.angle_deg(found[:, :3, :3].mT @ true[:, :3, :3]).max()),
    }


def _depth(clip: Clip, depth: Depth, truth: GroundTruth) -> dict[str, float]:
    maps = resampled(truth.depth, clip, truth)
    true = np.array(list(maps.values()), np.float32)
    if not (true > 0).any():
        return {}
    both = depth.valid[list(maps)] & (true > 0)
    errors = {"coverage": float(both.sum() / (true > 0).sum()), "abs_rel": math.nan}
    if both.sum() > MIN_DEPTH_PIXELS:
        found, reference = torch.from_numpy(depth.z[list(maps)][both]), torch.from_numpy(true[both])
        errors["abs_rel"] = metrics.depth(align.median_scale(found, reference) * found, reference)["abs_rel"]
    return errors
