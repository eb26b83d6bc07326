"""Runs the stability benchmark on the real videos of the demo: a fixed camera in a park, and a traveling one."""

import json

import pytest

from tests.benchmarks import bench_stability
from tests.benchmarks.stability import versions
from worldreel.pipelines.demo import footage

pytestmark = pytest.mark.slow

HARMLESS = ["bars", "dim", "reversal", "timestamps"]
SMALL = "cut.frames=9 cut.height=128 cut.width=192"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stability")
    (folder / "videos").mkdir()
    for name, video in (("park.mp4", footage.PARK), ("city.mpg", footage.CITY)):
        (folder / "videos" / name).symlink_to(video.locate())
    (folder / "videos" / "broken.mp4").write_text("no video")
    return folder


def run_benchmark(folder, *options):
    places = "--out", folder / "out", "--cache", folder / "cache"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("WORLDREEL_NETWORK_CACHE", str(folder / "networks"))
        bench_stability.main([*map(str, (folder / "videos", *places)), "--inline", "--set", SMALL, *options])
    return json.loads((folder / "out" / "results.json").read_text())


def test_harmless_edits_change_no_label_that_curate_trusts(folder, capsys):
    results = run_benchmark(folder, "--tables", "edits", "--kinds", *HARMLESS, "--edits", str(len(HARMLESS)))["edits"]

    assert len(results) == 2 * len(HARMLESS)
    assert [each for each in results if each["unnoticed"] or each["lost"]] == []
    assert {each["video"] for each in results if "static_camera" in each["flags"][1]} == {"park"}
    assert "Left out: broken" in capsys.readouterr().out


def test_commit_that_takes_every_camera_for_static_is_listed_and_drawn(folder, monkeypatch):
    source = versions.read_source(None)
    path = "annotate/cameras/geometry/residuals.py"
    faulty = source | {path: source[path] + b"\nis_static = lambda problem: True\n"}
    monkeypatch.setattr(versions, "read_source", lambda commit: faulty if commit else source)

    results = run_benchmark(folder, "--tables", "commit", "--edits", "0")["commit"]

    assert [each["video"] for each in results] == ["city"]
    assert "cameras" in results[0]["changed"]
    assert (folder / "out" / "commit-01.png").exists()
