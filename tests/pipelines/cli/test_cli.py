"""The command line as a person meets it: the whole pipeline at a small size, and every refusal one sentence."""

import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from tests.support import scene, videos
from tests.support.command import KNOWN_FOCAL, ONE_STEP_EACH, SMALL, TINY, refusal, terminal_output, worldreel
from worldreel.curate.checks import Checks
from worldreel.pipelines import cli
from worldreel.shared.shards import codecs, read_clips

ROOT = Path(__file__).resolve().parents[3]


def command(*arguments):
    """Runs the `worldreel` command line in a subprocess, and captures its output."""
    return subprocess.run(
        [sys.executable, "-m", "worldreel.pipelines.cli", *map(str, arguments)],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )


@pytest.mark.usefixtures("without_plots")
def test_one_tiny_video_passes_from_annotate_to_generate(tmp_path):
    """This is the smoke test of `make test`. The next test checks the results more closely."""
    clip = scene.tiny("orbit")
    (tmp_path / "video.mp4").write_bytes(codecs.encode_rgb(clip.rgb, 24.0))
    no_checks = (f"--set=checks.{name}=null" for name in Checks.model_fields)
    no_splits = ("--set=splits.validation=0", "--set=splits.test=0")
    image = first_frame(clip, tmp_path / "first.png")

    worldreel("annotate", tmp_path / "video.mp4", tmp_path / "data", "--inline", *TINY, KNOWN_FOCAL)
    worldreel("curate", tmp_path / "data", "--set=report.previews=0", *no_checks, *no_splits)
    worldreel("train", tmp_path / "data", tmp_path / "run", *ONE_STEP_EACH)
    worldreel("generate", tmp_path / "run", tmp_path / "made", "--image", image, "--steps=1", "--guidance=1")

    (generated,) = read_clips(tmp_path / "made")
    assert np.isfinite(generated.pointmap()).all()


def test_annotate_curate_train_generate_and_evaluate_work_end_to_end(trained, tmp_path):
    data = trained / "data"
    run = tmp_path / "run"
    clips = list(read_clips(str(data)))
    assert [clip.rgb.shape for clip in clips] == [(9, 96, 128, 3)] * 2
    assert all(clip.source.endswith("good.mp4") for clip in clips)
    assert "</html>" in (data / "report" / "index.html").read_text()
    assert "labeled" in worldreel("status", data)
    if not any(pq.read_table(data / "selection.parquet")["keep"].to_pylist()):
        pytest.fail("not one clip of an easy scene was kept")

    shutil.copytree(trained / "run", run)
    assert "finished" in worldreel("train", data, run, *ONE_STEP_EACH)

    frame = first_frame(clips[0], tmp_path / "first.png")
    longer = "--frames", 13, "--overlap", 5  # two windows of nine
    output = terminal_output(
        "generate", run, tmp_path / "made", "--verbose", "--image", frame, "--steps", 2, "--guidance", 1, *longer
    )
    assert "Windows 1 and 2 differ in their shared frames by: color" in output
    generated = next(read_clips(str(tmp_path / "made" / "shards")))
    assert generated.shape[0] == 13
    assert generated.depth is not None
    assert generated.scores["drift_color"] >= 0
    assert np.isfinite(generated.pointmap()).all()

    report = worldreel("evaluate", "model", tmp_path / "made" / "shards", KNOWN_FOCAL)
    assert generated.id in report
    assert "| dynamic | object dynamic |" in report


def test_unreadable_videos_are_listed_in_the_index_with_a_reason(annotated):
    index = pq.read_table(next((annotated / "data" / "shards").glob("*.parquet"))).to_pylist()
    reasons = {Path(row["source"]).name: row["reason"] for row in index if row["status"] == "failed"}
    assert set(reasons) == {"truncated.mp4", "empty.mp4", "sound.mp4"}
    assert all(reasons.values())
    assert "video" in reasons["sound.mp4"]


def test_repeating_annotate_rewrites_no_shard(annotated, tmp_path):
    out = shutil.copytree(annotated / "data", tmp_path / "data")
    before = {path: path.stat().st_mtime_ns for path in (out / "shards").iterdir()}
    assert "3 of 4 videos failed" in refusal("annotate", annotated / "videos", out, "--inline", *SMALL)
    assert {path: path.stat().st_mtime_ns for path in (out / "shards").iterdir()} == before


@pytest.mark.slow
def test_killed_annotation_resumes_to_byte_identical_shards(annotated, tmp_path):
    """Uses the real annotators in a worker process, with every limit at its default."""
    arguments = ["annotate", str(annotated / "videos"), str(tmp_path / "out"), "--set=fleet.workers=1", *SMALL]
    scheduler = subprocess.Popen(
        [sys.executable, "-m", "worldreel.pipelines.cli", *arguments], cwd=ROOT, stderr=subprocess.DEVNULL
    )
    while not list(tmp_path.glob("out/artifacts/*/*.clip")):
        assert scheduler.poll() is None
        time.sleep(0.05)
    scheduler.kill()
    scheduler.wait()

    assert "3 of 4 videos failed" in command(*arguments).stderr
    for file in (annotated / "data" / "shards").iterdir():
        assert (tmp_path / "out" / "shards" / file.name).read_bytes() == file.read_bytes()


@pytest.mark.slow
def test_webdataset_reads_the_shards_without_worldreel(annotated):
    tar = next((annotated / "data" / "shards").glob("*.tar"))
    samples = f"webdataset.WebDataset({str(tar)!r}, shardshuffle=False)"
    code = f"import webdataset; print(*(sorted(sample) for sample in {samples}))"
    process = subprocess.run([sys.executable, "-I", "-c", code], capture_output=True, text=True, check=True)
    for member in ("rgb.mp4", "json", "cameras.npz"):
        assert member in process.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("annotate", "/nowhere/at-all.mp4", "{tmp}/out"), "/nowhere/at-all.mp4"),
        (("annotate", "{tmp}/empty", "{tmp}/out"), "no video"),
        (("annotate", "{tmp}/sound.mp4", "{tmp}/out", "--inline"), "expected a video stream"),
        (("annotate", "{tmp}/good.mp4", "{tmp}/out", "--set", "cut.fpps=8"), "unknown option cut.fpps"),
        (("annotate", "{tmp}/good.mp4", "/proc/nothing/out"), "/proc/nothing"),
        (("curate", "{tmp}/empty"), "empty"),
        (("curate", ""), "OUT is empty"),
        (("annotate", "{tmp}/good.mp4", ""), "OUT is empty"),
        (("train", "{tmp}/empty", "{tmp}/run"), "curate"),
        (("generate", "{tmp}/made", "--image", "{tmp}/none.png"), "none.png: no such file"),
        (("generate", "{tmp}/empty", "{tmp}/made", "--image", "train/weights/rooms/room.png"), "train"),
        (("look", "{tmp}/empty"), "empty"),
        (("status", "{tmp}/empty"), "empty"),
        (("evaluate", "labels", "{tmp}/empty", "{tmp}/empty"), "empty"),
    ],
)
def test_bad_input_gives_a_short_error_that_names_the_problem(arguments, words, annotated, tmp_path):
    (tmp_path / "empty").mkdir()
    videos.write_audio(tmp_path / "sound.mp4")
    shutil.copy(annotated / "videos" / "good.mp4", tmp_path / "good.mp4")
    assert words in refusal(*(argument.format(tmp=tmp_path) for argument in arguments))


def test_help_lists_annotate_curate_and_train_in_its_first_panel():
    panels = re.sub(r"\x1b\[[\d;]*m", "", worldreel("--help")).split("╭")[2:]  # after the usage and the options
    names = [re.findall(r"^│ (\w\S*)", panel, re.MULTILINE) for panel in panels]
    assert names[0] == ["annotate", "curate", "train"]
    assert sum(map(len, names)) <= 14


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("annotate", "annotate: missing argument 'SOURCE'; see `worldreel annotate --help`"),
        ("annotate in out --limit many", "annotate: invalid value for '--limit': "),
        ("annotate in out --nope", "annotate: no such option: --nope; see"),
        ("curate out more", "curate: got unexpected extra argument(s) (more); see"),
        ("train out", "train: missing argument 'run'; see"),
        ("generate run out", "generate: invalid value: expected either --image with its --prompt, or --list; see"),
        ("evaluate labels pred", "evaluate: labels: missing argument 'TRUTH'; see `worldreel evaluate labels --help`"),
        ("status", "status: missing argument 'OUT'; see"),
        ("tools weights fetch --recipe", "option '--recipe' requires an argument; see `worldreel --help`"),
        ("anotate in out", "no such command 'anotate'"),
    ],
)
def test_usage_error_exits_with_status_2_and_one_line(arguments, said, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["worldreel", *arguments.split()])
    assert cli.run() == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"worldreel: {said}")


@pytest.mark.slow
def test_bad_input_exits_with_status_1_without_a_traceback(tmp_path):
    for arguments in (("status", tmp_path), ("annotate", "/nowhere/at-all.mp4", tmp_path / "out")):
        process = command(*arguments)
        assert process.returncode == 1
        assert process.stderr.splitlines()[-1].startswith("worldreel: /")
        assert "Traceback" not in process.stderr


def test_a_shard_from_a_newer_version_is_refused(annotated, tmp_path):
    shutil.copytree(annotated / "data" / "shards", tmp_path / "shards")
    for index in (tmp_path / "shards").glob("*.parquet"):
        table = pq.read_table(index)
        metadata = {**table.schema.metadata, b"worldreel.format": b"99"}
        pq.write_table(table.replace_schema_metadata(metadata), index)
    assert "99" in refusal("curate", tmp_path)


def first_frame(clip, path):
    import cv2

    cv2.imwrite(str(path), clip.rgb[0, ..., ::-1])
    return path
