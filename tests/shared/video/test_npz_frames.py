"""The frames in an npz file, read as a video."""

import errno
import io
import tracemalloc

import numpy as np
import pytest
from numpy.testing import assert_array_equal

from worldreel.shared import video
from worldreel.shared.errors import InputError, StorageError
from worldreel.shared.files import zips

RGB = np.random.default_rng(0).integers(256, size=(7, 33, 50, 3), dtype=np.uint8)


@pytest.fixture
def path(tmp_path) -> str:
    return str(tmp_path / "a.npz")


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
@pytest.mark.parametrize(("name", "order"), [("video", "C"), ("images", "C"), ("image", "F")])
def test_npz_frames_are_read_exactly_in_any_order(path, save, name, order):
    save(path, **{name: np.asarray(RGB, order=order)})
    wanted = np.array([5, 2, 2, 6])
    assert_array_equal(video.read(video.probe(path), wanted), RGB[wanted])


@pytest.mark.parametrize(("arrays", "fps"), [({}, 10), ({"fps": 12.5}, 12.5)])
def test_frame_rate_in_an_npz_overrides_the_users_default(path, arrays, fps):
    np.savez(path, video=RGB, **arrays)
    thumbnails = []

    video.scan(video.probe(path, folder_fps=10.0), thumbnails.append)

    assert [thumbnail.seconds for thumbnail in thumbnails] == pytest.approx(np.arange(7) / fps)


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_sampled_thumbnails_of_a_short_npz_repeat_frames(path, save):
    save(path, video=RGB)
    assert len(list(video.sample_thumbnails(video.probe(path), range(7), 12))) == 12


def test_other_frames_change_the_identity(path):
    np.savez(path, images=RGB)
    identity = video.probe(path).identity
    np.savez(path, images=RGB[::-1])
    assert video.probe(path).identity != identity


@pytest.mark.parametrize(
    ("arrays", "cause"),
    [
        ({"depth": RGB[..., 0]}, "holds no frames.*column `poses`"),
        ({"images": RGB / 255}, "the type float64"),
        ({"images": RGB.transpose(0, 3, 1, 2)}, "expected RGB frames"),
        ({"video": RGB, "fps": np.nan}, "not a frame rate"),
    ],
)
def test_npz_without_uint8_rgb_frames_or_with_an_invalid_fps_is_rejected(path, arrays, cause):
    np.savez(path, **arrays)
    with pytest.raises(InputError, match=cause):
        video.probe(path)


def test_scanning_an_npz_detects_corrupted_bytes(path):
    np.savez(path, images=RGB)
    with open(path, "r+b") as file:
        file.seek(20_000)
        file.write(bytes(8))

    with pytest.raises(InputError, match="is damaged"):
        video.scan(video.probe(path), lambda _: None)


def test_reading_one_frame_of_a_compressed_npz_needs_little_memory(path):
    rgb = np.zeros((200, 256, 256, 3), np.uint8)
    np.savez_compressed(path, image=rgb)
    probed = video.probe(path)
    video.read(probed, np.array([0]))  # imports the decoder

    tracemalloc.start()
    video.read(probed, np.array([199]))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert peak_bytes < rgb.nbytes / 5


def test_disk_error_in_an_npz_is_a_storage_error_rather_than_a_damaged_file(path, monkeypatch):
    class FailingFile(io.FileIO):
        def readinto(self, *_):
            raise OSError(errno.EIO, "Input/output error")

        readall = readinto

    np.savez(path, images=RGB)
    monkeypatch.setattr(zips, "open_input", lambda uri: io.BufferedReader(FailingFile(uri)))

    with pytest.raises(StorageError, match="Input/output error"):
        video.probe(path)
