"""A column or a folder gives a video its split."""

import shutil
from pathlib import Path

import pytest

from tests.support.command import KNOWN_FOCAL, worldreel
from tests.support.curation import ALL, selected
from tests.support.miniatures import point_odyssey
from worldreel.curate import select
from worldreel.pipelines.sources import listing


def splits(source: Path | str) -> dict[str, str]:
    return {Path(entry.uri).stem: entry.split for entry in listing.entries(str(source))}


def test_the_column_goes_before_the_folders_below_the_source(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    root = tmp_path / "test"
    for name in ("Val/train/a", "train/b", "valley/c"):
        (root / name).parent.mkdir(parents=True)
        (root / f"{name}.mp4").touch()
    assert splits(root) == {"a": "validation", "b": "train", "c": ""}
    (root / "list.csv").write_text("video,Split\nVal/train/a.mp4,\ntrain/b.mp4,TEST\nvalley/c.mp4,spare\n")
    assert splits(root / "list.csv") == {"a": "validation", "b": "test", "c": ""}
    assert "the column split holds spare" in caplog.text


def test_the_scenes_of_a_dataset_have_the_split_of_their_folder(tmp_path: Path) -> None:
    for name, folder in (("a", "train"), ("b", "val"), ("test", "sample")):
        point_odyssey.write(tmp_path, name, split=folder)
    assert splits(f"pointodyssey:{tmp_path}") == {"a": "train", "b": "validation", "test": ""}


@pytest.mark.slow
def test_a_labeled_video_follows_its_folder(tmp_path: Path) -> None:
    folder = tmp_path / "videos" / "val"
    folder.mkdir(parents=True)
    shutil.copy(Path(__file__).parents[2] / "released" / "orbit.mp4", folder)
    out = str(tmp_path / "out")
    size = [f"--set=cut.{option}" for option in ("frames=9", "fps=8", "height=48", "width=64")]
    for name, split in (("val", "validation"), ("testing", "test")):
        folder = folder.rename(folder.with_name(name))
        worldreel("annotate", folder.parent, out, "--recipe", "embedded", "--inline", KNOWN_FOCAL, *size)
        select.curate(out, ALL)
        assert {row["split"] for row in selected(out).values()} == {split}
