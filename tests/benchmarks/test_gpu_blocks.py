"""What `make gpu` measures, at tiny size and without a GPU: the benchmarks work."""

import re

import pytest

from tests.benchmarks import bench_networks, bench_overlap, bench_step
from tests.support.command import KNOWN_FOCAL


@pytest.mark.parametrize("base", bench_step.BASES)
def test_a_step_of_each_base(base: str, capsys: pytest.CaptureFixture[str]) -> None:
    bench_step.main(["--base", base, "--ways", "full", "float8", "--steps", "1"])
    said = capsys.readouterr().out
    assert "s/step" in said
    assert "float8: parallel.precision=float8 needs an H100" in said


@pytest.mark.slow
def test_a_network_that_labels_video(capsys: pytest.CaptureFixture[str]) -> None:
    bench_networks.main(["--device", "cpu", "--frames", "2", "--only", "sea_raft S float32"])
    assert "frames/s" in capsys.readouterr().out


@pytest.mark.slow
def test_the_throughput_of_annotation(capsys: pytest.CaptureFixture[str]) -> None:
    without_networks = ["--recipe=embedded", "--inline", KNOWN_FOCAL]
    bench_overlap.main(["--real", "--size", "5", "64", "96", "--clips", "3", *without_networks])
    said = capsys.readouterr().out
    assert "3 clips, 1 workers" in said
    assert re.search(r"Measured: \d+\.\d clips/min", said)


@pytest.mark.release
def test_the_simulation_of_annotation_says_what_it_is(capsys: pytest.CaptureFixture[str]) -> None:
    bench_overlap.main(["--size", "5", "64", "96", "--clips", "3", "--set=fleet.workers=1"])
    said = capsys.readouterr().out
    assert said.startswith("SIMULATION")
    assert 0 < float(re.findall(r"over the slower side: ([\d.]+)", said)[0]) <= 1
