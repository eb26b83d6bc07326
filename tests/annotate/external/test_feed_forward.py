"""Tests the included scripts in this process, where a GPU can be imitated, and the functions that they share."""

import runpy
import sys
from unittest import mock

import numpy as np
import pytest
import torch
from PIL import Image

from tests.support import external_packages
from worldreel.annotate.depth.align import confidence
from worldreel.annotate.drivers import SCRIPTS, feed_forward, protocol, sparse_maps
from worldreel.annotate.external import time_limits
from worldreel.shared.labels.exclusions import LOW_CONFIDENCE


@pytest.fixture
def clip_request(tmp_path):
    Image.new("RGB", (72, 48), "red").save(tmp_path / "000000.png")
    return {"image_dir": tmp_path, "out": tmp_path, "intrinsics": [60, 60, 36, 24]}


@pytest.fixture
def run_on_gpu(clip_request, tmp_path, monkeypatch):
    """Returns a function that runs a script with a reserved GPU, and returns a record of its calls to torch."""
    torch.save({"gain": torch.ones(())}, tmp_path / "weights.pt")
    monkeypatch.setattr(sys, "argv", ["script", str(tmp_path / "weights.pt")])
    monkeypatch.setitem(sys.modules, "feed_forward", feed_forward)
    monkeypatch.setitem(sys.modules, "protocol", protocol)
    monkeypatch.setitem(sys.modules, "sparse_maps", sparse_maps)
    for path in external_packages.MODULES:
        name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        monkeypatch.setitem(sys.modules, name, external_packages)
    monkeypatch.setenv("WORLDREEL_DEVICE", "cuda")
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda: True)  # as on any GPU, because torch counts emulation

    def run(name, capability=8, num_clips=1):
        calls = mock.MagicMock()
        calls.move.side_effect = lambda moved, device: moved
        script = runpy.run_path(SCRIPTS[name])
        with (
            mock.patch("torch.cuda.is_available", return_value=True),
            mock.patch("torch.cuda.get_device_capability", return_value=(capability, 0)),
            mock.patch("torch.autocast", calls.autocast),
            mock.patch("torch.nn.Module.to", lambda *args: calls.move(*args)),
            mock.patch("torch.Tensor.to", lambda *args: calls.move(*args)),
        ):
            loaded = script["load"]()
            for _ in range(num_clips):
                script["annotate"](loaded, clip_request)
            calls.is_bf16_supported = torch.cuda.is_bf16_supported()
        return calls

    return run


@pytest.mark.parametrize(
    ("script", "num_inputs"),
    [
        ("4rc.py", 1),
        ("arrow.py", 1),
        ("depth_anything_3.py", 0),
        ("map_anything.py", 0),
        ("pi3x.py", 2),
        ("vggt_omega.py", 1),
    ],
)
def test_model_runs_on_its_reserved_gpu_in_mixed_precision(run_on_gpu, script, num_inputs):
    """`num_inputs` counts the tensors that the model's package does not move by itself."""
    calls = run_on_gpu(script)
    assert [call.args[1] for call in calls.move.call_args_list] == ["cuda"] * (1 + num_inputs)
    assert all(call.kwargs.get("enabled", True) for call in calls.autocast.call_args_list)


@pytest.mark.parametrize(("capability", "dtype"), [(7, torch.float16), (8, torch.bfloat16)])
@pytest.mark.parametrize("script", ["4rc.py", "pi3x.py"])
def test_model_uses_bfloat16_only_on_gpus_with_flash_attention(run_on_gpu, script, capability, dtype):
    run_on_gpu(script, capability).autocast.assert_called_once_with("cuda", dtype)


@pytest.mark.parametrize("script", ["depth_anything_3.py", "map_anything.py", "vggt_omega.py"])
@pytest.mark.parametrize(("capability", "is_supported"), [(7, False), (8, True)])
def test_models_are_offered_bfloat16_only_on_gpus_with_flash_attention(run_on_gpu, script, capability, is_supported):
    assert run_on_gpu(script, capability).is_bf16_supported == is_supported


def test_pi3x_reads_the_calibration_of_every_clip_but_builds_no_mask_for_poses(run_on_gpu, tmp_path):
    run_on_gpu("pi3x.py", num_clips=2)  # the imitated model asserts both
    assert (tmp_path / "labels.npz").exists()


@pytest.fixture
def run_script(run_on_gpu, tmp_path):
    """Returns a function that runs a script on frames, and returns the arrays that it writes."""

    def run(rgb, script="arrow.py"):
        for t, frame in enumerate(rgb):
            Image.fromarray(frame).save(tmp_path / f"{t:06}.png", compress_level=0)
        run_on_gpu(script)
        with np.load(tmp_path / "labels.npz") as file:
            return dict(file)

    return run


def make_wall(count):
    """Returns frames of a static, slanted wall, in a size that the scripts of 4RC and ARROW do not change."""
    rgb = np.zeros((count, 84, 504, 3), np.uint8)
    rgb[..., 0] = 140 + np.arange(84)[:, None]
    return rgb


def test_arrow_gives_the_depth_at_the_centers_of_the_pixels_of_its_maps_with_sharp_edges(run_script):
    rgb = make_wall(2)
    for corner in range(3):  # at each position in a cell of the coarse grid
        rgb[:, 20 + 2 * corner : 60, 50 + 80 * corner : 90 + 80 * corner, 0] = 40
    block_means = rgb[..., 0].reshape(2, 42, 2, 252, 2).mean((2, 4))
    np.testing.assert_allclose(run_script(rgb)["z"], block_means, rtol=1.5e-3)


@pytest.mark.parametrize(("script", "block_px"), [("4rc.py", 1), ("arrow.py", 2)])
def test_motion_is_in_world_axes_without_that_of_the_camera_and_has_sharp_edges(run_script, script, block_px):
    rgb = make_wall(10)
    for t in range(10):
        rgb[t, :10, 20 * t : 20 * t + 40, 2] = 255  # it has the depth of the wall

    labels = run_script(rgb, script)

    true_poses = external_packages.make_poses(10).numpy()
    world_from_scene = labels["world_from_cam"][0] @ np.linalg.inv(true_poses[0])
    np.testing.assert_allclose(labels["world_from_cam"], world_from_scene @ true_poses, atol=1e-4)
    for name, span in ("scene_flow", 1), ("key_scene_flow", 4):
        steps = np.diff(external_packages.make_path(10)[::span], axis=0) @ world_from_scene[:3, :3].T
        moves = rgb[:-span:span, ::block_px, ::block_px, 2:] > 0
        np.testing.assert_allclose(labels[name], moves * steps[:, None, None], atol=1e-3)
    assert "dynamic" not in labels


@pytest.mark.parametrize("script", ["4rc.py", "arrow.py"])
@pytest.mark.parametrize(("count", "num_maps"), [(4, None), (5, 1), (8, 1), (9, 2)])
def test_key_scene_flow_is_given_only_for_whole_spans(run_script, script, count, num_maps):
    labels = run_script(make_wall(count), script)
    assert (len(labels["key_scene_flow"]) if "key_scene_flow" in labels else None) == num_maps


@pytest.mark.slow
def test_arrow_needs_a_third_of_the_operations_of_a_query_for_each_block_even_if_all_are_edges(run_script):
    rgb = np.zeros((49, 336, 504, 3), np.uint8)
    rgb[..., 0] = np.random.default_rng(0).integers(10, 250, rgb.shape[1:3])
    encoder_operations = 260e12

    run_script(rgb)

    assert encoder_operations + external_packages.ARROW.operations < 11_000e12 / 3


@pytest.mark.parametrize("count", [5, 9])
def test_forecast_for_arrow_is_a_little_below_its_cost_for_a_clip_without_edges(run_script, count):
    run_script(make_wall(count))
    encoder_operations = 2.3e9 * count * 6 * 36
    operations = encoder_operations + external_packages.ARROW.operations
    assert 0.75 < time_limits.count_operations("run_arrow", count, (504, 84)) / operations <= 1


def test_arrow_leaves_points_behind_the_camera_unknown(run_script):
    rgb = make_wall(5)
    rgb[0, :2, :2] = 0

    labels = run_script(rgb)

    for name in ("z", "scene_flow", "key_scene_flow"):
        assert np.isnan(labels[name][0, 0, 0]).all()
        assert np.isnan(labels[name]).sum() == labels[name][0, 0, 0].size


def test_arrow_fails_a_clip_instead_of_writing_the_placeholder_of_a_pose(run_script):
    rgb = make_wall(3)
    rgb[2] = 0
    with pytest.raises(ValueError, match=r"no camera for the frames \[2\]"):
        run_script(rgb)


def test_models_doubt_alone_never_makes_curate_exclude_depth():
    sigma = feed_forward.estimate_sigma(np.array([[[5, 5, 5, 0, np.nan]]], np.float32))
    assert confidence(sigma, np.ones(sigma.shape, bool)).min() == LOW_CONFIDENCE


def test_frames_keep_square_pixels_if_a_nearby_grid_allows_it(clip_request):
    frames, _ = feed_forward.read_frames(clip_request, patch_px=14, long_side_px=518)
    assert frames.shape == (1, 336, 504, 3)


def test_older_package_gets_only_the_options_that_it_knows():
    assert feed_forward.keep_supported(lambda images, old=0: None, old=1, new=2) == {"old": 1}
