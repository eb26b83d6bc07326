"""A dataset reader names the recording of each scene, so that `curate` can keep it in one split."""

from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest

from tests.support.command import KNOWN_FOCAL, TINY, worldreel
from tests.support.miniatures import dynamic_replica, extras, point_odyssey, spatialvid
from worldreel.pipelines.sources.datasets import DATASETS
from worldreel.shared import shards
from worldreel.shared.shards import recordings


def derive(kind: str, *sources: str) -> list[str | None]:
    """Returns the recordings of clips that were stored without one."""
    rows = [{"recording": None, "dataset": kind, "source": source} for source in sources]
    return recordings.read(pa.Table.from_pylist(rows)).to_pylist()


@pytest.mark.parametrize(
    ("kind", "scene", "same_recording", "other_recording"),
    [
        ("virtual_kitti2", "Scene01/clone/Camera_0", "Scene01/fog/Camera_1", "Scene02/clone/Camera_0"),
        ("dynamic_replica", "train/0a_obj_left", "train/0a_obj_right", "train/0b_obj_left"),
        ("pointodyssey", "train/cab_e_3rd", "train/cab_e_ego2", "train/cab_h_3rd"),
        ("panda70m", "00000/0000001_00000.mp4", "00000/0000001_00002.mp4", "00000/0000002_00000.mp4"),
    ],
)
def test_recording_of_a_stored_clip_follows_from_its_path(
    kind: str, scene: str, same_recording: str, other_recording: str
) -> None:
    first, same, other = derive(kind, *(f"/data/{path}" for path in (scene, same_recording, other_recording)))
    assert first == same != other
    assert derive("video", f"/data/{scene}") == [None]


@pytest.mark.parametrize(
    ("kind", "write"),
    [
        ("virtual_kitti2", extras.kitti),
        ("dynamic_replica", dynamic_replica.write),
        ("pointodyssey", lambda root: point_odyssey.write(root, "cab_e_ego2")),
    ],
)
def test_new_clips_get_the_recording_of_stored_ones(kind: str, write: Callable[[Path], object], tmp_path: Path) -> None:
    write(tmp_path)
    uri = next(iter(DATASETS[kind].scenes(str(tmp_path))))
    name = DATASETS[kind].open(uri).facts.recording
    assert name
    assert [recordings.identify(kind, name)] == derive(kind, uri)


@pytest.mark.slow
def test_index_has_the_recording_of_a_realestate10k_scene_but_not_its_address(tmp_path: Path) -> None:
    extras.realestate10k(tmp_path / "data")
    size = ("--set=cut.frames=5", "--set=cut.min_frames=5", "--set=cut.fps=30", *TINY[2:])
    worldreel(
        "annotate", f"realestate10k:{tmp_path / 'data'}", tmp_path / "out", "--recipe=embedded", "--inline", *size
    )

    (recording,) = set(shards.read_index(tmp_path / "out")["recording"].to_pylist())
    assert recording == recordings.identify("realestate10k", "https://www.youtube.com/watch?v=x")
    assert "youtube" not in recording


@pytest.mark.slow
def test_panda_clips_of_one_youtube_video_are_one_recording(tmp_path: Path) -> None:
    for key, youtube_video in (("0000001_00000", "abc"), ("0000002_00000", "abc"), ("0000003_00000", "xyz")):
        spatialvid.panda(tmp_path / "data", key, videoID=youtube_video)
    options = ("--recipe=embedded", "--inline", KNOWN_FOCAL, *TINY)
    worldreel("annotate", f"panda70m:{tmp_path / 'data'}", tmp_path / "out", *options)

    first, same, other = recordings.read(shards.read_index(tmp_path / "out").sort_by("source")).to_pylist()
    assert first == same != other
