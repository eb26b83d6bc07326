"""One small set of cameras, depth maps and masks, which can be written in every label format."""

import zipfile
from pathlib import Path

import numpy as np
from scipy.spatial.transform import Rotation

from tests.support import label_writers as writers
from worldreel.shared import label_files

COUNT, HEIGHT, WIDTH = 6, 24, 40
SIZE = (HEIGHT, WIDTH)
ALL = np.arange(COUNT)
SECONDS = 70 + ALL / 24
INTRINSICS = np.array([36.0, 34.0, 20.0, 12.0])
DEPTH = np.random.default_rng(0).uniform(1, 9, (COUNT, *SIZE)).astype(np.float16)
RGB = np.zeros((COUNT, *SIZE, 3), np.uint8)
MASKS = np.zeros((COUNT, *SIZE), np.uint8)
MASKS[:, :4] = 3
MASKS[:, 10:, :5] = 7
POSES = np.tile(np.eye(4), (COUNT, 1, 1))
POSES[:, :3, :3] = Rotation.from_rotvec(np.outer(ALL + 1, (0.1, 0.2, -0.05))).as_matrix()
POSES[:, :3, 3] = np.outer(ALL + 2, (0.3, -0.1, 0.5))
DENSE_FORMATS = ["vipe", "megasam", "depth_anything_3", "worldreel"]
TEXT_FORMATS = ["realestate10k", "tum"]


def write_labels(label_format: str, folder: Path, poses=POSES, depth=DEPTH) -> Path:
    """Writes the test's cameras, and depth where the format has it, and returns the path of the pose file."""
    match label_format:
        case "vipe":
            phrases = {3: "sky", 7: "Red car"}
            return writers.write_vipe(folder, "a", poses, INTRINSICS, depth=depth, masks=MASKS, phrases=phrases)
        case "megasam":
            return writers.write_megasam(folder / "a.npz", poses, INTRINSICS, depth, RGB)
        case "depth_anything_3":
            return writers.write_da3(folder / "a.npz", poses, INTRINSICS, depth)
        case "worldreel":
            return write_export(folder, poses=poses, depth=depth)
        case "realestate10k":
            return writers.write_realestate10k(folder / "a.txt", poses, INTRINSICS, SIZE, SECONDS)
    return writers.write_tum(folder / "a.txt", poses, SECONDS)


def write_export(folder: Path, **arrays) -> Path:
    np.savez_compressed(folder / "a.npz", **({"poses": POSES, "intrinsics": INTRINSICS, "depth": DEPTH} | arrays))
    return folder / "a.npz"


def open_labels(path: Path, **options) -> label_files.LabelFile:
    return label_files.open_labels(str(path), **options)


def replace_members(path: Path, new_members: dict[str, bytes]) -> None:
    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    writers.write_zip(path, members | new_members)


def replace_arrays(path: Path, **new_arrays) -> None:
    with np.load(path) as arrays:
        old_arrays = dict(arrays)
    np.savez_compressed(path, **old_arrays | new_arrays)


def repack(path: Path, compression: int) -> None:
    """Writes a zip or an npz again with another compression method, and with a fixed date."""
    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in members.items():
            archive.writestr(zipfile.ZipInfo(name), content, compression, compresslevel=1)
