"""A bad label file is refused with little memory, and the message names the file that is at fault."""

import contextlib
import errno
import io
import tracemalloc
import zipfile

import cv2
import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from tests.support import label_writers as writers
from tests.support.label_samples import (
    ALL,
    COUNT,
    DENSE_FORMATS,
    DEPTH,
    HEIGHT,
    INTRINSICS,
    MASKS,
    POSES,
    SIZE,
    TEXT_FORMATS,
    WIDTH,
    open_labels,
    repack,
    replace_arrays,
    replace_members,
    write_export,
    write_labels,
)
from worldreel.shared import label_files, tables
from worldreel.shared.errors import InputError, StorageError, UnreadInput
from worldreel.shared.files import npz, zips
from worldreel.shared.video import exr


@contextlib.contextmanager
def memory_limit(megabytes: float):
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < megabytes * 1e6
    finally:
        tracemalloc.stop()


def read_everything(path) -> None:
    labels = open_labels(path)
    labels.verify()
    labels.window(SIZE)
    label_files.match_frames(labels, ALL / 24)
    if labels.has_depth:
        labels.read_depth(ALL)
    if labels.has_masks:
        labels.read_instances(ALL)


@pytest.mark.parametrize(
    ("error", "reported_as"),
    [(ZeroDivisionError(), InputError), (OSError(errno.EIO, "I/O error"), StorageError), (MemoryError(), MemoryError)],
)
@pytest.mark.parametrize(
    ("label_format", "owner", "function", "file"),
    [
        ("tum", tables, "numbers", "a.txt"),
        ("megasam", np.linalg, "svd", "a.npz"),
        ("megasam", npz.NpzFile, "read_frames", "a.npz"),
        ("vipe", tables, "names", "intrinsics/a_camera.txt"),
        ("vipe", np, "median", "intrinsics/a.npz"),
        ("vipe", exr, "read_size", "depth/a.zip"),
        ("vipe", exr, "read", "depth/a.zip"),
        ("vipe", cv2, "imdecode", "mask/a.zip"),
    ],
)
def test_any_exception_of_a_reader_names_the_file_and_only_bad_data_is_refused(
    tmp_path, monkeypatch, label_format, owner, function, file, error, reported_as
):
    def fail(*_, **__):
        raise error

    path = write_labels(label_format, tmp_path)
    monkeypatch.setattr(owner, function, fail)

    with pytest.raises(reported_as, match=f"^{tmp_path / file}: "):
        read_everything(path)


def test_a_disk_error_while_seeking_is_not_mistaken_for_damage(tmp_path, monkeypatch):
    class StaleFile(io.FileIO):
        def seek(self, *_):
            raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr(zips, "open_input", lambda uri: io.BufferedReader(StaleFile(uri)))

    with pytest.raises(StorageError, match="Stale file handle"):
        open_labels(write_export(tmp_path))


@pytest.mark.parametrize("intrinsics", [(36, 34, 1.7e308, 12), INTRINSICS * 1e300])
def test_huge_intrinsics_are_refused(tmp_path, intrinsics):
    with pytest.raises(InputError, match=r"a\.npz: has intrinsics of up to"):
        open_labels(write_export(tmp_path, intrinsics=intrinsics))


@pytest.mark.parametrize(
    ("arrays", "file"),
    [
        ({"depth": DEPTH, "masks": MASKS.swapaxes(1, 2)}, "mask/a.zip"),
        ({"masks": MASKS.swapaxes(1, 2)}, "mask/a.zip"),
        ({"depth": DEPTH.swapaxes(1, 2), "masks": MASKS}, "depth/a.zip"),
        ({"depth": DEPTH[..., :10]}, "depth/a.zip"),
        ({"depth": DEPTH[:1], "masks": MASKS}, "depth/a.zip"),
        ({"intrinsics": (36, 34, 12, 20)}, "intrinsics/a.npz"),
    ],
)
def test_the_vipe_file_that_does_not_fit_the_video_is_named(tmp_path, arrays, file):
    path = writers.write_vipe(tmp_path, "a", POSES, **{"intrinsics": INTRINSICS} | arrays)

    with pytest.raises(InputError, match=file) as refusal:
        read_everything(path)
    assert str(path) not in str(refusal.value)


@pytest.mark.parametrize("name", ["instances", "masks", "sky"])
def test_npz_masks_of_another_aspect_ratio_are_refused(tmp_path, name):
    with pytest.raises(InputError, match=r"a\.npz: has masks of 24 x 40 pixels.*aspect ratio"):
        read_everything(write_export(tmp_path, **{name: MASKS.swapaxes(1, 2)}))


def test_masks_may_have_another_resolution_than_the_depth(tmp_path):
    assert open_labels(write_export(tmp_path, masks=MASKS[:, ::3, ::3])).window(SIZE) == (0, 0, WIDTH, HEIGHT)


@pytest.mark.parametrize(("file", "name"), [("depth/a.zip", "old/00002.exr"), ("mask/a.zip", "2.png")])
def test_two_images_for_one_frame_are_refused(tmp_path, file, name):
    path = write_labels("vipe", tmp_path)
    replace_members(tmp_path / file, {name: b""})

    with pytest.raises(InputError, match=f"{file}: has two images for frame 2, 00002.* and {name}"):
        open_labels(path)


def test_an_image_that_was_appended_to_a_zip_replaces_its_namesake_with_a_warning(tmp_path):
    path = write_labels("vipe", tmp_path)
    with zipfile.ZipFile(tmp_path / "depth/a.zip", "a") as archive, pytest.warns(UserWarning, match="Duplicate"):
        archive.writestr("00002.exr", writers.encode_exr(DEPTH[0]))
    labels = open_labels(path)

    with pytest.warns(UnreadInput, match=r"depth/a\.zip: .*00002\.exr"):
        labels.verify()
    assert_array_equal(labels.read_depth([2]), DEPTH[:1])


def test_images_may_lie_in_a_subfolder_of_a_zip_from_macos(tmp_path):
    path = write_labels("vipe", tmp_path)
    images = {f"a/{number:05d}.exr": writers.encode_exr(DEPTH[number]) for number in ALL}
    writers.write_zip(tmp_path / "depth/a.zip", {"a/": b"", "__MACOSX/a/._00000.exr": b"attributes"} | images)
    labels = open_labels(path)

    labels.verify()
    assert_array_equal(labels.read_depth(ALL), DEPTH)


def test_two_class_names_for_one_instance_are_refused(tmp_path):
    path = write_labels("vipe", tmp_path)
    (tmp_path / "mask/a.txt").write_text("3: sky\n3: sky\n3: car\n")

    with pytest.raises(InputError, match=r"mask/a\.txt, line 3"):
        open_labels(path)


@pytest.mark.parametrize("file", ["depth/a.zip", "mask/a.zip"])
def test_damage_that_hides_images_of_a_zip_is_reported(tmp_path, file):
    path = write_labels("vipe", tmp_path)
    content = bytearray((tmp_path / file).read_bytes())
    content[content.index(b"PK\x01\x02") + 33] ^= 4  # the length of the first entry's comment
    (tmp_path / file).write_bytes(content)

    with pytest.raises(InputError, match=f"{file}: is damaged"):
        read_everything(path)


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_depth_that_nan_to_num_made_of_infinity_is_unknown(tmp_path, dtype):
    depth = DEPTH.astype(dtype)
    depth[:, :4] = np.inf

    labels = open_labels(write_export(tmp_path, depth=np.nan_to_num(depth)))

    assert_array_equal(labels.read_depth(ALL), np.nan_to_num(depth, posinf=0))


@pytest.mark.parametrize("label_format", DENSE_FORMATS + TEXT_FORMATS)
def test_an_absurd_position_is_refused_with_the_number_of_its_pose(tmp_path, label_format):
    poses = POSES.copy()
    poses[3, 1, 3] = -1e30
    path = write_labels(label_format, tmp_path, poses)

    with pytest.raises(InputError, match=f"{path}: pose 4 of 6 .*position"):
        open_labels(path)


def test_labels_may_be_in_millimeters_from_the_center_of_the_earth(tmp_path):
    poses = POSES.copy()
    poses[:, :3, 3] += 6.4e9
    depth = DEPTH.astype(np.float32) * 1e7

    labels = open_labels(write_export(tmp_path, poses=poses, depth=depth))

    assert_allclose(labels.world_from_cam, poses, rtol=0, atol=1e-6)
    assert_array_equal(labels.read_depth(ALL), depth)


@pytest.mark.parametrize("shape", [(1, 1), (3, 5), (240, 401)])
def test_one_value_in_the_last_frame_decides_whether_an_export_has_depth(tmp_path, shape):
    depth = np.zeros((COUNT, *shape), np.float32)
    assert not open_labels(write_export(tmp_path, depth=depth, intrinsics=(1, 1, 0.5, 0.5))).has_depth

    depth[-1, -1, -1] = 2
    assert open_labels(write_export(tmp_path, depth=depth, intrinsics=(1, 1, 0.5, 0.5))).has_depth


@pytest.mark.parametrize(
    ("label_format", "file", "shapes"),
    [
        ("worldreel", "a.npz", {"poses": (1_000_001, 3, 4)}),
        *(("worldreel", "a.npz", {name: (5_000_000,)}) for name in ("poses", "intrinsics", "fps", "prompt", "metric")),
        ("vipe", "pose/a.npz", {"inds": (5_000_000,)}),
        ("vipe", "intrinsics/a.npz", {"inds": (1_000_001,), "data": (1_000_001, 4)}),
    ],
)
def test_a_huge_array_is_refused_by_its_header(tmp_path, label_format, file, shapes):
    path = write_labels(label_format, tmp_path)
    replace_arrays(tmp_path / file, **{name: np.zeros(shape, np.uint8) for name, shape in shapes.items()})

    with memory_limit(megabytes=2), pytest.raises(InputError, match=file):
        open_labels(path)


def test_many_invalid_poses_are_refused_before_all_are_converted(tmp_path):
    path = write_export(tmp_path, poses=np.zeros((200_000, 4, 4), np.uint8))

    with memory_limit(megabytes=15), pytest.raises(InputError, match="not a rotation"):
        open_labels(path)


@pytest.mark.parametrize(("file", "name"), [("depth/a.zip", "00000.exr"), ("mask/a.zip", "00003.png")])
def test_an_image_with_far_more_bytes_than_pixels_is_refused_unread(tmp_path, file, name):
    path = write_labels("vipe", tmp_path)
    replace_members(tmp_path / file, {name: bytes(10_000_000)})

    with memory_limit(megabytes=5), pytest.raises(InputError, match=f"{file}: {name} announces"):
        read_everything(path)


def test_large_vipe_images_are_read(tmp_path):
    depth = np.random.default_rng(0).uniform(1, 900, (1, 720, 1200)).astype(np.float16)
    path = writers.write_vipe(tmp_path, "a", POSES[:1], 30 * INTRINSICS, depth=depth)

    assert_array_equal(open_labels(path).read_depth([0]), depth)


@pytest.mark.parametrize("compression", [zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA])
def test_a_repacked_npz_is_read(tmp_path, compression):
    depth = np.zeros((80, 24, 40), np.float16)
    depth[-1] = 2
    path = write_export(tmp_path, poses=np.tile(np.eye(4), (80, 1, 1)), depth=depth)
    repack(path, compression)

    assert_array_equal(open_labels(path).read_depth([79]), depth[79:])
