"""New checks on old clips: the index is brought up to date, the tar is not touched."""

import functools
import inspect
import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.support import living, scene
from tests.support.command import terminal_output, worldreel
from tests.support.tars import matches_its_index
from worldreel.curate import measure, missing_scores
from worldreel.curate.check import Check, Thresholds
from worldreel.curate.checks import Checks
from worldreel.pipelines.curate import score
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.shards import current

pytestmark = pytest.mark.slow

STORE = shards.Store(codec="plain")


@pytest.fixture
def read_ids(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The IDs of the clips that this process reads."""
    clip_ids = []
    read_clip = shards.read_clip

    def read_and_note(folder: str, row: dict) -> AnnotatedClip:
        clip_ids.append(row["clip_id"])
        return read_clip(folder, row)

    monkeypatch.setattr(shards, "read_clip", read_and_note)
    return clip_ids


@functools.cache
def scored(name: str) -> AnnotatedClip:
    clip = scene.tiny(name)
    return clip.with_(scores=measure.scores(clip))


def write_shard(out: Path, name: str, *clips: AnnotatedClip) -> None:
    items = [(clip.id, shards.encode(clip, STORE), shards.index_row(clip)) for clip in clips]
    shards.write_shard(out / "shards", name, items)


def test_scoring_adds_missing_scores_to_the_index_without_changing_the_tar(tmp_path: Path) -> None:
    clips = [scene.tiny("orbit").with_(scores={"luminance": 99.0, "fb_ok": 0.123}), scene.tiny("dolly")]
    failed = {"clip_id": "broken", "status": "failed", "reason": "x"}
    items = [(clip.id, shards.encode(clip, STORE), shards.index_row(clip)) for clip in clips]
    shards.write_shard(tmp_path / "shards", "a-000000", [*items, ("broken", {}, failed)])
    tar = (tmp_path / "shards" / "a-000000.tar").read_bytes()

    assert score.add_scores(str(tmp_path)) == 2

    assert (tmp_path / "shards" / "a-000000.tar").read_bytes() == tar
    rows = {row["clip_id"]: row for row in shards.read_index(tmp_path).to_pylist()}
    for clip in clips:
        expected = measure.scores(clip) | clip.scores
        stored = {name[6:]: v for name, v in rows[clip.id].items() if name.startswith("score.") and v is not None}
        assert {name: stored[name] for name in expected} == pytest.approx(expected, rel=1e-5, abs=1e-6)
    assert rows[clips[0].id]["score.luminance"] == 99.0
    assert rows["broken"]["score.fb_ok"] is None
    assert matches_its_index(tmp_path / "shards", "a-000000")


@pytest.mark.parametrize("is_old", [True, False])
def test_a_clip_from_before_the_checks_of_the_sky_and_of_four_frames_gets_them(tmp_path: Path, is_old: bool) -> None:
    clip = scene.tiny("lateral", frames=17)
    clip = clip.with_(depth=replace(clip.depth, confidence=np.ones(clip.shape, np.float32)))  # as if it were estimated
    sky = np.broadcast_to(np.arange(48)[:, None] < 24, clip.shape) & ~clip.motion.dynamic
    clip = clip.with_(motion=replace(clip.motion, sky=sky))
    fresh = measure.scores(clip)
    raised = ("sf_reproj_px", "sf_static", "size_error")
    stored = fresh | {"size_error#1": 9.0, "fb_ok": 0.123} | dict.fromkeys(raised, -1.0)
    del stored["near_sky_share" if is_old else "fov_deg"]
    write_shard(tmp_path, "a-000000", clip.with_(scores=stored))

    score.add_scores(str(tmp_path))

    (row,) = shards.read_index(tmp_path).to_pylist()
    assert row["score.near_sky_share"] == pytest.approx(fresh["near_sky_share"], abs=0.01)
    for name in raised:
        assert row[f"score.{name}"] == pytest.approx(fresh[name] if is_old else -1, abs=0.01)
    assert (row["score.size_error#1"], row["score.fb_ok"]) == pytest.approx((9, 0.123))


def test_a_complete_clip_is_not_read(tmp_path: Path, read_ids: list[str]) -> None:
    write_shard(tmp_path, "a", scored("orbit"), scored("dolly"))

    assert "Added scores to 0 clips. 2 clips needed none." in worldreel("tools", "score", tmp_path)
    assert read_ids == []


def test_a_dataset_that_was_just_labeled_is_complete(annotated: Path, tmp_path: Path, read_ids: list[str]) -> None:
    score.add_scores(str(shutil.copytree(annotated / "data", tmp_path / "out")), workers=1)

    assert read_ids == []


def test_scoring_reads_only_the_clips_that_lack_a_score(tmp_path: Path, read_ids: list[str]) -> None:
    older = scored("dolly")
    older = replace(older, scores={name: value for name, value in older.scores.items() if name != "fb_ok"})
    write_shard(tmp_path, "a", scored("orbit"), older)

    score.add_scores(str(tmp_path))

    assert read_ids == [older.id]
    assert shards.read_index(tmp_path)["score.fb_ok"].null_count == 0


def test_scoring_reports_a_corrupt_clip_and_still_scores_the_others(tmp_path: Path) -> None:
    write_shard(tmp_path, "a", scene.tiny("orbit"), scene.tiny("dolly"))
    damaged = shards.read_index(tmp_path).to_pylist()[0]
    with (tmp_path / "shards" / "a.tar").open("r+b") as tar:
        tar.seek(damaged["parts"][-1]["offset"])
        tar.write(b"damage")

    for _ in range(2):  # a failure is not remembered as an attempt
        with pytest.raises(InputError, match="1 clip could not be scored"):
            score.add_scores(str(tmp_path))

    assert shards.read_index(tmp_path)["score.fb_ok"].is_valid().to_pylist() == [False, True]


def test_interrupted_scoring_resumes_without_repeating_finished_shards(tmp_path: Path, read_ids: list[str]) -> None:
    write_shard(tmp_path, "a", scene.tiny("orbit"))
    write_shard(tmp_path, "b", scene.tiny("dolly"))

    def kill_at_second_clip(_: str) -> None:
        if len(read_ids) == 2:
            raise living.Killed

    with pytest.raises(living.Killed), living.before_each_change(kill_at_second_clip):
        score.add_scores(str(tmp_path))
    read_ids.clear()
    score.add_scores(str(tmp_path))

    assert read_ids == [scene.tiny("dolly").id]


class Unmeasurable(Check):
    redness: Thresholds | None = None

    @staticmethod
    def measure(view):
        return {"redness": None}


def install(check: Check, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (measure, missing_scores):
        monkeypatch.setattr(module, "Checks", lambda: [*Checks(), ("plug_in", check)])


def test_scoring_does_not_retry_a_score_that_could_not_be_measured(
    tmp_path: Path, read_ids: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_shard(tmp_path, "a", scored("orbit"))
    install(Unmeasurable(), monkeypatch)

    score.add_scores(str(tmp_path))
    score.add_scores(str(tmp_path))

    assert len(read_ids) == 1
    assert current.list_current(str(tmp_path / "shards"))["a"].version == ""  # so a selection stays valid


def test_the_user_learns_why_a_plug_in_is_not_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_shard(tmp_path, "a", scored("orbit"))
    install(Unmeasurable(), monkeypatch)
    score.add_scores(str(tmp_path))

    assert "warning: The check plug_in was skipped for 1 clip" in terminal_output("tools", "score", tmp_path)


def test_scoring_retries_an_unmeasurable_score_after_the_caption_changes(
    tmp_path: Path, read_ids: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_shard(tmp_path, "a", scored("orbit"))
    install(Unmeasurable(), monkeypatch)
    score.add_scores(str(tmp_path))
    living.correct_index(tmp_path, "a", {scored("orbit").id: {"caption": "A red box."}})

    score.add_scores(str(tmp_path))

    assert len(read_ids) == 2


class FromFile(Check):
    """Reads its scores from a JSON file, as another check would ask a service."""

    redness: Thresholds | None = None

    @staticmethod
    def measure(view):
        return json.loads(Path("scores.json").read_text())


@pytest.fixture
def with_plug_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A dataset whose clip already has the only score that the installed plug-in declares."""
    clip = scored("orbit")
    write_shard(tmp_path / "out", "a", clip.with_(scores={**clip.scores, "redness": 0.25}))
    install(FromFile(), monkeypatch)
    monkeypatch.chdir(tmp_path)
    return tmp_path / "out"


def test_scoring_adds_an_undeclared_score_of_a_plug_in_once(with_plug_in: Path, read_ids: list[str]) -> None:
    Path("scores.json").write_text('{"redness": 1, "blueness": 0.5}')

    assert "Added scores to 1 clip." in worldreel("tools", "score", with_plug_in)
    assert "1 clip needed none." in worldreel("tools", "score", with_plug_in)

    (row,) = shards.read_index(with_plug_in).to_pylist()
    assert (row["score.redness"], row["score.blueness"]) == (0.25, 0.5)
    assert len(read_ids) == 1


@pytest.mark.parametrize("check", [FromFile(), Unmeasurable()], ids=["undeclared", "declared"])
def test_scoring_counts_the_clips_that_could_not_be_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, check: Check
) -> None:
    write_shard(tmp_path / "out", "a", scored("orbit"))
    install(check, monkeypatch)
    monkeypatch.chdir(tmp_path)
    Path("scores.json").write_text('{"redness": 1, "blueness": null}')

    for _ in range(2):
        assert "0 clips needed none. A score could not be measured for 1 clip." in worldreel("tools", "score", "out")


def test_retry_measures_a_score_that_could_not_be_measured_earlier(with_plug_in: Path) -> None:
    Path("scores.json").write_text('{"blueness": null}')
    assert "--retry" in terminal_output("tools", "score", with_plug_in)
    Path("scores.json").write_text('{"blueness": 0.5}')

    worldreel("tools", "score", with_plug_in, "--retry")

    assert shards.read_index(with_plug_in)["score.blueness"].to_pylist() == [0.5]
    assert "--retry" not in terminal_output("tools", "score", with_plug_in)


def test_changed_plug_in_runs_again_although_its_declared_scores_are_stored(
    with_plug_in: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("scores.json").write_text("{}")
    score.add_scores(str(with_plug_in))
    Path("scores.json").write_text('{"blueness": 0.5}')
    monkeypatch.setattr(inspect, "getsource", lambda module: "edited code")

    assert "Added scores to 1 clip." in worldreel("tools", "score", with_plug_in)


class Blueness(Check):
    @staticmethod
    def measure(view):
        return {"blueness": 0.5}


def test_failing_plug_in_whose_scores_are_stored_is_only_reported(
    with_plug_in: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(missing_scores, "Checks", lambda: [("broken", FromFile()), ("blue", Blueness())])

    assert "The check broken failed" in terminal_output("tools", "score", with_plug_in)
    assert shards.read_index(with_plug_in)["score.blueness"].to_pylist() == [0.5]


def test_failing_plug_in_costs_only_its_own_scores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_shard(tmp_path, "a", scored("orbit"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(missing_scores, "Checks", lambda: [("broken", FromFile()), ("blue", Blueness())])

    for _ in range(2):
        with pytest.raises(InputError, match="1 clip could not be scored"):
            score.add_scores(str(tmp_path))

    assert shards.read_index(tmp_path)["score.blueness"].to_pylist() == [0.5]


def test_a_worker_refuses_to_start_without_a_plug_in_of_the_main_process(tmp_path: Path) -> None:
    versions = missing_scores.InstalledChecks().versions | {"exposure": "0123"}

    with pytest.raises(InputError, match="The check exposure is missing or different on the machine"):
        score.Scorer(folder=str(tmp_path), versions=versions)


def test_scoring_retries_a_plug_in_check_after_its_code_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_shard(tmp_path / "out", "a", scored("orbit"))
    install(Unmeasurable(), monkeypatch)
    score.add_scores(str(tmp_path / "out"))

    package = tmp_path / "redness-1.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Name: redness\nVersion: 1\n")
    (package / "entry_points.txt").write_text("[worldreel.checks]\nplug_in = redness:Unmeasurable\n")
    source = f"from worldreel.curate.check import Check, Thresholds\n{inspect.getsource(Unmeasurable)}"
    (tmp_path / "redness.py").write_text(source.replace('"redness": None', '"redness": 0.5'))
    command = [Path(sys.executable).with_name("worldreel"), "tools", "score", tmp_path / "out", "--workers", "2"]

    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, check=True)

    assert shards.read_index(tmp_path / "out")["score.redness"].to_pylist() == [0.5]
