"""Checks bundle adjustment's Jacobians against finite differences, and its Schur step against a dense solve."""

from dataclasses import replace

import pytest
import torch

from worldreel.annotate.cameras.geometry import bundle, epipolar, keyframes
from worldreel.annotate.cameras.geometry.bundle import DepthBlocks, Problem, SchurSparsity, SolverSettings, State
from worldreel.annotate.cameras.solver import all_frames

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
    """Builds flow measurements from the true cameras and depths, with a little noise."""
    grid, points = keyframes.point_grid((24, 32), 5)
    blank = Problem(
        points=points.double(),
        grid=grid,
        edges=EDGES,
        target=torch.zeros(len(EDGES), len(points), 2, dtype=torch.float64),
        weight=0.5 + torch.rand(len(EDGES), len(points), dtype=torch.float64),
        size=(24, 32),
    )
    projected = -bundle.predict(blank, state).residual.mT
    return Problem(**{**vars(blank), "target": projected + 0.1 * torch.randn_like(projected)})


def apply_update(state: State, step: torch.Tensor, depth_step: torch.Tensor) -> State:
    """Applies a camera and depth update to a state, independently of the solver's own implementation."""
    update = torch.linalg.matrix_exp(bundle.cross_matrix(step[:-1].view(-1, 7)[:, 3:6]))
    shift = step[:-1].view(-1, 7)[:, :3]
    return State(
        rotation=update @ state.rotation,
        translation=(update @ state.translation[..., None])[..., 0] + shift,
        inverse_depth=state.inverse_depth + depth_step,
        log_focal=state.log_focal + step[6::7] + step[-1],
    )


def jacobian(problem: Problem, state: State) -> torch.Tensor:
    """Computes the full Jacobian by central differences, with 7 K + 1 camera columns and then K N depth columns."""
    num_keys, num_points = state.inverse_depth.shape
    count = 7 * num_keys + 1 + num_keys * num_points

    def residual(unknowns: torch.Tensor) -> torch.Tensor:
        depth = unknowns[7 * num_keys + 1 :].view(num_keys, num_points)
        return bundle.predict(problem, apply_update(state, unknowns[: 7 * num_keys + 1], depth)).residual.flatten()

    eye = 1e-6 * torch.eye(count, dtype=torch.float64)
    return torch.stack([(residual(-e) - residual(e)) / 2e-6 for e in eye], 1)


def dense_weight(problem: Problem, state: State, sigma: float) -> torch.Tensor:
    size = bundle.predict(problem, state).residual.square().sum(1)
    weight = problem.weight / (1 + size / sigma**2) / sigma**2
    return weight[:, None].expand(-1, 2, -1).flatten()


def mixed(depths: DepthBlocks) -> torch.Tensor:
    """Expands the sparse camera-depth block of the normal equations to a dense M x K N matrix."""
    num_keys, width, num_points = depths.mixed.shape
    full = torch.zeros(7 * num_keys + 2, num_keys, num_points, dtype=torch.float64)
    for k in range(num_keys):
        for w in range(width):
            full[depths.sparsity.columns[k, w], k] += depths.mixed[k, w]
    return full[:-1].flatten(1)


# all pairs; and such that keyframes have edges to one, two and none
@pytest.mark.parametrize("kept", [[True] * 6, [True, True, True, False, False, False]])
def test_normal_equations_match_finite_differences(problem: Problem, state: State, kept: list[bool]) -> None:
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
def test_schur_complement_step_equals_the_solution_of_the_full_system(
    problem: Problem, state: State, kept: list[bool]
) -> None:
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


def test_schur_sparsity_couples_each_keyframe_only_with_its_graph_neighbors(problem: Problem) -> None:
    chain = problem.only(torch.tensor([True, True, True, True, False, False]))

    sparsity = SchurSparsity.of(chain.edges, 3)

    poses = [[int(c) // 7 for c in row[row < 21][::7]] for row in sparsity.columns]
    assert poses == [[0, 1], [1, 0, 2], [2, 1]]


def test_gauss_newton_step_with_fixed_depths_solves_only_the_camera_block(problem: Problem, state: State) -> None:
    chain = problem.only(torch.tensor([True, True, True, True, False, False]))
    free_depths = bundle.normal_equations(chain, state, 0.3, SchurSparsity.of(chain.edges, 3))
    fixed_depths = bundle.normal_equations(chain, state, 0.3, None)

    step, depth_step, _ = bundle.solve_step(fixed_depths, torch.arange(7, 22), 1e-6)

    torch.testing.assert_close(free_depths.hessian, fixed_depths.hessian)
    expected = torch.linalg.solve(fixed_depths.hessian[7:, 7:], fixed_depths.gradient[7:])
    torch.testing.assert_close(step[7:], expected, rtol=1e-3, atol=1e-5)
    assert depth_step is None


def test_bundle_adjustment_recovers_perturbed_cameras_from_exact_flow(problem: Problem, state: State) -> None:
    projected = problem.target + bundle.predict(problem, state).residual.mT * -1
    exact = Problem(**{**vars(problem), "target": projected})
    step = 0.01 * torch.randn(22, dtype=torch.float64)
    start = apply_update(state, step, torch.zeros_like(state.inverse_depth))
    start = State(
        **{
            **vars(start),
            "rotation": _with_true_first_rotation(start.rotation, state),
            "log_focal": start.log_focal + 0.05,
        }
    )
    start.translation[0] = state.translation[0]

    settings = SolverSettings(
        iterations=60, focal_prior=(3.0, 100.0), tolerance=0.0, smoothing=0.0, zoom_frames=[0, 32, 62]
    )
    solved, _ = bundle.solve(exact, start, settings)

    assert (solved.log_focal - state.log_focal).abs().max() < 1e-3
    assert (solved.rotation - state.rotation).abs().max() < 1e-3
    assert bundle.predict(exact, solved).residual.abs().median() < 2e-3


def test_depth_prior_dominates_without_parallax_and_fades_with_parallax(problem: Problem, state: State) -> None:
    """The prior's inverse depth is 20 % too large at every other point, and has an arbitrary scale."""
    prior = 3 * state.inverse_depth * (1 + 0.2 * (torch.arange(state.inverse_depth.shape[1]) % 2))

    def share_of_prior(baseline: float) -> float:
        true = replace(state, translation=baseline * state.translation)
        exact = replace(problem, target=problem.target - bundle.predict(problem, true).residual.mT, prior=prior)
        settings = SolverSettings(iterations=10, free=torch.zeros(3, dtype=torch.bool), prior_sigma=0.1, tolerance=0.0)
        ratio = bundle.solve(exact, true, settings)[0].inverse_depth / state.inverse_depth
        return float(ratio[:, 1::2].mean() / ratio[:, ::2].mean() - 1) / 0.2

    assert share_of_prior(1e-3) > 0.95
    assert share_of_prior(2.0) < 0.1


def _with_true_first_rotation(rotation: torch.Tensor, state: State) -> torch.Tensor:
    rotation = rotation.clone()
    rotation[0] = state.rotation[0]
    return rotation


def test_bundle_adjustment_keeps_all_tensors_on_the_input_device(problem: Problem, state: State) -> None:
    """The `meta` device stands in for a GPU, because it also refuses to be mixed with CPU tensors."""
    meta_problem = replace(problem, prior=state.inverse_depth).to("meta")
    start = State.start(meta_problem, len(state.rotation), 30.0)
    settings = SolverSettings(iterations=1, focal_prior=(3.0, 0.5), prior_sigma=0.1, zoom_frames=[0, 2, 4])
    sparsity = SchurSparsity.of(problem.edges, len(state.rotation))
    sparsity = SchurSparsity(columns=sparsity.columns.to("meta"), rank=sparsity.rank.to("meta"))

    normal = bundle._regularize(
        bundle.normal_equations(meta_problem, start, 0.3, sparsity), meta_problem, start, settings
    )
    columns = bundle._free_columns(len(state.rotation), settings).to("meta")
    step, depth_step, _ = bundle.solve_step(normal, columns, settings.damping)
    solved = bundle._apply_step(start, step, depth_step)
    between = all_frames._interpolate_poses(solved, [0, 2, 4], [1, 3])
    static = epipolar.static_by_residual(meta_problem, solved, 0.3)

    for tensor in (
        *vars(between).values(),
        static,
        epipolar.reweight(meta_problem, static).weight,
        between.cam_from_world(),
    ):
        assert tensor.is_meta
