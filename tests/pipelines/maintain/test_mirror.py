"""A mirror of the dataset that deletes nothing, as `rsync -a` and `aws s3 sync` keep one."""

import shutil
from pathlib import Path

import pytest

from tests.support import living
from tests.support.command import worldreel
from tests.support.workers.threads import run_annotate

pytestmark = pytest.mark.slow


def test_removed_video_is_not_curated_or_published_from_a_copy_with_stale_shards(source: Path, tmp_path: Path) -> None:
    """The copy is updated without deleting files, as `rsync -a` does."""
    run_annotate(source, tmp_path / "out")
    worldreel("curate", tmp_path / "out")
    mirror = shutil.copytree(tmp_path / "out", tmp_path / "mirror")
    worldreel("remove", tmp_path / "out", source / "a.mp4")
    shutil.copytree(tmp_path / "out", mirror, dirs_exist_ok=True)

    worldreel("curate", mirror)
    worldreel("publish", mirror, tmp_path / "published")

    assert living.selected(mirror).keys() == {("b", 0), ("b", 5)}
    assert living.clips(tmp_path / "published").keys() == {("b", 0), ("b", 5)}


def test_dataset_copy_with_stale_shards_yields_only_the_current_clips(source: Path, tmp_path: Path) -> None:
    for seed in (0, 2, 3, 0):
        living.put(source, a=seed)
        run_annotate(source, tmp_path / "out", changed="replace")
        shutil.copytree(tmp_path / "out", tmp_path / "mirror", dirs_exist_ok=True)
        assert living.clips(tmp_path / "mirror") == living.clips(tmp_path / "out")
