"""Checks that the benchmarks of `make gpu` run, at a tiny size and without a GPU."""

import re

import pytest

from tests.benchmarks import bench_networks, bench_overlap, bench_step
from tests.support.command import KNOWN_FOCAL


@pytest.mark.parametrize("base", bench_step.BASES)
def test_step_benchmark_times_each_base_model_and_skips_unsupported_float8(
    base: str, capsys: pytest.CaptureFixture[str]
) -> None:
    bench_step.main(["--base", base, "--ways", "full", "float8", "--steps", "1"])
    output = capsys.readouterr().out
    assert "s/step" in output
    assert "float8: parallel.precision=float8 needs an H100" in output


@pytest.mark.slow
def test_network_benchmark_reports_a_frame_rate(capsys: pytest.CaptureFixture[str]) -> None:
    bench_networks.main(["--device", "cpu", "--frames", "2", "--only", "sea_raft S float32"])
    assert "frames/s" in capsys.readouterr().out


@pytest.mark.slow
def test_overlap_benchmark_reports_the_annotation_throughput(capsys: pytest.CaptureFixture[str]) -> None:
    without_networks = ["--recipe=embedded", "--inline", KNOWN_FOCAL]
    bench_overlap.main(["--real", "--size", "5", "64", "96", "--clips", "3", *without_networks])
    output = capsys.readouterr().out
    assert "3 clips, 1 workers" in output
    assert re.search(r"Measured: \d+\.\d clips/min", output)


@pytest.mark.release
def test_simulated_overlap_benchmark_is_marked_and_stays_within_its_throughput_limit(
    capsys: pytest.CaptureFixture[str],
) -> None:
    bench_overlap.main(["--size", "5", "64", "96", "--clips", "3", "--set=fleet.workers=1"])
    output = capsys.readouterr().out
    assert output.startswith("SIMULATION")
    assert 0 < float(re.findall(r"over the slower side: ([\d.]+)", output)[0]) <= 1
