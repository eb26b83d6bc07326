"""`annotate` and `status` report the frame rates, lengths and sizes that the clips really have."""

import json
from pathlib import Path

import pytest

from tests.support.command import terminal_output
from tests.support.workers import quick
from worldreel.pipelines.annotate import run as annotation
from worldreel.pipelines.annotate.summary import Summary
from worldreel.pipelines.dataset import shard_statistics
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.shared import config, shards

pytestmark = pytest.mark.slow


def annotate(folder: Path, *options: str) -> Summary:
    """Labels the videos in `folder/videos`, which have 8 fps, with one shard for each video."""
    defaults = quick.recipe(videos_per_shard=1)
    recipe = config.load(type(defaults), defaults.model_dump(mode="json"), ["cut.layout.crop=false", *options])
    return annotation.annotate(
        str(folder / "videos"),
        str(folder / "out"),
        recipe,
        start_pool=lambda: InlinePool(quick.quick_worker(recipe)),
    )


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Holds one video that is long enough for five frames at 4 fps, and one that is not."""
    quick.video(tmp_path / "videos" / "long.mp4", 0, frames=9)
    quick.video(tmp_path / "videos" / "short.mp4", 1, frames=6)
    return tmp_path


def forget_formats(dataset_folder: Path) -> None:
    """Removes the stored counts of clip formats from a dataset, to imitate one from an earlier release."""
    path = dataset_folder / ".worldreel/annotation/record.json"
    record = json.loads(path.read_text())
    for key, result in record["results"].items():
        if key.startswith("shards/"):
            result["facts"]["sums"].pop("formats", None)
    path.write_text(json.dumps(record))


def test_annotate_counts_the_clips_with_a_higher_rate(folder, capsys):
    annotate(folder, "cut.fps=4").report()

    assert "4 fps (1 clip), 8 fps (1 clip)" in capsys.readouterr().out


def test_status_counts_clips_whose_resolution_differs_from_the_requested_one(folder):
    quick.video(folder / "videos" / "portrait.mp4", 2, frames=5, height=64, width=48)
    annotate(folder)

    printed = terminal_output("status", folder / "out")

    assert "48x64 pixels (2 clips), 64x48 pixels (1 clip)" in printed


def test_status_reads_no_index_to_report_the_formats(folder, monkeypatch):
    annotate(folder)
    monkeypatch.delattr(shards, "iter_index")

    assert "5 frames of 48x64 pixels at 8 fps" in terminal_output("status", folder / "out")


def test_status_reports_the_formats_of_an_earlier_release(folder):
    annotate(folder, "cut.fps=4")
    forget_formats(folder / "out")

    assert "4 fps (1 clip), 8 fps (1 clip)" in terminal_output("status", folder / "out")


def test_status_samples_a_large_dataset_of_an_earlier_release(folder, monkeypatch):
    annotate(folder)
    forget_formats(folder / "out")
    monkeypatch.setattr(shard_statistics, "_MAX_INDEXES_FOR_FORMATS", 1)

    assert "these formats come from a sample of 1 clip" in terminal_output("status", folder / "out")


def test_status_reports_clip_formats_as_a_sample_if_an_old_dataset_lacks_a_shard(folder):
    annotate(folder)
    forget_formats(folder / "out")
    tar = min(folder.glob("out/shards/*.tar"))
    tar.unlink()
    tar.with_suffix(".parquet").unlink()

    assert "these formats come from a sample of 1 clip" in terminal_output("status", folder / "out")
