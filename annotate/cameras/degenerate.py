"""Measures of how well cameras explain the flow, and of how much the flow says about them."""

from dataclasses import dataclass

import torch
from jaxtyping import Bool, Float
from torch import Tensor

from annotate.cameras import bundle
from annotate.cameras.bundle import Problem, State

STILL_PX = 0.35
"""Flow below this is noise."""
BORDER = 2
"""Its width in points of the coarse grid."""


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """How much of the flow the full model explains."""

    agreeing: float
    """Share of the flow's weight within max(1, 4σ) pixels."""
    agreeing_border: float
    """The same of the frame's border."""
    parted: float
    """What is within that distance, as a share of what is within twice: near 1, nothing is half explained."""

    def is_doubtful(self, least: float) -> bool:
        """Whether the solution may be that of an object, or a compromise: it explains less than `least`, and unlike a background.

        A background behind large objects is still seen along most of the border, and misses its outliers by far.
        """
        return self.agreeing < least and not (self.agreeing_border > 0.73 and self.parted > 0.94)


def far(problem: Problem) -> Bool[Tensor, " E"]:
    """Edges between keyframes at least 2 apart; all, where there are none."""
    apart = (problem.edges[:, 0] - problem.edges[:, 1]).abs() >= 2
    return apart if apart.any() else torch.ones_like(apart)


def median_residual(problem: Problem, state: State) -> float:
    """Median over edges of each edge's median |r| of confident points."""
    size = bundle.predict(problem, state)[0].norm(dim=1)
    return _median_of_medians(size, problem.weight)


def median_flow(problem: Problem) -> float:
    """The same of the flow itself."""
    return _median_of_medians((problem.target - problem.points).norm(dim=-1), problem.weight)


def still_border(problem: Problem) -> float:
    """Share of the border's weight whose flow is nothing, 20th percentile over edges; that of its lower half, where that is less.

    Something near can fill most of a frame, but rarely its border. The lower half alone, because a moving camera sees the sky, or
    mountains, stand still. An object that keeps pace with the camera is seldom at the border at all.
    """
    ring, lower = (where.to(problem.points.device) for where in border_points(problem.grid))
    still = (problem.target - problem.points).norm(dim=-1) < STILL_PX

    def share(where: Bool[Tensor, " N"]) -> Float[Tensor, " E"]:
        weight = problem.weight[:, where]
        return (weight * still[:, where]).sum(1) / weight.sum(1).clamp(min=1e-9)

    both = torch.minimum(share(ring), share(lower))
    return float(torch.quantile(both, 0.2))


def border_points(grid: tuple[int, int]) -> tuple[Bool[Tensor, " N"], Bool[Tensor, " N"]]:
    """The points along the frame's border, and those of them in its lower half."""
    rows, columns = grid
    row, column = torch.arange(rows)[:, None], torch.arange(columns)[None]
    ring = (row < BORDER) | (row >= rows - BORDER) | (column < BORDER) | (column >= columns - BORDER)
    return ring.flatten(), (ring & (row >= rows / 2)).flatten()


def _median_of_medians(size: Float[Tensor, "E N"], weight: Float[Tensor, "E N"]) -> float:
    confident = torch.where(weight > bundle.CONFIDENT, size, torch.nan)
    each = confident.nanmedian(dim=1).values
    middle = each.nanmedian()
    return float(middle) if middle.isfinite() else float(size.median())


def parallax_spread(problem: Problem, state: State) -> float:
    """How unevenly translation moves the frame: 90th minus 10th percentile, median over edges."""
    full, _ = bundle.predict(problem, state)
    rotated, _ = bundle.predict(
        problem,
        State(
            rotation=state.rotation,
            translation=torch.zeros_like(state.translation),
            inverse_depth=torch.zeros_like(state.inverse_depth),
            log_focal=state.log_focal,
        ),
    )
    added = (full - rotated).norm(dim=1)
    ends = torch.quantile(added, added.new_tensor([0.1, 0.9]), dim=1)
    return float((ends[1] - ends[0]).median())


def agreement(problem: Problem, state: State, sigma_px: float) -> Agreement:
    """What a solution explains of these edges."""
    size, threshold = bundle.predict(problem, state)[0].norm(dim=1), max(1.0, 4 * sigma_px)
    ring = border_points(problem.grid)[0].to(size.device)
    near, total = problem.weight * (size < threshold), problem.weight.sum()
    return Agreement(
        agreeing=float(near.sum() / total.clamp(min=1e-9)),
        agreeing_border=float(near[:, ring].sum() / problem.weight[:, ring].sum().clamp(min=1e-9)),
        parted=float(near.sum() / (problem.weight * (size < 2 * threshold)).sum().clamp(min=1e-9)),
    )


def is_static(problem: Problem) -> bool:
    """Whether only objects move. Still cameras have a still border of 0.35 and more, moving ones below 0.1."""
    return median_flow(problem) < STILL_PX or still_border(problem) > 0.3


def only_rotates(problem: Problem, rotating: State, full: State, sigma_px: float) -> bool:
    """Whether the rotation model explains about as much as the full one: a pixel of parallax is useless for depth.

    It must explain as much of the frame too, because a large object that keeps pace with the camera seems only to rotate.
    """
    left_px = median_residual(problem, rotating)
    if left_px >= min(max(STILL_PX, 2 * median_residual(problem, full)), 0.8):
        return False
    return agreement(problem, rotating, sigma_px).agreeing > 0.8 * agreement(problem, full, sigma_px).agreeing


def ground_cue(problem: Problem, state: State, static: Float[Tensor, "K N"]) -> float:
    """The correlation of inverse depth with the image row among the static points: positive where the ground is in front."""
    weight = torch.zeros_like(static).index_add_(0, problem.edges[:, 0], problem.weight) * static + 1e-9
    d, row = (
        values - (weight * values).sum(1, keepdim=True) / weight.sum(1, keepdim=True)
        for values in (state.inverse_depth.clamp(max=3), problem.points[:, 1])
    )
    return float(
        (weight * d * row).sum() / ((weight * d * d).sum() * (weight * row * row).sum()).sqrt().clamp(min=1e-12)
    )
