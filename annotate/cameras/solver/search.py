"""Estimates the cameras of a clip's keyframes, by running bundle adjustment from several initializations.

The solution that explains most of the flow wins. Flow alone cannot tell a scene from its mirror image in depth when the
parallax is small, so the winner is then compared with its mirrored twin.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import torch
from jaxtyping import Float
from torch import Tensor

from ..geometry import bundle, epipolar, residuals
from ..geometry.bundle import Fit, Problem, SolverSettings, State
from ..inputs import world
from ..inputs.focal import Focal
from ..inputs.views import Views
from . import initialization

PRIOR_SIGMA = 0.1
"""The relative standard deviation of a network's depth, where nothing else is known."""
FADE_PX = 0.5
"""The parallax spread, in pixels, beyond which the depth prior is weakened in proportion.

With that much parallax, the prior's errors would only bias the poses.
"""
START_FOCAL_FACTORS = (1.05, 1.5, 0.78)
"""Focal lengths to start from, as multiples of the guess."""
COMMON_NOISE_PX = 0.4
"""The noise scale, in pixels, at which all solutions are compared.

At its own scale, a poor fit would have as many inliers.
"""
SAME_SOLUTION = 0.01
"""The mean difference in static weights below which two solutions count as the same."""
MIN_EXPLAINED = 0.75
"""The share of explained flow below which more initializations are tried: the best may follow a large object."""
MIN_GROUND_CUE = 0.4
"""The correlation of inverse depth with the image row that tells a scene from its mirror image in depth."""
MAX_REFITS = 30
"""The most refits on inliers.

With a long lens, the inliers may hardly grow for twenty refits before an object drops out.
"""
TIE_RATIO = 0.9
"""The ratio of two solutions' explained flow above which the flow cannot rule out the worse one."""
MIN_RIVAL_SHARE, MIN_RIVAL_EXPLAINED = 0.1, 0.6
"""A second motion competes if it has this share of the confident flow, and explains this share of the first's outliers.

Failed flow and a crowd are outliers too, but no single camera explains them.
"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Solution:
    """A result of bundle adjustment: cameras and depths, the quality of the fit, and each point's inlier weight."""

    state: State
    fit: Fit
    static: Float[Tensor, "K N"]
    """How well the solution explains each grid point, from 0 to 1."""

    @classmethod
    def of(cls, problem: Problem, state: State, fit: Fit) -> "Solution":
        return cls(state=state, fit=fit, static=epipolar.static_by_residual(problem, state, fit.sigma_px))


def solve_keyframes(views: Views, focal: Focal) -> Solution:
    """Estimates the keyframes' cameras on the coarse grid, starting from a network's depth if there is one.

    With enough parallax, it also solves from optical flow alone, and returns that result if it fits clearly better.
    """
    if views.prior is None:
        return search(views, focal)

    from_prior = _solve_from_prior(views, focal)
    if residuals.parallax_spread(views.far, from_prior.state) < residuals.LOW_PARALLAX_PX:
        return from_prior

    from_flow = search(views, focal)
    prior_share, flow_share = (explained_share(views.coarse, solution.state) for solution in (from_prior, from_flow))
    return from_flow if prior_share < TIE_RATIO * flow_share else from_prior


def _solve_from_prior(views: Views, focal: Focal) -> Solution:
    """Runs bundle adjustment on the keyframes, initialized and regularized by a depth network's prediction."""
    problem = views.coarse
    assert problem.prior is not None
    state, fit = initialization.from_depth(problem, torch.where(problem.prior > 0, problem.prior, 1e-3), focal.px)
    solution = Solution.of(problem, state, fit)

    # The second pass weakens the prior according to the parallax that the first one found.
    for sigma in (PRIOR_SIGMA, None):
        settings = focal.free_in(
            SolverSettings(iterations=12, prior_sigma=sigma or choose_prior_sigma(views, solution), tolerance=1e-3)
        )
        solution = Solution.of(
            problem, *bundle.solve(epipolar.reweight(problem, solution.static), solution.state, settings)
        )
    return solution


def choose_prior_sigma(views: Views, solution: Solution) -> float:
    """Returns the depth prior's relative standard deviation, which grows with the clip's parallax."""
    return PRIOR_SIGMA * max(1.0, residuals.parallax_spread(views.far, solution.state) / FADE_PX)


def search(views: Views, focal: Focal) -> Solution:
    """Runs coarse bundle adjustment from several initializations, and returns the solution that explains most flow."""
    problem = views.coarse
    best = refit_on_inliers(problem, best_of(problem, _solve_from_initializations(views, focal)), focal)

    # A solution with many outliers may have followed a large moving object.
    if _measure_agreement(views, best).agreeing < MIN_EXPLAINED:
        best = _refit_at_fixed_noise(problem, best, focal)
    if _measure_agreement(views, best).is_unreliable(MIN_EXPLAINED):
        best = best_of(problem, [best, *_solve_from_point_subsets(problem, best, focal)])
    return best


def choose_world(views: Views, solution: Solution, focal: Focal) -> tuple[Solution, bool]:
    """Tests whether the points that a solution leaves unexplained are a second rigid motion, and the true world.

    Returns the solution that follows the world, and whether that choice is certain.
    """
    problem = views.coarse
    state = solution.state
    if state.focal > max(START_FOCAL_FACTORS) * focal.px:  # through a long lens, an orbit explains any two slides
        state, _, _ = focal.solve(epipolar.reweight(problem, solution.static), state, SolverSettings(iterations=12))
    explained = residuals.find_explained(problem, state)
    evidence = problem.find_confident(len(views.keys))
    outliers = evidence * (1 - explained)
    if outliers.sum() < MIN_RIVAL_SHARE * evidence.sum():
        return solution, True
    lead = views.measure_lead(problem, evidence * explained, outliers)
    if lead > world.DECISIVE:
        return solution, True

    subset = replace(problem, weight=problem.weight * outliers[problem.edges[:, 0]])
    depth = torch.ones_like(outliers) if problem.prior is None else problem.prior.clamp(min=1e-3)
    start, _ = initialization.from_depth(subset, depth, focal.px)
    rival = Solution.of(problem, *bundle.solve(subset, start, SolverSettings(iterations=12, tolerance=1e-3)))
    if (outliers * residuals.find_explained(problem, rival.state)).sum() < MIN_RIVAL_EXPLAINED * outliers.sum():
        return solution, True
    return solution if lead > -world.DECISIVE else rival, lead < -world.DECISIVE


def best_of(problem: Problem, solutions: Iterable[Solution]) -> Solution:
    return max(solutions, key=lambda solution: explained_share(problem, solution.state))


def explained_share(problem: Problem, state: State) -> float:
    """Returns the weighted share of the flow that a solution explains, at a noise scale common to all solutions."""
    return static_share(problem, epipolar.static_by_residual(problem, state, COMMON_NOISE_PX))


def static_share(problem: Problem, static: Float[Tensor, "K N"]) -> float:
    """Returns the share of the flow's weight that lies on static points."""
    return float((problem.weight * static[problem.edges[:, 0]]).sum() / problem.weight.sum().clamp(min=1e-9))


def refit_on_inliers(problem: Problem, solution: Solution, focal: Focal) -> Solution:
    """Refits the cameras to the points that look static, to gradually remove the influence of a moving object.

    Bundle adjustment is repeated until the share of these inliers stops growing, at most `MAX_REFITS` times.
    """
    settings = focal.free_in(SolverSettings(iterations=15, tolerance=1e-5))
    for _ in range(MAX_REFITS):
        previous = solution
        inliers = epipolar.reweight(problem, previous.static)
        solution = Solution.of(problem, *bundle.solve(inliers, previous.state, settings))
        if static_share(problem, solution.static) <= static_share(problem, previous.static):
            break
    return solution


def resolve_mirror(problem: Problem, solution: Solution, focal: Focal) -> tuple[Solution, bool]:
    """Resolves the depth-reversal ambiguity of low parallax, by solving again with near and far swapped.

    Returns the better solution, and whether that choice is only a guess. A solution in which the bottom of the image is
    clearly nearer is accepted without the comparison.
    """
    ground = residuals.ground_cue(problem, solution.state, solution.static)
    if ground > MIN_GROUND_CUE:
        return solution, False

    d = solution.state.inverse_depth
    mirrored = (2 * d.median(1, keepdim=True).values - d).clamp(0.1, 3)
    inliers = epipolar.reweight(problem, solution.static)
    twin = refit_on_inliers(
        problem, Solution.of(problem, *initialization.from_depth(inliers, mirrored, solution.state.focal)), focal
    )

    # The flow decides if it can.
    share = explained_share(problem, solution.state)
    twin_share = explained_share(problem, twin.state)
    has_flipped_back = (solution.static * (d - 1).sign() * (twin.state.inverse_depth - 1).sign()).sum() > 0
    if has_flipped_back or min(share, twin_share) < TIE_RATIO * max(share, twin_share):
        better = solution if share >= twin_share else twin
        return better, False

    # Otherwise, prefer the solution in which the bottom of the image is nearer.
    twin_ground = residuals.ground_cue(problem, twin.state, twin.static)
    better = solution if ground >= twin_ground else twin
    is_guess = abs(ground - twin_ground) < MIN_GROUND_CUE
    return better, is_guess


def _solve_from_initializations(views: Views, focal: Focal) -> Iterator[Solution]:
    """Yields bundle adjustment solutions from different initializations, until two agree and explain enough flow.

    The first initialization is a planar scene. The others use essential matrices, with different focal lengths.
    """
    problem = views.coarse
    num_keys = len(views.keys)
    focals = _list_initial_focal_lengths(focal)
    initializations = [
        (initialization.from_plane, focals[0]),
        *((initialization.from_essential_matrices, f) for f in (*focals[1:], focals[0])),
    ]

    earlier_inliers: list[Tensor] = []
    for initialize, focal_px in initializations:
        solution = Solution.of(problem, *_first_solution(problem, initialize(problem, num_keys, focal_px), focal))
        yield solution
        static = epipolar.static_by_residual(problem, solution.state, COMMON_NOISE_PX)
        is_repeated = any(torch.mean((static - other).abs()) < SAME_SOLUTION for other in earlier_inliers)
        if is_repeated and not _measure_agreement(views, solution).is_unreliable(MIN_EXPLAINED):
            return
        earlier_inliers.append(static)


def _solve_from_point_subsets(problem: Problem, solution: Solution, focal: Focal) -> Iterator[Solution]:
    """Yields alternative camera solutions, in case `solution` has mistaken a moving object for the background.

    Each starts from other points that may be the true background: the outliers of `solution`, or the points with the
    least optical flow.
    """
    outliers = epipolar.reweight(problem, 1 - solution.static)
    slowest = initialization.favor_slow_points(problem)
    focals = _list_initial_focal_lengths(focal)
    starts = [(outliers, focals[0])] + [(slowest, focal_px) for focal_px in focals[:2]]

    for subset, focal_px in starts:
        plane = initialization.from_plane(subset, len(solution.static), focal_px)
        first = Solution.of(problem, *_first_solution(subset, plane, focal))
        yield _refit_at_fixed_noise(problem, refit_on_inliers(problem, first, focal), focal)


def _list_initial_focal_lengths(focal: Focal) -> list[float]:
    return [focal.px] if focal.is_given else [ratio * focal.px for ratio in START_FOCAL_FACTORS]


def _first_solution(problem: Problem, state: State, focal: Focal) -> tuple[State, Fit]:
    """Runs the first bundle adjustment from an initial state, with extra smoothing of depth to help it converge.

    A second pass with the usual smoothing also optimizes the focal length, unless that is given.
    """
    state, fit = bundle.solve(
        problem, state, SolverSettings(iterations=25, damping=1e-5, tolerance=1e-3, smoothing=0.002)
    )
    if focal.is_given:
        return state, fit
    return bundle.solve(problem, state, focal.free_in(SolverSettings(iterations=8, tolerance=1e-3)))


def _refit_at_fixed_noise(problem: Problem, solution: Solution, focal: Focal) -> Solution:
    """Refits a solution on its inliers at `COMMON_NOISE_PX`. At its own noise, a biased solution rejects too much."""
    inliers = epipolar.static_by_residual(problem, solution.state, COMMON_NOISE_PX)
    return refit_on_inliers(problem, replace(solution, static=inliers), focal)


def _measure_agreement(views: Views, solution: Solution) -> residuals.Agreement:
    return residuals.measure_agreement(views.far, solution.state, solution.fit.sigma_px)
