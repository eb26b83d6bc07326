"""What `make gpu` measures, at tiny size and without a GPU: the benchmarks work."""

import pytest

from tests.benchmarks import bench_networks, bench_step


@pytest.mark.parametrize("base", bench_step.BASES)
def test_a_step_of_each_base(base: str, capsys: pytest.CaptureFixture[str]) -> None:
    bench_step.main(["--base", base, "--ways", "full", "float8", "--steps", "1"])
    said = capsys.readouterr().out
    assert "s/step" in said
    assert "float8: parallel.precision=float8 needs an H100" in said


def test_a_network_that_labels_video(capsys: pytest.CaptureFixture[str]) -> None:
    bench_networks.main(["--device", "cpu", "--frames", "2", "--only", "sea_raft S float32"])
    assert "frames/s" in capsys.readouterr().out
