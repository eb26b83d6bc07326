"""Reduces the labels of an excerpt to a small summary, and measures how two summaries of one world differ.

A label counts as changed if it would count as wrong with the other one as its ground truth.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch

from tests.benchmarks.stability.edits import Excerpt
from worldreel.pipelines.evaluate.labels.criteria import REAL, Criterion
from worldreel.shared import files
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.geometry import metrics
from worldreel.shared.labels.weights import LabelWeights

LABELS = ("cameras", "depth", "dynamic")
GRID = (60, 96)
"""The rows and columns at which all versions of an excerpt are sampled, in the frame of the unedited one."""
MEDIAN_DEPTH_M = 1.5
"""Clips have no true scale. With this one, the threshold of 1.5 cm for a path is 1 % of the median depth."""
MIN_DEPTH_POINTS = 100
_THRESHOLDS = {criterion.metric: criterion.threshold for criterion in REAL.criteria}
_MIRROR = np.diag((-1.0, 1, 1, 1))


@dataclass(frozen=True, kw_only=True, eq=False)
class Outcome:
    """A clip's labels and verdict, converted to the frames and the pixels of the unedited excerpt."""

    verdict: str
    """`kept`, `flagged` if it is kept with a lower weight, `not kept`, or `no clip`. Without a clip, all arrays are empty."""
    trusted: tuple[str, ...] = ()
    """Those of `LABELS` that `curate` excludes in no frame."""
    flags: str = ""
    frames: np.ndarray = field(default_factory=lambda: np.zeros(0, int))
    world_from_cam: np.ndarray = field(default_factory=lambda: np.zeros((0, 4, 4)))
    """The unit is the median depth."""
    focal_px: np.ndarray = field(default_factory=lambda: np.zeros(0))
    z: np.ndarray = field(default_factory=lambda: np.zeros((0, *GRID)))
    """It is 0 where there is no depth."""
    dynamic: np.ndarray = field(default_factory=lambda: np.zeros((0, *GRID), bool))
    static: np.ndarray = field(default_factory=lambda: np.zeros((0, *GRID), bool))
    """What is trained as static: neither dynamic, nor unknown, nor an overlay."""
    is_shown: np.ndarray = field(default_factory=lambda: np.zeros(GRID, bool))
    """The points that the clip's crop includes."""

    @classmethod
    def of(cls, clip: AnnotatedClip, selected: Mapping[str, Any], excerpt: Excerpt) -> "Outcome":
        """Summarizes a clip that was cut from `excerpt`, with its row of the selection."""
        size = clip.shape[1:]
        frames, times = np.unique(excerpt.originals[clip.frames], return_index=True)
        centers = np.dstack(np.meshgrid(np.arange(GRID[1]), np.arange(GRID[0]))) + 0.5
        in_excerpt = excerpt.locate(centers / GRID[::-1] * excerpt.painted.shape[::-1])
        uv = np.nan_to_num(clip.source_map.from_source(in_excerpt, size), nan=-1)
        column, row = np.moveaxis(uv.clip(0, np.subtract(size[::-1], 1)).astype(int), -1, 0)

        weights = LabelWeights(clip)
        z = (clip.depth.z * weights.has_depth)[times][:, row, column]
        poses = clip.cameras.world_from_cam[times]
        poses[:, :3, 3] /= np.median(z[z > 0]) if z.any() else 1
        return cls(
            verdict="not kept" if not selected["keep"] else "flagged" if selected["weight"] < 1 else "kept",
            trusted=tuple(label for label in LABELS if label in (selected["trusted"] or ())),
            flags=clip.cameras.degenerate or "",
            frames=frames,
            world_from_cam=_MIRROR @ poses @ _MIRROR if excerpt.is_mirrored else poses,
            focal_px=clip.cameras.intrinsics[times, 0] * clip.source_map.window[2] / size[1],
            z=z,
            dynamic=weights.is_dynamic[times][:, row, column],
            static=weights.is_static[times][:, row, column],
            is_shown=((uv >= 0) & (uv < size[::-1])).all(-1),
        )

    def save(self, path: Path) -> None:
        files.write_whole(path, lambda file: np.savez_compressed(file, **vars(self)))

    @classmethod
    def load(cls, path: Path) -> "Outcome":
        with np.load(path, allow_pickle=False) as stored:
            texts = {name: str(stored[name]) for name in ("verdict", "flags")}
            return cls(**dict(stored) | texts | {"trusted": tuple(stored["trusted"].tolist())})

    def describe(self) -> str:
        excluded = [label for label in LABELS if label not in self.trusted]
        return self.verdict + (f" without {'+'.join(excluded)}" if excluded and len(self.frames) else "")

    def measure_static_share(self, painted: np.ndarray) -> float:
        """Returns the share of a graphic that is trained as static world. It is 0 if the camera stands still."""
        is_graphic = _to_grid(painted) & self.is_shown
        if "static_camera" in self.flags or "dynamic" not in self.trusted or not is_graphic.any():
            return 0.0
        return float(self.static[:, is_graphic].mean())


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
    static_before, static_after = pair("static")
    return {
        "cameras": measure_camera_change(*cameras),
        "depth": _measure_depth_change(*pair("z")),
        "dynamic": max(
            _measure_mask_change("dynamic", *pair("dynamic")),
            _measure_mask_change("not static", ~static_before, ~static_after),
        ),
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
