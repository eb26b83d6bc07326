"""Measures how well cameras explain the flow, and how well the flow constrains them."""

from dataclasses import dataclass, replace
from itertools import pairwise

import torch
from jaxtyping import Bool, Float
from scipy.cluster.hierarchy import DisjointSet
from torch import Tensor

from . import bundle
from .bundle import Problem, State

STILL_PX = 0.35
"""The length of flow, in pixels, below which it counts as noise."""
LOW_PARALLAX_PX = 1.5
"""Below this `parallax_spread` the flow says little about depth."""
BORDER = 2
"""The width of the frame's border, in grid points."""
BACKGROUND_BORDER, BACKGROUND_SEPARATION = 0.73, 0.94
"""The least `agreeing_border` and `inlier_separation` of cameras that fit the background rather than an object."""
MAX_ROTATION_RESIDUAL_PX = 0.8
"""The largest median residual of a rotation-only model, in pixels. A larger one means useful parallax."""
MIN_ROTATION_AGREEMENT = 0.8
"""The share of the full model's inliers that the rotation model must have."""
MIN_TRACKED_SHARE, MAX_TRACKED_ERROR_PX = 0.05, 1.0
"""Two keyframes are linked if this share of the image has confident flow that the cameras explain within this error."""


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """Inlier statistics that show how much of the optical flow the estimated cameras and depths explain."""

    agreeing: float
    """The weighted share of the flow whose reprojection error is below max(1, 4σ) pixels."""
    agreeing_border: float
    """The same share along the frame's border."""
    inlier_separation: float
    """Inliers within max(1, 4σ) pixels over those within twice that.

    Near 1, inliers and outliers are well separated.
    """

    def is_unreliable(self, least: float) -> bool:
        """Returns whether the cameras explain less than the share `least` of the flow, and so may follow an object.

        A background behind large objects is exempt: it still covers most of the border, and its outliers are far off.
        """
        is_background = self.agreeing_border > BACKGROUND_BORDER and self.inlier_separation > BACKGROUND_SEPARATION
        return self.agreeing < least and not is_background


def find_long_edges(problem: Problem) -> Bool[Tensor, " E"]:
    """Marks the edges between keyframes at least 2 apart, or all edges if there are no such edges."""
    apart = (problem.edges[:, 0] - problem.edges[:, 1]).abs() >= 2
    return apart if apart.any() else torch.ones_like(apart)


def median_residual(problem: Problem, state: State) -> float:
    """Returns the median reprojection error of confident points in pixels, taken per edge and then over edges."""
    error_px = bundle.predict(problem, state).residual.norm(dim=1)
    return _median_of_medians(error_px, problem.weight)


def median_flow(problem: Problem) -> float:
    """Returns the median flow length of confident points in pixels, taken per edge and then over edges."""
    return _median_of_medians((problem.target - problem.points).norm(dim=-1), problem.weight)


def border_points(
    grid: tuple[int, int], weight: Float[Tensor, "M N"] | None
) -> tuple[Bool[Tensor, " N"], Bool[Tensor, " N"]]:
    """Returns two masks of the grid points: the whole image border, and its lower half.

    The border lies inside of what never has any `weight`, such as the dark corners around a round image.
    """
    is_visible = torch.ones(grid, dtype=torch.bool) if weight is None else weight.amax(0).view(grid).cpu() > 0
    ring = torch.zeros_like(is_visible)
    for axis in (0, 1):
        rank = is_visible.cumsum(axis)
        ring |= is_visible & ((rank <= BORDER) | (rank > is_visible.sum(axis, keepdim=True) - BORDER))
    is_low = torch.arange(grid[0])[:, None] >= grid[0] / 2
    return ring.flatten(), (ring & is_low).flatten()


def _median_of_medians(lengths: Float[Tensor, "E N"], weight: Float[Tensor, "E N"]) -> float:
    confident = torch.where(weight > bundle.CONFIDENT, lengths, torch.nan)
    edge_medians = confident.nanmedian(dim=1).values
    median = edge_medians.nanmedian()
    return float(median) if median.isfinite() else float(lengths.median())


def parallax_spread(problem: Problem, state: State) -> float:
    """Measures the parallax in pixels: how much the flow caused by camera translation varies across the image.

    The result is the 90th minus the 10th percentile of that flow's length, as the median over keyframe pairs.
    """
    rotation_only = replace(
        state, translation=torch.zeros_like(state.translation), inverse_depth=torch.zeros_like(state.inverse_depth)
    )
    translation_flow = bundle.predict(problem, state).residual - bundle.predict(problem, rotation_only).residual
    length_px = translation_flow.norm(dim=1)
    quantiles = torch.quantile(length_px, length_px.new_tensor([0.1, 0.9]), dim=1)
    return float((quantiles[1] - quantiles[0]).median())


def measure_agreement(problem: Problem, state: State, sigma_px: float) -> Agreement:
    """Measures the share of the optical flow that the cameras and depths explain, overall and at the image border."""
    error_px = bundle.predict(problem, state).residual.norm(dim=1)
    threshold = max(1.0, 4 * sigma_px)
    border = border_points(problem.grid, problem.weight)[0].to(error_px.device)
    inlier_weight = problem.weight * (error_px < threshold)
    total = problem.weight.sum()
    return Agreement(
        agreeing=float(inlier_weight.sum() / total.clamp(min=1e-9)),
        agreeing_border=float(inlier_weight[:, border].sum() / problem.weight[:, border].sum().clamp(min=1e-9)),
        inlier_separation=float(
            inlier_weight.sum() / (problem.weight * (error_px < 2 * threshold)).sum().clamp(min=1e-9)
        ),
    )


def find_tracking_gaps(problem: Problem, state: State) -> list[tuple[int, int]]:
    """Lists the pairs of keyframes between which camera tracking breaks, because too little flow links them.

    The poses before and after such a gap are unrelated. Averages over the clip miss it, because they give no weight to
    flow that is not confident.
    """
    links = problem.edges[_find_tracked(problem, state).float().mean(1) >= MIN_TRACKED_SHARE]
    first, last = links.sort(dim=1).values.T
    keys = torch.arange(len(state.rotation), device=links.device)[:, None]
    is_skipped = ((first < keys) & (keys < last)).any(1)

    # A keyframe without any link is no gap if a link skips it.
    needed_keys = sorted({*keys[:, 0][~is_skipped].tolist(), *links.flatten().tolist()})
    parts = DisjointSet(needed_keys)
    for link in links.tolist():
        parts.merge(*link)
    gaps = [pair for pair in pairwise(needed_keys) if not parts.connected(*pair)]

    # A keyframe beside a gap is blocked too, but does not widen that gap.
    blocked_keys = keys[:, 0][find_blocked_keyframes(problem, state) & ~is_skipped].tolist()
    return gaps + [(key - 1, key + 1) for key in blocked_keys if not any(key in gap for gap in gaps)]


def find_blocked_keyframes(problem: Problem, state: State) -> Bool[Tensor, " K"]:
    """Marks the keyframes in which hardly any point is tracked both to an earlier and to a later keyframe.

    This happens where an object takes over the view, unless it is both undetected and as rigid as a near wall.
    """
    is_tracked = _find_tracked(problem, state)
    is_forward = (problem.edges[:, 1] > problem.edges[:, 0])[:, None]
    later, earlier = (
        problem.sum_by_source((is_tracked & direction).float(), len(state.rotation))
        for direction in (is_forward, ~is_forward)
    )
    is_blocked = (later * earlier > 0).float().mean(1) < MIN_TRACKED_SHARE
    is_blocked[[0, -1]] = False
    return is_blocked


def find_explained(problem: Problem, state: State) -> Float[Tensor, "K N"]:
    """Marks the grid points that a solution explains at any depth before the camera, whatever a network says."""
    in_front = replace(state, inverse_depth=state.inverse_depth.clamp(min=0))
    error_px = bundle.predict(problem, in_front).residual.norm(dim=1)
    margin = problem.weight * (MAX_TRACKED_ERROR_PX - error_px)
    return (problem.sum_by_source(margin, len(state.rotation)) > 0).float()


def _find_tracked(problem: Problem, state: State) -> Bool[Tensor, "E N"]:
    error_px = bundle.predict(problem, state).residual.norm(dim=1)
    return (problem.weight > bundle.CONFIDENT) & (error_px < MAX_TRACKED_ERROR_PX)


def is_static(problem: Problem) -> bool:
    """Returns whether the camera seems static: most of the image has no optical flow."""
    return median_flow(problem) < STILL_PX


def only_rotates(problem: Problem, rotating: State, full: State, sigma_px: float) -> bool:
    """Returns whether the camera only rotates, or translates too little to triangulate depth.

    That is so if `rotating`, a solution without translation, fits the optical flow about as well as the `full` one.
    """
    residual_px = median_residual(problem, rotating)
    if residual_px >= min(2 * max(sigma_px, median_residual(problem, full)), MAX_ROTATION_RESIDUAL_PX):
        return False

    # Compare the inlier shares too, because a large object that travels with the camera seems only to rotate.
    rotating_share, full_share = (measure_agreement(problem, state, sigma_px).agreeing for state in (rotating, full))
    return rotating_share > MIN_ROTATION_AGREEMENT * full_share


def ground_cue(problem: Problem, state: State, static: Float[Tensor, "K N"]) -> float:
    """Computes the correlation between inverse depth and image row over the static points.

    It is positive if the bottom of the image is nearer, as with a ground plane. That tells the true solution from
    one in which near and far are reversed.
    """
    weight = problem.sum_by_source(problem.weight, len(static)) * static + 1e-9
    d, row = (
        values - (weight * values).sum(1, keepdim=True) / weight.sum(1, keepdim=True)
        for values in (state.inverse_depth.clamp(max=3), problem.points[:, 1])
    )
    return float(
        (weight * d * row).sum() / ((weight * d * d).sum() * (weight * row * row).sum()).sqrt().clamp(min=1e-12)
    )
