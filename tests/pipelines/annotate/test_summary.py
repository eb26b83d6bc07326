"""What `annotate` reports when it has finished."""

import re
from pathlib import Path

import numpy as np
import pytest

from tests.support import disturbances
from tests.support.command import KNOWN_FOCAL, TINY, terminal_output
from tests.support.miniatures import drawing
from tests.support.workers import quick
from worldreel.pipelines.annotate.summary import Summary
from worldreel.shared import shards
from worldreel.shared.shards import codecs

OPTIONS = ("--recipe=embedded", *TINY, KNOWN_FOCAL, "--set=cut.layout.crop=false")


@pytest.mark.parametrize("failed", [0, 1])
def test_the_summary_says_how_to_retry_only_if_clips_failed(failed: int, capsys: pytest.CaptureFixture[str]) -> None:
    summary = Summary(videos=2, annotated=1, screened=0, failed=failed, videos_partly_used=0, out="out")
    summary.report()
    assert ("--retry failed" in capsys.readouterr().err) == bool(failed)


@pytest.mark.slow
def test_annotate_reports_leftover_frames_and_its_suggested_option_turns_them_into_a_clip(tmp_path: Path) -> None:
    texture = np.random.default_rng(0).integers(0, 256, (12, 20, 3), np.uint8).repeat(4, 0).repeat(4, 1)
    for number in range(15):
        drawing.image(tmp_path / "frames" / f"{number}.png", texture[:, number : number + 64])
    size = [f"--set=cut.{option}" for option in ("frames=9", "min_frames=5", "fps=24", "height=48", "width=64")]
    command = ["annotate", tmp_path / "frames", tmp_path / "out", "--recipe=embedded", "--inline", KNOWN_FOCAL, *size]
    command.append("--set=cut.keep_rest=false")

    printed = terminal_output(*command)
    result, _, unit, note, next_step = printed.splitlines()[-5:]
    assert result.startswith("Labeled 1 clip from 1 video in ")
    assert "1 clip in an arbitrary unit, because the depth was triangulated without a depth network" in unit
    assert note.startswith("note: 40% of the footage was left over after cutting 9-frame clips.")
    assert "`--redo --set cut.keep_rest=all`" in note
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

    stages = set(re.findall(r"labeling a.mp4, stage (\w+)", printed))
    assert stages >= {"flow", "cameras", "scores"} if option == "--inline" else stages
    assert not re.search("packing a shard, stage", printed)
    assert "crop" not in printed.replace(str(tmp_path), "")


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
