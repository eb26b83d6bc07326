"""A column or a folder gives a video its split."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from tests.support.command import KNOWN_FOCAL, worldreel
from tests.support.curation import ALL, curate_recipe, selected
from tests.support.miniatures import point_odyssey
from worldreel.curate import select
from worldreel.pipelines.sources import listing
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip


def splits(source: Path | str) -> dict[str, str]:
    return {Path(entry.uri).stem: entry.split for entry in listing.entries(str(source))}


def test_split_comes_from_the_subfolder_name_unless_a_split_column_overrides_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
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
def test_split_follows_a_renamed_folder_and_is_recovered_from_tars_without_an_index(tmp_path: Path) -> None:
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
        assert curate_tars_alone(out, tmp_path / name, "selection.parquet") == {split}

    # Without the selection, a tar has the split with which it was packed.
    assert curate_tars_alone(out, tmp_path / "as packed") == {"validation"}

    for seed in range(8):  # a drawn split follows from the video's bytes
        random_split_options = ["splits.given=false", "splits.validation=0.5", f"splits.seed={seed}"]
        select.curate(out, curate_recipe(ALL, random_split_options))
        expected = {row["split"] for row in selected(out).values()}
        assert curate_tars_alone(out, tmp_path / str(seed), options=random_split_options) == expected


def curate_tars_alone(out: str, to: Path, *more: str, options: Sequence[str] = ()) -> set[str]:
    """Copies only the dataset's tars and the files `more` to a new folder, curates it, and returns its splits."""
    to.mkdir()
    for file in (*Path(out).glob("shards/*.tar"), *(Path(out, name) for name in more)):
        shutil.copy(file, to)
    select.curate(str(to), curate_recipe(ALL, options))
    return {row["split"] for row in selected(str(to)).values()}


@pytest.mark.parametrize(("source", "split"), [("/data/val/walk/a.mp4", "validation"), ("/test/data/walk/a.mp4", None)])
def test_tar_without_index_or_split_infers_the_split_from_the_source_path(
    source: str, split: str | None, tmp_path: Path
) -> None:
    clip = AnnotatedClip(id="a", rgb=np.zeros((2, 16, 16, 3), np.uint8), fps=8, source=source, frames=np.arange(2))
    shards.write_shard(tmp_path, "s", [("a", shards.encode(clip, shards.Store()), shards.index_row(clip))])
    (tmp_path / "s.parquet").unlink()
    assert shards.read_index(tmp_path)["split"].to_pylist() == [split]
