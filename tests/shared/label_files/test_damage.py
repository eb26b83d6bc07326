"""A label file with seeded damage gives either the values that were written, or an InputError that names the file."""

import random
import re
import zipfile
from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from tests.support.label_samples import (
    ALL,
    DEPTH,
    INTRINSICS,
    MASKS,
    POSES,
    SIZE,
    TEXT_FORMATS,
    open_labels,
    repack,
    replace_arrays,
    write_labels,
)
from worldreel.shared import label_files
from worldreel.shared.errors import InputError
from worldreel.shared.label_files import text_formats

NPZ_FILES = [
    ("megasam", "a.npz"),
    ("depth_anything_3", "a.npz"),
    ("worldreel", "a.npz"),
    ("vipe", "pose/a.npz"),
    ("vipe", "intrinsics/a.npz"),
]
IMAGE_ZIPS = [("vipe", "depth/a.zip"), ("vipe", "mask/a.zip")]
CASES_BY_COMPRESSION = {zipfile.ZIP_STORED: 36, zipfile.ZIP_DEFLATED: 12, zipfile.ZIP_BZIP2: 3, zipfile.ZIP_LZMA: 3}
ABSURD_NUMBERS = [np.nan, np.inf, -np.inf, 1.7e308, -1e200, 3.4e38, 1e30]


def write_sample(label_format: str, folder: Path) -> Path:
    path = write_labels(label_format, folder)
    if label_format == "worldreel":
        replace_arrays(path, instances=MASKS == 7, sky=MASKS == 3, prompt="A car.", fps=24.0)
    return path


def assert_right_values(label_format: str, path: Path, depth: np.ndarray) -> None:
    """Reads the labels as `annotate` does for a video of two clips, and compares them with what was written."""
    labels = open_labels(path)
    labels.verify()
    labels.window(SIZE)

    assert labels.format == label_format
    assert_array_equal(label_files.match_frames(labels, ALL / 24).positions, ALL)
    assert_allclose(labels.poses_at(ALL), POSES, atol=1e-6)
    if label_format != "tum":
        assert_allclose(labels.intrinsics_at(ALL, SIZE) - INTRINSICS, 0, atol=1e-5)
    if label_format == "worldreel":
        assert (labels.caption, labels.fps) == ("A car.", 24)
    for frames in np.split(ALL, 2):
        if label_format not in TEXT_FORMATS:
            assert_array_equal(labels.read_depth(frames), depth[frames])
        if label_format in ("vipe", "worldreel"):
            instances = labels.read_instances(frames)
            assert_array_equal(7 * instances.ids + 3 * instances.sky, MASKS[frames])


def assert_right_or_refused(label_format: str, path: Path, damaged_path: Path) -> bool:
    """Returns whether the file was refused."""
    try:
        assert_right_values(label_format, path, DEPTH)
    except InputError as error:
        message = str(error)
    else:
        return False
    assert message.startswith(str(damaged_path))
    assert "unexpected error" not in message
    return True


def damage_bytes(content: bytes, rng: random.Random) -> bytes:
    """Flips a bit, or overwrites, drops or repeats bytes. It prefers a zip's directory, which has no checksum."""
    entry = rng.choice([match.start() for match in re.finditer(b"PK\x01\x02", content)])
    anywhere = rng.randrange(len(content))
    in_directory = rng.randrange(entry, len(content))
    in_lengths = entry + rng.choice((29, 31, 33))
    in_name = entry + 46 + rng.randrange(9)
    start = rng.choice((anywhere, anywhere, in_directory, in_lengths, in_name))
    before, after = content[:start], content[start:]
    if rng.random() < 0.7:
        return before + bytes([after[0] ^ 1 << rng.randrange(8)]) + after[1:]

    length = rng.choice((1, 4, 55, 512))
    replacement = rng.choice((b"", bytes(length), rng.randbytes(length), 2 * after[:length]))
    return before if rng.random() < 0.2 else before + replacement + after[length:]


def damage_array(array: np.ndarray, rng: random.Random) -> np.ndarray:
    """Gives an array of numbers an absurd value, another shape or another type."""
    array = np.array(array, np.float64, ndmin=1)
    if rng.random() < 0.5:
        array.flat[rng.randrange(array.size)] = rng.choice(ABSURD_NUMBERS)
        return array
    shapes = (array[:0], array[1:], array[None], array.ravel(), array.flat[0], array.reshape(array.shape[::-1]))
    types = (array.astype(">f8"), array.astype(complex), array.astype(object), np.asfortranarray(array))
    return array.swapaxes(1, 2) if array.ndim == 3 and rng.random() < 0.3 else rng.choice(shapes + types)


def damage_text(text: str, rng: random.Random) -> str:
    """Damages one line of poses. Text has no checksum, so no reader could notice another plausible number."""
    title, *lines = text.splitlines()
    index = rng.randrange(len(lines))
    words = lines[index].split()
    column = rng.randrange(1, len(words))
    if rng.random() < 0.6:
        words[column] = str(rng.choice([*ABSURD_NUMBERS, "9" * 400]))
    else:
        words[column] = rng.choice(("", "?", "1 1", "\n", "\0" * 9, "\ufffd", "1.2.3", "#N/A", "1/0", "--1"))
    lines[index] = " ".join(words)
    return "\n".join((title, *lines))


@pytest.mark.parametrize(("label_format", "file"), NPZ_FILES + IMAGE_ZIPS)
def test_damaged_bytes_give_the_right_values_or_a_refusal(tmp_path, label_format, file):
    rng = random.Random(label_format + file)
    num_refused = 0
    for compression, num_cases in CASES_BY_COMPRESSION.items():
        path = write_sample(label_format, tmp_path)
        repack(tmp_path / file, compression)
        assert_right_values(label_format, path, DEPTH)
        content = (tmp_path / file).read_bytes()

        for _ in range(num_cases):
            (tmp_path / file).write_bytes(damage_bytes(content, rng))
            num_refused += assert_right_or_refused(label_format, path, tmp_path / file)
    assert num_refused


@pytest.mark.parametrize(("label_format", "file"), NPZ_FILES)
def test_damaged_arrays_give_the_right_values_or_a_refusal(tmp_path, label_format, file):
    rng = random.Random(label_format + file)
    path = write_sample(label_format, tmp_path)
    with np.load(tmp_path / file) as stored:
        arrays = dict(stored)
    names = sorted(arrays.keys() - {"prompt", "conf", "images", "sky"})  # any value is valid in these

    for name in 12 * names:
        damaged = damage_array(arrays[name], rng)
        np.savez(tmp_path / file, **arrays | {name: damaged})

        if name.startswith("depth") and damaged.shape == DEPTH.shape and damaged.dtype.kind == "f":
            assert_right_values(label_format, path, np.where(damaged == DEPTH, DEPTH, 0))  # absurd depth is unknown
        else:
            assert_right_or_refused(label_format, path, tmp_path / file)


@pytest.mark.parametrize("label_format", TEXT_FORMATS)
def test_damaged_text_gives_the_right_values_or_a_refusal(tmp_path, label_format):
    rng = random.Random(label_format)
    path = write_sample(label_format, tmp_path)
    text = path.read_text()

    for _ in range(60):
        damaged = damage_text(text, rng)
        path.write_text(damaged, "utf-8")

        assert text_formats.text_format(damaged) == label_format
        assert_right_or_refused(label_format, path, path)
