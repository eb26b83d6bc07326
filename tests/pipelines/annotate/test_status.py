"""`worldreel status`, the display and the metrics: numbers held against the index."""

import json
import re
from collections import Counter
from pathlib import Path
from typing import BinaryIO

import numpy as np
import pytest

from tests.support.command import terminal_output, worldreel
from tests.support.workers import quick
from worldreel.annotate.datasets import reading
from worldreel.annotate.ingest.options import Cut
from worldreel.curate import select
from worldreel.curate.config import CurateRecipe
from worldreel.pipelines import sources
from worldreel.pipelines.annotate import run as annotation
from worldreel.pipelines.annotate import status
from worldreel.pipelines.annotate.scheduling.display import Display
from worldreel.pipelines.annotate.summary import Summary
from worldreel.pipelines.dataset import manifest, shard_statistics
from worldreel.pipelines.dataset.progress import Progress
from worldreel.pipelines.engine.tasks import Done
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.shared import files, output, shards, video
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A dataset, labeled by two commands, of three good videos and one each that fails, is invalid or is too short."""
    folder = tmp_path_factory.mktemp("status")
    for seed, name in enumerate(("a", "b", "c", "raise_d")):
        quick.video(folder / "in" / f"{name}.mp4", seed)
    quick.video(folder / "in" / "short.mp4", 9, frames=3)
    (folder / "in" / "zz.mp4").write_text("no video")
    recipe = quick.recipe(videos_per_shard=2)
    for limit in (2, None):
        annotation.annotate(
            str(folder / "in"),
            str(folder / "out"),
            recipe,
            limit=limit,
            start_pool=lambda: InlinePool(quick.quick_worker(recipe)),
        )
    return folder / "out"


def test_progress_file_in_a_bucket_is_read_again_if_it_changes_during_the_read(
    bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Progress(videos=1).write(bucket)
    opened = files.open_input
    later = iter([Progress(videos=10**9)])

    def open_input(uri: str) -> BinaryIO:
        file = opened(uri)
        for progress in later:
            progress.write(bucket)
        return file

    monkeypatch.setattr(files.reading, "open_input", open_input)
    assert Progress.read(bucket).videos == 10**9
    assert not list(later)


@pytest.mark.slow
def test_status_accounts_for_the_whole_video_duration_as_labeled_or_lost(out: Path) -> None:
    time = json.loads(worldreel("status", out, "--json"))["source_time"]
    duration = sum(video.probe(str(path)).stated_seconds for path in out.parent.glob("in/*") if path.stem != "zz")
    assert time["in_clips"] + sum(time["lost"].values()) == pytest.approx(duration, abs=0.01)
    assert {"screened out (too short)", "failed (exception)"} <= set(time["lost"])

    printed = worldreel("status", out)
    assert f"Footage  {time['in_clips'] / duration:.0%} of " in printed
    assert "1 video or clip of unknown duration" in printed


def test_saved_progress_counts_match_the_shard_index(out: Path) -> None:
    progress = Progress.read(str(out))
    rows = shards.read_index(out).to_pylist()

    assert (progress.videos, progress.videos_cut, progress.videos_failed) == (6, 5, 1)
    assert progress.annotated == sum(row["status"] == "annotated" for row in rows) == 6
    assert progress.screened == {"too short": 1}
    assert progress.failed == {"exception": 2, "refused": 1}
    assert (progress.shards, progress.shards_committed, progress.complete) == (3, 3, True)
    assert progress.video_seconds == pytest.approx(6 * 5 / 8)

    # The next run counts the stored clips again when it starts.
    recounted = Progress()
    shard_statistics.add_batch(recounted, [shard_statistics.summarize_rows([row]) for row in rows])
    assert (recounted.videos_cut, recounted.videos_failed, recounted.clips_found) == (5, 1, progress.clips_found)
    assert (recounted.screened, recounted.failed, recounted.annotated) == (
        progress.screened,
        progress.failed,
        progress.annotated,
    )


def test_status_reports_clip_counts_as_text_and_as_json(out: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status.show(str(out))
    text = capsys.readouterr().out
    assert "6 found, 5 cut into clips, 1 failed" in text
    assert "6 labeled, 1 skipped, 2 failed\n  Skipped  1 clip: too short" in text
    assert re.search(r"2 failed because of an error:\n  \S+raise_d\.mp4: RuntimeError: a bug", text)
    assert "complete" in text

    status.show(str(out), as_json=True)
    assert json.loads(capsys.readouterr().out)["annotated"] == 6


def test_status_finds_the_slowest_stage_from_the_timings_of_all_resumed_commands(out: Path) -> None:
    events = [json.loads(line) for line in (out / "journal.jsonl").read_text().splitlines()]
    seconds = sum((Counter(event["wall"]) for event in events if "wall" in event), Counter())
    ((slowest, _),) = seconds.most_common(1)

    progress = Progress.read(str(out))
    assert progress.timed_clips == 6
    assert progress.stage_seconds[slowest] == pytest.approx(seconds[slowest])
    assert f"slowest stages: {slowest} (" in worldreel("status", out)


@pytest.mark.parametrize(
    ("idle_s", "sentence"),
    [
        (0.0, "100% of the time; to go faster, add GPUs; slowest stages: flow (75%), depth (25%)"),
        (12.0, "25% of the time; to go faster, add workers or CPU cores; slowest stages: encode (80%), flow (20%)"),
    ],
)
def test_status_advises_more_gpus_for_busy_networks_and_more_workers_for_idle_ones(
    idle_s: float, sentence: str, tmp_path: Path
) -> None:
    wall = {"flow": 4.0, "depth": 1.0, "encode": 4.0}
    in_networks = {"flow": 3.0, "depth": 1.0, "encode": 0.0}
    before = Progress()
    resumed = Progress()
    before.add_time(
        "annotate", Done(value={"wall": wall, "network_wall": in_networks, "network_idle": idle_s, "bytes": 1})
    )
    before.write(str(tmp_path))

    resumed.restore_timing(str(tmp_path))

    per_clip = "one worker takes 9.0 s per clip; the networks take 4.0 s of that, and are busy"
    assert "; ".join(status.describe_speed(resumed)) == f"{per_clip} {sentence}"


def test_metrics_are_in_prometheus_format(out: Path) -> None:
    text = (out / "metrics.prom").read_text()
    line_pattern = re.compile(r'^(# TYPE worldreel_\w+ gauge|worldreel_\w+(\{\w+="[^"]*"\})? [0-9.e+-]+)$')
    assert [metric_line for metric_line in text.splitlines() if not line_pattern.match(metric_line)] == []
    assert "worldreel_annotated 6\n" in text
    assert 'worldreel_failed{kind="exception"} 2' in text


def test_metrics_keep_all_digits(tmp_path: Path) -> None:
    Progress(annotated=1_931_143, video_seconds=1_234_567.25, complete=True).write(str(tmp_path))
    lines = (tmp_path / "metrics.prom").read_text().splitlines()
    assert {"worldreel_annotated 1931143", "worldreel_video_seconds 1234567.25", "worldreel_complete 1"} <= set(lines)


def test_status_rejects_a_folder_that_holds_no_dataset(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="was not written by worldreel annotate"):
        status.show(str(tmp_path))


def test_status_reports_unfinished_labeling_as_stopped_unless_the_folder_is_locked(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    Progress(videos=4, videos_cut=2, clips_found=4, annotated=3).write(str(tmp_path))
    status.show(str(tmp_path))
    assert "stopped before it was complete" in capsys.readouterr().out
    with output.write(tmp_path, kinds.ANNOTATION):
        status.show(str(tmp_path))
    assert "Labeling is in progress.\n" in capsys.readouterr().out


def test_remaining_labeling_time_is_estimated_from_expected_clips_and_throughput() -> None:
    half = Progress(videos=10, videos_cut=5, clips_found=20, annotated=10, open_bytes=8, cut_bytes=4, cut_clips=20)
    half.listed_clips = 20
    assert half.clips_expected == 40
    assert half.time_left() == "time left unknown"

    half.clips_per_second = 0.1
    assert half.time_left() == "about 5 min left"
    assert Progress(videos=2, videos_cut=2, clips_found=4, annotated=4).time_left() == "almost done"


def test_progress_display_logs_a_line_only_when_the_progress_changes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("worldreel.shared.process.messages._SECONDS_BETWEEN_LOG_LINES", 0.0)
    monkeypatch.setattr("worldreel.pipelines.annotate.scheduling.display._UPDATE_S", 0.0)
    monkeypatch.setattr("worldreel.pipelines.annotate.scheduling.display._LONG_JOB_S", -1.0)
    display = Display("out", Cut())

    for progress, doing in (
        (Progress(videos=2, clips_found=1), {}),
        (Progress(videos=2, clips_found=2, listed_clips=2, cut_clips=4), {0: "cutting film.mp4"}),
        (Progress(videos=2, videos_cut=2, clips_found=4, annotated=1), dict.fromkeys(range(3), "labeling film.mp4")),
    ):
        for _ in range(2):
            display.update(progress, doing, 3, ["", "flow", "flow"].__getitem__)

    assert capsys.readouterr().err.splitlines() == [
        "Labeling 2 videos (starting workers)",
        "Labeling 2 videos: 0 of about 4 clips done (cutting film.mp4)",
        "The first clip is ready. To view it now, run `worldreel look out` in another terminal.",
        "Labeling 2 videos: 1 of 4 clips done (3 of 3 workers busy; 2 in stage flow)",
    ]


@pytest.mark.slow
def test_curate_is_suggested_only_while_some_clips_are_not_curated(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def suggests_curate(summary: Summary) -> set[bool]:
        capsys.readouterr()
        summary.suggest_next_step()
        printed = capsys.readouterr().err, terminal_output("status", summary.out)
        return {"worldreel curate" in text for text in printed}

    recipe = quick.recipe()
    for seed in range(2):
        quick.video(tmp_path / "in" / f"{seed}.mp4", seed)
        summary = annotation.annotate(
            str(tmp_path / "in"),
            str(tmp_path / "out"),
            recipe,
            start_pool=lambda: InlinePool(quick.quick_worker(recipe)),
        )
        assert suggests_curate(summary) == {True}
        select.curate(summary.out, CurateRecipe())
        assert suggests_curate(summary) == {False}


def test_video_total_is_shown_as_at_least_until_the_source_is_fully_listed(
    out: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest, "FILE_VIDEOS", 4)
    run = manifest.LabelingSetup(name="run", source="", recipe={})
    listed = manifest.Manifest(str(tmp_path), run, lambda: sources.entries(str(out.parent / "in")), videos_per_shard=4)
    progress = Progress()

    totals = []
    for _ in listed.batches():
        listed.report(progress)
        totals.append(progress.describe_videos())

    assert totals == ["at least 4 videos", "6 videos"]


@pytest.mark.parametrize(("age_s", "said"), [(0, "is in progress"), (3600, "stopped before it was complete")])
def test_status_reports_a_job_on_another_machine_as_stopped_once_its_lock_is_stale(
    tmp_path: Path, age_s: int, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Progress(videos=4).write(str(tmp_path))
    files.write_whole(tmp_path / ".worldreel/annotation/lock.head-1", b'{"machine": "another"}')
    written = (tmp_path / "progress.json").stat().st_mtime
    monkeypatch.setattr("time.time", lambda: written + age_s)

    assert said in worldreel("status", tmp_path)


def test_status_does_not_call_a_video_damaged_if_the_requested_time_range_exceeds_it(tmp_path: Path) -> None:
    quick.video(tmp_path / "a.mp4", 0)
    (tmp_path / "list.csv").write_text("video,start,end\na.mp4,0,9\n")
    recipe = quick.recipe()
    annotation.annotate(
        str(tmp_path / "list.csv"),
        str(tmp_path / "out"),
        recipe,
        start_pool=lambda: InlinePool(quick.quick_worker(recipe)),
    )

    printed = terminal_output("status", tmp_path / "out")

    assert "end later than their videos" in printed
    assert "are damaged" not in printed


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        ("0.50 of 2.00 s: damaged at frame 3", "are damaged"),
        ("0.50 of 2.00 s: breaks off after frame 11", "are damaged"),
        ("0.50 of 2.00 s: begins between two key frames", "with re-encoding"),
        (reading.describe_unused(range(9), [np.arange(7)]), "lack an image, a camera or a label"),
    ],
)
def test_status_gives_each_cause_of_missing_footage_its_own_advice(cause: str, advice: str, tmp_path: Path) -> None:
    progress = Progress(videos=1)
    progress.add_unused("a.mp4", cause)
    progress.write(str(tmp_path))

    (warning,) = re.findall("warning: .*", terminal_output("status", tmp_path))

    assert advice in warning
