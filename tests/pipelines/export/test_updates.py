"""A repeated export never replaces a clip's files by worse ones."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from tests.support import living, shot
from tests.support.command import worldreel
from worldreel.pipelines.export.run import export_all

pytestmark = pytest.mark.slow


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return shot.store(shot.clips(tmp_path / "video.mp4")[:1], tmp_path / "out")


def export(out: Path, *, motion: bool = False) -> dict[str, np.ndarray]:
    export_all(str(out), str(out.parent / "to"), "npz", motion=motion, workers=1)
    with np.load(out.parent / "to/clip0.npz") as arrays:
        return dict(arrays)


@pytest.mark.parametrize("has_record", [True, False])
def test_full_size_frames_stay_while_the_video_is_away(
    out: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], has_record: bool
) -> None:
    first = export(out)
    if not has_record:
        shutil.rmtree(tmp_path / "to/.worldreel")
    away = (tmp_path / "video.mp4").rename(tmp_path / "away")
    living.correct_index(out, "a-00", {"clip0": {"caption": "corrected", "split": "test"}})
    assert np.array_equal(export(out)["video"], first["video"])
    assert "the source video" in capsys.readouterr().err
    assert json.loads((tmp_path / "to/splits.json").read_text()) == {"clip0": "test"}
    away.rename(tmp_path / "video.mp4")
    assert export(out)["prompt"] == "corrected"


def test_stored_frames_are_updated_and_improved(out: Path, tmp_path: Path) -> None:
    full = export(out)["video"].shape
    (tmp_path / "to/clip0.npz").unlink()
    away = (tmp_path / "video.mp4").rename(tmp_path / "away")
    assert export(out)["video"].shape < full
    shutil.rmtree(tmp_path / "to/.worldreel")
    living.correct_index(out, "a-00", {"clip0": {"caption": "corrected"}})
    assert export(out)["prompt"] == "corrected"
    away.rename(tmp_path / "video.mp4")
    assert export(out)["video"].shape == full


def test_motion_is_added_but_never_taken_away(out: Path, tmp_path: Path) -> None:
    assert "tracks" not in export(out)
    assert "tracks" in export(out, motion=True)
    assert "tracks" in export(out)
    shutil.rmtree(tmp_path / "to/.worldreel")
    assert "tracks" in export(out)


def test_the_export_of_one_clip_keeps_its_full_size_frames(out: Path, tmp_path: Path) -> None:
    command = ("export", out, "--to", tmp_path / "to")
    worldreel(*command, "--size=source")
    first = (tmp_path / "to/images/00000.png").read_bytes()
    assert "other options" in worldreel(*command, code=1)
    (tmp_path / "video.mp4").unlink()
    assert "the source video" in worldreel(*command, "--size=source", code=1)
    assert (tmp_path / "to/images/00000.png").read_bytes() == first


def test_a_shot_that_loses_its_first_clip_keeps_its_full_size_frames(tmp_path: Path) -> None:
    clips = shot.clips(tmp_path / "video.mp4")

    def export_shot(first: int) -> set[str]:
        shutil.rmtree(tmp_path / "out", ignore_errors=True)
        out = shot.store(clips[first:], tmp_path / "out")
        export_all(str(out), str(tmp_path / "to"), "npz", shot=True, motion=False, workers=1)
        return {path.stem for path in tmp_path.glob("to/*.npz")}

    export_shot(0)
    away = (tmp_path / "video.mp4").rename(tmp_path / "away")
    assert export_shot(1) == {"clip0-3", "clip1-2"}
    away.rename(tmp_path / "video.mp4")
    assert export_shot(1) == {"clip1-2"}


def test_another_dataset_with_the_same_clip_takes_no_label_away(out: Path, tmp_path: Path) -> None:
    export(out)
    blind = shot.clips(tmp_path / "video.mp4")[0].with_(depth=None, motion=None)
    assert export(shot.store([blind], tmp_path / "other"))["depth"].any()


def test_another_filter_takes_no_frames_away(tmp_path: Path) -> None:
    out = shot.store(shot.clips(tmp_path / "video.mp4")[:2], tmp_path / "out")
    (drop := tmp_path / "drop.txt").write_text("clip1")
    worldreel("curate", out, "--set=min_frames=5", "--set=report.previews=0", f"--set=drop_list={drop}")
    command = ("export", out, "--to", tmp_path / "to", "--format=npz", "--no-motion", "--shot", "--workers=1")
    worldreel(*command)
    assert "earlier export was kept" in worldreel(*command, "--kept", code=1)
    assert (tmp_path / "to/clip0-2.npz").exists()


def test_other_options_are_refused_without_the_file_of_settings(out: Path, tmp_path: Path) -> None:
    export(out)
    (tmp_path / "to/export.json").unlink()
    options = ("--format=npz", "--no-motion", "--size=64x48", "--workers=1")
    assert "other options" in worldreel("export", out, "--to", tmp_path / "to", *options, code=1)
    assert export(out)["video"].shape[1:3] == shot.SIZE
