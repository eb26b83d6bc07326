"""Pinhole geometry by its laws, for any batch shape; and against numbers worked out by hand."""

import math

import numpy as np
import pytest
import torch
from torch import Tensor

from worldreel.shared import camera

BATCHES = [(), (1,), (3, 1, 2)]


def generator() -> torch.Generator:
    return torch.Generator().manual_seed(0)


def uniform(low: float, high: float, *shape: int) -> Tensor:
    return low + (high - low) * torch.rand(shape, dtype=torch.float64, generator=generator())


def intrinsics(*batch: int) -> Tensor:
    return torch.cat((uniform(200, 400, *batch, 2), uniform(20, 120, *batch, 2)), dim=-1)


def random_poses(*batch: int, angle: float = math.pi, seed: int = 0) -> Tensor:
    """Samples rigid transforms that rotate by up to `angle`, without using the code under test."""
    source = torch.Generator().manual_seed(seed)
    axis = torch.nn.functional.normalize(torch.randn((*batch, 3), dtype=torch.float64, generator=source), dim=-1)
    theta = angle * torch.rand((*batch, 1, 1), dtype=torch.float64, generator=source)
    x, y, z = axis.unbind(-1)
    zero = torch.zeros_like(x)
    skew = torch.stack((zero, -z, y, z, zero, -x, -y, x, zero), dim=-1).reshape(*batch, 3, 3)
    pose = torch.eye(4, dtype=torch.float64).expand(*batch, 4, 4).clone()
    pose[..., :3, :3] += torch.sin(theta) * skew + (1 - torch.cos(theta)) * (skew @ skew)
    pose[..., :3, 3] = torch.randn((*batch, 3), dtype=torch.float64, generator=source)
    return pose


def assert_close(actual: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(actual, expected, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize("batch", BATCHES)
def test_project_and_unproject_are_inverses(batch: tuple[int, ...]) -> None:
    uv = uniform(-50, 300, *batch, 2)
    z = uniform(0.1, 80, *batch)
    k = intrinsics(*batch)

    p_cam = camera.unproject(uv, z, k)

    assert p_cam.shape == (*batch, 3)
    assert_close(p_cam[..., 2], z)
    assert_close(camera.project(p_cam, k), uv)
    assert_close(camera.unproject(camera.project(p_cam, k), p_cam[..., 2], k), p_cam)


@pytest.mark.parametrize("batch", BATCHES)
@pytest.mark.parametrize("angle", [math.pi, 1e-7, 0.0])
def test_invert_undoes_a_rigid_transform(batch: tuple[int, ...], angle: float) -> None:
    target_from_source = random_poses(*batch, angle=angle)
    p_source = uniform(-9, 9, *batch, 3)

    source_from_target = camera.invert(target_from_source)

    identity = torch.eye(4, dtype=torch.float64).expand(*batch, 4, 4)
    assert_close(source_from_target @ target_from_source, identity)
    assert_close(target_from_source @ source_from_target, identity)
    assert_close(camera.invert(source_from_target), target_from_source)
    assert_close(camera.transform(source_from_target, camera.transform(target_from_source, p_source)), p_source)


@pytest.mark.parametrize("batch", BATCHES)
def test_product_of_poses_equals_applying_them_in_turn(batch: tuple[int, ...]) -> None:
    b_from_a = random_poses(*batch, seed=1)
    c_from_b = random_poses(*batch, seed=2)
    d_from_c = random_poses(*batch, seed=3)
    p_a = uniform(-9, 9, *batch, 3)

    one_by_one = camera.transform(d_from_c, camera.transform(c_from_b, camera.transform(b_from_a, p_a)))
    assert_close(camera.transform(d_from_c @ c_from_b @ b_from_a, p_a), one_by_one)
    assert_close(camera.invert(c_from_b @ b_from_a), camera.invert(b_from_a) @ camera.invert(c_from_b))


@pytest.mark.parametrize("batch", BATCHES)
def test_rigid_transform_preserves_distances(batch: tuple[int, ...]) -> None:
    target_from_source = random_poses(*batch)
    p = uniform(-9, 9, *batch, 3)
    q = uniform(-9, 9, *batch, 3) ** 2
    moved = camera.transform(target_from_source, p) - camera.transform(target_from_source, q)
    assert_close(moved.norm(dim=-1), (p - q).norm(dim=-1))


def test_unproject_and_transform_broadcast_over_batch_dimensions() -> None:
    k = intrinsics(3, 1)
    uv = uniform(0, 100, 1, 5, 2)
    z = uniform(1, 9, 3, 5)
    p_cam = camera.unproject(uv, z, k)
    for i in range(3):
        for j in range(5):
            assert_close(p_cam[i, j], camera.unproject(uv[0, j], z[i, j], k[i, 0]))

    poses = random_poses(4)
    points = uniform(-1, 1, 6, 1, 3)
    moved = camera.transform(poses, points)
    assert moved.shape == (6, 4, 3)
    assert_close(moved[2, 3], camera.transform(poses[3], points[2, 0]))


def test_projection_and_transform_match_hand_computed_values() -> None:
    k = torch.tensor([100.0, 200.0, 32.0, 24.0])
    assert camera.project(torch.tensor([1.0, -0.5, 2.0]), k).tolist() == [82.0, -26.0]
    assert camera.unproject(torch.tensor([82.0, -26.0]), torch.tensor(2.0), k).tolist() == [1.0, -0.5, 2.0]
    quarter_turn = torch.tensor([[0.0, 0, 1, 5], [0, 1, 0, 6], [-1, 0, 0, 7], [0, 0, 0, 1]])  # about y: z becomes x
    assert camera.transform(quarter_turn, torch.tensor([0.0, 0.0, 1.0])).tolist() == [6.0, 6.0, 7.0]


def test_pixel_centers_start_at_half_a_pixel() -> None:
    uv = camera.pixel_centers(2, 3)
    assert uv.shape == (2, 3, 2)
    assert uv.dtype == torch.float64
    assert uv[0, 0].tolist() == [0.5, 0.5]
    assert uv[1, 2].tolist() == [2.5, 1.5]
    assert camera.pixel_centers(2, 3, like=torch.zeros(1)).dtype == torch.float32


def test_halved_intrinsics_give_the_same_rays_at_half_resolution() -> None:
    """A 2 x 2 block of pixels has its center where the one pixel of the half-sized image has it."""
    k = torch.tensor([100.0, 100.0, 33.0, 25.0], dtype=torch.float64)
    fine = camera.pixel_centers(8, 8)
    coarse = camera.pixel_centers(4, 4)
    blocks = fine.reshape(4, 2, 4, 2, 2).mean(dim=(1, 3))
    unit_depth = torch.ones(4, 4, dtype=torch.float64)
    assert_close(camera.unproject(blocks, unit_depth, k), camera.unproject(coarse, unit_depth, k / 2))


def test_pointmap_projects_back_to_its_pixel_and_depth() -> None:
    poses = random_poses(3)
    k = intrinsics(3)
    z = uniform(1, 9, 3, 4, 5)

    p_world = camera.pointmap(z, poses, k)

    assert p_world.shape == (3, 4, 5, 3)
    p_cam = camera.transform(camera.invert(poses)[2], p_world[2, 1, 4])
    assert_close(camera.project(p_cam, k[2]), torch.tensor([4.5, 1.5], dtype=torch.float64))
    assert_close(p_cam[2], z[2, 1, 4])


def test_rigid_flow_matches_the_formulas_for_a_translating_still_and_zooming_camera() -> None:
    """A camera that moves right by b sees a wall at z move left by f b / z pixels; a still camera sees nothing move."""
    k = torch.tensor([[100.0, 100.0, 4.0, 3.0]], dtype=torch.float64)
    z = uniform(2, 5, 1, 6, 8)
    still = torch.eye(4, dtype=torch.float64)[None]
    step = torch.eye(4, dtype=torch.float64)[None].clone()
    step[0, 0, 3] = -0.3  # next_from_this of a camera that went 0.3 to the right

    flow, z_next = camera.rigid_flow(z, step, k, k)
    assert_close(flow[..., 0], -100 * 0.3 / z)
    assert_close(flow[..., 1], torch.zeros_like(z))
    assert_close(z_next, z)

    flow, _ = camera.rigid_flow(z, still, k, k)
    assert_close(flow, torch.zeros_like(flow))

    flow, _ = camera.rigid_flow(z, still, k, k * torch.tensor([2.0, 2, 1, 1], dtype=torch.float64))  # a zoom
    assert_close(flow, camera.pixel_centers(6, 8)[None] - torch.tensor([4.0, 3.0], dtype=torch.float64))


def test_rigid_flow_gives_negative_depth_behind_the_next_camera() -> None:
    k = torch.tensor([[100.0, 100.0, 4.0, 3.0]], dtype=torch.float64)
    past = torch.eye(4, dtype=torch.float64)[None].clone()
    past[0, 2, 3] = -5.0
    _, z_next = camera.rigid_flow(torch.full((1, 6, 8), 3.0, dtype=torch.float64), past, k, k)
    assert (z_next < 0).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_rigid_flow_and_pointmap_keep_the_dtype_and_pointmap_is_differentiable(dtype: torch.dtype) -> None:
    z = torch.full((2, 3, 4), 2.0, dtype=dtype, requires_grad=True)
    poses = random_poses(2).to(dtype)
    k = intrinsics(2).to(dtype)

    flow, z_next = camera.rigid_flow(z, poses, k, k)
    assert {flow.dtype, z_next.dtype, camera.pointmap(z, poses, k).dtype} == {dtype}

    camera.pointmap(z, poses, k).sum().backward()
    assert z.grad is not None
    assert z.grad.isfinite().all()


def test_plane_homographies_match_reprojection_at_a_fixed_depth() -> None:
    pose = np.array([[0.8, 0, 0.6, 0.3], [0, 1, 0, -0.2], [-0.6, 0, 0.8, 0.5], [0, 0, 0, 1]])
    source = np.array([50.0, 55, 32, 24])
    target = np.array([60.0, 62, 30, 20])
    uv = np.array([[3.0, 40], [50, 7]])

    at_infinity, per_inverse_depth = camera.plane_homographies(pose, source, target)
    moved = np.column_stack((uv, np.ones(2))) @ (at_infinity + per_inverse_depth / 4).T

    expected = camera.project(camera.transform(pose, camera.unproject(uv, np.full(2, 4.0), source)), target)
    np.testing.assert_allclose(moved[:, :2] / moved[:, 2:], expected)


def test_resized_intrinsics_follow_each_axis():
    resized = camera.resized(np.array([100.0, 100.0, 40.0, 30.0]), (60, 80), (120, 40))
    assert resized.tolist() == [50, 200, 20, 60]
