"""Checks that the benchmarks of `make gpu` run, at a tiny size and without a GPU."""

import os
import platform
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.benchmarks import bench_networks, bench_overlap, bench_step
from tests.support import manual
from tests.support.command import KNOWN_FOCAL

INTERRUPT = """import os, signal, time
os.killpg(os.getsid(0), signal.SIGINT)
time.sleep(30)
"""
"""A program that sends SIGINT to the process group of `make`, as a terminal does after Ctrl-C."""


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


def read_figure(title: str, output: str) -> float:
    return float(re.findall(rf"{title}  +([\d,.]+)", output)[0].replace(",", ""))


@pytest.mark.slow
def test_overlap_benchmark_reports_the_annotation_throughput(capsys: pytest.CaptureFixture[str]) -> None:
    without_networks = ["--recipe=embedded", "--inline", KNOWN_FOCAL]
    bench_overlap.main(["--real", "--size", "5", "64", "96", "--clips", "3", *without_networks])
    output = capsys.readouterr().out
    assert "1 clip of 1 worker" in output
    assert read_figure("Clips per GPU hour", output) > 0
    assert "The GPU is idle" in output


@pytest.mark.parametrize(
    ("script", "load"),
    [('[ "$1" = --id=3,7 ] && printf "90\\n70\\n"', 0.8), ("echo '[N/A]'", None), ("echo 90; exit 9", None)],
)
def test_the_load_of_the_gpus_in_use_comes_from_nvidia_smi(
    script: str, load: float | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3,7,1")
    assert bench_overlap.read_gpu_load(2) == load


@pytest.mark.release
def test_simulated_overlap_benchmark_is_marked_and_accounts_for_the_time_of_a_lone_worker(
    capsys: pytest.CaptureFixture[str],
) -> None:
    bench_overlap.main(["--size", "5", "64", "96", "--workers=1", "--worker-seconds=1"])
    output = capsys.readouterr().out
    assert output.startswith("SIMULATION")
    assert read_figure("Captions block the device", output) == 1.6
    assert read_figure("The device waits for the host", output) >= 1
    assert 0 < read_figure("Clips per GPU hour", output) < 3600 / 2.6


def make(folder: Path, python: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs `make` in an active environment whose Python is a shell script, except when it writes the report."""
    script = f'#!/bin/sh\ncase $1 in *gpu_report.py) exec "{sys.executable}" -S "$@";; -EP) exit;; esac\n'
    (folder / "python").write_text(script + python)
    (folder / "python").chmod(0o755)
    environment = {"PATH": f"{folder}:{os.environ['PATH']}", "GPU_OUT": str(folder), "MY_API_KEY": "swordfish"}
    command = ["env", "--default-signal=INT", "make", *arguments]  # pytest ignores SIGINT if it runs in the background
    return subprocess.run(
        command, cwd=manual.ROOT, env=environment, capture_output=True, text=True, start_new_session=True
    )


@pytest.mark.parametrize(
    ("failing", "results"),
    [
        ("nothing", "start: passed\ntests: passed\nsteps: passed\n"),
        ("-m", "start: passed\ntests: failed with status 3\nsteps: passed\n"),
        ("-c", "start: failed with status 3\ntests: not run\nsteps: not run\n"),
    ],
)
def test_make_gpu_always_ends_with_a_report_without_secrets(failing: str, results: str, tmp_path: Path) -> None:
    (tmp_path / "steps.txt").write_text("an earlier call")
    secrets = f"$MY_API_KEY https://me:hunter2@example.com/a hf_{'x' * 34}"
    python = f'echo "the cause {secrets}" >&2; [ "$1" != {failing} ] || exit 3; echo False False'

    process = make(tmp_path, python, "gpu", "BLOCK=tests steps")

    report = (tmp_path / "report.txt").read_text()
    assert (process.returncode == 0) == (failing == "nothing")
    assert process.stdout.endswith(f"{results}Report: {tmp_path}/report.txt\n")
    assert all(text in report for text in (results, "the cause", platform.python_version(), "Main memory"))
    assert not re.search("swordfish|hunter2|hf_x|an earlier call", report)


def test_the_public_benchmarks_use_the_active_environment(tmp_path: Path) -> None:
    process = make(tmp_path, 'echo "active: $2 $PYTHONPATH"', "bench-public", "DATA=data", "RECIPE=open")
    assert f"active: tests.benchmarks.bench_public {manual.ROOT}/src" in process.stdout


def test_ctrl_c_ends_the_running_block_and_starts_no_other(tmp_path: Path) -> None:
    python = f'[ "$1" != -m ] || exec "{sys.executable}" -S "{tmp_path}/interrupt.py"; echo False False'
    (tmp_path / "interrupt.py").write_text(INTERRUPT)

    process = make(tmp_path, python, "gpu", "BLOCK=tests steps")

    report = (tmp_path / "report.txt").read_text()
    assert process.returncode != 0
    assert "tests: interrupted\nsteps: not run\n" in report
    assert "KeyboardInterrupt" in report


def test_running_out_of_time_is_a_failure_unless_the_block_can_resume(tmp_path: Path) -> None:
    process = make(tmp_path, '[ "$1" = -c ] || exit 124; echo False False', "gpu", "BLOCK=steps rooms")

    assert process.returncode != 0
    assert re.search("steps: failed to finish.*\nrooms: out of time", process.stdout)
