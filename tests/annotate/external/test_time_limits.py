"""A model that cannot finish within its time limits is refused before the first clip, and no other model is."""

import math
import os
import re
import sys

import pytest

from tests.support import command, external_packages, scene
from worldreel.annotate.external import time_limits
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs


def check(script, tflop_per_s, *, has_gpu, timeout_s=None, num_parameters=1.5e9, **workload):
    workload = {"frames": 49, "size": (720, 480), "clip_timeout_s": 1800} | workload
    speed = {"peak_flop_per_s": tflop_per_s * 1e12, "num_parameters": num_parameters}
    time_limits.check(
        script, speed, time_limits.Workload(**workload), key="depth", timeout_s=timeout_s, has_gpu=has_gpu
    )


@pytest.mark.parametrize(
    ("frames", "size", "tflop"),
    [(5, (720, 480), 31.7), (17, (504, 210), 76.0), (49, (720, 480), 487.2), (81, (720, 480), 975.3)],
)
def test_forecast_for_4rc_is_a_little_below_what_torch_counts_in_its_code(frames, size, tflop):
    assert 0.95 < time_limits.count_operations("run_4rc", frames, size) / (tflop * 1e12) <= 1


@pytest.mark.parametrize("script", time_limits.COSTS)
def test_a_core_is_refused_but_not_a_gpu_or_smaller_weights(script):
    check(script, 100, has_gpu=True)
    check(script, 0.1, has_gpu=False, num_parameters=1e8)
    with pytest.raises(InputError, match=r"49 frames on this CPU, but depth.timeout_s allows 1,590 s.*depth.gpus=1"):
        check(script, 0.1, has_gpu=False)


@pytest.mark.parametrize(
    ("timeout_s", "clip_timeout_s", "options"),
    [
        (None, 1800, ["depth.timeout_s", "fleet.clip_timeout_s"]),
        (1e5, 1800, ["fleet.clip_timeout_s"]),
        (None, math.inf, ["depth.timeout_s"]),
    ],
)
def test_remedy_raises_each_limit_that_is_too_low_and_is_then_accepted(timeout_s, clip_timeout_s, options):
    with pytest.raises(InputError, match=f"but {options[0]} allows") as refusal:
        check("run_4rc", 0.1, has_gpu=False, timeout_s=timeout_s, clip_timeout_s=clip_timeout_s)

    limits = {name: float(value) for name, value in re.findall(r"--set (\S+timeout_s)=(\d+)", str(refusal.value))}
    assert list(limits) == options
    timeout_s = limits.get("depth.timeout_s", timeout_s)
    clip_timeout_s = limits.get("fleet.clip_timeout_s", clip_timeout_s)
    check("run_4rc", 0.1, has_gpu=False, timeout_s=timeout_s, clip_timeout_s=clip_timeout_s)


@pytest.mark.parametrize("script", time_limits.COSTS)
def test_a_device_is_accepted_exactly_if_the_forecast_meets_the_limit(script):
    limit_s = time_limits.default_timeout_s(241, has_gpu=True)
    needed_tflop_per_s = time_limits.count_operations(script, 241, (720, 480)) / limit_s / 1e12

    check(script, 1.01 * needed_tflop_per_s, has_gpu=True, frames=241)
    with pytest.raises(InputError, match="Use a faster GPU"):
        check(script, 0.99 * needed_tflop_per_s, has_gpu=True, frames=241)


@pytest.fixture
def annotate(tmp_path, monkeypatch):
    """Returns a function that labels a video with a stand-in that has as many parameters as 4RC."""
    external_packages.install(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    rgb = scene.clip("lateral", frames=9, height=96, width=128, focal=120.0).rgb
    (tmp_path / "video.mp4").write_bytes(codecs.encode_rgb(rgb, 24.0))
    model = f"--set=depth={{kind: external, command: [{sys.executable}, 4rc.py, large]}}"
    keep_poses = "--set=depth.trust_poses=true", "--set=depth.refine_cameras=false"
    arguments = "annotate", tmp_path / "video.mp4", tmp_path / "out", "--recipe=embedded", *command.TINY, model
    arguments += (*keep_poses, command.KNOWN_FOCAL)
    return lambda *options, code=0: " ".join(command.terminal_output(*arguments, *options, code=code).split())


@pytest.mark.slow
def test_refused_run_labels_nothing_and_continues_with_the_remedy(annotate, tmp_path):
    output = annotate("--inline", "--set=depth.timeout_s=0.1", code=1)
    assert re.search(r"4rc.py needs at least .* for a clip of 9 frames on this CPU, but depth.timeout_s", output)

    # With `--inline`, nothing enforces the limit of the fleet.
    annotate("--inline", "--set=depth.timeout_s=1e6", "--set=fleet.clip_timeout_s=0.1")

    (row,) = shards.read_index(next((tmp_path / "out").rglob("*.tar"))).to_pylist()
    assert "S-Lab License 1.0 (non-commercial)" in row["annotator_licences"]


@pytest.mark.slow
@pytest.mark.parametrize("shares_networks", ["false", "true"])
def test_workers_also_check_the_limit_of_the_fleet(annotate, shares_networks):
    limits = "--set=depth.timeout_s=1e6", "--set=fleet.clip_timeout_s=0.5"
    output = annotate("--set=fleet.workers=1", f"--set=fleet.share_networks={shares_networks}", *limits, code=1)
    assert "but fleet.clip_timeout_s allows" in output
