"""A long video among short ones."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import living
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.annotate.ingest import cut_list
from worldreel.pipelines.annotate.scheduling.backlog import Backlog
from worldreel.pipelines.annotate.scheduling.display import Display
from worldreel.pipelines.dataset.batch import Folders, OpenBatch
from worldreel.pipelines.dataset.manifest import VideoBatch
from worldreel.pipelines.dataset.progress import Progress
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.pipelines.sources import Entry
from worldreel.shared import files, shards

pytestmark = pytest.mark.slow

RECIPE = quick.recipe(videos_per_shard=2, clips_per_shard=2)


@pytest.fixture
def videos(tmp_path: Path) -> Path:
    """Two shards. The long video has six clips, and the others have one."""
    quick.video(tmp_path / "in" / "a_long.mp4", 0, frames=32)
    for seed, name in enumerate("bc", 1):
        quick.video(tmp_path / "in" / f"{name}.mp4", seed, frames=5)
    return tmp_path / "in"


def test_short_videos_are_labeled_before_a_long_one_and_each_shard_is_packed_when_ready(
    videos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("worldreel.pipelines.annotate.scheduling.backlog._NUM_CANDIDATES", 1)
    count_time = Backlog.count_time
    monkeypatch.setattr(
        Backlog, "count_time", lambda self, kind, _: count_time(self, kind, 100.0 if kind == "cut" else 1.0)
    )

    run_annotate(videos, out := tmp_path / "out", RECIPE)

    rows = shards.read_index(out).to_pylist()
    names = {
        row[column].removesuffix(".tar"): Path(row["source"]).stem for row in rows for column in ("clip_id", "shard")
    }
    events = map(json.loads, (out / "journal.jsonl").read_text().splitlines())
    done = [f"{event['task']} {names[event['key']]}" for event in events if event.get("task") in ("annotate", "pack")]
    long_video_shard = ["annotate a_long", "annotate a_long", "pack a_long"]
    assert done == ["annotate b", "pack b", "annotate c", "pack c", *long_video_shard * 3]


@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.release)])
def test_annotate_killed_at_any_point_leaves_readable_clips_and_resumes_to_identical_shards(
    videos: Path, tmp_path: Path, step: int
) -> None:
    reference_summary = run_annotate(videos, tmp_path / "calm", RECIPE, workers=3)

    readable_counts = set()
    for changes in range(0, 100, step):
        out = tmp_path / str(changes)
        with living.killed_after(changes) as kills:
            run_annotate(videos, out, RECIPE)
        if not kills:
            break
        readable_counts.add(len(living.clips(out)) if (out / "shards").exists() else 0)
        assert run_annotate(videos, out, RECIPE) == replace(reference_summary, out=str(out))
        assert living.stored_bytes(out) == living.stored_bytes(tmp_path / "calm"), changes

    assert len(readable_counts) > 3


def test_expected_clip_count_accounts_for_the_duration_of_videos_not_yet_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    quick.video(tmp_path / "a.mp4", 0, frames=32)
    rows = "".join(f"a.mp4,{start},{end}\n" for start, end in ((0, 2.5), (2.5, 3.125), (3.125, 3.75)))
    (tmp_path / "list.csv").write_text(f"path,start,end\n{rows}")
    estimates = set()
    update = Display.update

    def watch(self: Display, progress: Progress, *arguments: object, **more: bool) -> None:
        estimates.add((progress.videos_cut, progress.clips_expected))
        update(self, progress, *arguments, **more)

    monkeypatch.setattr(Display, "update", watch)
    assert run_annotate(tmp_path / "list.csv", tmp_path / "out").annotated == 6
    assert estimates - {(0, 0)} == {(1, 6), (2, 6), (3, 6)}


@pytest.fixture
def being_cut(tmp_path: Path) -> tuple[OpenBatch, Progress]:
    """A batch of two videos that are being cut. Each has listed the first of its six clips."""
    entries = tuple(Entry(uri=str(quick.video(tmp_path / f"{seed}.mp4", seed, frames=32))) for seed in (0, 1))
    folders = Folders(out=str(tmp_path), artifacts=str(tmp_path / "artifacts"))
    progress = Progress(open_bytes=2)
    batch = OpenBatch(VideoBatch(name="run-000000", entries=entries), folders, RECIPE.fleet, 0, progress)
    pool = InlinePool(quick.quick_worker(RECIPE))
    pool.start(0)
    for pending in batch.open(batch.read_saved_state(lambda *_: [])):
        pool.submit(0, pending.task)
    for path in Path(batch.folder).glob("*.cut.json*"):
        if path.suffix != ".000000":
            path.unlink()
    return batch, progress


def test_expected_clip_count_is_extrapolated_from_a_partly_cut_video(being_cut: tuple[OpenBatch, Progress]) -> None:
    batch, progress = being_cut
    batch.add_first_clips(batch.find_first_clips(list(batch.entries)))
    assert (progress.clips_found, progress.clips_expected) == (2, 12)


def test_storage_error_while_polling_for_newly_cut_clips_loses_and_duplicates_none(
    being_cut: tuple[OpenBatch, Progress], monkeypatch: pytest.MonkeyPatch
) -> None:
    batch = being_cut[0]
    read = cut_list.read_unfinished
    first, second = batch.entries

    def read_only_first(uri: str, since: int) -> Iterator[cut_list.ListedClip]:
        if second in uri:
            raise files.StorageError("busy")
        return read(uri, since)

    with monkeypatch.context() as patch:
        patch.setattr(cut_list, "read_unfinished", read_only_first)
        assert not batch.find_first_clips([first, second])

    first_clips = batch.find_first_clips([first, second])
    assert len(batch.add_first_clips(first_clips)) == 2
    assert not batch.add_first_clips(first_clips)  # two searches may find the same


def test_damaged_clip_no_longer_counts_as_labeled(being_cut: tuple[OpenBatch, Progress]) -> None:
    batch, progress = being_cut
    for key, (clip,), _ in batch.find_first_clips(list(batch.entries)):
        seconds = clip.row["num_frames"] / clip.row["fps"]
        batch.add_clips(key, [clip])
        batch.finish_clip(clip.clip_id, 100, seconds)
    batch.pack_tasks(is_taken=lambda _: False)

    batch.finish_pack(damaged=[clip.clip_id])

    assert (progress.annotated, batch.waiting_bytes, progress.video_seconds) == (1, 100, seconds)
