"""Ground truth from a dataset's shards or from .npz files, cut and resized like the clip that is compared with it.

A ground-truth file is an `.npz` named like its video. Its arrays: `shape` (T, H, W), `depth_delta` (u16, see `_depth`),
`valid`, `dynamic` and `visible` as packed bits, `world_from_cam` (T, 4, 4), `intrinsics` (fx, fy, cx, cy), and for the
pairs that start at `frames`: `flow_forward`, `scene_flow`.
"""

import io
import itertools
import math
import zipfile
import zlib
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int64

from shared import files, shards
from shared.clip import AnnotatedClip
from shared.errors import InputError


@dataclass(frozen=True, kw_only=True, eq=False)
class Truth:
    """Ground truth for some frames of a source. Flow and scene flow lead from the first to the second frame of each pair."""

    name: str
    """The source's file name without folder and suffix."""
    frames: Int64[np.ndarray, " T"]
    z: Float32[np.ndarray, "T H W"] | None = None
    valid: Bool[np.ndarray, "T H W"] | None = None
    world_from_cam: Float64[np.ndarray, "T 4 4"] | None = None
    intrinsics: Float64[np.ndarray, "T 4"] | None = None
    dynamic: Bool[np.ndarray, "T H W"] | None = None
    pairs: Int64[np.ndarray, "P 2"]
    flow: Float32[np.ndarray, "P H W 2"] | None = None
    visible: Bool[np.ndarray, "P H W"] | None = None
    scene_flow: Float32[np.ndarray, "P H W 3"] | None = None
    scene_flow_valid: Bool[np.ndarray, "P H W"] | None = None

    def covers(self, clip: AnnotatedClip) -> bool:
        return bool(np.isin(clip.frames, self.frames).all())

    def for_clip(self, clip: AnnotatedClip) -> "Truth":
        """The ground truth of the clip's frames at the clip's size, in the frame of the clip's first camera."""
        return self._select_pairs(clip)._select_frames(clip)._resize(*clip.shape[1:])

    def _select_pairs(self, clip: AnnotatedClip) -> "Truth":
        wanted = set(zip(clip.frames[:-1].tolist(), clip.frames[1:].tolist()))
        kept = np.array([tuple(pair) in wanted for pair in self.pairs.tolist()], bool)
        per_pair = ("pairs", "flow", "visible", "scene_flow", "scene_flow_valid")
        return replace(self, **{name: part[kept] for name in per_pair if (part := getattr(self, name)) is not None})

    def _select_frames(self, clip: AnnotatedClip) -> "Truth":
        order = np.argsort(self.frames)
        at = order[np.searchsorted(self.frames, clip.frames, sorter=order)]
        names = ("frames", "z", "valid", "world_from_cam", "intrinsics", "dynamic")
        parts: dict[str, Any] = {name: part[at] for name in names if (part := getattr(self, name)) is not None}
        if self.world_from_cam is None:
            return replace(self, **parts)
        first_from_world = np.linalg.inv(self.world_from_cam[at[0]])
        parts["world_from_cam"] = first_from_world @ parts["world_from_cam"]
        if self.scene_flow is not None:
            parts["scene_flow"] = (self.scene_flow @ first_from_world[:3, :3].T).astype(np.float32)
        return replace(self, **parts)

    def _resize(self, height: int, width: int) -> "Truth":
        """Resize to cover this size and crop the center, as `annotate` does with videos. Each pixel takes the nearest value."""
        arrays = [part for part in (self.z, self.dynamic, self.flow, self.scene_flow) if part is not None]
        if not arrays or arrays[0].shape[1:3] == (height, width):
            return self
        from_height, from_width = arrays[0].shape[1:3]
        scale = max(height / from_height, width / from_width)
        left, top = (from_width * scale - width) / 2, (from_height * scale - height) / 2
        rows = (((np.arange(height) + 0.5 + top) / scale).astype(int)).clip(0, from_height - 1)
        columns = (((np.arange(width) + 0.5 + left) / scale).astype(int)).clip(0, from_width - 1)
        names = ("z", "valid", "dynamic", "flow", "visible", "scene_flow", "scene_flow_valid")
        parts: dict[str, Any] = {
            name: part[:, rows[:, None], columns] for name in names if (part := getattr(self, name)) is not None
        }
        if self.flow is not None:
            parts["flow"] = parts["flow"] * np.float32(scale)
        if self.intrinsics is not None:
            parts["intrinsics"] = self.intrinsics * scale - (0, 0, left, top)
        return replace(self, **parts)


class TruthSet:
    """All ground truth of a run or of a folder of .npz files, by the name of its source. One clip at a time is in memory."""

    def __init__(self, uri: str) -> None:
        self._uri = uri
        self._entries: dict[str, list[Any]] = {}
        """URIs of ground-truth files, or rows of an index."""
        for entry in list(files.list_files(uri, (".npz",))) or list(self._rows()):
            name = stem(entry if isinstance(entry, str) else entry["source"])
            self._entries.setdefault(name, []).append(entry)
        if not self._entries:
            raise InputError(f"{uri}: holds no ground truth, expected annotated shards or .npz files")

    def __len__(self) -> int:
        return sum(map(len, self._entries.values()))

    @property
    def names(self) -> Collection[str]:
        return self._entries.keys()

    def named(self, name: str) -> Iterator[Truth]:
        return map(self._read, self._entries.get(name, []))

    def in_order(self) -> Iterator[Truth]:
        return map(self._read, itertools.chain.from_iterable(self._entries.values()))

    def _rows(self) -> Iterator[dict[str, Any]]:
        for table in shards.iter_index(self._uri):
            for row in table.select(["clip_id", "status", "source", "shard", "parts"]).to_pylist():
                if row["status"] == "annotated":
                    yield row

    def _read(self, entry: Any) -> Truth:
        if isinstance(entry, str):
            return from_npz(entry)
        return from_clip(shards.read_clip(shards.folder_of(self._uri), entry))


def stem(uri: str) -> str:
    """`bucket/a.b.mp4` -> `a.b`."""
    return PurePosixPath(uri.rstrip("/")).stem


def from_clip(clip: AnnotatedClip) -> Truth:
    """Use the labels of a clip as ground truth."""
    depth, cameras, motion = clip.depth, clip.cameras, clip.motion
    return Truth(
        name=stem(clip.source),
        frames=clip.frames,
        z=depth and depth.z,
        valid=depth and depth.valid,
        world_from_cam=cameras and cameras.world_from_cam,
        intrinsics=cameras and cameras.intrinsics,
        dynamic=motion and motion.dynamic,
        pairs=np.stack((clip.frames[:-1], clip.frames[1:]), axis=1),
        flow=clip.flow and clip.flow.forward,
        scene_flow=motion and motion.scene_flow,
        scene_flow_valid=motion and motion.scene_flow_valid,
    )


def from_npz(path: str | Path) -> Truth:
    """Read a ground-truth file. Raises an InputError that names the array that is missing or has the wrong shape."""
    data = files.read_bytes(str(path))
    try:
        with zipfile.ZipFile(io.BytesIO(data)), np.load(io.BytesIO(data), allow_pickle=False) as arrays:
            return _truth(stem(str(path)), {name: arrays[name] for name in arrays.files})
    except KeyError as missing:
        raise InputError(f"{path}: holds no array {missing}, expected a ground-truth file") from None
    except (ValueError, zipfile.BadZipFile, zlib.error) as error:
        raise InputError(f"{path}: not a ground-truth file: {error}") from None


def _truth(name: str, arrays: dict[str, np.ndarray]) -> Truth:
    shape = tuple(arrays["shape"].tolist())
    starts = arrays["frames"].astype(np.int64)
    _check_shapes(arrays, shape, len(starts))
    valid = _bits(arrays["valid"], shape)
    return Truth(
        name=name,
        frames=np.arange(shape[0]),
        z=np.where(valid, _depth(arrays["depth_delta"]), np.float32(0)),
        valid=valid,
        world_from_cam=arrays["world_from_cam"],
        intrinsics=np.tile(arrays["intrinsics"], (shape[0], 1)),
        dynamic=_bits(arrays["dynamic"], shape),
        pairs=np.stack((starts, starts + 1), axis=1),
        flow=arrays["flow_forward"].astype(np.float32),
        visible=_bits(arrays["visible"], (len(starts), *shape[1:])),
        scene_flow=arrays["scene_flow"].astype(np.float32),
    )


def _check_shapes(arrays: dict[str, np.ndarray], shape: tuple[int, ...], pairs: int) -> None:
    """Check the shapes of all arrays, because missing bits would otherwise be read as zeros."""
    if len(shape) != 3:
        raise InputError(f"shape is {shape}, expected frames, height and width")
    frames, *size = shape
    shapes: dict[str, tuple[int, ...]] = {
        "depth_delta": shape,
        "valid": (-(-math.prod(shape) // 8),),
        "dynamic": (-(-math.prod(shape) // 8),),
        "visible": (-(-pairs * math.prod(size) // 8),),
        "world_from_cam": (frames, 4, 4),
        "intrinsics": (4,),
        "flow_forward": (pairs, *size, 2),
        "scene_flow": (pairs, *size, 3),
    }
    for name, expected in shapes.items():
        if arrays[name].shape != expected:
            raise InputError(f"{name} has the shape {arrays[name].shape}, expected {expected}")


def _depth(delta: np.ndarray) -> np.ndarray:
    """z = exp(q · 1.5e-4 - 3), q the running sum of `delta` along a row, modulo 2¹⁶."""
    q = np.cumsum(delta, axis=-1, dtype=np.uint16)
    return np.exp(q * 1.5e-4 - 3).astype(np.float32)


def _bits(packed: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    return np.unpackbits(packed, count=int(np.prod(shape))).reshape(shape).astype(bool)
