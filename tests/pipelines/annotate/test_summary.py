"""What `annotate` reports when it has finished."""

import contextlib
import re
from pathlib import Path

import numpy as np
import pytest

from tests.support import disturbances
from tests.support.command import KNOWN_FOCAL, TINY, terminal_output
from tests.support.curation import row, write
from tests.support.miniatures import drawing
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.annotate.ingest.cut_list import ListedClip
from worldreel.annotate.ingest.options import Cut
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import options, pools
from worldreel.pipelines.annotate.scheduling import display
from worldreel.pipelines.annotate.summary import Summary
from worldreel.pipelines.dataset import manifest
from worldreel.shared import files, output, shards
from worldreel.shared.errors import InputError, StorageError
from worldreel.shared.output import kinds
from worldreel.shared.shards import codecs

OPTIONS = ("--recipe=embedded", *TINY, KNOWN_FOCAL, "--set=cut.layout.crop=false")


@pytest.mark.parametrize("failed", [0, 1])
def test_the_summary_says_how_to_retry_only_if_clips_failed(failed: int, capsys: pytest.CaptureFixture[str]) -> None:
    summary = Summary(videos=2, annotated=1, screened=0, failed=failed, videos_partly_used=0, out="out")
    summary.report()
    assert ("--retry failed" in capsys.readouterr().err) == bool(failed)


@pytest.mark.parametrize(
    ("counts", "undescribed", "refused"),
    [
        ({"videos": 100, "annotated": 99, "failed": 1, "videos_failed": 1}, 0, ""),
        ({"videos": 99, "annotated": 980, "failed": 1, "videos_failed": 1}, 0, "1 of 99 videos"),
        ({"videos": 99, "annotated": 99, "bad_rows": 1}, 0, ""),
        ({"videos": 98, "annotated": 98, "bad_rows": 1}, 0, "1 of 99 videos"),
        ({"videos": 1, "annotated": 99, "failed": 1}, 0, ""),
        ({"videos": 500, "annotated": 98, "failed": 1, "screened": 500}, 0, "1 of 99 clips"),
        ({"videos": 1, "annotated": 100}, 1, ""),
        ({"videos": 1, "annotated": 99, "failed": 1}, 1, "2 of 100 clips"),
        ({"videos": 9, "annotated": 1, "screened": 8}, 0, ""),
    ],
)
def test_one_percent_of_the_videos_and_of_the_clips_may_fail(counts: dict, undescribed: int, refused: str) -> None:
    summary = Summary(**{"screened": 0, "failed": 0} | counts, videos_partly_used=0, out="out")
    with pytest.raises(InputError, match=f"^out: {refused} failed") if refused else contextlib.nullcontext():
        summary.refuse_many_failures(undescribed)


@pytest.mark.parametrize(("num_rows", "refused"), [(99, ""), (98, "1 of 99 rows")])
def test_bad_rows_of_a_trial_are_compared_with_all_rows_that_were_read(
    tmp_path: Path, num_rows: int, refused: str
) -> None:
    quick.video(tmp_path / "a.mp4", 0, frames=5)
    rows = "".join(f"a.mp4,0,{end}\n" for end in range(5, 5 + num_rows))
    (tmp_path / "list.csv").write_text(f"video,start_frame,end_frame\na.mp4,5,1\n{rows}")

    summary = run_annotate(tmp_path / "list.csv", tmp_path / "out", limit=1)

    with pytest.raises(InputError, match=f": {refused} failed") if refused else contextlib.nullcontext():
        summary.refuse_many_failures()


def test_annotate_exits_with_1_until_its_failed_video_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pools, "_WORKER", f"{quick.__name__}:QuickWorker")
    quick.video(tmp_path / "in/good.mp4", 0, frames=9)
    (tmp_path / "in/broken.mp4").write_text("no video")
    command = ("annotate", tmp_path / "in", tmp_path / "out", *OPTIONS, "--inline")

    for _ in range(2):
        printed = terminal_output(*command, code=1)
        assert "Labeled 1 clip from 2 videos" in printed
        assert "1 of 2 videos failed" in printed.splitlines()[-1]
        assert len(list(shards.read_clips(tmp_path / "out"))) == 1

    quick.video(tmp_path / "in/broken.mp4", 1, frames=9)
    assert "Labeled 2 clips" in terminal_output(*command, "--retry=failed")


def test_the_summary_reports_skipped_and_leftover_footage(capsys: pytest.CaptureFixture[str]) -> None:
    summary = Summary(videos=2, annotated=1, screened=1, failed=0, videos_partly_used=0, out="o", leftover_share=0.36)
    summary.report()

    printed = capsys.readouterr().err
    assert "Skipped 1 clip" in printed
    assert "\n36%" in printed  # without a remedy, it is no warning


@pytest.mark.parametrize(
    ("columns", "explanation"),
    [
        ({"fps": 7.992}, None),
        ({"fps": 5.0}, "below cut.fps=8, because the video has too few frames"),
        ({"fps": 10.0}, "above cut.fps=8, which is a lower limit; a clip takes every n-th frame"),
        ({"fps": 24.0, "score_is_fps_raised_for_motion": 1.0}, "above cut.fps=8, because the motion is too fast"),
        ({"fps": 12.0, "score_is_fps_raised_for_length": 1.0}, "above cut.fps=8, because the shot would give too few"),
    ],
)
def test_the_summary_says_why_a_clip_has_another_frame_rate(
    columns: dict, explanation: str | None, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = write(tmp_path, [row("a", **columns), row("b", status="screened", fps=30.0)])
    Summary(videos=1, annotated=1, screened=0, failed=0, videos_partly_used=0, out=out, new_clips=1).report()

    printed = capsys.readouterr().out
    assert printed.count("cut.fps") == bool(explanation)
    assert explanation is None or f"Rate  1 clip: {explanation}" in printed


def test_the_next_step_is_suggested_even_if_storage_fails(monkeypatch, capsys) -> None:
    def fail(*_):
        raise StorageError("throttled")

    monkeypatch.setattr("worldreel.pipelines.annotate.summary.is_curated", fail)
    Summary(videos=1, annotated=2, screened=0, failed=0, videos_partly_used=0, out="out").suggest_next_step()

    assert "worldreel curate out" in capsys.readouterr().err


@pytest.mark.slow
def test_annotate_explains_the_rate_of_a_very_short_video(tmp_path: Path) -> None:
    (tmp_path / "a.mp4").write_bytes(codecs.encode_rgb(disturbances.panning(9, 48, 64), 24.0))

    printed = terminal_output(
        "annotate", tmp_path / "a.mp4", tmp_path / "out", *OPTIONS, "--set=cut.fps=12", "--inline"
    )

    assert "above cut.fps=12, because the shot would give too few frames" in printed


@pytest.mark.parametrize("source", ["nope.mp4", "nope/*.mp4", "sintel:nope"])
def test_a_missing_source_is_refused_before_networks_are_chosen(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    printed = terminal_output("annotate", source, "out", "--inline", code=1)
    assert "no such file or folder" in printed
    assert "Recipe" not in printed


@pytest.mark.parametrize("source", ["{bucket}/nope.mp4", "{bucket}/nope/*.mp4", "sintel:{bucket}/nope"])
def test_a_missing_source_in_a_bucket_is_refused_before_networks_are_chosen(
    source: str, bucket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recipes, "choose_auto_recipe", lambda *_, **__: pytest.fail("networks would be downloaded"))
    printed = terminal_output("annotate", source.format(bucket=bucket), tmp_path / "out", "--inline", code=1)
    assert re.search(f"{bucket}/nope.*: no such file or folder", printed)


@pytest.mark.parametrize("source", ["", "/in", "/in/a.mp4", "/in/*.mp4"])
def test_a_source_in_a_bucket_that_exists_is_not_refused(
    source: str, bucket: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files.write_whole(f"{bucket}/in/a.mp4", b"video")
    monkeypatch.setattr(recipes, "choose_auto_recipe", lambda *_, **__: (recipes.ANNOTATE["embedded"], ""))
    assert options.resolve_recipe("auto", ["cut.frames=9"], bucket + source, str(tmp_path / "out")).cut.frames == 9


def test_an_existing_dataset_does_not_need_its_source_in_a_bucket(bucket: str, annotated: Path) -> None:
    recipe = options.resolve_recipe("auto", [], f"{bucket}/gone", str(annotated / "data"))
    assert recipe.cut.frames == manifest.saved_recipe(str(annotated / "data"))["cut"]["frames"]


@pytest.mark.slow
def test_annotate_reports_leftover_frames_and_its_suggested_option_turns_them_into_a_clip(tmp_path: Path) -> None:
    texture = np.random.default_rng(0).integers(0, 256, (12, 20, 3), np.uint8).repeat(4, 0).repeat(4, 1)
    for number in range(15):
        drawing.image(tmp_path / "frames" / f"{number}.png", texture[:, number : number + 64])
    size = [f"--set=cut.{option}" for option in ("frames=9", "min_frames=5", "fps=24", "height=48", "width=64")]
    command = ["annotate", tmp_path / "frames", tmp_path / "out", "--recipe=embedded", "--inline", KNOWN_FOCAL, *size]
    command += ["--set=cut.keep_rest=false", "--set=cut.folder_fps=24"]

    printed = terminal_output(*command)
    result, _, unit, warning, next_step = printed.splitlines()[-5:]
    assert result.startswith("Labeled 1 clip from 1 video in ")
    assert "1 clip: an arbitrary unit, because no depth network was used" in unit
    assert warning.startswith("warning: 40% of the footage was left over at the ends of shots.")
    assert "`--redo --set cut.keep_rest=all`" in warning
    assert next_step.startswith("Next: `worldreel look ")
    assert "No clip is new" in terminal_output(*command)
    (first,) = shards.read_clips(tmp_path / "out")

    assert "left over" not in terminal_output(*command, "--redo", "--set=cut.keep_rest=all")
    clips = {(clip.frames[0], clip.frames[-1]): clip.id for clip in shards.read_clips(tmp_path / "out")}
    assert clips.keys() == {(0, 8), (9, 14)}
    assert clips[0, 8] == first.id


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--inline", "--set=fleet.workers=1"])
def test_the_progress_names_the_running_stage(option: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("worldreel.shared.process.messages._SECONDS_BETWEEN_LOG_LINES", 0.0)
    monkeypatch.setattr("worldreel.pipelines.annotate.scheduling.scheduler._POLL_S", 0.01)
    quick.video(tmp_path / "a.mp4", 0, frames=9)

    printed = terminal_output("annotate", tmp_path / "a.mp4", tmp_path / "out", *OPTIONS, option)

    stages = set(re.findall(r"clip 1 of a.mp4: (\w+)", printed))
    assert stages >= {"flow", "cameras", "scores"} if option == "--inline" else stages
    assert not re.search("packing a shard:", printed)
    assert "crop" not in printed.replace(str(tmp_path), "")


def test_a_second_job_is_told_how_several_machines_label_one_dataset(tmp_path: Path) -> None:
    with output.write(tmp_path / "out", kinds.ANNOTATION):
        printed = terminal_output("annotate", "rooms:1", tmp_path / "out", *OPTIONS, code=1)
    assert re.search("another command is at work here.*--address.*slurm.sh", printed)


@pytest.mark.parametrize(
    ("shown_size", "height", "width", "advice"),
    [((480, 854.0), 240, 368, "208"), ((720, 1280.0), 480, 720, "400"), ((72, 128.0), 48, 64, "36")],
)
def test_the_advised_height_suits_a_video_model_if_it_can(shown_size, height, width, advice, caplog) -> None:
    clip = ListedClip(clip_id="a", reason="", row={"source": "a.mp4"}, uri="", number=0, shown_size=shown_size)
    display.warn_of_crop(clip, Cut(height=height, width=width))
    assert re.findall(r"cut.height=(\d+)", caplog.text) == [advice]


def test_no_height_is_advised_if_none_fits(caplog) -> None:
    clip = ListedClip(clip_id="a", reason="", row={"source": "a.mp4"}, uri="", number=0, shown_size=(96, 8000.0))
    with caplog.at_level("INFO", "worldreel"):
        display.warn_of_crop(clip, Cut())
    assert "crop 9" in caplog.text
    assert "cut.height" not in caplog.text


@pytest.mark.slow
def test_a_dry_run_reports_the_crop(tmp_path: Path) -> None:
    video = quick.video(tmp_path / "a.mp4", 0, frames=9, height=72, width=128)
    printed = terminal_output("annotate", video, tmp_path / "out", *OPTIONS, "--dry-run")
    assert "warning: Clips of 48x64 pixels crop 25% of each frame" in printed


@pytest.mark.slow
def test_the_crop_is_reported_once_and_does_not_count_black_bars(tmp_path: Path) -> None:
    (tmp_path / "videos").mkdir()
    for seed in range(2):
        frames = np.pad(disturbances.panning(9, 72, 128, seed=seed), ((0, 0), (12, 12), (0, 0), (0, 0)))
        (tmp_path / "videos" / f"{seed}.mp4").write_bytes(codecs.encode_rgb(frames, 8.0))

    printed = terminal_output(
        "annotate", tmp_path / "videos", tmp_path / "out", *OPTIONS, "--set=cut.layout.crop=true", "--inline"
    )

    assert len(re.findall(r"pixels crop 2\d% of each frame", printed)) == 1
