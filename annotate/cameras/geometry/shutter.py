"""Models a rolling shutter, which exposes the rows of a frame one after the other.

The measurements are corrected to the time of the middle row, so no pose gets new unknowns. Only the camera's rotation
counts, because it usually shifts the image far more than the translation does.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from ....shared import camera
from ....shared.clip import Clip
from ....shared.geometry.solver import cauchy_weight
from . import bundle
from .bundle import Problem, SolverSettings, State

MIN_SHAKE_PX = 2.0
"""The standard deviation of the image's speed, in pixels per frame, below which a shutter changes too little."""
MIN_GAIN = 0.03
"""The share by which a rolling shutter must lower the robust cost of a single clip."""
_ROUNDS = 4
_PROBE = 0.1
"""The change of the readout time from which the slope of the residuals is measured."""
_MAX_TANGENT = 1.5
"""Matches far outside the frame get the velocity of a ray at this tangent to the optical axis."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Shutter:
    """A rolling shutter, and the rotation of the camera while each frame is read out. Times are in labeled frames."""

    readout: float = 0.0
    """The time from the first row to the last. It is negative if the sensor reads in the opposite direction."""
    reads_columns: bool
    """Whether the sensor's rows are the frames' columns, as in a video that was turned upright."""
    turn_rates: Float[Tensor, "K 3"]
    """The angular velocity of the scene in each camera."""

    def only(self, frames: list[int]) -> "Shutter":
        return replace(self, turn_rates=self.turn_rates[frames])

    def shifts_per_readout(self, problem: Problem, focal_px: float) -> Float[Tensor, "E N 2"]:
        """Returns how far a readout time of 1 moves each match, in pixels."""
        source, target = self.turn_rates.to(problem.points)[problem.edges.T]
        at_target = self._shift(problem, problem.target, target, focal_px)
        return at_target - self._shift(problem, problem.points[None], source, focal_px)

    def correct(self, problem: Problem, focal_px: float) -> Problem:
        """Returns the matches as a global shutter would have seen them."""
        if not self.readout:
            return problem
        return replace(problem, target=problem.target - self.readout * self.shifts_per_readout(problem, focal_px))

    def _shift(
        self, problem: Problem, uv: Float[Tensor, "#E N 2"], turn_rates: Float[Tensor, "E 3"], focal_px: float
    ) -> Float[Tensor, "E N 2"]:
        """Returns the velocity of each pixel times the delay of its row, as a share of the readout time."""
        intrinsics = problem.intrinsics(uv.new_tensor([focal_px]))
        rays = camera.rays(uv, intrinsics).clamp(-_MAX_TANGENT, _MAX_TANGENT)
        velocity = camera.projected_motion(rays, rays @ bundle.cross_matrix(turn_rates).mT, intrinsics, bundle.NEAR_Z)
        delays = (uv / uv.new_tensor(problem.size[::-1]) - 0.5).clamp(-0.5, 0.5)
        return velocity * (delays[..., :1] if self.reads_columns else delays[..., 1:])


def fit_readout(problem: Problem, state: State, shutter: Shutter, settings: SolverSettings) -> float:
    """Estimates the readout time of a clip. Returns 0 unless it explains the flow clearly better than none.

    Poses and depths absorb much of a shutter's effect, so each of several rounds solves them again.
    """
    state, quality = bundle.solve(problem, state, settings)
    global_cost = bundle.cost(problem, bundle.predict(problem, state), quality.sigma_px)
    corrected = problem
    for _ in range(_ROUNDS):
        probe = replace(shutter, readout=_PROBE).correct(corrected, state.focal)
        residual = bundle.predict(corrected, state).residual
        slope = (bundle.predict(probe, bundle.solve(probe, state, settings)[0]).residual - residual) / _PROBE
        readout = shutter.readout + _minimize_along(residual, slope, problem.weight, quality.sigma_px)
        shutter = replace(shutter, readout=float(np.clip(readout, -1, 1)))

        corrected = shutter.correct(problem, state.focal)
        state, _ = bundle.solve(corrected, state, settings)
        if bundle.cost(corrected, bundle.predict(corrected, state), quality.sigma_px) > (1 - MIN_GAIN) * global_cost:
            return 0.0
    return shutter.readout


def _minimize_along(
    residual: Float[Tensor, "E 2 N"], slope: Float[Tensor, "E 2 N"], weight: Float[Tensor, "E N"], sigma_px: float
) -> float:
    """Returns the multiple of `slope` that lowers the robust cost of `residual` most."""
    step = 0.0
    for _ in range(20):
        moved = residual + step * slope
        robust = weight * cauchy_weight(bundle.dot(moved, moved), sigma_px)
        curvature = float((robust * bundle.dot(slope, slope)).sum())
        step = -float((robust * bundle.dot(slope, residual)).sum()) / max(curvature, 1e-9)
    return step


def measure_turn_rates(world_from_cam: Float[np.ndarray, "T 4 4"]) -> Float[Tensor, "T 3"]:
    """Returns the angular velocity of the scene in each frame's camera, from the steps before and after it."""
    rotation = torch.from_numpy(world_from_cam[:, :3, :3])
    steps = bundle.logarithm(rotation[1:].mT @ rotation[:-1]).float()
    steps = torch.cat((steps[:1], steps, steps[-1:]))
    return (steps[:-1] + steps[1:]) / 2


def reads_columns(clip: Clip) -> bool:
    """Returns whether a clip's source is taller than wide. Sensors are wider than tall, so it was turned upright."""
    height, width = clip.source_map.shown_size if clip.source_map else clip.shape[1:]
    return height > width
