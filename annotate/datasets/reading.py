"""Reads dataset files from a disk or bucket: images, arrays, JSON lists and folders of frames. Errors name the file."""

import contextlib
import gzip
import io
import json
import os
import re
import sys
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from jaxtyping import Bool, Int64, UInt8

from ...shared import files, limits, tables
from ...shared.errors import InputError
from ...shared.files.npz import open_npz
from ...shared.video import exr, image_header
from .dataset import Facts

_CHUNK = 1 << 20
_UNPACKED_BY_MAC = "__MACOSX/"
"""macOS adds this folder to zips. It repeats the other folders, without their contents."""


@contextlib.contextmanager
def expect(uri: str, content: str) -> Iterator[None]:
    """Converts parsing and I/O errors in the `with` block to an InputError that names the file `uri`.

    Unless the error already names the file, the message also says which `content` was expected.
    """
    try:
        yield
    except (KeyError, IndexError, TypeError, ValueError, EOFError, OSError, zlib.error, zipfile.BadZipFile) as error:
        message = str(error)
        if uri in message:
            raise InputError(message) from None
        raise InputError(f"{uri}: expected {content} ({type(error).__name__}: {message or 'truncated'})") from None


def read_json_object(uri: str) -> dict[str, Any]:
    """Reads a JSON file. Raises InputError if it holds anything but an object, such as a list."""
    content = tables.read_json(uri)
    if not isinstance(content, dict):
        raise InputError(f"{uri}: expected a JSON object")
    return content


def read_rgb(uri: str) -> UInt8[np.ndarray, "H W 3"]:
    """Reads a color image as RGB."""
    return decode_rgb(files.read_bytes(uri), uri)


def decode_rgb(data: bytes, name: str) -> UInt8[np.ndarray, "H W 3"]:
    """Decodes the bytes of a color image as RGB. `name` identifies the file in error messages."""
    import cv2

    return _decode_image(data, name, cv2.IMREAD_COLOR_RGB)


def read_pixels(uri: str) -> np.ndarray:
    """Reads an image with its stored bit depth and channels; colors are in the order RGB or RGBA."""
    return decode_pixels(files.read_bytes(uri), uri)


def decode_pixels(data: bytes, name: str) -> np.ndarray:
    """Decodes the bytes of an image file, keeping its bit depth and its number of channels.

    Colors are in the order RGB or RGBA. `name` identifies the file in error messages.
    """
    import cv2

    image = _decode_image(data, name, cv2.IMREAD_UNCHANGED)
    if image.ndim == 3 and image.shape[2] >= 3:
        image = image[..., [2, 1, 0, *range(3, image.shape[2])]]
    return np.ascontiguousarray(image)


def _decode_image(data: bytes, name: str, mode: int) -> np.ndarray:
    """Decodes the bytes of an image file with the OpenCV flag `mode`. Raises an InputError that begins with `name`."""
    import cv2

    image_header.check_size(data, name, limits.MAX_DATASET_IMAGE_PIXELS)
    try:
        image = cv2.imdecode(np.frombuffer(data, np.uint8), mode) if data else None
    except cv2.error:
        image = None
    if image is None:
        raise InputError(f"{name}: cannot be decoded as an image")
    return image


def read_uint16(uri: str) -> np.ndarray:
    """Reads a 16-bit image. Raises InputError for an 8-bit image, whose values were lost in a conversion."""
    image = read_pixels(uri)
    if image.dtype != np.uint16:
        raise InputError(f"{uri}: holds {image.dtype}, expected 16 bits per channel")
    return image


def read_mask(uri: str, above: int = 0) -> Bool[np.ndarray, "H W"]:
    """Reads a mask: True where any color channel exceeds `above`."""
    image = read_pixels(uri)
    return (image if image.ndim == 2 else image[..., :3].max(-1)) > above


def read_instance_ids(uri: str) -> np.ndarray:
    """Reads instance IDs: the gray values or palette indices of an image, or one ID per color."""
    from PIL import Image, UnidentifiedImageError

    data = files.read_bytes(uri)
    image_header.check_size(data, uri)
    try:
        with Image.open(io.BytesIO(data)) as image:
            values = np.array(image)
    except (UnidentifiedImageError, OSError) as error:
        raise InputError(f"{uri}: cannot be decoded as an image ({type(error).__name__})") from None
    return values.astype(np.int32) if values.ndim == 2 else colors_as_ids(values[..., :3])


def colors_as_ids(rgb: UInt8[np.ndarray, "H W 3"]) -> np.ndarray:
    """Assigns each color an ID that is the same in every frame; black is 0."""
    r, g, b = (rgb[..., k].astype(np.int32) for k in range(3))
    return r << 16 | g << 8 | b


def decode_coco_mask(counts: str | Sequence[int], height: int, width: int) -> Bool[np.ndarray, "H W"]:
    """Decodes a binary mask from COCO's run-length encoding.

    `counts` holds alternating run lengths of False and True in column-major order, as a list or a compressed string.
    """
    runs = _decompress_runs(counts) if isinstance(counts, str) else np.asarray(counts, np.int64)
    if runs.sum() != height * width or (runs < 0).any():
        raise InputError(
            f"the run-length encoding gives a mask of {int(runs.sum())} pixels, expected {height} x {width}"
        )
    flat = np.repeat(np.arange(len(runs)) % 2 == 1, runs)
    return np.ascontiguousarray(flat.reshape(width, height).T)


def _decompress_runs(text: str) -> np.ndarray:
    """Decodes the compressed string of a COCO mask into its run lengths.

    Each character holds 5 bits of a number, lowest first, and a sixth bit that says whether more follow. From the
    fourth run on, the number is the difference from the run two positions earlier.
    """
    runs: list[int] = []
    value = shift = 0
    for letter in text:
        bits = ord(letter) - 48
        value |= (bits & 0x1F) << shift
        shift += 5
        if not bits & 0x20:
            if bits & 0x10:
                value -= 1 << shift
            runs.append(value + runs[-2] if len(runs) > 2 else value)
            value = shift = 0
    return np.array(runs, np.int64)


def read_exr_channel(uri: str, names: Sequence[str]) -> np.ndarray:
    """Reads the first channel of `names` that an OpenEXR file has. If it has none, its only channel is read."""
    with expect(uri, "an OpenEXR image"):
        channels = exr.read(files.read_bytes(uri))
    by_name = {name.rpartition(".")[2].lower(): values for name, values in channels.items()}
    for name in names:
        if name.lower() in by_name:
            return by_name[name.lower()]
    if len(channels) != 1:
        raise InputError(f"{uri}: its channels are {', '.join(channels)}, expected {' or '.join(names)}")
    return next(iter(channels.values()))


def read_array(uri: str) -> np.ndarray:
    """Reads one array from an .npy or .npz file, without unpickling anything.

    From an .npz, it takes the array named `depth`, or else the only array that is shaped like images.
    """
    with expect(uri, "a numpy array"):
        loaded = np.load(io.BytesIO(files.read_bytes(uri)), allow_pickle=False)
        if isinstance(loaded, np.ndarray):
            return loaded
        names = ["depth"] if "depth" in loaded else [name for name in loaded if loaded[name].ndim > 1]
        if len(names) > 1:  # a camera matrix is no image
            names = [name for name in names if loaded[name].shape[-1] > 4 or loaded[name].shape[-2] > 4]
        if len(names) != 1:
            raise InputError(f"{uri}: holds {', '.join(loaded)}, expected a single array, or one that is named depth")
        return loaded[names[0]]


def read_npz_rows(uri: str, name: str, rows: Int64[np.ndarray, " T"]) -> np.ndarray:
    """Reads `array[rows]` from the array `name` of an .npz file. The rows may be in any order.

    Only the requested rows are held in memory, unless the array is stored column-major.
    """
    # Read in ascending order, because going backward in a zip decompresses it again.
    sorted_rows, indices = np.unique(rows, return_inverse=True)
    with open_npz(uri) as arrays, expect(uri, f"an array {name} with a row for each frame"):
        frames = arrays.read_frames(name, sorted_rows.tolist(), max_bytes=sys.maxsize)
        return np.stack(list(frames))[indices]


def stream_gzipped_json_list(uri: str) -> Iterator[dict[str, Any]]:
    """Yields the objects of a gzipped JSON list one by one, so that the whole list is never in memory."""
    decoder = json.JSONDecoder()
    with expect(uri, "a gzipped JSON list"), files.open_input(uri) as packed, gzip.open(packed, "rt") as stream:
        text = stream.read(_CHUNK)
        position = 0
        while True:
            while position < len(text) and text[position] in " \t\r\n,[":
                position += 1
            if position < len(text) and text[position] == "]":
                return

            try:
                item, end = decoder.raw_decode(text, position)
            except json.JSONDecodeError:  # the object may continue in the next chunk
                chunk = stream.read(_CHUNK)
                if not chunk:
                    raise
                text = text[position:] + chunk
                position = 0
                continue

            if end == len(text) and (chunk := stream.read(_CHUNK)):
                text += chunk
            yield item
            position = end


def folder(uri: str) -> list[str]:
    """Lists the names in a folder, with a slash after those of subfolders. A missing folder gives an empty list."""
    return files.list_folder(uri) if files.exists(uri) else []


def folders_in(uri: str) -> list[str]:
    """Lists the names of a folder's subfolders, without the one that macOS adds to zips."""
    return [name[:-1] for name in folder(uri) if name.endswith("/") and name != _UNPACKED_BY_MAC]


def find_folders(root: str, is_wanted: Callable[[str], bool], ancestors: tuple[str, ...] = ()) -> Iterator[str]:
    """Yields the URIs of the wanted folders at any depth below `root` in order, or `root` itself if it is wanted.

    The search neither descends into a wanted folder, nor follows a link back to one of the `ancestors`.
    """
    real_path = root if files.is_remote(root) else os.path.realpath(root)
    if real_path in ancestors:
        return
    if is_wanted(root):
        yield root.rstrip("/")
        return
    for name in folders_in(root):
        yield from find_folders(files.join(root, name), is_wanted, (*ancestors, real_path))


def scenes_below(root: str, is_scene: Callable[[list[str]], bool]) -> Iterator[str]:
    """Yields the scene folders below `root` in order. `is_scene` recognizes one by the names of its entries."""
    return find_folders(root, lambda uri: is_scene(files.list_folder(uri)))


def frame_files(uri: str, pattern: str = r".*?(\d+)\.\w+") -> dict[int, str]:
    """Lists a folder's frame files by frame number, which is the first group of the regular expression `pattern`."""
    matches = (re.fullmatch(pattern, name, re.IGNORECASE) for name in folder(uri))
    return dict(sorted((int(match[1]), files.join(uri, match[0])) for match in matches if match))


def common_frames(uri: str, required: str, *frames: Collection[int]) -> Int64[np.ndarray, " N"]:
    """Returns the frame numbers that all collections share, or raises the InputError "no frame has `required`"."""
    common = sorted(set.intersection(*map(set, frames)))
    if not common:
        raise InputError(f"{uri}: no frame has {required}")
    return np.array(common, np.int64)


def build_facts(
    uri: str,
    config: Any,
    images: Mapping[int, str],
    *shots: Int64[np.ndarray, " _"],
    labeled: Collection[int],
    **fields: Any,
) -> Facts:
    """Builds the metadata of a scene that has one image file per frame. The resolution is that of the first image.

    Args:
        uri: The scene's URI.
        config: The dataset's options, which give the licence and the default frame rate.
        images: The image files by frame number.
        shots: The usable frame numbers of each continuous shot.
        labeled: The numbers of the frames that have labels, whether or not they have an image.
        fields: Further fields of `Facts`.
    """
    height, width = read_rgb(images[int(shots[0][0])]).shape[:2]
    fields = {"unused": describe_unused({*images, *labeled}, shots), **fields}
    fps = fields.pop("fps") if "fps" in fields else config.fps
    return Facts(uri=uri, licence=config.licence, fps=fps, height=height, width=width, shots=shots, **fields)


def describe_unused(numbers: Collection[int], shots: Sequence[Int64[np.ndarray, " _"]]) -> str:
    """Returns a warning about the frames that are in no shot because they are incomplete, or "" if there are none."""
    unused = np.setdiff1d(list(numbers), np.concatenate(shots))
    share = f"{len(unused)} of {len(numbers)} frames"
    return f"{share}, first frame {unused[0]}: an image, a camera or a label is missing" if len(unused) else ""
