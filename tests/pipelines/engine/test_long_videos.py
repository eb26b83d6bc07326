"""A long video among short ones."""

import json
from pathlib import Path

import pytest

from pipelines.engine.progress import Display, Progress
from shared import shards
from tests.support import living
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate

RECIPE = quick.recipe(videos_per_shard=2, clips_per_shard=2)


@pytest.fixture
def videos(tmp_path: Path) -> Path:
    """Two shards. The long video has six clips, and the others have one."""
    quick.video(tmp_path / "in" / "a_long.mp4", 0, frames=32)
    for seed, name in enumerate("bc", 1):
        quick.video(tmp_path / "in" / f"{name}.mp4", seed, frames=5)
    return tmp_path / "in"


def test_short_videos_do_not_wait_and_clips_are_committed_as_they_come(
    videos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pipelines.engine.backlog._AMONG", 1)
    monkeypatch.setattr("pipelines.engine.backlog.Backlog.count_time", lambda *_: None)  # cutting takes no time
    run_annotate(videos, out := tmp_path / "out", RECIPE)
    rows = shards.read_index(out).to_pylist()
    names = {
        row[column].removesuffix(".tar"): Path(row["source"]).stem for row in rows for column in ("clip_id", "shard")
    }
    events = map(json.loads, (out / "journal.jsonl").read_text().splitlines())
    done = [f"{each['task']} {names[each['key']]}" for each in events if each.get("task") in ("annotate", "pack")]
    long = ["annotate a_long", "annotate a_long", "pack a_long"]
    assert done == ["annotate b", "pack b", "annotate c", "pack c", *long * 3]


@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.release)])
def test_a_kill_at_any_point_leaves_usable_clips_and_changes_no_byte(videos: Path, tmp_path: Path, step: int) -> None:
    calm, usable = run_annotate(videos, tmp_path / "calm", RECIPE, workers=3), set()
    for changes in range(0, 100, step):
        out = tmp_path / str(changes)
        with living.killed_after(changes) as kills:
            run_annotate(videos, out, RECIPE)
        if not kills:
            break
        usable.add(len(living.clips(out)) if (out / "shards").exists() else 0)
        assert str(run_annotate(videos, out, RECIPE)) == str(calm)
        assert living.stored_bytes(out) == living.stored_bytes(tmp_path / "calm"), changes
    assert len(usable) > 3


def test_the_estimate_follows_the_length_of_the_uncut_videos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    quick.video(tmp_path / "a.mp4", 0, frames=32)
    rows = "".join(f"a.mp4,{start},{end}\n" for start, end in ((0, 2.5), (2.5, 3.125), (3.125, 3.75)))
    (tmp_path / "list.csv").write_text(f"path,start,end\n{rows}")
    estimates, update = set(), Display.update

    def watch(self: Display, progress: Progress, *arguments: object, **more: bool) -> None:
        estimates.add((progress.videos_cut, progress.clips_expected))
        update(self, progress, *arguments, **more)

    monkeypatch.setattr(Display, "update", watch)
    assert run_annotate(tmp_path / "list.csv", tmp_path / "out").annotated == 6
    assert estimates - {(0, 0)} == {(1, 6), (2, 6), (3, 6)}
