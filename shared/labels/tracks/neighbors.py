"""Moves a point that is hidden, or whose flow fails, with the nearest points of its object."""

import functools
from dataclasses import dataclass
from typing import Any

import numpy as np

from ... import camera
from ...geometry.rigid import fit_motions
from .surfaces import OVERLAY, STATIC, Owners, Points, Surfaces

_SAMPLES = 500
"""The number of pixels of each object and frame among which neighbors are chosen."""
_NEIGHBORS = 12
_STRAIN_PX = 0.05
"""A neighbor whose distance changes by this much in one frame gets half the weight, as it may lie beyond a joint."""
_NOISE_PX = 0.25
"""The error of a neighbor's step. Neighbors that lie within a few times this distance tell nothing about a rotation."""
_APART = 1e9
"""An artificial distance between objects, so that a point's nearest neighbors come from its own object."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Sample:
    """Random 3-D points on the objects of one frame, whose motion predicts that of occluded track points nearby."""

    p_world: Points
    owners: Owners
    in_frame: dict[int, Points]
    """The points' world positions in the two adjacent frames, by frame number. NaN where their flow fails."""


class NeighborMotion:
    """Predicts the motion of a tracked point that is occluded, or whose flow fails, from nearby points of its object.

    The neighbors are pixels, not other tracks, so that no track depends on which others were asked for.
    """

    def __init__(self, surfaces: Surfaces) -> None:
        self._surfaces = surfaces
        self._sample = functools.cache(functools.partial(_sample_object_points, surfaces))

    def carry(self, t: int, later: int, p_world: Points, before: Points, owners: Owners) -> Points:
        """Moves points from frame `t` to the adjacent frame `later`, by a rigid motion fitted to their neighbors.

        `before` has their positions in the other adjacent frame, or NaN, and `owners` has their object IDs. Neighbors
        come from the same object. A point without any keeps its velocity.
        """
        last_step, next_step = np.pad(np.diff(self._surfaces.times), 1, mode="edge")[t : t + 2][:: later - t]
        carried = p_world + np.nan_to_num(p_world - before) * float(next_step / last_step)
        sample = self._sample(t)
        usable = np.flatnonzero(np.isfinite(sample.in_frame[later][:, 0]))
        has_neighbors = np.isin(owners, sample.owners[usable])
        if not has_neighbors.any():
            return carried

        from scipy.spatial import KDTree  # imported late: clips without hidden moving points need no SciPy

        p_world = p_world[has_neighbors]
        tree = KDTree(_set_apart(sample.p_world[usable], sample.owners[usable]), balanced_tree=False)
        ranks: Any = range(1, min(_NEIGHBORS, len(usable)) + 1)
        distances, nearest = tree.query(_set_apart(p_world, owners[has_neighbors]), ranks)
        nearest = usable[nearest]

        # Prefer neighbors that are close, and that kept their distance in the previous step.
        pixel_size = np.abs(self._surfaces.project(t, p_world)[1][:, None]) / self._surfaces.intrinsics[t, 0] + 1e-12
        distances_before = _lengths(sample.in_frame[2 * t - later][nearest] - before[has_neighbors, None])
        strain_px = np.nan_to_num((distances_before - distances) / pixel_size, nan=1.0)
        weights = _cauchy(strain_px / _STRAIN_PX) / (1 + distances / pixel_size) * (distances < _APART / 2)

        # Fit twice, the second time with less weight on outliers.
        start = sample.p_world[nearest]
        end = sample.in_frame[later][nearest]
        noise = _NOISE_PX * pixel_size
        stiffness = (4 * noise[:, 0]) ** 2
        rotation, translation = fit_motions(start, end, weights, stiffness)
        errors = _lengths(start @ rotation.mT + translation[:, None] - end)
        rotation, translation = fit_motions(start, end, weights * _cauchy(errors / noise), stiffness)
        carried[has_neighbors] = (rotation @ p_world[..., None])[..., 0] + translation
        return carried


def _sample_object_points(surfaces: Surfaces, t: int) -> _Sample:
    """Samples random 3-D points on each object of frame `t`, and follows their flow into both adjacent frames."""
    owners = surfaces.owners[t]
    index = np.flatnonzero((owners != STATIC) & (owners != OVERLAY) & surfaces.has_depth[t])
    numbers = owners.take(index) - OVERLAY
    index = index[np.random.default_rng(t).random(len(index), np.float32) * np.bincount(numbers)[numbers] < _SAMPLES]

    rows, columns = np.divmod(index, surfaces.size[1])
    uv = np.stack((columns, rows), -1, dtype=np.float32, casting="unsafe") + camera.CENTER
    p_world = surfaces.unproject(t, uv, surfaces.depth(t, index))

    in_frame = {}
    for other in (t - 1, t + 1):
        in_frame[other] = np.full_like(p_world, np.nan)
        if 0 <= other < len(surfaces.owners):
            step = surfaces.follow_flow(t, other, p_world, owners.take(index))
            in_frame[other][step.is_followed] = surfaces.unproject(other, step.uv, step.z)[step.is_followed]
    return _Sample(p_world=p_world, owners=owners.take(index), in_frame=in_frame)


def _set_apart(p_world: Points, owners: Owners) -> np.ndarray:
    """Appends a fourth coordinate that puts different objects far apart for the nearest-neighbor search."""
    return np.column_stack((p_world, _APART * owners))


def _lengths(vectors: np.ndarray) -> np.ndarray:
    return np.sqrt(np.einsum("...i,...i", vectors, vectors))


def _cauchy(errors: np.ndarray) -> np.ndarray:
    return 1 / (1 + errors**2)
