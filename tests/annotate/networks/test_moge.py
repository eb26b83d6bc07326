"""MoGe v1 against the official program's numbers, and its solver against maps of known cameras."""

import math

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from tests.annotate.networks import official
from tests.support.networks import filling
from tests.support.networks.tiny_networks import TINY_MOGE
from worldreel.annotate.networks import moge
from worldreel.annotate.networks.dinov2 import resize_positions
from worldreel.annotate.networks.moge import MoGe
from worldreel.shared.errors import InputError


@pytest.fixture(scope="module")
def tiny() -> MoGe:
    net = MoGe(**TINY_MOGE)
    state = filling.state(net)
    state["head.output_block.1.2.bias"] += 2
    return net.load_checkpoint(state)


def test_moge_architecture_matches_the_official_checkpoint():
    with torch.device("meta"):
        net = MoGe()

    assert official.shapes_of(net) == official.shapes("moge_v1_vitl")
    assert sum(p.numel() for p in net.parameters()) == 314_174_020
    assert {m.eps for m in net.modules() if isinstance(m, nn.LayerNorm)} == {1e-6}
    assert {m.eps for m in net.modules() if isinstance(m, nn.GroupNorm)} == {1e-5}


@pytest.mark.release
def test_full_size_moge_matches_the_official_outputs():
    with torch.device("meta"):
        net = MoGe()
    state = filling.state(net) | {"head.output_block.1.2.bias": torch.tensor([2.0])}
    assert filling.checksum(state).startswith("87abc86606d688c3")
    net.load_checkpoint({"model_config": {}, "model": state})

    with torch.inference_mode():
        points, raw_valid = net(official.images("moge_image").float() / 255)

    assert official.error(points, "moge_fwd_points") < 2e-4
    assert official.error(raw_valid, "moge_fwd_mask") < 2e-4


def test_moge_focal_length_and_depth_shift_match_the_official_solver():
    """The input is the official point map of one image, of which only the pixels that the solver samples are stored."""
    valid = official.whole("moge_solver_valid")
    points = torch.zeros(*valid.shape, 3)
    points[valid] = official.whole("moge_solver_points")

    focal, shift = moge.solve(points, valid)

    assert abs(focal[0] - official.whole("moge_focal")[0]) < 2e-6
    assert abs(shift[0] - official.whole("moge_shift")[0]) < 1e-4


def hill(height: int, width: int) -> torch.Tensor:
    u, v = torch.linspace(-1, 1, width), torch.linspace(-1, 1, height)[:, None]
    return (3 + u + 0.7 * v + 0.5 * torch.sin(5 * u) * torch.cos(4 * v))[None]


def test_moge_solver_recovers_a_known_focal_length_and_depth_shift():
    focal = 0.8
    shift = 0.6
    height, width = (90, 130)
    points = moge.unproject_depth(hill(height, width), torch.tensor([focal]), width / height)
    points[..., 2] -= shift
    valid = torch.ones(1, height, width, dtype=torch.bool)

    solved_focal, solved_shift = moge.solve(points, valid)
    assert abs(solved_focal.item() - focal) < 1e-3
    assert abs(solved_shift.item() - shift) < 1e-2

    _, with_focal = moge.solve(points, valid, focal)
    assert abs(with_focal.item() - shift) < 1e-3


def test_moge_solver_returns_nan_without_valid_pixels():
    focal, shift = moge.solve(torch.ones(2, 90, 130, 3), torch.zeros(2, 90, 130, dtype=torch.bool))
    assert focal.isnan().all()
    assert shift.isnan().all()


def test_focal_length_is_converted_from_half_diagonals_to_pixels():
    """At a field of view of 90 degrees, the focal length is half the width."""
    focal = 1.5 / math.hypot(1.5, 1)  # in half diagonals
    assert moge.focal_px(focal, 100, 150) == pytest.approx(75)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "level", "batch"), [((61, 83), 0, 2), ((500, 1000), 9, 1)])
def test_moge_inference_returns_maps_at_the_input_size(tiny, size, level, batch):
    """The official code fails on 500 x 1000, which is exactly the area that it resizes to."""
    prediction = tiny.infer(filling.noise("image", (batch, 3, *size)).abs(), level=level)

    assert prediction.points.shape == (batch, *size, 3)
    assert prediction.valid.dtype == torch.bool
    assert torch.isfinite(prediction.points).all()


@pytest.mark.slow
def test_moge_points_lie_on_the_pixel_rays_of_the_estimated_camera(tiny):
    """For each pixel, x/z must equal its image coordinate divided by the estimated focal length."""
    prediction = tiny.infer(filling.noise("image", (1, 3, 120, 150)).abs(), level=0)

    u = moge.uv_grid(120, 150, 150 / 120, prediction.points)[..., 0]
    inner = (slice(None), slice(4, -4), slice(4, -4))
    has_depth = prediction.z[inner].abs() > 0.05
    ray = prediction.points[..., 0][inner] / prediction.z[inner]
    ray_error = (ray - (u / prediction.focal.item())[None][inner]).abs()[has_depth]
    assert ray_error.median() < 0.02 / abs(prediction.focal.item())


def test_position_embeddings_are_interpolated_with_the_scale_factors_of_dinov2(tiny):
    embedding = tiny.backbone.pos_embed
    assert torch.equal(resize_positions(embedding, 5, 5), embedding)

    grid = embedding[:, 1:].mT.unflatten(2, (5, 5))
    expected = F.interpolate(grid, scale_factor=(7.1 / 5, 9.1 / 5), mode="bicubic")
    actual = resize_positions(embedding, 7, 9)[:, 1:]
    assert torch.allclose(actual.mT.unflatten(2, (7, 9)), expected)
    assert not torch.allclose(expected, F.interpolate(grid, size=(7, 9), mode="bicubic"), atol=1e-4)


def test_moge_rejects_tiny_and_non_finite_images(tiny):
    with pytest.raises(InputError, match="given 10×200 pixels, expected at least 14 a side"):
        tiny(torch.zeros(1, 3, 10, 200))

    image = torch.zeros(1, 3, 28, 28)
    image[0, 0, 3, 3] = torch.nan
    with pytest.raises(InputError, match="not finite"):
        tiny(image)


def test_moge_output_is_finite_for_a_constant_image(tiny):
    points, raw_valid = tiny(torch.full((1, 3, 50, 60), 0.5))
    assert torch.isfinite(points).all()
    assert torch.isfinite(raw_valid).all()
