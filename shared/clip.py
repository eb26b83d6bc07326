"""The value that passes through every stage: a clip with its labels.

A `Clip` has pixels and their source. An `AnnotatedClip` also has at most one `Depth`, `Cameras`, `Flow`, ... Datasets with
ground truth provide some of these labels, and annotators add the missing ones.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32, Int64, UInt8

from .errors import InputError
from .source_map import SourceMap

KEY_STRIDE = 4
"""Video frames per latent frame. The `key_` labels belong to frames 0, 4, ...: the last of each causal group of the video VAE."""


def num_keys(frames: int) -> int:
    """Returns the number of latent frames of a clip with this many frames."""
    return (frames - 1) // KEY_STRIDE + 1


@dataclass(frozen=True, kw_only=True, eq=False)
class Depth:
    """z along the optical axis, 0 where not valid."""

    z: Float32[np.ndarray, "T H W"]
    valid: Bool[np.ndarray, "T H W"]
    metric: bool
    """True if z is in meters. Otherwise the clip has one unknown unit, which the camera translations share."""
    source: str
    from_network: bool = False
    """Whether the depth is a network's estimate, whose shape triangulation may correct. Other depth is only ever rescaled."""
    confidence: Float32[np.ndarray, "T H W"] | None = None
    """The confidence of each pixel's depth, from 0 to 1; None if the method gives none."""

    def __post_init__(self) -> None:
        _check_finite("depth", self.z)
        if self.valid.shape != self.z.shape:
            raise ValueError(f"depth from {self.source}: valid is {self.valid.shape}, z is {self.z.shape}")
        if (bad := self.valid & (self.z <= 0)).any():
            raise ValueError(f"depth from {self.source} is {self.z[bad].min():g} at a valid pixel, expected above 0")


@dataclass(frozen=True, kw_only=True, eq=False)
class RawDepth(Depth):
    """Depth before it is aligned with the cameras. It is not stored."""

    from_network: bool = True
    frames: Sequence[int] | None = None
    """The frames that the network saw, if not all. `z` is 0 in the others, and is carried there by the alignment."""
    inverse: bool = False
    """Whether `z` is inverse depth of unknown scale and shift, which only parallax can resolve."""
    in_unit_of_cameras: bool = False
    """Whether `z` was computed from the clip's cameras, or together with them, so that it needs no alignment."""
    marks_sky: bool = False
    """Whether the invalid pixels of the frames that the network saw are the sky."""
    focal_px: float | None = None
    """The focal length that the network estimated, in pixels of the clip."""

    @classmethod
    def of_frames(
        cls, z: Float32[np.ndarray, "K H W"], frames: Sequence[int], num_frames: int, **facts: Any
    ) -> "RawDepth":
        """Creates raw depth from the depth maps of some frames of a clip; 0 is invalid."""
        of_all = np.zeros((num_frames, *z.shape[1:]), np.float32)
        of_all[list(frames)] = z
        return cls(z=of_all, valid=of_all > 0, frames=frames, **facts)

    def plain(self) -> Depth:
        """Returns a `Depth` without the fields that only the alignment reads."""
        return Depth(z=self.z, valid=self.valid, metric=self.metric, source=self.source, confidence=self.confidence)


@dataclass(frozen=True, kw_only=True, eq=False)
class Instances:
    """Objects that can move, before it is known which of them do. They are stored as part of `Motion`."""

    ids: Int32[np.ndarray, "T H W"]
    """The instance ID of each pixel; 0 is background."""
    classes: Sequence[str] = ()
    """The class name of the IDs 1, 2, ...; empty where it is not known."""
    sky: Bool[np.ndarray, "T H W"] | None = None
    source: str

    @property
    def count(self) -> int:
        """The highest ID."""
        return max(int(self.ids.max(initial=0)), len(self.classes))


@dataclass(frozen=True, kw_only=True, eq=False)
class Points:
    """Camera-frame points, only for cameras that are not pinholes. Otherwise points are derived from depth and cameras."""

    p_cam: Float32[np.ndarray, "T H W 3"]
    valid: Bool[np.ndarray, "T H W"]
    metric: bool
    source: str

    def __post_init__(self) -> None:
        _check_finite("points", self.p_cam)


@dataclass(frozen=True, kw_only=True, eq=False)
class Cameras:
    """Poses and pinhole intrinsics (fx, fy, cx, cy in pixels, corner origin) of every frame."""

    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]
    metric: bool
    source: str
    degenerate: str | None = None
    """Why the cameras may be wrong: flags such as `rotation_only` or `focal_weak`, joined by commas; None without flags."""
    focal_source: str = "given"
    """Where the focal length comes from: given, metadata, self_calibrated, network or prior."""
    focal_rel_ci: float | None = None
    """Relative uncertainty of the focal length; None if unknown."""

    @property
    def flags(self) -> tuple[str, ...]:
        return tuple(self.degenerate.split(",")) if self.degenerate else ()

    def __post_init__(self) -> None:
        _check_finite("cameras", self.world_from_cam)
        _check_finite("intrinsics", self.intrinsics)
        rotation = self.world_from_cam[:, :3, :3]
        off = np.abs(rotation @ rotation.transpose(0, 2, 1) - np.eye(3)).max(initial=0)
        if off > 1e-4 or (np.linalg.det(rotation) < 0).any():
            raise ValueError(f"cameras from {self.source} hold no rotation: R Rᵀ is {off:.2g} away from the identity")
        if np.abs(self.world_from_cam[:, 3] - (0, 0, 0, 1)).max(initial=0) > 0:
            raise ValueError(f"cameras from {self.source}: the last row of a pose is not (0, 0, 0, 1)")


@dataclass(frozen=True, kw_only=True, eq=False)
class Flow:
    """Optical flow between adjacent frames (stride 1), or between adjacent latent frames (stride 4)."""

    forward: Float32[np.ndarray, "P H W 2"]
    backward: Float32[np.ndarray, "P H W 2"]
    stride: int = 1
    uncertainty: Float32[np.ndarray, "P H W"] | None = None
    """Uncertainty of the forward flow as the network gives it; 0 is certain. None if the method gives none."""
    source: str

    def __post_init__(self) -> None:
        _check_finite("flow", self.forward)
        _check_finite("flow", self.backward)
        _check_finite("uncertainty", self.uncertainty)


@dataclass(frozen=True, kw_only=True, eq=False)
class Motion:
    """Which pixels move in the world, and how far until the next frame (world-frame displacement, exactly 0 where static)."""

    dynamic: Bool[np.ndarray, "T H W"]
    scene_flow: Float32[np.ndarray, "P H W 3"]
    scene_flow_valid: Bool[np.ndarray, "P H W"]
    key_scene_flow: Float32[np.ndarray, "Q H W 3"] | None = None
    """Scene flow from each latent frame to the next; None if it was not computed."""
    key_scene_flow_valid: Bool[np.ndarray, "Q H W"] | None = None
    sky: Bool[np.ndarray, "T H W"] | None = None
    unknown: Bool[np.ndarray, "T H W"] | None = None
    """Pixels that are neither dynamic nor confirmed to be static. They have no valid scene flow. None: there are none."""
    instances: Int32[np.ndarray, "T H W"] | None = None
    """The instance ID of each pixel; 0 is background."""
    classes: Sequence[str] = ()
    """The class name of the instances 1, 2, ...; empty where it is not known."""
    source: str

    def __post_init__(self) -> None:
        _check_finite("scene flow", self.scene_flow)
        _check_finite("key scene flow", self.key_scene_flow)

    def static(self, frames: int | slice = slice(None)) -> Bool[np.ndarray, "*frames H W"]:
        """True at the pixels of these frames that are confirmed to be static: neither dynamic nor unknown."""
        return ~self.dynamic[frames] if self.unknown is None else ~(self.dynamic[frames] | self.unknown[frames])

    @classmethod
    def of_masks(cls, dynamic: Bool[np.ndarray, "T H W"], source: str, **others: Any) -> "Motion":
        """Creates motion labels whose scene flow is not known yet. `others` are further fields, such as `instances`."""
        steps = (len(dynamic) - 1, *dynamic.shape[1:])
        vectors = np.zeros((*steps, 3), np.float32)
        valid = np.zeros(steps, bool)
        return cls(dynamic=dynamic, scene_flow=vectors, scene_flow_valid=valid, source=source, **others)


@dataclass(frozen=True, kw_only=True, eq=False)
class Tracks:
    """The 3-D trajectories of surface points through all frames."""

    p_world: Float32[np.ndarray, "T N 3"]
    """Positions in the world frame, in the unit of the cameras; 0 where not valid."""
    visible: Bool[np.ndarray, "T N"]
    """True where the point is valid, inside the image and not occluded."""
    valid: Bool[np.ndarray, "T N"]
    """True where the position is known."""
    source: str

    def __post_init__(self) -> None:
        _check_finite("tracks", self.p_world)
        if not self.p_world.shape[:2] == self.visible.shape == self.valid.shape:
            found = f"visible is {self.visible.shape}, valid is {self.valid.shape}, p_world is {self.p_world.shape}"
            raise ValueError(f"tracks from {self.source}: {found}")


@dataclass(frozen=True, kw_only=True, eq=False)
class Clip:
    """Frames of one shot at one rate and size, and their source."""

    id: str
    """A hash of source and frame numbers, so that it does not depend on machine or order. It has no dot."""
    rgb: UInt8[np.ndarray, "T H W 3"]
    fps: float
    source: str
    """URI of the video or scene."""
    frames: Int64[np.ndarray, " T"]
    """Frame numbers in the source."""
    caption: str = ""
    caption_source: str = ""
    """The model that wrote the caption; empty if it came with the video."""
    licence: str = ""
    overlay: Bool[np.ndarray, "T H W"] | None = None
    """Pixels that do not show the scene, such as a logo or subtitles; None if there are none."""
    known_intrinsics: Float64[np.ndarray, " 4"] | None = None
    """fx, fy, cx, cy of these frames, if the user gave the camera's calibration."""
    source_map: SourceMap | None = None
    """Where the pixels are in the source video; `shared.source_map.load_frames` reads them again at any size. None for scenes of
    datasets, generated clips, and clips of releases up to 4adf171."""

    @property
    def shape(self) -> tuple[int, int, int]:
        """Frames, height, width."""
        return self.rgb.shape[0], self.rgb.shape[1], self.rgb.shape[2]


@dataclass(frozen=True, kw_only=True, eq=False)
class AnnotatedClip(Clip):
    """A clip with at most one label of each kind. All shapes are checked when it is created."""

    depth: Depth | None = None
    points: Points | None = None
    cameras: Cameras | None = None
    flow: Flow | None = None
    key_flow: Flow | None = None
    """Optical flow between latent frames, which are `KEY_STRIDE` frames apart."""
    motion: Motion | None = None
    tracks: Tracks | None = None
    embedding: Float32[np.ndarray, " E"] | None = None
    """A unit-length embedding of the frames. It is stored in the index."""
    raw_depth: RawDepth | None = None
    instances: Instances | None = None
    scores: Mapping[str, float] = field(default_factory=dict)
    """The scores by name, measured when the clip is annotated. `curate` compares them with thresholds."""
    provenance: Mapping[str, Any] = field(default_factory=dict)
    """Which stage gave which labels and scores, for `--redo`. A generated clip has its model and options under `generate`."""
    input_image: UInt8[np.ndarray, "y x 3"] | None = None
    """The image that a generated clip was made from, cropped and resized as the model got it; None for all other clips."""

    def __post_init__(self) -> None:
        if "." in self.id or not self.id:
            raise InputError(f"clip id {self.id!r}: expected a name without a dot")
        for name, flow, stride in (("flow", self.flow, 1), ("key flow", self.key_flow, KEY_STRIDE)):
            if flow is not None and flow.stride != stride:
                raise ValueError(f"{self.id}: {name} has stride {flow.stride}, expected {stride}")
        for name, array, expected in self._expected_shapes():
            if array is not None and array.shape != expected:
                raise ValueError(f"{self.id}: {name} is {array.shape}, but the frames require {expected}")

    def _expected_shapes(self) -> Iterator[tuple[str, np.ndarray | None, tuple[int, ...]]]:
        """Name, array and expected shape of every label."""
        t, h, w = self.shape
        steps = t - 1
        keys = (t - 1) // KEY_STRIDE
        yield "frame numbers", self.frames, (t,)
        yield "overlay", self.overlay, (t, h, w)
        if (depth := self.depth) is not None:
            yield "depth", depth.z, (t, h, w)
            yield "depth confidence", depth.confidence, (t, h, w)
        if self.raw_depth is not None:
            yield "depth", self.raw_depth.z, (t, h, w)
        if self.instances is not None:
            yield "instances", self.instances.ids, (t, h, w)
        if (points := self.points) is not None:
            yield "points", points.p_cam, (t, h, w, 3)
            yield "points.valid", points.valid, (t, h, w)
        if (cameras := self.cameras) is not None:
            yield "cameras", cameras.world_from_cam, (t, 4, 4)
            yield "intrinsics", cameras.intrinsics, (t, 4)
        for name, flow, pairs in (("flow", self.flow, steps), ("key flow", self.key_flow, keys)):
            if flow is not None:
                yield name, flow.forward, (pairs, h, w, 2)
                yield f"backward {name}", flow.backward, (pairs, h, w, 2)
                yield f"uncertainty of {name}", flow.uncertainty, (pairs, h, w)
        if (motion := self.motion) is not None:
            yield "dynamic", motion.dynamic, (t, h, w)
            yield "scene flow", motion.scene_flow, (steps, h, w, 3)
            yield "scene_flow_valid", motion.scene_flow_valid, (steps, h, w)
            yield "key scene flow", motion.key_scene_flow, (keys, h, w, 3)
            yield "key_scene_flow_valid", motion.key_scene_flow_valid, (keys, h, w)
            yield "sky", motion.sky, (t, h, w)
            yield "unknown", motion.unknown, (t, h, w)
            yield "instances", motion.instances, (t, h, w)
        if (tracks := self.tracks) is not None:
            yield "tracks", tracks.p_world, (t, *tracks.p_world.shape[1:])

    @classmethod
    def of(cls, clip: Clip, **parts: Any) -> "AnnotatedClip":
        """An annotated clip from a plain one, with these slots filled."""
        return cls(**{f.name: getattr(clip, f.name) for f in fields(clip)} | parts)

    def with_(self, *, scores: Mapping[str, float] | None = None, **parts: Any) -> "AnnotatedClip":
        """A copy with these slots replaced and `scores` added."""
        return replace(self, scores={**self.scores, **(scores or {})}, **parts)

    def cut(self, first: int, last: int) -> "AnnotatedClip":
        """Frames `first` to `last` with their labels and their source map, as views of this clip's arrays and in its world frame.

        The result has no scores, because they describe the whole clip. It has `key_` labels only if `first` is a latent frame.
        """
        if not 0 <= first <= last < len(self.rgb):
            raise InputError(f"{self.id}: frames {first} to {last} were asked for, expected 0 to {len(self.rgb) - 1}")
        if last - first + 1 == len(self.rgb):
            return self
        frames = slice(first, last + 1)
        steps = slice(first, last)
        keys = None if first % KEY_STRIDE else slice(first // KEY_STRIDE, last // KEY_STRIDE)
        of_motion: dict[str, slice | None] = dict.fromkeys(("scene_flow", "scene_flow_valid"), steps)
        of_motion |= dict.fromkeys(("key_scene_flow", "key_scene_flow_valid"), keys)
        of_frames = ("depth", "points", "cameras", "tracks", "instances")
        return replace(
            self,
            rgb=self.rgb[frames],
            frames=self.frames[frames],
            overlay=None if self.overlay is None else self.overlay[frames],
            source_map=self.source_map and self.source_map.cut(frames, int(self.frames[0])),
            **{slot: _slice_arrays(getattr(self, slot), frames) for slot in of_frames},
            flow=_slice_arrays(self.flow, steps),
            key_flow=keys and _slice_arrays(self.key_flow, keys),
            motion=_slice_arrays(self.motion, frames, **of_motion),
            raw_depth=None,
            scores={},
        )

    def pointmap(self) -> Float32[np.ndarray, "T H W 3"]:
        """World-frame points of every pixel, stored or derived from depth and cameras; 0 where depth is not valid.

        Raises ValueError if the clip has no cameras, or neither points nor depth.
        """
        if self.cameras is None or (self.points is None and self.depth is None):
            raise InputError(f"{self.id}: a pointmap requires cameras, and depth or points")
        import torch  # imported late: reading an index needs no torch

        from . import camera

        world_from_cam = torch.from_numpy(self.cameras.world_from_cam)
        if self.points is not None:
            p_cam = torch.from_numpy(self.points.p_cam).double()
            valid = self.points.valid
            p_world = camera.transform(world_from_cam[:, None, None], p_cam)
        else:
            assert self.depth is not None
            z = torch.from_numpy(self.depth.z).double()
            valid = self.depth.valid
            p_world = camera.pointmap(z, world_from_cam, torch.from_numpy(self.cameras.intrinsics))
        return np.where(valid[..., None], p_world.float().numpy(), np.float32(0))


def _slice_arrays(label: Any, which: slice, **others: slice | None) -> Any:
    """A copy of the label with each array sliced by `which`. `others` has the slices that differ; None removes the array."""
    if label is None:
        return None
    slices = {name: others.get(name, which) for name, value in vars(label).items() if isinstance(value, np.ndarray)}
    return replace(label, **{name: part and getattr(label, name)[part] for name, part in slices.items()})


def _check_finite(name: str, array: np.ndarray | None) -> None:
    if array is None:
        return
    if not any(array.strides):  # one number stands for a label that was not read
        array = array.flat[:1]
    with np.errstate(all="ignore"):  # the sum of squares takes half the time, but may overflow
        is_finite = np.isfinite(np.vdot(array, array)) or np.isfinite(array).all()
    if not is_finite:
        raise ValueError(f"{name} holds {np.count_nonzero(~np.isfinite(array))} values that are not finite")
