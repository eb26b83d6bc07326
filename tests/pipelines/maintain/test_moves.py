"""A lost video is paired only with a file that holds the same footage."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import living
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.maintain import folder, moves
from worldreel.pipelines.maintain.hashes import VideoHashCache
from worldreel.pipelines.maintain.stored import DatasetContents, StoredVideo
from worldreel.pipelines.sources import Entry
from worldreel.pipelines.sources.lists import with_stamps


@pytest.fixture(scope="module")
def labeled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("moves")
    living.put(root / "in", a=0)
    run_annotate(root / "in", root / "out")
    return root / "out"


@pytest.fixture
def out(labeled: Path, tmp_path: Path) -> Path:
    """A dataset with the clips of a.mp4, whose footage has the seed 0."""
    return shutil.copytree(labeled, tmp_path / "out")


def write_videos(root: Path, **seeds: int) -> list[Entry]:
    """Writes videos that all have the same size."""
    living.put(root, **seeds)
    return list(with_stamps(Entry(uri=f"{root}/{name}.mp4") for name in seeds))


def pair(out: Path, new_files: list[Entry], **old_values: str) -> list[str]:
    """Returns the names of the files that are paired with the dataset's video, whose entry gets `old_values`."""
    with folder.open_for_writing(str(out)) as target:
        stored = DatasetContents(target)
        lost = [replace(video, entry=replace(video.entry, **old_values)) for video in stored.videos()]
        pairs = moves.pair_moved_videos(new_files, lost, stored, VideoHashCache(str(out)))
    return [entry.file_name for entry in pairs.values()]


@pytest.mark.parametrize(
    ("name", "stamp", "expected"),
    [("a.mp4", "7 1000000001", ["a.mp4"]), ("b.mp4", "7 1000000001", []), ("a.mp4", "7 1000000000", [])],
    ids=["same name", "other name", "whole seconds"],
)
def test_unread_file_is_paired_only_by_its_name_and_an_exact_stamp(
    out: Path, name: str, stamp: str, expected: list[str]
) -> None:
    assert pair(out, [Entry(uri=f"{out}/absent/{name}", stamp=stamp)], stamp=stamp) == expected


@pytest.mark.parametrize("has_hash", [True, False], ids=["by hash", "by clip ID"])
def test_video_is_paired_with_its_first_copy_and_not_with_its_namesake(
    out: Path, tmp_path: Path, has_hash: bool
) -> None:
    if not has_hash:
        living.as_earlier_release(out)

    assert pair(out, write_videos(tmp_path, a=1, first=0, second=0)) == ["first.mp4"]


def test_video_is_not_paired_with_a_time_range_of_its_file(out: Path, tmp_path: Path) -> None:
    (copy,) = write_videos(tmp_path, a=0)

    assert pair(out, [replace(copy, end=1.0)]) == []


def test_name_and_size_are_enough_only_if_the_shard_has_lost_its_index(out: Path, tmp_path: Path) -> None:
    new_files = write_videos(tmp_path, b=1, a=1)
    assert pair(out, new_files) == []

    next(out.glob("shards/*.parquet")).unlink()

    assert pair(out, new_files) == ["a.mp4"]


@pytest.mark.parametrize("seed", [0, 1], ids=["same footage", "other footage"])
def test_video_without_a_stamp_follows_its_folder_only_if_a_clip_proves_it(
    out: Path, tmp_path: Path, seed: int
) -> None:
    new_files = [*write_videos(tmp_path / "other", a=0), *write_videos(tmp_path / "in", a=seed)]

    with folder.open_for_writing(str(out)) as target:
        stored = DatasetContents(target)
        (video,) = stored.videos()
        entry = replace(video.entry, uri="/absent/in/a.mp4", known_as=video.entry.uri, stamp="")
        lost = StoredVideo(video.batch, entry, frozenset())
        pairs = moves.pair_by_folder(new_files, [lost], stored)

    assert list(pairs.values()) == ([new_files[1]] if seed == 0 else [])
