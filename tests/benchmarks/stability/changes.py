"""Measures how two outcomes of the same world differ.

A label counts as changed if it would count as wrong with the other one as its ground truth.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import cv2
import numpy as np
import torch

from tests.benchmarks.stability.outcome import GRID, Outcome
from worldreel.pipelines.evaluate.labels.criteria import REAL, Criterion
from worldreel.shared.geometry import metrics

MEDIAN_DEPTH_M = 1.5
"""Clips have no true scale. With this one, the threshold of 1.5 cm for a path is 1 % of the median depth."""
MIN_DEPTH_POINTS = 100
MAX_SCALE_RATIO = 1.5
"""The factor by which the scene's distance may change, relative to the camera's path."""
NOTABLE = 0.5
"""The size of a difference that has no threshold, such as another flag. It is listed, but changes no label."""
_THRESHOLDS = {criterion.metric: criterion.threshold for criterion in REAL.criteria}


class Change(NamedTuple):
    """How much a label differs between two outcomes."""

    size: float
    """In multiples of its threshold, so the label counts as changed above 1."""
    description: str


def measure_changes(before: Outcome, after: Outcome, painted: np.ndarray | None = None) -> dict[str, Change]:
    """Compares the labels in the frames and pixels that both outcomes have, apart from those near `painted` ones."""
    _, old, new = np.intersect1d(before.frames, after.frames, return_indices=True)
    other_changes = {
        "frames": Change(NOTABLE * (len(old) != max(len(before.frames), len(after.frames))), "other frames"),
        "flags": Change(NOTABLE * (before.flags != after.flags), f"flags [{before.flags}] to [{after.flags}]"),
    }
    if len(old) < 2:
        return other_changes
    is_compared = before.is_shown & after.is_shown
    if painted is not None:
        margin = np.ones((max(painted.shape) // 20 | 1,) * 2, np.uint8)
        is_compared &= ~_to_grid(cv2.dilate(painted.view(np.uint8), margin))

    def pair(name: str) -> tuple[np.ndarray, np.ndarray]:
        return getattr(before, name)[old][:, is_compared], getattr(after, name)[new][:, is_compared]

    poses = before.world_from_cam[old], after.world_from_cam[new]
    z_before, z_after = pair("z")
    return other_changes | {
        "cameras": measure_camera_change((poses[0], before.focal_px[old]), (poses[1], after.focal_px[new])),
        "depth": _measure_depth_change(z_before, z_after, poses),
        "dynamic": _measure_mask_change("dynamic", *pair("dynamic")),
        "unknown": _measure_mask_change("unknown", *pair("unknown")),
        "coverage": _measure_mask_change("with depth", z_before > 0, z_after > 0),
        "crop": _measure_mask_change("shown", before.is_shown, after.is_shown),
    }


def measure_camera_change(before: tuple[np.ndarray, np.ndarray], after: tuple[np.ndarray, np.ndarray]) -> Change:
    """Compares two pairs of poses in median depths and focal lengths, and returns their largest difference."""
    errors = metrics.trajectory(torch.tensor(after[0]), torch.tensor(before[0]))
    ratios = after[1] / before[1]
    errors["focal_error_percent"] = 100 * np.abs(ratios - 1).mean()
    errors["false_zoom_percent"] = 100 * (ratios.max() / ratios.min() - 1)

    # The usual ATE may rotate a path, and so misses a wrong direction of travel. Here the shorter one is only scaled.
    shorter, longer = sorted((_center_path(before[0]), _center_path(after[0])), key=_measure_spread)
    scale = max(np.sum(shorter * longer), 0) / max(np.sum(shorter**2), 1e-24)
    error = _measure_spread(scale * shorter - longer)
    errors |= {"ate_cm": 100 * MEDIAN_DEPTH_M * error, "ate_of_spread": error / max(_measure_spread(longer), 1e-12)}

    turns = [metrics.trajectory(*[torch.tensor(poses)] * 2)["largest_rotation_deg"] for poses, _ in (before, after)]
    descriptions = {
        "trajectory": f"path off by {errors['ate_of_spread']:.0%}",
        "rotation": f"rotation off by {errors['drift_deg']:.1f}°, turn {turns[0]:.0f}° to {turns[1]:.0f}°",
        "focal": f"focal length {ratios.mean() - 1:+.0%}",
        "zoom": f"zoom off by {errors['false_zoom_percent']:.0f}%",
    }
    sizes = rate_camera_errors(metrics.prefixed("cameras.", errors))
    return max(Change(size, descriptions[name]) for name, size in sizes.items())


def rate_camera_errors(errors: Mapping[str, float]) -> dict[str, float]:
    """Returns each measured error of the cameras as a multiple of the threshold above which they count as wrong."""

    def rate(criterion: Criterion) -> float:
        size = errors[criterion.metric] / criterion.threshold
        if criterion.unless and math.isfinite(excuse := errors.get(criterion.unless[0], math.nan)):
            return min(size, excuse / criterion.unless[1])
        return size

    measured = (criterion for criterion in REAL.criteria if criterion.metric in errors)
    return {criterion.name: float(rate(criterion)) for criterion in measured if criterion.label == "cameras"}


def measure_static_share(outcome: Outcome, painted: np.ndarray) -> float:
    """Returns the share of a graphic that is trained as static world. It is 0 if the camera stands still."""
    is_graphic = _to_grid(painted) & outcome.is_shown
    if "static_camera" in outcome.flags or "dynamic" not in outcome.trusted or not is_graphic.any():
        return 0.0
    return float(outcome.static[:, is_graphic].mean())


def _measure_depth_change(before: np.ndarray, after: np.ndarray, poses: tuple[np.ndarray, np.ndarray]) -> Change:
    """Compares the shapes of two scenes, and their sizes in lengths of the camera's path if that is long enough."""
    both = (before > 0) & (after > 0)
    if both.sum() < MIN_DEPTH_POINTS:
        return Change(0.0, "")
    abs_rel = metrics.scaled_depth(torch.tensor(after[both]), torch.tensor(before[both]))["abs_rel"]
    of_shape = Change(abs_rel / _THRESHOLDS["depth.median.abs_rel"], f"depth off by {abs_rel:.0%}")

    spreads = [_measure_spread(_center_path(path)) for path in poses]
    if 100 * MEDIAN_DEPTH_M * min(spreads) < _THRESHOLDS["cameras.ate_cm"]:
        return of_shape
    ratio = float(np.median(after[both] / before[both])) * spreads[0] / spreads[1]
    return max(of_shape, Change(abs(math.log(ratio, MAX_SCALE_RATIO)), f"depth {ratio:.2f} times as far"))


def _center_path(world_from_cam: np.ndarray) -> np.ndarray:
    """Returns the positions around their mean, along the axes of the first camera."""
    centers = world_from_cam[:, :3, 3]
    return (centers - centers.mean(0)) @ world_from_cam[0, :3, :3]


def _measure_spread(path: np.ndarray) -> float:
    return math.sqrt(np.square(path).sum(1).mean())


def _measure_mask_change(name: str, before: np.ndarray, after: np.ndarray) -> Change:
    """A mask changes if the two differ both in much of the image and in much of their union."""
    differing = np.mean(before != after)
    of_union = differing / max(np.mean(before | after), 1e-9)
    size = min(differing / _THRESHOLDS["dynamic.false_share"], of_union / (1 - _THRESHOLDS["dynamic.jaccard"]))
    return Change(float(size), f"{name} {before.mean():.0%} to {after.mean():.0%}")


def _to_grid(mask: np.ndarray) -> np.ndarray:
    return cv2.resize(mask.view(np.uint8), GRID[::-1], interpolation=cv2.INTER_NEAREST_EXACT) > 0
