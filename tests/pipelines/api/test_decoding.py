"""`webdataset` with `worldreel.decode` gives the arrays that `read_clips` gives."""

import tarfile
from operator import attrgetter
from pathlib import Path

import numpy as np
import pytest
from webdataset import autodecode, tariterators

import worldreel
from tests.support import scene
from worldreel import decode
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards.members import PUBLISHED_NAMES

RELEASES = sorted((Path(__file__).parents[2] / "released").glob("*.tar.xz"))


def compare_readers(tar: Path, scale_source: str) -> None:
    """Asserts that `webdataset` with `worldreel.decode` reads the same arrays from a shard as `read_clips`."""
    with tar.open("rb") as file:  # `WebDataset` would leave the file open
        members = tariterators.tar_file_expander([{"url": str(tar), "stream": file}])
        samples = list(map(autodecode.Decoder([decode]), tariterators.group_by_keys(members)))

    for sample, clip in zip(samples, worldreel.read_clips(tar), strict=True):
        metadata = sample.pop("json", None) or sample.pop("worldreel.txt")
        assert metadata["scale_source"] == clip.depth.scale_source == scale_source
        np.testing.assert_array_equal(sample.pop("cameras.npz")["intrinsics"], clip.cameras.intrinsics)
        arrays = {key.rpartition(".")[0]: value for key, value in sample.items() if not key.startswith("__")}
        assert {"rgb", "depth"} <= arrays.keys()
        for name, array in arrays.items():
            np.testing.assert_array_equal(array, attrgetter("depth.z" if name == "depth" else name)(clip), strict=True)


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_webdataset_decoder_matches_read_clips_on_shards_of_every_release(release: Path, tmp_path: Path) -> None:
    with tarfile.open(release) as archive:
        archive.extractall(tmp_path, [member for member in archive if "/shards/" in member.name], filter="data")
    for folder in ("out", "generated"):
        compare_readers(min(tmp_path.glob(f"*/{folder}/shards/*.tar")), "arbitrary")


@pytest.mark.parametrize("codec", ["compact", "plain"])
def test_webdataset_decoder_matches_read_clips_on_published_shards(codec: str, tmp_path: Path) -> None:
    clip = scene.tiny("lateral")
    members = shards.encode(clip, shards.Store(codec=codec, pointmaps="dense"))
    shards.write_shard(tmp_path, "x", [(clip.id, members, shards.index_row(clip))], names=PUBLISHED_NAMES)
    compare_readers(tmp_path / "x.tar", "measured")


@pytest.mark.parametrize("key", [".json", ".txt", ".other.mp4", ".mine.npz"])
def test_foreign_members_are_left_to_other_decoders(key: str) -> None:
    assert decode(key, b"{}") is None


@pytest.mark.parametrize("key", ["json", "rgb.mp4", "depth.wrz", "depth.npy", "cameras.npz"])
def test_a_damaged_member_is_reported(key: str) -> None:
    with pytest.raises(InputError, match=key):
        decode(key, b"damaged")
