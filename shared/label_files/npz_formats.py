"""Parses the npz files of MegaSaM, Depth Anything 3 and `worldreel export`. Each holds all labels of one video."""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
from jaxtyping import Float64

from .. import limits
from ..clip import SCENE_FLOW_STRIDES
from ..errors import InputError
from ..files.npz import NpzFile, open_npz
from ..geometry import poses
from ..scale import SCALE_SOURCES
from ..video import npz_frames
from . import image_geometry, stated_origins
from .captions import clean_caption
from .conventions import PoseConvention
from .image_geometry import Size
from .label_file import LabelFile, LabelFormat
from .maps import SKY, FrameMaps, clear_unknown_depth
from .stated_origins import StatedOrigins

_MEGASAM_DEPTH_RANGE = (float(np.float16(0.001)), 100.0)
"""MegaSaM clamps its depth to this range, so both ends mean that the depth is unknown."""
_MASK_ARRAYS = ("instances", "masks", "sky")
_KNOWN_ARRAYS = {
    *("poses", "intrinsics", "depth", "fps", "prompt", "metric", "scale_source", "source_frames"),
    *stated_origins.NAMES,
    *npz_frames.ARRAY_NAMES,
    *_MASK_ARRAYS,
}
_OTHER_DYNAMIC_ID = limits.MAX_INSTANCE_ID + 1
_SKY_ID = limits.MAX_INSTANCE_ID + 2


class _NpzMaps(FrameMaps):
    """Maps that are made from one or several arrays of an npz file, each of which has an entry for every map."""

    names: list[str]

    def read_arrays(self, numbers: Sequence[int]) -> Iterator[tuple[np.ndarray, ...]]:
        with contextlib.ExitStack() as stack:
            # Each array gets its own stream, because alternating between them would discard what was read ahead.
            readers = [stack.enter_context(open_npz(self.uri)).read_frames(name, numbers) for name in self.names]
            yield from zip(*readers, strict=True)

    def verify(self) -> None:
        with open_npz(self.uri) as arrays:
            for name in self.names:
                arrays.verify(name)


class _DepthArray(_NpzMaps):
    """Reads depth maps frame by frame from an array in an npz file. Values outside `known_range` become 0 (unknown)."""

    def __init__(
        self, arrays: NpzFile, name: str, count: int, known_range: tuple[float, float] = (0.0, np.inf)
    ) -> None:
        """Checks that the npz array `name` holds `count` depth maps, without reading them yet."""
        self.numbers = np.arange(count)
        self.size = read_map_size(arrays, name, count)
        self.uri = arrays.uri
        self.names = [name]
        self._known_range = known_range

    def read(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        return (clear_unknown_depth(depth, *self._known_range) for (depth,) in self.read_arrays(numbers))


class _SceneFlowArray(_NpzMaps):
    """Reads maps of 3-D vectors from an array in an npz file. They are NaN where the array `NAME_valid` is false."""

    def __init__(self, arrays: NpzFile, name: str) -> None:
        self.uri = arrays.uri
        self.names = [one for one in (name, f"{name}_valid") if one in arrays.names]

    def read(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        for vectors, *valid in self.read_arrays(numbers):
            yield np.where(valid[0][..., None] if valid else True, vectors, np.nan).astype(np.float32)


class _ExportedMasks(_NpzMaps):
    """Reads the instance, motion and sky masks of an exported npz file, and merges them into one ID map per frame."""

    def __init__(self, arrays: NpzFile, count: int) -> None:
        """Finds the mask arrays of the npz file, and checks that each holds `count` masks of the same size."""
        self.uri = arrays.uri
        self.names = [name for name in _MASK_ARRAYS if name in arrays.names]
        sizes = {read_map_size(arrays, name, count) for name in self.names}
        if len(sizes) > 1:
            raise InputError(f"{self.uri}: the arrays {', '.join(self.names)} differ in their shape")
        self.numbers = np.arange(count)
        self.size = sizes.pop()

    def read(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        return (self._merge(dict(zip(self.names, maps))) for maps in self.read_arrays(numbers))

    def _merge(self, maps: dict[str, np.ndarray]) -> np.ndarray:
        instances, dynamic, sky = (maps.get(name, np.zeros(self.size, bool)) for name in _MASK_ARRAYS)
        if not 0 <= instances.min().item() <= instances.max().item() <= limits.MAX_INSTANCE_ID:
            raise InputError(
                f"{self.uri}: `instances` has IDs outside of the range from 0 to {limits.MAX_INSTANCE_ID:,}"
            )
        ids = instances.astype(np.int32)
        return np.select((ids > 0, dynamic > 0, sky > 0), (ids, _OTHER_DYNAMIC_ID, _SKY_ID)).astype(np.int32)


class _MaskArray(_NpzMaps):
    """Reads binary masks frame by frame from an array in an npz file."""

    def __init__(self, arrays: NpzFile, name: str, count: int) -> None:
        self.uri = arrays.uri
        self.names = [name]
        self.numbers = np.arange(count)
        self.size = read_map_size(arrays, name, count)

    def read(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        return ((mask > 0).astype(np.int32) for (mask,) in self.read_arrays(numbers))


def open_megasam(arrays: NpzFile) -> LabelFile:
    """Opens the cameras and depth in MegaSaM's final npz file, or in the one from before its depth optimization."""
    world_from_cam, intrinsics = _read_cameras(arrays, "cam_c2w", "intrinsic")
    depth = None
    if "depths" in arrays.names:
        depth = _DepthArray(arrays, "depths", len(world_from_cam), _MEGASAM_DEPTH_RANGE)
    return _to_label_file(arrays, "megasam", world_from_cam, intrinsics, depth)


def open_depth_anything_3(arrays: NpzFile) -> LabelFile:
    """Opens the cameras and depth that Depth Anything 3 exported in its format `npz` or `mini_npz`."""
    if "extrinsics" not in arrays.names:
        raise InputError(
            f"{arrays.uri}: has depth but no cameras, expected the arrays `extrinsics` and `intrinsics`. "
            "Run a model of Depth Anything 3 that estimates cameras, not a monocular one."
        )
    cam_from_world, intrinsics = _read_cameras(arrays, "extrinsics", "intrinsics")
    depth = _DepthArray(arrays, "depth", len(cam_from_world)) if "depth" in arrays.names else None
    labels = _to_label_file(arrays, "depth_anything_3", poses.inverse(cam_from_world), intrinsics, depth)
    return replace(labels, convention=PoseConvention(direction="world-to-camera"))


def open_export(arrays: NpzFile) -> LabelFile:
    """Reads a file of `worldreel export --format npz`. Only its poses and intrinsics are required."""
    world_from_cam, intrinsics = read_export_cameras(arrays)
    count = len(world_from_cam)
    depth = _DepthArray(arrays, "depth", count) if "depth" in arrays.names else None
    labels = _to_label_file(arrays, "worldreel", world_from_cam, intrinsics, depth)

    # A clip without depth is exported with zeros.
    if depth is not None and arrays.has_only_zeros("depth"):
        depth = None

    scene_flow = {}
    for name, stride in SCENE_FLOW_STRIDES.items():
        maps = _SceneFlowArray(arrays, name)
        shapes = [arrays.read_shape(one) for one in maps.names]
        expected = depth and ((count - 1) // stride, *depth.size)
        if expected and shapes in ([(*expected, 3)], [(*expected, 3), expected]) and name in maps.names:
            scene_flow[stride] = maps

    masks = _ExportedMasks(arrays, count) if arrays.names.intersection(_MASK_ARRAYS) else None
    unknown = _MaskArray(arrays, "unknown", count) if masks and _count_axes(arrays, "unknown") == 3 else None
    optional_names = [name for maps in filter(None, (unknown, *scene_flow.values())) for name in maps.names]
    if _has_frame_times(arrays):
        optional_names.append("seconds")

    scale_source = arrays.read_scalar("scale_source")
    if scale_source is not None and scale_source not in SCALE_SOURCES:
        raise InputError(f"{arrays.uri}: `scale_source` is not one of {', '.join(SCALE_SOURCES)}")
    stated = {name: arrays.read_scalar(name) for name in arrays.names.intersection(stated_origins.NAMES)}
    return replace(
        labels,
        depth=depth,
        masks=masks,
        unknown=unknown,
        has_motion_masks=unknown is not None and "masks" in arrays.names,
        scene_flow=scene_flow,
        unread=sorted(arrays.names.difference(_KNOWN_ARRAYS, optional_names)),
        phrases={_SKY_ID: SKY},
        fps=npz_frames.read_fps(arrays),
        caption=read_export_caption(arrays),
        metric=bool(arrays.read_scalar("metric")),
        scale_source=scale_source,
        origins=StatedOrigins.parse(arrays.uri, stated) if stated else None,
    )


def read_export_caption(arrays: NpzFile) -> str:
    return clean_caption(arrays.uri, str(arrays.read_scalar("prompt") or ""))


def read_export_seconds(arrays: NpzFile) -> Float64[np.ndarray, " N"] | None:
    """Reads the time of each frame of an exported npz file, or returns None if the file states no times."""
    if not _has_frame_times(arrays):
        return None
    count = arrays.read_header(npz_frames.find_frames(arrays)).shape[0]
    shape = arrays.read_header("seconds").shape
    if shape != (count,):
        raise InputError(f"{arrays.uri}: `seconds` has the shape {shape}, expected one time for each of {count} frames")
    return arrays.read("seconds").astype(np.float64)


def _has_frame_times(arrays: NpzFile) -> bool:
    """Tells whether a file has frames and a list of `seconds`. Other tools use that name for a video's duration."""
    return _count_axes(arrays, "seconds") == 1 and not arrays.names.isdisjoint(npz_frames.ARRAY_NAMES)


def _count_axes(arrays: NpzFile, name: str) -> int:
    return len(arrays.read_shape(name) or ()) if name in arrays.names else 0


def read_export_cameras(arrays: NpzFile) -> tuple[Float64[np.ndarray, "N 4 4"], Float64[np.ndarray, "N 4"]]:
    """Reads the camera-to-world matrices and the intrinsics of an exported npz file. Intrinsics keep their unit."""
    missing = [name for name in ("poses", "intrinsics") if name not in arrays.names]
    if missing:
        raise InputError(
            f"{arrays.uri}: lacks {' and '.join(missing)}, expected the arrays of `worldreel export --format npz`"
        )
    return _read_cameras(arrays, "poses", "intrinsics")


def _read_cameras(
    arrays: NpzFile, poses_name: str, intrinsics_name: str
) -> tuple[Float64[np.ndarray, "N 4 4"], Float64[np.ndarray, "N 4"]]:
    """Reads and validates the poses and intrinsics in an npz file, and returns 4x4 poses and rows of fx, fy, cx, cy.

    The file may store the intrinsics as 3x3 matrices, and may have a single set of them for all poses.
    """
    poses_shape = arrays.read_header(poses_name).shape
    if poses_shape[1:] not in ((4, 4), (3, 4)) or 0 in poses_shape:
        raise InputError(
            f"{arrays.uri}: `{poses_name}` has the shape {poses_shape}, expected a 4x4 or 3x4 matrix for each frame"
        )
    count = poses_shape[0]
    check_camera_count(arrays.uri, count)

    intrinsics_shape = arrays.read_header(intrinsics_name).shape
    are_matrices = intrinsics_shape in ((3, 3), (1, 3, 3), (count, 3, 3))
    if not are_matrices and intrinsics_shape not in ((4,), (1, 4), (count, 4)):
        raise InputError(
            f"{arrays.uri}: `{intrinsics_name}` has the shape {intrinsics_shape}, "
            f"expected fx, fy, cx, cy or a 3x3 matrix for {count} poses"
        )
    intrinsics = arrays.read(intrinsics_name)
    if are_matrices:
        intrinsics = intrinsics[..., (0, 1, 0, 1), (0, 1, 2, 2)]
    matrices = poses.validate(arrays.uri, arrays.read(poses_name))
    return matrices, np.broadcast_to(intrinsics.astype(np.float64), (count, 4))


def check_camera_count(uri: str, count: int) -> None:
    """Raises InputError if the header of an array announces more poses or intrinsics than are read into memory."""
    if count > limits.MAX_POSES:
        raise InputError(
            f"{uri}: has cameras for {count:,} frames, expected {limits.MAX_POSES:,} at most. "
            "Split the video and its labels."
        )


def read_map_size(arrays: NpzFile, name: str, count: int) -> Size:
    """Returns the height and width of the maps in an array. Raises InputError unless it holds `count` maps."""
    shape = arrays.read_header(name).shape
    if len(shape) != 3 or shape[0] != count or 0 in shape:
        raise InputError(f"{arrays.uri}: `{name}` has the shape {shape}, expected one map for each of {count} poses")
    image_geometry.check_map_size(f"{arrays.uri}: `{name}`", (shape[1], shape[2]))
    return shape[1], shape[2]


def _to_label_file(
    arrays: NpzFile,
    label_format: LabelFormat,
    world_from_cam: np.ndarray,
    intrinsics: np.ndarray,
    depth: FrameMaps | None,
) -> LabelFile:
    """Builds a `LabelFile` from an npz file's cameras and depth, and normalizes intrinsics that are given in pixels."""
    map_size = depth.size if depth else None
    frame_size = _read_frame_size(arrays)
    size = map_size or frame_size
    is_size_guessed = False
    if (intrinsics[:, 2:] <= 1).all():
        image_geometry.check_plausible(arrays.uri, intrinsics)
    else:
        may_guess = label_format == "worldreel" and frame_size is None
        size = image_geometry.find_image_size(arrays.uri, intrinsics, map_size, frame_size, may_guess=may_guess)
        intrinsics = image_geometry.to_fractions(arrays.uri, intrinsics, size)
        is_size_guessed = size != frame_size
    return LabelFile(
        uri=arrays.uri,
        format=label_format,
        world_from_cam=world_from_cam,
        numbers=np.arange(len(world_from_cam)),
        intrinsics=intrinsics,
        size=size,
        # The other tools always put the principal point at the center.
        is_size_guessed=label_format == "worldreel" and is_size_guessed,
        depth=depth,
    )


def _read_frame_size(arrays: NpzFile) -> Size | None:
    """Returns the size of the file's frames, or None if it has no usable ones. Its labels can still go with a video."""
    try:
        name = npz_frames.find_frames(arrays)
    except InputError:
        return None
    _, height, width, _ = arrays.read_header(name).shape
    return height, width
