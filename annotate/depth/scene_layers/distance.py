"""Solves the distance of one moving object (a "body") in every frame, by robust least squares on log depth.

The network measures it, and so does the ground below the body. Each errs for a while in the same direction, so frames
that are close together count as one measurement. Flow measures how fast the body grows (see `steps`). Beyond that, a
body accelerates little along the line of sight.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float64
from scipy.ndimage import gaussian_filter1d

from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry.solver import cauchy_weight
from .trust import MAX_FLICKER

GROUND_SIGMA = 0.25
"""The standard deviation of the depth of a body's lowest point from its distance, as in a stride, in body sizes."""
CORRELATED_S = 0.4
"""The correlation time of a measurement's error, in seconds."""
CONTACT_SIGMA = 0.15
"""The standard deviation of ln z between a body and the ground on which it stands."""
ACCELERATION_SIGMA = 1.5
"""The standard deviation of a body's acceleration in depth, in its sizes per second squared.

A person's size is about 0.8 m.
"""
SPEED_SIGMA = 8.0
"""The standard deviation of a body's speed in depth, in its sizes per second.

It only matters if one frame gives the distance.
"""
ITERATIONS = 5

Vector = Float64[np.ndarray, " F"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Sighting:
    """The cues to one moving object's distance from the camera, as measured in one frame.

    All depths are log depths (ln z) at the scale of the cameras, and NaN where they are not known.
    """

    center: Float64[np.ndarray, " 2"]
    size_px: float
    """The square root of the mask's area."""
    is_whole: bool
    """False if the frame's border cuts the body, or another body may occlude it."""
    touches: int = 0
    """The ID of the body that touches this one most, if it may occlude it."""
    network: float
    """The body's ln z according to the depth network."""
    ground: float
    """ln z of the static scene right below the body."""
    ground_slope: float
    """The slope of the ground's ln z per image row, upwards."""
    behind: float
    """ln z of the static scene behind the body."""
    step: float = np.nan
    """The change of the body's ln z to the next frame, measured by flow."""
    step_sigma: float = np.nan


@dataclass(frozen=True, kw_only=True, eq=False)
class _LinearConstraints:
    """A block of weighted equations `matrix @ unknowns = target` in the least-squares fit of an object's distance.

    The unknowns are the object's log depth in each frame, followed by the offset of the ground below it.
    """

    matrix: Float64[np.ndarray, "N U"]
    target: Float64[np.ndarray, " N"]
    sigma: Float64[np.ndarray, " N"] | float
    weight: Float64[np.ndarray, " N"] | float = 1.0


def solve(sightings: Mapping[int, Sighting], clip: AnnotatedClip, flicker: float) -> dict[int, float]:
    """Solves a moving object's log distance from the camera in each frame that shows it.

    It combines the depth network (whose noise is `flicker`), contact with the ground, the object's growth in the
    optical flow, and a prior of smooth motion. The result is NaN if no frame has depth on, below or behind the object.
    """
    assert clip.cameras is not None
    frames = np.arange(min(sightings), max(sightings) + 1)
    times = clip.frame_times[frames]
    indices = np.array(list(sightings)) - frames[0]
    eye = np.eye(len(frames) + 1)
    cues = {
        name: np.array([getattr(sighting, name) for sighting in sightings.values()])
        for name in Sighting.__annotations__
    }

    initial = cues["network"]
    sigma = flicker
    if np.isnan(initial).all():  # no frame that the network saw shows the body
        initial = np.fmin(cues["ground"], cues["behind"])
        sigma = 3 * MAX_FLICKER
    has_depth = np.isfinite(initial)
    if not has_depth.any():
        return dict.fromkeys(sightings, np.nan)
    start = np.interp(times, times[indices[has_depth]], initial[has_depth])
    size = cues["size_px"] / clip.cameras.intrinsics[indices + frames[0], 0]

    def constrain(
        where: np.ndarray, offset: np.ndarray | float, target: Vector, sigma: Vector | float, weight: float = 1
    ) -> _LinearConstraints:
        """Pulls the log distance to `target` in the frames `where`. Frames close in time share their weight."""
        seen = times[indices[where]]
        neighbors = (np.abs(seen[:, None] - seen) < CORRELATED_S * clip.fps / 2).sum(1)
        sigmas = np.broadcast_to(sigma, where.shape)[where]
        return _LinearConstraints(
            matrix=eye[indices[where]] + offset, target=target[where], sigma=sigmas, weight=weight / neighbors
        )

    # The ground counts only as far as the object seems to stand on it.
    is_ground = (cues["ground_slope"] > 0) & cues["is_whole"]
    compared = is_ground & has_depth if (is_ground & has_depth).any() else is_ground
    gap = np.median((cues["ground"] - start[indices])[compared]) if compared.any() else np.inf
    contact = cauchy_weight(np.array([gap**2]), CONTACT_SIGMA).item() ** 2

    has_step = np.isfinite(cues["step"])
    measured = [
        constrain(has_depth, 0, initial, sigma),
        constrain(is_ground, eye[-1], cues["ground"], np.hypot(GROUND_SIGMA * size, 2 * cues["ground_slope"]), contact),
        _LinearConstraints(matrix=eye[-1:], target=np.zeros(1), sigma=CONTACT_SIGMA),
        _LinearConstraints(
            matrix=eye[indices[has_step] + 1] - eye[indices[has_step]],
            target=cues["step"][has_step],
            sigma=cues["step_sigma"][has_step],
        ),
    ]

    motion = _MotionPrior(frames, indices, cues["center"], clip, size=float(np.median(size * np.exp(start[indices]))))
    unknowns = _minimize(np.append(start, 0), measured, motion)
    return dict(zip(sightings, unknowns[indices].tolist()))


def _minimize(unknowns: np.ndarray, measured: list[_LinearConstraints], motion: "_MotionPrior") -> np.ndarray:
    """Refines an object's log distances by robust Gauss-Newton, to fit the measurements and the motion prior."""
    eye = np.eye(len(unknowns))
    for iteration in range(ITERATIONS):
        hessian = 1e-9 * eye
        gradient = np.zeros(len(eye))
        for rows in (*measured, *motion.linearize(unknowns)):
            residual = (rows.target - rows.matrix @ unknowns) / rows.sigma
            # The start has the network's flicker, so at first the prior must not take it for true acceleration.
            robust = cauchy_weight(residual**2, 2.0) if iteration else 1
            weighted = rows.matrix.T * (rows.weight * robust / rows.sigma)
            hessian = hessian + weighted / rows.sigma @ rows.matrix
            gradient = gradient + weighted @ residual
        unknowns = unknowns + np.linalg.solve(hessian, gradient).clip(-0.5, 0.5)
    return unknowns


class _MotionPrior:
    """The prior that a moving object accelerates little along the line of sight, even if the camera shakes."""

    def __init__(
        self, frames: np.ndarray, at: np.ndarray, centers: np.ndarray, clip: AnnotatedClip, size: float
    ) -> None:
        """Computes a smooth line of sight from the camera to the object in each of `frames`.

        `centers` has the object's pixel positions in `frames[at]`, and `size` is its size in the unit of the cameras.
        """
        cameras = clip.cameras
        assert cameras is not None
        poses = cameras.world_from_cam[frames]
        times = clip.frame_times[frames]
        rays = np.einsum("fab,fb->fa", poses[at, :3, :3], camera.rays(centers, cameras.intrinsics[frames[at]]))
        # Smooth the rays in world coordinates, where the camera's shake is gone and only the mask's jitter is left.
        even_times = np.arange(times[0], times[-1] + 1)
        smooth = gaussian_filter1d([np.interp(even_times, times[at], axis) for axis in rays.T], 2, mode="nearest")
        rays = np.stack([np.interp(times, even_times, axis) for axis in smooth], 1)

        self._sight = rays / np.linalg.norm(rays, axis=1, keepdims=True)
        self._rays = self._sight / np.sum(self._sight * poses[:, :3, 2], 1, keepdims=True).clip(0.2)
        self._origins = poses[:, :3, 3]
        self._size = size
        self._fps = clip.fps
        self._steps = np.diff(times)[:, None]

    def linearize(self, unknowns: np.ndarray) -> tuple[_LinearConstraints, ...]:
        """Builds the least-squares equations that penalize an object's acceleration and speed in depth.

        They are linearized at `unknowns`, the current estimate of its log distance in each frame.
        """
        # White noise: the steps of one correlated frame range add up to the variance of one.
        acceleration = ACCELERATION_SIGMA * np.sqrt(max(1, CORRELATED_S * self._fps)) / self._fps**2
        return (
            self._penalize_derivative(unknowns, 2, acceleration, 1.0),
            self._penalize_derivative(unknowns, 1, SPEED_SIGMA / self._fps, 1 / len(self._rays)),
        )

    def _penalize_derivative(self, unknowns: np.ndarray, order: int, sigma: float, weight: float) -> _LinearConstraints:
        """Returns linear equations that pull the object's speed (order 1) or acceleration (order 2) in depth to 0."""
        offsets = np.exp(unknowns[:-1, None]) * self._rays
        difference = np.diff(np.eye(len(offsets)), axis=0) / self._steps
        if order == 2:  # the variance of a change in speed grows with the time between the two steps
            difference = np.diff(difference, axis=0) / np.sqrt((self._steps[:-1] + self._steps[1:]) / 2)
        sight = self._sight[order // 2 :][: len(difference)]
        matrix = np.pad(difference * (sight @ offsets.T), ((0, 0), (0, 1)))
        derivative = np.sum(sight * (difference @ (self._origins + offsets)), 1)
        return _LinearConstraints(
            matrix=matrix, target=matrix @ unknowns - derivative, sigma=sigma * self._size, weight=weight
        )
