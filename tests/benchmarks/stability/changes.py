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
_THRESHOLDS = {criterion.metric: criterion.threshold for criterion in REAL.criteria}


class Change(NamedTuple):
    """How much a label differs between two outcomes."""

    size: float
    """In multiples of its threshold, so the label counts as changed above 1."""
    description: str


def measure_changes(before: Outcome, after: Outcome, painted: np.ndarray | None = None) -> dict[str, Change]:
    """Compares the labels in the frames and pixels that both outcomes have, apart from those near `painted` ones."""
    _, old, new = np.intersect1d(before.frames, after.frames, return_indices=True)
    if len(old) < 2:
        return {}
    is_compared = before.is_shown & after.is_shown
    if painted is not None:
        margin = np.ones((max(painted.shape) // 20 | 1,) * 2, np.uint8)
        is_compared &= ~_to_grid(cv2.dilate(painted.view(np.uint8), margin))

    def pair(name: str) -> tuple[np.ndarray, np.ndarray]:
        return getattr(before, name)[old][:, is_compared], getattr(after, name)[new][:, is_compared]

    cameras = (before.world_from_cam[old], before.focal_px[old]), (after.world_from_cam[new], after.focal_px[new])
    return {
        "cameras": measure_camera_change(*cameras),
        "depth": _measure_depth_change(*pair("z")),
        "dynamic": _measure_mask_change("dynamic", *pair("dynamic")),
        "unknown": _measure_mask_change("unknown", *pair("unknown")),
    }


def measure_camera_change(before: tuple[np.ndarray, np.ndarray], after: tuple[np.ndarray, np.ndarray]) -> Change:
    """Compares two pairs of poses in median depths and focal lengths, and returns their largest difference."""
    # Any path can be shrunk onto a shorter one, so the longer path is the reference.
    shorter, longer = sorted((before[0].copy(), after[0].copy()), key=lambda poses: poses[:, :3, 3].var(0).sum())
    longer[:, :3, 3] *= MEDIAN_DEPTH_M
    errors = metrics.trajectory(torch.tensor(shorter), torch.tensor(longer))
    ratios = after[1] / before[1]
    errors["focal_error_percent"] = 100 * np.abs(ratios - 1).mean()
    errors["false_zoom_percent"] = 100 * (ratios.max() / ratios.min() - 1)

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


def _measure_depth_change(before: np.ndarray, after: np.ndarray) -> Change:
    both = (before > 0) & (after > 0)
    if both.sum() < MIN_DEPTH_POINTS:
        return Change(0.0, "")
    abs_rel = metrics.scaled_depth(torch.tensor(after[both]), torch.tensor(before[both]))["abs_rel"]
    return Change(abs_rel / _THRESHOLDS["depth.median.abs_rel"], f"depth off by {abs_rel:.0%}")


def _measure_mask_change(name: str, before: np.ndarray, after: np.ndarray) -> Change:
    """A mask changes if the two differ both in much of the image and in much of their union."""
    differing = np.mean(before != after)
    of_union = differing / max(np.mean(before | after), 1e-9)
    size = min(differing / _THRESHOLDS["dynamic.false_share"], of_union / (1 - _THRESHOLDS["dynamic.jaccard"]))
    return Change(float(size), f"{name} {before.mean():.0%} to {after.mean():.0%}")


def _to_grid(mask: np.ndarray) -> np.ndarray:
    return cv2.resize(mask.view(np.uint8), GRID[::-1], interpolation=cv2.INTER_NEAREST_EXACT) > 0
