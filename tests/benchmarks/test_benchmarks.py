"""Benchmarks are run rarely, so a name that moved would break `make bench` unnoticed."""

import re
from importlib import import_module
from pathlib import Path

import pytest

from tests.benchmarks import bench_cameras, bench_input_rules, bench_labels, footage_variants
from tests.support import disturbances, scene

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "tests" / "benchmarks"
NAMES = sorted(path.stem for path in FOLDER.glob("bench_*.py"))


def test_every_benchmark_can_be_imported() -> None:
    for name in NAMES:
        import_module(f"tests.benchmarks.{name}")


def test_make_starts_scripts_as_modules_if_they_import_the_tests() -> None:
    """A script that is started by its path does not have the checkout's root on Python's path."""
    scripts = re.findall(r"python (tests/\S+\.py)", (ROOT / "Makefile").read_text())
    assert [script for script in scripts if "from tests." in (ROOT / script).read_text()] == []


def test_label_benchmark_reports_zero_error_for_ground_truth_labels() -> None:
    true_clip = scene.tiny("many_moving")

    numbers = bench_labels.measure(true_clip, bench_labels.truth_of(true_clip), seconds=true_clip.shape[0])
    cells = dict(zip(bench_labels.COLUMNS, bench_labels.line("true", numbers).split()[1:]))

    assert [cells[name] for name in ("ATE %", "AbsRel", "dynamic", "EPE3D")] == ["0.000"] * 4
    assert [cells[name] for name in ("IoU", "switches", "s/frame")] == ["1.00", "0", "1.000"]


def test_camera_benchmark_detects_a_wrong_focal_length() -> None:
    shot = bench_cameras.Shot(kind="orbit", frames=5, height=48, width=64, focal=60.0)
    clip, truth = bench_cameras.rendered("small", shot)
    for intrinsics in truth.intrinsics.values():
        intrinsics[:2] *= 10

    numbers = bench_cameras.measure(clip, truth)

    assert numbers["wrong"]
    assert numbers["ours.focal_error_percent"] > 50
    assert bench_cameras.line("small", numbers).startswith("small")


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "rules"), [("on green", set()), ("doubled", {"repeats"}), ("one bar", {"crop"})])
def test_input_benchmark_reports_the_rules_that_an_edited_video_triggers(
    variant: str, rules: set[str], tmp_path: Path
) -> None:
    path = tmp_path / "variant.mp4"
    footage_variants.VARIANTS[variant].write(path, disturbances.panning(9))

    assert bench_input_rules.run_listing_rules(path) | bench_input_rules.run_cutting_rules(path) == rules


def test_readme_lists_exactly_the_existing_benchmarks() -> None:
    assert set(re.findall(r"bench_\w+", (FOLDER / "README.md").read_text())) == set(NAMES)
