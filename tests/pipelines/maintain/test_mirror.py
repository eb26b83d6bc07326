"""A mirror of the dataset that deletes nothing, as `rsync -a` and `aws s3 sync` keep one."""

import shutil
from pathlib import Path

import pytest

from tests.support import living
from tests.support.command import worldreel
from tests.support.workers.threads import run_annotate

pytestmark = pytest.mark.slow


def test_a_removed_video_is_neither_curated_nor_published(source: Path, tmp_path: Path) -> None:
    run_annotate(source, tmp_path / "out")
    worldreel("curate", tmp_path / "out")
    mirror = shutil.copytree(tmp_path / "out", tmp_path / "mirror")
    worldreel("remove", tmp_path / "out", source / "a.mp4")
    shutil.copytree(tmp_path / "out", mirror, dirs_exist_ok=True)
    worldreel("curate", mirror)
    worldreel("publish", mirror, tmp_path / "published")
    assert living.selected(mirror).keys() == {("b", 0), ("b", 5)}
    assert living.clips(tmp_path / "published").keys() == {("b", 0), ("b", 5)}


def test_each_current_clip_is_read_once_after_every_change(source: Path, tmp_path: Path) -> None:
    for seed in (0, 2, 3, 0):
        living.put(source, a=seed)
        run_annotate(source, tmp_path / "out")
        shutil.copytree(tmp_path / "out", tmp_path / "mirror", dirs_exist_ok=True)
        assert living.clips(tmp_path / "mirror") == living.clips(tmp_path / "out")
