"""`annotate` as a whole: the same bytes however many work, and nothing lost whatever fails.

Options that are not named are as they ship.
"""

import json
import os
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from tests.support import scene
from tests.support.command import KNOWN_FOCAL, SMALL
from tests.support.living import contents, stored_bytes
from tests.support.videos import blank
from tests.support.workers import quick
from tests.support.workers.threads import ThreadPool, run_annotate
from worldreel.annotate.cameras.flow_ba import FlowBA
from worldreel.annotate.ingest import cut_list
from worldreel.curate import select
from worldreel.curate.config import CurateRecipe
from worldreel.pipelines import cli
from worldreel.pipelines.annotate import pools, status
from worldreel.pipelines.annotate.scheduling import scheduler
from worldreel.pipelines.dataset import manifest
from worldreel.pipelines.engine import tasks
from worldreel.pipelines.engine.tasks import Failure, FailureKind, Outcome, Task
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.pipelines.export import look
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.shared import files, output, shards
from worldreel.shared.config import load
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds
from worldreel.shared.shards import codecs
from worldreel.shared.shards.selection import read_selection
from worldreel.shared.video import Video

pytestmark = pytest.mark.slow

_NAMES = ("a", "b", "c", "d", "e", "f")


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """A task that has failed is tried again after a moment, not after seconds."""
    monkeypatch.setattr(tasks, "MAX_WAIT_S", 0.05)


@pytest.fixture
def videos(tmp_path: Path) -> Path:
    """Six videos, two clips each: two shards."""
    for seed, name in enumerate(_NAMES):
        quick.video(tmp_path / "in" / f"{name}.mp4", seed)
    return tmp_path / "in"


@pytest.fixture
def one_video(tmp_path: Path) -> Path:
    """A folder with a video of two clips."""
    return quick.video(tmp_path / "in" / "a.mp4", 0).parent


def _rows(out: Path | str) -> list[dict[str, Any]]:
    return shards.read_index(out).to_pylist()


def _count_statuses(out: Path | str) -> Counter[str]:
    return Counter(row["status"] for row in _rows(out))


def _journal(out: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (out / "journal.jsonl").read_text().splitlines()]


def test_scheduler_never_sleeps_between_the_tasks_of_a_single_worker(
    one_video: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []
    monkeypatch.setattr(time, "sleep", waits.append)
    assert run_annotate(one_video, tmp_path / "out").annotated == 2
    assert not waits


def test_shards_do_not_depend_on_the_number_of_workers_or_on_order(videos: Path, tmp_path: Path) -> None:
    for name in _NAMES[::2]:
        (videos / f"{name}.mp4").rename(videos / f"nod_{name}.mp4")  # takes a random time

    for workers in (1, 4):
        assert run_annotate(videos, tmp_path / str(workers), workers=workers).annotated == 12

    expected_files = stored_bytes(tmp_path / "1")
    assert stored_bytes(tmp_path / "4") == expected_files
    # The first shard has eight clips, and so takes two tars.
    assert len([name for name in expected_files if name.endswith(".tar")]) == 3


def test_annotate_writes_a_complete_dataset_and_starts_no_worker_when_repeated(videos: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    first = run_annotate(videos, out)

    names = {".worldreel", "journal.jsonl", "manifest", "metrics.prom", "progress.json", "recipe.yaml", "shards"}
    assert {path.name for path in out.iterdir()} == names
    clips = list(shards.read_clips(out))
    assert len(clips) == len({clip.id for clip in clips}) == 12
    assert {Path(clip.source).stem for clip in clips} == set(_NAMES)
    assert all(clip.motion is not None and clip.scores["brightness"] > 0 for clip in clips)
    assert [row["clip_id"] for row in _rows(out)] == [clip.id for clip in clips]
    recorded = quick.recipe().changed(cut=quick.recipe().cut.changed(rules=6))
    assert yaml.safe_load((out / "recipe.yaml").read_text()) == recorded.model_dump(mode="json")
    assert Counter(event["event"] for event in _journal(out))["committed"] == 2

    def no_pool() -> Any:
        raise AssertionError("a worker was started")

    assert run_annotate(videos, out, start_pool=no_pool) == first  # there is nothing to do


def test_scores_from_a_video_list_are_stored_in_the_index_and_used_by_curate(videos: Path, tmp_path: Path) -> None:
    """The scores are also stored for a video that cannot be opened."""
    (videos / "broken.mp4").write_bytes(b"no video")
    names = ["a.mp4", "b.mp4", "broken.mp4"]
    aesthetic_scores = [5.0, 3.0, 4.5]
    pq.write_table(
        pa.table({"path": names, "aesthetic": aesthetic_scores, "score.vlm": [1, None, 0]}), videos / "list.parquet"
    )
    out = tmp_path / "out"

    run_annotate(videos / "list.parquet", out)
    rows = {(Path(row["source"]).name, row["status"]): row for row in _rows(out)}
    assert {key: row["score.aesthetic"] for key, row in rows.items()} == {
        ("a.mp4", "annotated"): 5.0,
        ("b.mp4", "annotated"): 3.0,
        ("broken.mp4", "failed"): 4.5,
    }
    assert rows["b.mp4", "annotated"]["score.vlm"] is None

    select.curate(str(out), load(CurateRecipe, CurateRecipe(duplicates=None), ["checks.image.aesthetic.fail_below=4"]))
    table = read_selection(str(out))
    assert table is not None
    rejections = {Path(row["source"]).name: row["reasons"] for row in table.to_pylist() if not row["keep"]}
    assert rejections["b.mp4"] == ["image: aesthetic is 3, below 4"]
    assert set(rejections) == {"b.mp4", "broken.mp4"}


def test_added_videos_go_into_new_shards_and_leave_existing_shards_unchanged(one_video: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    run_annotate(one_video, out)
    before = stored_bytes(out)

    quick.video(one_video / "aa.mp4", 99)
    summary = run_annotate(one_video, out)

    after = stored_bytes(out)
    assert (summary.videos, summary.annotated) == (2, 4)
    assert {name: after[name] for name in before} == before
    assert len(after) == len(before) + 2


def test_crashes_and_invalid_videos_fail_only_their_own_clips_and_store_the_reason(
    one_video: Path, tmp_path: Path
) -> None:
    """The workers are real processes, which fail as a video's name tells them. One file name is not UTF-8."""
    for seed, (name, frames) in enumerate({"segv_g": 6, "once_kill_h": 12, "refuse_i": 12}.items()):
        quick.video(one_video / f"{name}.mp4", 20 + seed, frames=frames)
    (one_video / "zz.mp4").write_text("no video at all")
    Path(os.fsdecode(bytes(one_video) + b"/caf\xe9.mp4")).write_bytes((one_video / "a.mp4").read_bytes())
    out = tmp_path / "out"

    summary = run_annotate(one_video, out, start_pool=quick.pool(quick.recipe()))

    assert (summary.annotated, summary.failed) == (4, 5)
    failed: dict[str, list[str]] = {}
    for row in _rows(out):
        if row["status"] == "failed":
            failed.setdefault(Path(row["source"]).stem, []).append(row["reason"])
    assert {name: len(reasons) for name, reasons in failed.items()} == {
        "segv_g": 1, "refuse_i": 2, "zz": 1, "caf\\xe9": 1,
    }  # fmt: skip
    assert "SIGSEGV" in failed["segv_g"][0]
    assert "zz.mp4" in failed["zz"][0]

    attempts = [json.loads(file.read_text())["attempts"] for file in (out / "failures").rglob("*.json")]
    (crashes,) = (reported for reported in attempts if reported[0]["kind"] == "crash")
    assert len(crashes) == 3
    assert "last words" in crashes[0]["log"]


def test_retry_option_labels_only_the_failed_clips_and_matches_a_fresh_run(one_video: Path, tmp_path: Path) -> None:
    quick.video(one_video / "once_raise_g.mp4", 7)
    (one_video / "zz.mp4").write_text("no video at all")
    out = tmp_path / "out"
    run_annotate(one_video, out, quick.recipe(attempts=1))
    assert _count_statuses(out) == {"annotated": 3, "failed": 2}  # the first clip of g failed, the second did not

    with pytest.raises(InputError, match="--retry all: expected failed or quarantined"):
        run_annotate(one_video, out, retry="all")

    # `quarantined` repeats the clip that raised an error, and `failed` also the unreadable video.
    summary = run_annotate(one_video, out, retry="quarantined")
    assert (summary.annotated, summary.failed) == (4, 1)
    assert Counter(event["event"] for event in _journal(out) if event.get("task") == "annotate")["done"] == 4
    quick.video(one_video / "zz.mp4", 8)
    assert run_annotate(one_video, out, retry="failed").annotated == 6
    assert not list((out / "failures").rglob("*.json"))

    run_annotate(one_video, tmp_path / "fresh")
    assert contents(out) == contents(tmp_path / "fresh")


@pytest.fixture
def film(tmp_path: Path) -> Path:
    """Six clips: five of them are listed before its cut is complete."""
    return quick.video(tmp_path / "in" / "film.mp4", 1, frames=32)


def test_first_labeled_clips_can_be_viewed_while_their_video_is_still_being_cut(
    film: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = tmp_path / "out"
    close = cut_list.ClipListWriter.close
    seen = []
    run_annotate(film.parent, tmp_path / "calm")

    def close_late(self: cut_list.ClipListWriter, video: Video) -> None:
        end = time.monotonic() + 30
        while not list(out.glob("artifacts/*/*.clip")):
            assert time.monotonic() < end
            time.sleep(0.05)
        seen.append(look.find_clip(str(out), None)[1])
        seen.append(look.find_clip(str(out), seen[0].id)[1])
        close(self, video)

    monkeypatch.setattr(cut_list.ClipListWriter, "close", close_late)
    monkeypatch.setattr(scheduler, "_CLIP_SEARCH_S", 0.1)

    assert run_annotate(film.parent, out, workers=2).annotated == 6
    assert stored_bytes(out) == stored_bytes(tmp_path / "calm")
    assert [clip.depth is not None for clip in seen] == [True, True]
    assert seen[0].id == seen[1].id in {row["clip_id"] for row in _rows(out)}


def test_resuming_after_an_interrupt_during_cutting_writes_identical_shards(
    film: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(self: cut_list.ClipListWriter, video: Video) -> None:
        raise KeyboardInterrupt

    out = tmp_path / "out"
    with monkeypatch.context() as patch:
        patch.setattr(cut_list.ClipListWriter, "close", interrupt)
        with pytest.raises(KeyboardInterrupt):
            run_annotate(film.parent, out)
    assert len(list(out.glob("artifacts/*/*.cut.json.*"))) == 2

    assert run_annotate(film.parent, out) == replace(run_annotate(film.parent, tmp_path / "calm"), out=str(out))
    assert stored_bytes(out) == stored_bytes(tmp_path / "calm")


def test_video_whose_cutting_crashes_near_the_end_keeps_its_earlier_clips(
    film: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash(self: cut_list.ClipListWriter, video: Video) -> None:
        raise RuntimeError("a bug in a decoder")

    monkeypatch.setattr(cut_list.ClipListWriter, "close", crash)
    summary = run_annotate(film.parent, tmp_path / "out")

    assert (summary.annotated, summary.failed) == (5, 1)
    reported = {row["status"]: row["reason"] or row["unused"] for row in _rows(tmp_path / "out")}
    assert set(reported) == {"annotated", "failed"}
    assert set(reported.values()) == {"exception: RuntimeError: a bug in a decoder"}
    assert run_annotate(film.parent, tmp_path / "out") == summary


def test_damaged_range_of_a_video_is_reported_in_the_index_log_status_and_curation(
    one_video: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    damaged = quick.video(one_video / "a.mp4", 0, frames=32)
    out = tmp_path / "out with space"
    intact_bytes = damaged.read_bytes()
    blank(damaged, 0.6, 0.7)

    summary = run_annotate(one_video, out)
    summary.report()
    assert f"1 video could be read only in part. Run `worldreel status '{out}'`" in capsys.readouterr().err
    reported = next(row["unused"] for row in _rows(out) if row["source"] == str(damaged))
    assert re.fullmatch(r"[\d.]+ of 4.00 s: damaged at frame \d+", reported)
    assert {row["source"]: row["unused"] for row in _rows(out) if row["unused"]} == {str(damaged): reported}
    assert [event["unused"] for event in _journal(out) if "unused" in event] == [reported]

    status.show(str(out))
    shown = capsys.readouterr().out
    assert "read only in part" in shown
    assert f"  {damaged}: {reported}" in shown
    assert select.curate(str(out), CurateRecipe(duplicates=None), dry_run=True).partly_used == {str(damaged): reported}
    assert run_annotate(one_video, out) == summary

    # A repaired file is a changed video, which is labeled whole.
    damaged.write_bytes(intact_bytes)
    repaired = run_annotate(one_video, out, changed="replace")
    assert (repaired.videos_partly_used, repaired.annotated) == (0, 6)


def test_skipped_clips_are_counted_together_under_the_threshold_that_they_violate(tmp_path: Path) -> None:
    for number, level in enumerate((5, 9, 60)):
        (tmp_path / "in").mkdir(exist_ok=True)
        flat = codecs.encode_rgb(np.full((5, 48, 64, 3), level, np.uint8), 8.0)
        (tmp_path / "in" / f"{number}.mp4").write_bytes(flat)

    with pytest.raises(InputError, match=r"3 contrast below 1"):
        run_annotate(tmp_path / "in", tmp_path / "out")
    assert 'screened{kind="contrast below 1"} 3' in (tmp_path / "out" / "metrics.prom").read_text()


def test_annotate_rejects_a_changed_recipe_unless_redo_is_given(
    one_video: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pools, "_WORKER", "tests.support.workers.quick:QuickWorker")
    out = tmp_path / "out"
    run_annotate(one_video, out)
    run_annotate(one_video, out, quick.recipe(workers=1))  # the fleet is free to change
    before = {clip.id: clip for clip in shards.read_clips(out)}
    keys = {row["clip_id"]: row["work_key"] for row in _rows(out)}

    with pytest.raises(InputError, match=r"another recipe \(motion.max_speed_ratio: 2.0, now 3.0\).*--redo"):
        run_annotate(one_video, out, quick.recipe().changed(motion={"max_speed_ratio": 3.0}))

    recipe = AnnotateRecipe.model_validate(quick.recipe().model_dump() | {"motion": {"max_speed_ratio": 3.0}})
    run_annotate(one_video, out, recipe, redo=True, inline=True, start_pool=None)
    assert {clip.id for clip in shards.read_clips(out)} == set(before)
    assert len(manifest.read_setups(str(out))) == 1
    assert all(row["work_key"] != keys[row["clip_id"]] for row in _rows(out))


def test_new_stage_version_warns_on_resume_and_is_applied_by_redo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    video = tmp_path / "video.mp4"
    out = tmp_path / "out"
    video.write_bytes(codecs.encode_rgb(scene.clip("lateral", frames=9, height=96, width=128, focal=120.0).rgb, 24.0))

    def command(*more: str) -> tuple[str, list[dict[str, Any]]]:
        """What the command warns of, and the events of all clips so far."""
        arguments = [
            "worldreel",
            "annotate",
            str(video),
            str(out),
            "--recipe=embedded",
            "--inline",
            *SMALL,
            KNOWN_FOCAL,
            *more,
        ]
        monkeypatch.setattr(sys, "argv", arguments)
        assert cli.run() == 0
        return capsys.readouterr().err, [event for event in _journal(out) if "cpu" in event]

    _, (first,) = command()
    assert first["network_cpu"].keys() == first["cpu"].keys()
    assert all(first["network_cpu"][stage] <= seconds for stage, seconds in first["cpu"].items())
    assert first["network_cpu"]["flow"] > 0 == first["network_cpu"]["encode"]
    before = stored_bytes(out)
    (row,) = _rows(out)

    monkeypatch.setattr(FlowBA, "version", FlowBA.version + 1)
    warnings, clips = command()
    assert (
        "other versions of these stages: cameras. Finished clips keep their labels. To update them, add `--redo`"
        in warnings
    )
    assert (clips, stored_bytes(out)) == ([first], before)

    _, (_, second) = command("--redo")
    assert {"cameras", "scene_flow"} <= second["cpu"].keys()
    assert "flow" not in second["cpu"]
    assert [again["work_key"] != row["work_key"] for again in _rows(out)] == [True]

    warnings, clips = command()
    assert "other versions" not in warnings
    assert len(clips) == 2


@pytest.mark.parametrize("kind", ["none", "transformers"])
def test_annotate_mentions_missing_captions_only_if_the_recipe_writes_them(
    film: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    run_annotate(film, tmp_path / "out", quick.recipe().changed(caption={"kind": kind}))
    said = capsys.readouterr().err
    assert ("captions" in said.replace(str(tmp_path), "")) == (kind != "none")


@pytest.mark.parametrize(
    ("name", "message"),
    [("missing", "no such file or folder"), ("empty", "holds no video"), ("file.txt", "holds no video")],
)
def test_annotate_rejects_a_source_without_videos_and_creates_no_output(
    tmp_path: Path, name: str, message: str
) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "file.txt").write_text("")

    with pytest.raises(InputError, match=message):
        run_annotate(tmp_path / name, tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_an_output_that_cannot_be_written_is_refused(videos: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(files.StorageError, match="file") as refusal:
        run_annotate(videos, tmp_path / "file" / "out")
    assert "\n" not in str(refusal.value)
    assert "write-check" not in str(refusal.value)


def test_annotate_fails_with_the_reasons_if_no_video_gives_a_clip(tmp_path: Path) -> None:
    for name in ("a.mp4", "b.mp4"):
        (tmp_path / "in").mkdir(exist_ok=True)
        (tmp_path / "in" / name).write_bytes(b"\0" * 1000)
    with pytest.raises(InputError, match=r"2 videos gave no annotated clip \(2 refused, for example .*[ab].mp4"):
        run_annotate(tmp_path / "in", tmp_path / "out")
    assert _count_statuses(tmp_path / "out") == {"failed": 2}


def test_annotate_aborts_if_most_recent_tasks_fail_in_the_same_way(tmp_path: Path) -> None:
    for number in range(10):
        quick.video(tmp_path / "in" / f"raise_{number}.mp4", number)

    with pytest.raises(
        InputError, match=r"stopped because \d+ of the last 50 tasks failed in the same way \(exception\)"
    ):
        run_annotate(tmp_path / "in", tmp_path / "out")
    assert len(_journal(tmp_path / "out")) < 150


def test_missing_weights_stop_annotate_without_marking_clips_failed(videos: Path, tmp_path: Path) -> None:
    worker = pools.Worker(factory="tests.support.workers.wild:Wild", arguments={"refuse": "x.pt: no weights here"})
    with pytest.raises(InputError, match=r"^x\.pt: no weights here$"):
        run_annotate(videos, tmp_path / "out", start_pool=lambda: InlinePool(worker))
    assert not (tmp_path / "out" / "failures").exists()


def test_tiny_memory_budget_runs_exactly_one_task_at_a_time(videos: Path, tmp_path: Path) -> None:
    recipe = quick.recipe(in_flight_gib=1e-6)
    pool = ThreadPool(recipe, 3)
    assert run_annotate(videos, tmp_path / "out", recipe, start_pool=lambda: pool).annotated == 12
    assert pool.most_busy == 1


# Storage


def _unmount(folder: Path) -> None:
    """Leaves the folder empty, like a disk that is no longer mounted."""
    folder.rename(folder.with_name("away"))
    folder.mkdir()


def _mount(folder: Path) -> None:
    folder.with_name("away").replace(folder)


def test_briefly_unmounted_video_folder_fails_no_clip(one_video: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    recipe = quick.recipe()

    first_failure = threading.Lock()

    class Remounting(ThreadPool):
        """The folder comes back as soon as a task has missed it."""

        def _do(self, number: int, task: Task) -> Outcome:
            outcome = super()._do(number, task)
            if isinstance(outcome, Failure) and first_failure.acquire(blocking=False):
                _mount(one_video)
            return outcome

    def start() -> ThreadPool:
        _unmount(one_video)
        return Remounting(recipe, 1, str(one_video))

    assert run_annotate(one_video, out, start_pool=start).annotated == 2
    assert "storage unavailable" in {event["event"] for event in _journal(out)}
    assert _count_statuses(out) == {"annotated": 2}


def test_unavailable_storage_stops_the_run_and_the_same_command_resumes(one_video: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    recipe = quick.recipe(storage_patience_s=0.2)

    def start() -> ThreadPool:
        _unmount(one_video)
        return ThreadPool(recipe, 2, str(one_video))

    with pytest.raises(files.StorageError, match="in: is gone; nothing is lost or marked failed") as error:
        run_annotate(one_video, out, recipe, start_pool=start)
    assert "\n" not in str(error.value)
    assert not (out / "failures").exists()

    _mount(one_video)
    assert run_annotate(one_video, out).annotated == 2
    assert _count_statuses(out) == {"annotated": 2}


class FailingClipPool(ThreadPool):
    """A worker pool in which one clip fails in each of these ways, after `seconds` each, before it succeeds."""

    def __init__(self, recipe: AnnotateRecipe, kinds: list[FailureKind], seconds: float = 0.0) -> None:
        super().__init__(recipe, 2)
        self._kinds = kinds
        self._seconds = seconds
        self._key = ""

    def _do(self, number: int, task: Task) -> Outcome:
        if task.kind == "annotate" and self._kinds and self._key in ("", task.key):
            self._key = task.key
            time.sleep(self._seconds)
            return Failure(kind=self._kinds.pop(0), message="bad luck")
        return super()._do(number, task)


def test_storage_retry_timeout_restarts_after_a_failure_of_another_kind(one_video: Path, tmp_path: Path) -> None:
    recipe = quick.recipe(storage_patience_s=1.0)
    kinds = ["storage", "exception", "storage"]

    assert (
        run_annotate(
            one_video, tmp_path / "out", recipe, start_pool=lambda: FailingClipPool(recipe, kinds, 0.6)
        ).annotated
        == 2
    )
    assert not kinds


@pytest.mark.parametrize(
    ("kinds", "reason"),
    [
        (["crash", "timeout"], ""),
        (["crash", "timeout", "out of memory"], "out of memory: bad luck"),
        (["killed"] * 9 + ["vanished"] * 9 + ["no memory left"], ""),
        (["killed"] * 12, "crash: bad luck, 12 times"),
        (["refused"], "refused: bad luck"),
    ],
)
def test_clip_is_marked_failed_only_after_the_retry_limit_for_its_kind_of_failure(
    one_video: Path, tmp_path: Path, kinds: list[FailureKind], reason: str
) -> None:
    out = tmp_path / "out"
    recipe = quick.recipe()

    summary = run_annotate(one_video, out, start_pool=lambda: FailingClipPool(recipe, kinds))

    assert (summary.failed, kinds) == (bool(reason), [])
    assert [row["reason"] for row in _rows(out) if row["status"] == "failed"] == [reason] * bool(reason)


def test_clip_that_keeps_losing_its_machine_is_postponed_instead_of_marked_failed(
    one_video: Path, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    recipe = quick.recipe()
    with pytest.raises(files.StorageError, match="bad luck, 10 times; nothing is lost or marked failed"):
        run_annotate(one_video, out, start_pool=lambda: FailingClipPool(recipe, ["vanished"] * 10))
    assert not (out / "failures").exists()
    assert run_annotate(one_video, out).annotated == 2


@pytest.mark.parametrize("times", [9, 10])
def test_annotate_gives_up_only_after_a_worker_is_killed_ten_times_during_startup(
    one_video: Path, tmp_path: Path, times: int
) -> None:
    kills = iter(range(times))

    class Slow(ThreadPool):
        def start(self, number: int) -> Future[Outcome]:
            if next(kills, None) is None:
                return super().start(number)
            killed: Future[Outcome] = Future()
            killed.set_result(Failure(kind="killed", message="killed", starting=True))
            return killed

    def run() -> int:
        return run_annotate(one_video, tmp_path / "out", start_pool=lambda: Slow(quick.recipe(), 1)).annotated

    if times == 9:
        assert run() == 2
    else:
        with pytest.raises(InputError, match="a worker cannot start: killed"):
            run()


def test_clip_is_retried_without_concurrent_clips_after_its_machine_ran_out_of_memory(
    videos: Path, tmp_path: Path
) -> None:
    class Watched(FailingClipPool):
        """Notes when each clip is under work."""

        def _do(self, number: int, task: Task) -> Outcome:
            began = time.monotonic()
            outcome = super()._do(number, task)
            if task.kind == "annotate":
                times.append((task.key, began, time.monotonic()))
            return outcome

    times: list[tuple[str, float, float]] = []
    recipe = quick.recipe()
    for name in _NAMES:
        (videos / f"{name}.mp4").rename(videos / f"nod_{name}.mp4")  # takes a while

    assert (
        run_annotate(videos, tmp_path / "out", start_pool=lambda: Watched(recipe, ["no memory left"])).annotated == 12
    )

    retried_key = next(key for key, _, _ in times if [other for other, _, _ in times].count(key) == 2)
    _, began, ended = [span for span in times if span[0] == retried_key][-1]
    assert [key for key, first, last in times if first < ended and last > began] == [retried_key]


def test_briefly_full_disk_fails_no_clip(one_video: Path, tmp_path: Path) -> None:
    quick.video(one_video / "once_full_g.mp4", 7)
    assert run_annotate(one_video, tmp_path / "out").annotated == 4
    assert not (tmp_path / "out" / "failures").exists()


def test_clip_is_labeled_again_if_its_temporary_file_is_truncated_before_packing(
    one_video: Path, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    reference = tmp_path / "whole"

    class Damaging(ThreadPool):
        """Damages one artifact before the first shard is packed."""

        def submit(self, number: int, task: Task) -> Future[Outcome]:
            if task.kind == "pack" and not hasattr(self, "damaged"):
                self.damaged = next(Path(task.arguments["folder"]).glob("*.clip"))
                self.damaged.write_bytes(self.damaged.read_bytes()[:-2000])
            return super().submit(number, task)

    assert run_annotate(one_video, out, start_pool=lambda: Damaging(quick.recipe(), 1)).annotated == 2
    run_annotate(one_video, reference)
    assert stored_bytes(out) == stored_bytes(reference)


# Schedulers


def _start_annotate_process(source: Path, out: Path) -> "subprocess.Popen[str]":
    command = [sys.executable, quick.__file__, str(source), str(out), '{"attempts": 1}']
    environment = os.environ | {"PYTHONPATH": str(quick.ROOT)}
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_killing_the_scheduler_twice_loses_no_clip_and_changes_no_shard(one_video: Path, tmp_path: Path) -> None:
    """The clips that were in progress are not marked as failed, and no finished clip is labeled twice."""
    quick.video(one_video / "scheduler_g.mp4", 7)
    out = tmp_path / "out"

    deaths = 0
    while (scheduler := _start_annotate_process(one_video, out)).wait() != 0:
        error = scheduler.communicate()[1]
        assert scheduler.returncode == -9, error
        deaths += 1
    scheduler.communicate()

    assert deaths == 2
    assert _count_statuses(out) == {"annotated": 4}
    assert not (out / "failures").exists()
    done = Counter(event["key"] for event in _journal(out) if event["event"] == "done" and event["task"] == "annotate")
    assert set(done.values()) == {1}

    run_annotate(one_video, tmp_path / "calm")
    assert stored_bytes(out) == stored_bytes(tmp_path / "calm")


def test_annotate_rejects_a_dataset_that_another_command_has_locked(videos: Path, tmp_path: Path) -> None:
    with (
        output.write(tmp_path / "out", kinds.ANNOTATION),
        pytest.raises(InputError, match="another command is at work here"),
    ):
        run_annotate(videos, tmp_path / "out")


def test_annotate_reads_from_and_writes_to_a_bucket_through_a_private_scratch_folder(
    videos: Path, tmp_path: Path, bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Resuming and locking the dataset also work in the bucket."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in "ab":
        files.write_whole(f"{bucket}/in/{name}.mp4", (videos / f"{name}.mp4").read_bytes())
    scratch_modes: list[int] = []

    class Looking(ThreadPool):
        def submit(self, number: int, task: Task) -> Future[Outcome]:
            scratch_modes.append((tmp_path / "cache" / "worldreel").stat().st_mode & 0o777)
            return super().submit(number, task)

    summary = run_annotate(f"{bucket}/in", f"{bucket}/out", start_pool=lambda: Looking(quick.recipe(), 1))

    assert summary.annotated == 4
    assert set(scratch_modes) == {0o700}
    assert run_annotate(f"{bucket}/in", f"{bucket}/out") == summary
    clips = list(shards.read_clips(f"{bucket}/out"))
    assert {clip.source for clip in clips} == {f"{bucket}/in/a.mp4", f"{bucket}/in/b.mp4"}

    with (
        output.write(f"{bucket}/out", kinds.ANNOTATION),
        pytest.raises(InputError, match="another command is at work here"),
    ):
        run_annotate(f"{bucket}/in", f"{bucket}/out")
