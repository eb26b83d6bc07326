"""Tests the included scripts in this process, where a GPU can be imitated, and the functions that they share."""

import runpy
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from PIL import Image

from tests.support import external_packages
from worldreel.annotate.depth.align import confidence
from worldreel.annotate.drivers import SCRIPTS, feed_forward, protocol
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
    for path in external_packages.MODULES:
        monkeypatch.setitem(sys.modules, ".".join(Path(path).with_suffix("").parts), external_packages)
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
    ("script", "num_inputs"), [("depth_anything_3.py", 0), ("map_anything.py", 0), ("pi3x.py", 2), ("vggt_omega.py", 1)]
)
def test_model_runs_on_its_reserved_gpu_in_mixed_precision(run_on_gpu, script, num_inputs):
    """`num_inputs` counts the tensors that the model's package does not move by itself."""
    calls = run_on_gpu(script)
    assert [call.args[1] for call in calls.move.call_args_list] == ["cuda"] * (1 + num_inputs)
    assert all(call.kwargs.get("enabled", True) for call in calls.autocast.call_args_list)


@pytest.mark.parametrize(("capability", "dtype"), [(7, torch.float16), (8, torch.bfloat16)])
def test_pi3x_uses_bfloat16_only_on_gpus_with_flash_attention(run_on_gpu, capability, dtype):
    run_on_gpu("pi3x.py", capability).autocast.assert_called_once_with("cuda", dtype)


@pytest.mark.parametrize("script", ["depth_anything_3.py", "map_anything.py", "vggt_omega.py"])
@pytest.mark.parametrize(("capability", "is_supported"), [(7, False), (8, True)])
def test_models_are_offered_bfloat16_only_on_gpus_with_flash_attention(run_on_gpu, script, capability, is_supported):
    assert run_on_gpu(script, capability).is_bf16_supported == is_supported


def test_pi3x_reads_the_calibration_of_every_clip_but_builds_no_mask_for_poses(run_on_gpu, tmp_path):
    run_on_gpu("pi3x.py", num_clips=2)  # the imitated model asserts both
    assert (tmp_path / "labels.npz").exists()


def test_models_doubt_alone_never_makes_curate_exclude_depth():
    sigma = feed_forward.estimate_sigma(np.array([[[5, 5, 5, 0, np.nan]]], np.float32))
    assert confidence(sigma, np.ones(sigma.shape, bool)).min() == LOW_CONFIDENCE


def test_frames_keep_square_pixels_if_a_nearby_grid_allows_it(clip_request):
    frames, _ = feed_forward.read_frames(clip_request, patch_px=14, long_side_px=518)
    assert frames.shape == (1, 336, 504, 3)


def test_older_package_gets_only_the_options_that_it_knows():
    assert feed_forward.keep_supported(lambda images, old=0: None, old=1, new=2) == {"old": 1}
