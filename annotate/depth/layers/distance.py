"""The distance of one body in every frame, by robust least squares on ln z.

Three things measure it: the network, the size of the mask, and the ground below it. Each errs for a while in the same direction,
so frames that are close together count as one measurement. Between them the body accelerates little along the line of sight.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float64
from scipy.ndimage import gaussian_filter1d

from shared import camera
from shared.clip import Cameras
from shared.geometry.solver import cauchy_weight

NETWORK_SIGMA, SIZE_SIGMA, GROUND_SIGMA = 0.06, 0.2, 0.06
"""Standard deviations of ln z by each measurement, apart from a constant offset of the last two."""
CORRELATED_S = 0.4
"""The time for which a measurement keeps its error."""
CONTACT = 0.15
"""A body stands on the ground if their ln z differ by less than about this."""
ACCELERATION = 3.0
"""Its standard deviation along the line of sight, in sizes of the body per second squared. A person's size is about 0.8 m."""
SPEED, RESTING_SPEED = 8.0, 0.1
"""The same of its speed, in sizes per second. The first only matters where a single frame measures the distance."""
ITERATIONS = 5

Vector = Float64[np.ndarray, " F"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Sighting:
    """A body in one frame. Depth is ln z in the unit of the cameras, NaN where it is not known."""

    center: Float64[np.ndarray, " 2"]
    size_px: float
    """The square root of its area."""
    is_whole: bool
    """False if the border of the frame cuts it, or another body may cover it."""
    moves: bool
    touches: int = 0
    """The ID of the body that it touches most, if it may be covered."""
    network: float
    ground: float
    """The static scene right below it."""
    ground_slope: float
    """By how much that grows with each row upwards."""
    behind: float
    """The static scene that it covers."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Rows:
    """Measurements `matrix @ unknowns = target`. The unknowns are ln z of each frame, then the offsets of size and ground."""

    matrix: Float64[np.ndarray, "N U"]
    target: Float64[np.ndarray, " N"]
    sigma: Float64[np.ndarray, " N"] | float
    weight: Float64[np.ndarray, " N"] | float = 1.0


def solve(seen: Mapping[int, Sighting], cameras: Cameras, fps: float) -> dict[int, float]:
    """ln z of a body in the frames that show it. It is NaN if nothing tells how far the body is."""
    frames = np.arange(min(seen), max(seen) + 1)
    at, eye = np.array(list(seen)) - frames[0], np.eye(len(frames) + 2)
    of = {name: np.array([getattr(one, name) for one in seen.values()]) for name in Sighting.__annotations__}
    anchor, sigma = of["network"], NETWORK_SIGMA
    if np.isnan(anchor).all():  # no frame that the network saw shows the body
        anchor, sigma = np.fmin(of["ground"], of["behind"]), 3 * NETWORK_SIGMA
    if not (known := np.isfinite(anchor)).any():
        return dict.fromkeys(seen, np.nan)
    start = np.interp(np.arange(len(frames)), at[known], anchor[known])
    log_size = np.log(of["size_px"] / cameras.intrinsics[at + frames[0], 0])

    def measure(
        where: np.ndarray, offset: np.ndarray | float, target: Vector, sigma: Vector | float, weight: float = 1
    ) -> _Rows:
        neighbors = (np.abs(at[where, None] - at[where]) < CORRELATED_S * fps / 2).sum(1)
        sigmas = np.broadcast_to(sigma, where.shape)[where]
        return _Rows(matrix=eye[at[where]] + offset, target=target[where], sigma=sigmas, weight=weight / neighbors)

    is_ground = (of["ground_slope"] > 0) & of["is_whole"]
    compared = is_ground & known if (is_ground & known).any() else is_ground
    gap = np.median((of["ground"] - start[at])[compared]) if compared.any() else np.inf
    contact = float(cauchy_weight(np.array(gap**2), CONTACT) ** 2)
    measured = [
        measure(known, 0, anchor, sigma),
        measure(of["is_whole"], eye[-2], -log_size, SIZE_SIGMA),
        measure(is_ground, eye[-1], of["ground"], np.hypot(GROUND_SIGMA, 2 * of["ground_slope"]), contact),
    ]
    size_offset = np.median(-log_size - start[at])
    offsets = _Rows(matrix=eye[-2:], target=np.array((size_offset, 0)), sigma=np.array((10, CONTACT)))
    motion = _MotionPrior(frames, at, of["center"], of["moves"], cameras, fps, size=np.exp(-size_offset))
    unknowns = np.append(start, (size_offset, 0))
    for _ in range(ITERATIONS):
        hessian, gradient = 1e-9 * eye, np.zeros(len(eye))
        hidden = measure(unknowns[at] > of["behind"], 0, of["behind"], NETWORK_SIGMA)  # it is before what it covers
        for rows in (*measured, hidden, offsets, *motion.linearize(unknowns)):
            residual = (rows.target - rows.matrix @ unknowns) / rows.sigma
            weighted = rows.matrix.T * (rows.weight * cauchy_weight(residual**2, 2.0) / rows.sigma)
            hessian, gradient = hessian + weighted / rows.sigma @ rows.matrix, gradient + weighted @ residual
        unknowns = unknowns + np.linalg.solve(hessian, gradient).clip(-0.5, 0.5)
    return dict(zip(seen, unknowns[at].tolist()))


class _MotionPrior:
    """A body accelerates little along the line of sight, and does not move along it while it rests. The camera may do either."""

    def __init__(
        self,
        frames: np.ndarray,
        at: np.ndarray,
        centers: np.ndarray,
        moves: np.ndarray,
        cameras: Cameras,
        fps: float,
        size: float,
    ) -> None:
        poses, steps = cameras.world_from_cam[frames], np.arange(len(frames))
        rays = np.einsum("fab,fb->fa", poses[at, :3, :3], camera.rays(centers, cameras.intrinsics[frames[at]]))
        # In the world frame, where the shake of the camera is gone and only that of the mask is left to smooth.
        rays = gaussian_filter1d(
            np.stack([np.interp(steps, at, axis) for axis in rays.T], 1), 2, axis=0, mode="nearest"
        )
        self._sight = rays / np.linalg.norm(rays, axis=1, keepdims=True)
        self._rays = self._sight / np.sum(self._sight * poses[:, :3, 2], 1, keepdims=True).clip(0.2)
        self._origins, self._size, self._fps = poses[:, :3, 3], size, fps
        self._rests = (np.interp(steps, at, moves)[:-1] == 0).astype(float)

    def linearize(self, unknowns: np.ndarray) -> tuple[_Rows, ...]:
        # White noise: the steps of one correlated stretch add up to the variance of one.
        acceleration = ACCELERATION * np.sqrt(max(1, CORRELATED_S * self._fps)) / self._fps**2
        return (
            self._difference(unknowns, 2, acceleration, 1.0),
            self._difference(unknowns, 1, SPEED / self._fps, 1 / len(self._rays)),
            self._difference(unknowns, 1, RESTING_SPEED / self._fps, self._rests),
        )

    def _difference(self, unknowns: np.ndarray, order: int, sigma: float, weight: np.ndarray | float) -> _Rows:
        """The difference of this order of the body's positions, along the line of sight, is 0."""
        arms = np.exp(unknowns[:-2, None]) * self._rays
        difference = np.diff(np.eye(len(arms)), order, axis=0)
        sight = self._sight[order // 2 :][: len(difference)]
        matrix = np.pad(difference * (sight @ arms.T), ((0, 0), (0, 2)))
        found = np.sum(sight * (difference @ (self._origins + arms)), 1)
        return _Rows(matrix=matrix, target=matrix @ unknowns - found, sigma=sigma * self._size, weight=weight)
