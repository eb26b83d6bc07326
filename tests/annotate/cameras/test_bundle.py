"""The bundle adjustment's own arithmetic: derivatives against differences, the eliminated step against the full one."""

from dataclasses import replace

import pytest
import torch

from worldreel.annotate.cameras import bundle, epipolar, estimate, keyframes
from worldreel.annotate.cameras.bundle import Depths, Problem, SchurSparsity, Solve, State

EDGES = torch.tensor([(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)])


@pytest.fixture
def state() -> State:
    torch.manual_seed(0)
    _grid, points = keyframes.point_grid((24, 32), 5)
    return State(
        rotation=bundle.rotate(0.05 * torch.randn(3, 3, dtype=torch.float64)),
        translation=0.1 * torch.randn(3, 3, dtype=torch.float64),
        inverse_depth=0.5 + torch.rand(3, len(points), dtype=torch.float64),
        log_focal=torch.tensor((30.0, 32.0, 34.0), dtype=torch.float64).log(),
    )


@pytest.fixture
def problem(state: State) -> Problem:
    """What the state would see, and a little noise."""
    grid, points = keyframes.point_grid((24, 32), 5)
    blank = Problem(
        points=points.double(),
        grid=grid,
        edges=EDGES,
        target=torch.zeros(len(EDGES), len(points), 2, dtype=torch.float64),
        weight=0.5 + torch.rand(len(EDGES), len(points), dtype=torch.float64),
        size=(24, 32),
    )
    seen = -bundle.predict(blank, state).residual.mT
    return Problem(**{**vars(blank), "target": seen + 0.1 * torch.randn_like(seen)})


def moved(state: State, step: torch.Tensor, depth_step: torch.Tensor) -> State:
    """The update as the module's head defines it, written out once more."""
    update = torch.linalg.matrix_exp(bundle.cross_matrix(step[:-1].view(-1, 7)[:, 3:6]))
    shift = step[:-1].view(-1, 7)[:, :3]
    return State(
        rotation=update @ state.rotation,
        translation=(update @ state.translation[..., None])[..., 0] + shift,
        inverse_depth=state.inverse_depth + depth_step,
        log_focal=state.log_focal + step[6::7] + step[-1],
    )


def jacobian(problem: Problem, state: State) -> torch.Tensor:
    """Of all residuals by all unknowns (7 K + 1 camera columns, then K N depths), by central differences."""
    num_keys, num_points = state.inverse_depth.shape
    count = 7 * num_keys + 1 + num_keys * num_points

    def residual(unknowns: torch.Tensor) -> torch.Tensor:
        depth = unknowns[7 * num_keys + 1 :].view(num_keys, num_points)
        return bundle.predict(problem, moved(state, unknowns[: 7 * num_keys + 1], depth)).residual.flatten()

    eye = 1e-6 * torch.eye(count, dtype=torch.float64)
    return torch.stack([(residual(-e) - residual(e)) / 2e-6 for e in eye], 1)


def dense_weight(problem: Problem, state: State, sigma: float) -> torch.Tensor:
    size = bundle.predict(problem, state).residual.square().sum(1)
    weight = problem.weight / (1 + size / sigma**2) / sigma**2
    return weight[:, None].expand(-1, 2, -1).flatten()


def mixed(depths: Depths) -> torch.Tensor:
    """All rows of what mixes cameras with depths, M x K N."""
    num_keys, width, num_points = depths.mixed.shape
    full = torch.zeros(7 * num_keys + 2, num_keys, num_points, dtype=torch.float64)
    for k in range(num_keys):
        for w in range(width):
            full[depths.sparsity.columns[k, w], k] += depths.mixed[k, w]
    return full[:-1].flatten(1)


# all pairs; and such that keyframes have edges to one, two and none
@pytest.mark.parametrize("kept", [[True] * 6, [True, True, True, False, False, False]])
def test_normal_equations_are_those_of_numerical_derivatives(problem: Problem, state: State, kept: list[bool]) -> None:
    sigma = 0.3
    problem = problem.only(torch.tensor(kept))
    normal = bundle.normal_equations(problem, state, sigma, SchurSparsity.of(problem.edges, 3))
    j = jacobian(problem, state)
    w = dense_weight(problem, state, sigma)
    full = j.T @ (w[:, None] * j)
    r = bundle.predict(problem, state).residual.flatten()
    size = len(normal.gradient)
    assert normal.depths is not None
    torch.testing.assert_close(normal.hessian, full[:size, :size], rtol=1e-6, atol=1e-4)
    torch.testing.assert_close(mixed(normal.depths), full[:size, size:], rtol=1e-6, atol=1e-4)
    torch.testing.assert_close(normal.depths.diagonal.flatten(), full.diagonal()[size:], rtol=1e-6, atol=1e-4)
    torch.testing.assert_close(normal.gradient, j.T[:size] @ (w * r), rtol=1e-6, atol=1e-4)
    torch.testing.assert_close(normal.depths.gradient.flatten(), j.T[size:] @ (w * r), rtol=1e-6, atol=1e-4)


@pytest.mark.parametrize("kept", [[True] * 6, [True, True, True, True, False, False]])
def test_eliminating_depths_gives_the_step_of_the_full_system(problem: Problem, state: State, kept: list[bool]) -> None:
    problem = problem.only(torch.tensor(kept))
    normal = bundle.normal_equations(problem, state, 0.3, SchurSparsity.of(problem.edges, 3))
    depths = normal.depths
    assert depths is not None
    columns = torch.arange(7, len(normal.gradient))
    step, depth_step, _ = bundle.solve_step(normal, columns, damping=1e-3)  # else the world's free scale is singular
    assert depth_step is not None
    damped = normal.hessian + torch.diag(1e-3 * normal.hessian.diagonal().clamp(min=1e-3) + 1e-6)
    full = torch.cat(
        (
            torch.cat((damped, mixed(depths)), 1),
            torch.cat((mixed(depths).T, torch.diag(depths.diagonal.flatten())), 1),
        )
    )[7:, 7:]
    right = torch.cat((normal.gradient, depths.gradient.flatten()))[7:]
    expected = torch.linalg.solve(full, right)
    torch.testing.assert_close(torch.cat((step[7:], depth_step.flatten())), expected, rtol=1e-7, atol=1e-9)
    assert (step[:7] == 0).all()


def test_depths_are_mixed_only_with_what_they_see(problem: Problem, state: State) -> None:
    """A chain of keyframes: what has no edge is left out, and depths that stay change nothing for the cameras."""
    chain = problem.only(torch.tensor([True, True, True, True, False, False]))
    sparsity = SchurSparsity.of(chain.edges, 3)
    poses = [[int(c) // 7 for c in row[row < 21][::7]] for row in sparsity.columns]
    assert poses == [[0, 1], [1, 0, 2], [2, 1]]
    both = [bundle.normal_equations(chain, state, 0.3, which) for which in (sparsity, None)]
    torch.testing.assert_close(both[0].hessian, both[1].hessian)
    step, depth_step, _ = bundle.solve_step(both[1], torch.arange(7, 22), 1e-6)
    expected = torch.linalg.solve(both[1].hessian[7:, 7:], both[1].gradient[7:])
    torch.testing.assert_close(step[7:], expected, rtol=1e-3, atol=1e-5)
    assert depth_step is None


def test_solving_finds_the_cameras_that_made_the_flow(problem: Problem, state: State) -> None:
    seen = problem.target + bundle.predict(problem, state).residual.mT * -1
    exact = Problem(**{**vars(problem), "target": seen})
    step = 0.01 * torch.randn(22, dtype=torch.float64)
    start = moved(state, step, torch.zeros_like(state.inverse_depth))
    start = State(**{**vars(start), "rotation": _first(start.rotation, state), "log_focal": start.log_focal + 0.05})
    start.translation[0] = state.translation[0]
    how = Solve(iterations=60, focal_prior=(3.0, 100.0), tolerance=0.0, smoothing=0.0, zoom_frames=[0, 32, 62])
    found, _ = bundle.solve(exact, start, how)
    assert (found.log_focal - state.log_focal).abs().max() < 1e-3
    assert (found.rotation - state.rotation).abs().max() < 1e-3
    assert bundle.predict(exact, found).residual.abs().median() < 2e-3


def test_the_prior_holds_depth_without_parallax_and_fades_with_it(problem: Problem, state: State) -> None:
    """The prior is 20 % too near in every other column, and in a unit of its own."""
    prior = 3 * state.inverse_depth * (1 + 0.2 * (torch.arange(state.inverse_depth.shape[1]) % 2))

    def share_of_prior(baseline: float) -> float:
        true = replace(state, translation=baseline * state.translation)
        exact = replace(problem, target=problem.target - bundle.predict(problem, true).residual.mT, prior=prior)
        how = Solve(iterations=10, free=torch.zeros(3, dtype=torch.bool), prior_sigma=0.1, tolerance=0.0)
        ratio = bundle.solve(exact, true, how)[0].inverse_depth / state.inverse_depth
        return float(ratio[:, 1::2].mean() / ratio[:, ::2].mean() - 1) / 0.2

    assert share_of_prior(1e-3) > 0.95
    assert share_of_prior(2.0) < 0.1


def _first(rotation: torch.Tensor, state: State) -> torch.Tensor:
    rotation = rotation.clone()
    rotation[0] = state.rotation[0]
    return rotation


def test_everything_stays_on_the_device(problem: Problem, state: State) -> None:
    """On `meta`, which holds shapes only and, as a GPU does, refuses to be mixed with the CPU."""
    there = replace(problem, prior=state.inverse_depth).to("meta")
    start = State.start(there, len(state.rotation), 30.0)
    how = Solve(iterations=1, focal_prior=(3.0, 0.5), prior_sigma=0.1, zoom_frames=[0, 2, 4])
    sparsity = SchurSparsity.of(problem.edges, len(state.rotation))
    sparsity = SchurSparsity(columns=sparsity.columns.to("meta"), rank=sparsity.rank.to("meta"))
    normal = bundle._regularize(bundle.normal_equations(there, start, 0.3, sparsity), there, start, how)
    columns = bundle._free_columns(len(state.rotation), how).to("meta")
    step, depth_step, _ = bundle.solve_step(normal, columns, how.damping)
    found = bundle._apply_step(start, step, depth_step)
    between = estimate._interpolate_poses(found, [0, 2, 4], [1, 3])
    static = epipolar.static_by_residual(there, found, 0.3)
    for tensor in (*vars(between).values(), static, epipolar.reweight(there, static).weight, between.cam_from_world()):
        assert tensor.is_meta
