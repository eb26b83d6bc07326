"""A worker imports the labels of one clip, with the same work in a long video as in a short one."""

import io
from pathlib import Path

import numpy as np
import pytest

from tests.support import label_writers
from tests.support.label_samples import replace_arrays
from worldreel.pipelines.annotate.importer import LabelImporter, MatchedLabels
from worldreel.pipelines.sources import Entry
from worldreel.shared import files, label_files, video
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.source_map import SourceMap

SIZE = (32, 48)
INTRINSICS = (40, 40, 24, 16)


@pytest.fixture
def bytes_read(monkeypatch) -> list[int]:
    """The size of each read from a local file."""
    sizes = []

    class CountingFile(io.FileIO):
        def readinto(self, buffer):
            sizes.append(super().readinto(buffer))
            return sizes[-1]

        def readall(self):
            content = super().readall()
            sizes.append(len(content))
            return content

    monkeypatch.setattr(files.reading, "open", lambda path, _: io.BufferedReader(CountingFile(path)), raising=False)
    return sizes


def write_video(folder: Path, kind: str, count: int, intrinsics=INTRINSICS) -> Entry:
    folder.mkdir(exist_ok=True)
    np.savez(folder / "video.npz", video=np.zeros((count, *SIZE, 3), np.uint8))
    poses = np.tile(np.eye(4), (count, 1, 1))
    depth = np.random.default_rng(0).uniform(1, 9, SIZE).astype(np.float16)
    if kind == "vipe":
        path = label_writers.write_vipe(folder, "a", poses, intrinsics)
        names = [f"{number:05d}.exr" for number in range(count)]
        label_writers.write_zip(folder / "depth/a.zip", dict.fromkeys(names, label_writers.encode_exr(depth)))
    elif kind == "text":
        path = label_writers.write_realestate10k(folder / "a.txt", poses, intrinsics, SIZE, np.arange(count) / 24)
    else:
        path = folder / "a.npz"
        depths = np.tile(depth, (count, 1, 1))
        depths[: {"npz": 0, "late depth": -1, "no depth": count}[kind]] = 0
        np.savez(path, poses=poses, intrinsics=intrinsics, depth=depths)

    entry = Entry(uri=str(folder / "video.npz"), label_file=str(path))
    LabelImporter(None).match(entry, video.probe(entry.uri)).write(entry.uri)
    return entry


def import_clip(importer: LabelImporter, entry: Entry, first_frame: int) -> AnnotatedClip:
    clip = AnnotatedClip(
        id="a",
        rgb=np.zeros((5, *SIZE, 3), np.uint8),
        fps=24.0,
        source=entry.uri,
        frames=first_frame + np.arange(5),
        source_map=SourceMap.centered(SIZE, SIZE),
    )
    return importer.attach(clip, entry, MatchedLabels.read(entry.uri), load_frames=pytest.fail)


@pytest.mark.parametrize("kind", ["npz", "no depth", "vipe", "text"])
def test_a_further_clip_reads_no_more_bytes_in_a_long_video(tmp_path, bytes_read, kind):
    costs = []
    for count in (50, 500):
        entry = write_video(tmp_path / str(count), kind, count)
        importer = LabelImporter(None)
        import_clip(importer, entry, 0)
        assert bytes_read

        bytes_read.clear()
        import_clip(importer, entry, count - 25)
        costs.append(sum(bytes_read))

    assert costs[1] <= costs[0]


@pytest.mark.parametrize("kind", ["no depth", "late depth"])
def test_opening_an_export_does_not_search_its_depth(tmp_path, bytes_read, kind):
    entry = write_video(tmp_path, kind, 500)
    bytes_read.clear()

    assert label_files.open_labels(entry.label_file).has_depth == (kind == "late depth")
    assert 0 < sum(bytes_read) < files.size(entry.label_file) / 4


def test_a_worker_notices_that_label_files_were_replaced(tmp_path):
    importer = LabelImporter(None)
    import_clip(importer, write_video(tmp_path, "vipe", 5), 0)

    clip = import_clip(importer, write_video(tmp_path, "vipe", 10, intrinsics=(50, 50, 24, 16)), 5)

    np.testing.assert_allclose(clip.cameras.intrinsics[:, 0], 50)


def test_a_clip_records_its_label_file_by_content_so_that_the_file_may_move(tmp_path):
    entries = [write_video(tmp_path / name, "text", count) for name, count in (("a", 5), ("moved", 5), ("other", 6))]

    original, moved, other = (import_clip(LabelImporter(None), entry, 0).provenance for entry in entries)

    assert original == moved != other


def test_a_worker_notices_new_intrinsics_beside_an_unchanged_pose_file(tmp_path):
    importer = LabelImporter(None)
    entry = write_video(tmp_path, "vipe", 5)
    import_clip(importer, entry, 0)

    np.savez(tmp_path / "intrinsics/a.npz", data=np.tile([50.0, 50, 24, 16], (5, 1)), inds=np.arange(5))

    np.testing.assert_allclose(import_clip(importer, entry, 0).cameras.intrinsics[:, 0], 50)


def test_depth_that_is_negligible_beside_the_camera_path_is_unknown(tmp_path):
    entry = write_video(tmp_path, "npz", 5)
    poses = np.tile(np.eye(4), (5, 1, 1))
    poses[:, 0, 3] = 1e10 * np.arange(5)
    depth = np.full((5, *SIZE), 1e11)
    depth[:, :8] = 1e-11
    replace_arrays(tmp_path / "a.npz", poses=poses, depth=depth)

    np.testing.assert_array_equal(import_clip(LabelImporter(None), entry, 0).depth.valid, depth > 1)
