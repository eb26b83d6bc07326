"""Tests the choice among bundle adjustment solutions, and the recovery from one that followed a moving object."""

import math
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from worldreel.annotate.cameras.geometry import bundle, keyframes, residuals
from worldreel.annotate.cameras.geometry.bundle import Fit, Problem, SolverSettings, State
from worldreel.annotate.cameras.inputs.focal import Focal
from worldreel.annotate.cameras.inputs.views import COARSE, Views
from worldreel.annotate.cameras.solver import initialization, search
from worldreel.annotate.cameras.solver.search import Solution

SIZE = (240, 320)
KEYS = 6


def trajectory(per_key_m: tuple[float, float, float], yaw_deg: float, seed: int) -> State:
    """Creates keyframes that move along a line while turning, in front of a bumpy surface at a depth of about 1."""
    grid, points = keyframes.point_grid(SIZE, COARSE)
    k = torch.arange(KEYS, dtype=torch.float64)[:, None]
    rotation = bundle.rotate(math.radians(yaw_deg) * k * torch.tensor([[0.3, 1.0, 0.1]], dtype=torch.float64))
    rough = torch.rand(KEYS, len(points), dtype=torch.float64, generator=torch.Generator().manual_seed(seed))
    d = bundle.neighbor_mean(0.2 + 1.6 * rough.float(), grid)
    return State(
        rotation=rotation,
        translation=k * torch.tensor([per_key_m], dtype=torch.float64),
        inverse_depth=d / d.median(),
        log_focal=torch.full((KEYS,), 300.0, dtype=torch.float64).log(),
    )


@pytest.fixture
def room() -> State:
    return trajectory((-0.06, 0.01, -0.01), 0.8, seed=0)


@pytest.fixture
def moving() -> State:
    return trajectory((0.03, 0.05, -0.05), -0.6, seed=1)


@pytest.fixture
def problem(room: State, moving: State) -> Problem:
    """Builds the exact flow of a static room, with a moving object over the right 40 % of the frame."""
    grid, points = keyframes.point_grid(SIZE, COARSE)
    edges = np.array([(a, b) for a in range(KEYS) for b in range(KEYS) if 1 <= abs(a - b) <= 3], np.int64)
    blank = torch.zeros(len(edges), len(points), 2)
    problem = Problem(
        points=points,
        grid=grid,
        edges=torch.from_numpy(edges),
        target=blank,
        weight=torch.ones(blank.shape[:2]),
        size=SIZE,
    )
    room_target, object_target = (-bundle.predict(problem, state).residual.mT for state in (room, moving))
    target = torch.where((points[:, 0] > 0.6 * SIZE[1])[:, None], object_target, room_target)
    return replace(problem, target=target)


GUESS = Focal(0.9 * max(SIZE), "prior", 0.3)


def solution(problem: Problem, state: State, sigma_px: float = 0.15) -> Solution:
    return Solution.of(problem, state, Fit(sigma_px=sigma_px))


@pytest.mark.slow
def test_camera_search_recovers_the_background_after_every_initialization_has_followed_an_object(
    problem: Problem, room: State, moving: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "_solve_from_initializations", lambda *_: [solution(problem, moving)])

    found = search.search(Mock(Views, coarse=problem, far=problem), GUESS)

    assert found.static[:, problem.points[:, 0] < 0.5 * SIZE[1]].mean() > 0.9
    error = bundle.logarithm(found.state.rotation @ found.state.rotation[0].mT @ room.rotation.mT)
    assert math.degrees(error.norm(dim=1).max()) < 0.5


def test_solution_ranking_is_not_fooled_by_a_poor_fit_with_a_wide_inlier_threshold(
    problem: Problem, room: State, moving: State
) -> None:
    poor = solution(problem, replace(room, translation=0.95 * room.translation), sigma_px=4.0)
    small = solution(problem, moving)
    good = solution(problem, room)

    assert search.static_share(problem, poor.static) > search.static_share(problem, small.static)
    assert search.best_of(problem, [poor, small]) is small
    assert search.best_of(problem, [small, poor, good]) is good


def test_only_the_flow_tells_which_points_move_whatever_a_network_says(problem: Problem, room: State) -> None:
    """The network places the upper half ten times too near. Only the right 40 % of the frame really move."""
    is_high = problem.points[:, 1] < SIZE[0] / 2
    is_object = problem.points[:, 0] > 0.6 * SIZE[1]
    problem = replace(problem, prior=room.inverse_depth * (1 + 9 * is_high))

    assert (residuals.find_explained(problem, room) == ~is_object).all()


@pytest.mark.parametrize("axis", [1, 0], ids=["ground", "wall"])
def test_depth_reversal_is_corrected_for_a_ground_plane_and_reported_as_ambiguous_for_a_wall(
    problem: Problem, axis: int
) -> None:
    """Through a long lens, swapping near and far hardly changes the flow. Only the ground has a known near side."""
    true = trajectory((-0.003, 0.0, 0.0), 0.03, seed=0)
    ground = (0.5 + problem.points[:, axis] / SIZE[1 - axis] + 0.3 * true.inverse_depth) / 1.3
    true = replace(true, inverse_depth=ground, log_focal=true.log_focal + math.log(12))
    noise = 0.2 * torch.randn(problem.target.shape, generator=torch.Generator().manual_seed(0))
    problem = replace(problem, target=problem.target - bundle.predict(problem, true).residual.mT + noise)
    lens = Focal(true.focal, "given", None)

    mirrored = Solution.of(problem, *initialization.from_depth(problem, 2 - ground, true.focal))
    mirrored = search.refit_on_inliers(problem, mirrored, lens)
    assert np.corrcoef(mirrored.state.inverse_depth.flatten(), ground.flatten())[0, 1] < -0.5

    resolved, is_ambiguous = search.resolve_mirror(problem, mirrored, lens)

    assert is_ambiguous == (axis == 0)
    assert is_ambiguous or np.corrcoef(resolved.state.inverse_depth.flatten(), ground.flatten())[0, 1] > 0.9


@pytest.mark.parametrize(("yaw_deg", "source"), [(2.0, "self_calibrated"), (0.0, "network")])
def test_focal_length_is_self_calibrated_only_if_the_camera_rotates(
    problem: Problem, yaw_deg: float, source: str
) -> None:
    """A camera that only translates fits any focal length."""
    true = trajectory((-0.06, 0.01, -0.01), yaw_deg, seed=0)
    problem = replace(problem, target=problem.target - bundle.predict(problem, true).residual.mT)

    state, _, focal = Focal(330.0, "network", 0.1).solve(problem, true, SolverSettings(iterations=12))

    assert focal.source == source
    assert state.focal == pytest.approx(300 if yaw_deg else 330, rel=0.02 if yaw_deg else 1e-6)
