"""The value that passes through every stage: a clip with its labels.

A `Clip` has pixels and their source. An `AnnotatedClip` also has at most one `Depth`, `Cameras`, `Flow`, ... Datasets
with ground truth provide some of these labels, and annotators add the missing ones. Every array has a row in the table
of `arrays.py`.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, get_args

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32, Int64, UInt8

from .arrays import ARRAYS, ArraySpec
from .errors import InputError
from .origin import Origin, Origins, is_from_stage
from .scale import ScaleSource
from .short_repr import ShortRepr
from .source_map import SourceMap
from .video import timing

KEY_STRIDE = 4
"""The number of video frames per latent frame.

The `key_` labels belong to frames 0, 4, ..., which are the last frames of the video VAE's causal groups.
"""
REFINED = "has_refined_cameras"
"""The score that marks imported cameras which bundle adjustment was allowed to change."""
SCENE_FLOW_STRIDES = {"scene_flow": 1, "key_scene_flow": KEY_STRIDE}
"""The two arrays of scene flow, and the number of frames that each step spans. Training uses the second."""
DEFAULT_FOCAL = 0.9
"""The focal length of a usual lens in long sides of the image, which is a field of view of 58 degrees."""
GUESSED_FOCAL_SIGMA = 0.3
"""The relative standard deviation of a focal length that is only a guess."""


def num_keys(frames: int) -> int:
    """Returns the number of latent frames of a clip with this many frames."""
    return (frames - 1) // KEY_STRIDE + 1


def time_axis_lengths(frames: int) -> dict[str, int]:
    """Returns the length of each time axis in a clip with this many frames; see `ArraySpec.axes`."""
    return {"T": frames, "P": frames - 1, "Q": num_keys(frames) - 1}


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Scaled(ShortRepr):
    """The base class of the labels that hold lengths: depth, points and cameras. Within a clip, they share one unit."""

    if TYPE_CHECKING:  # each label declares these itself, because cache keys depend on the order of its fields
        metric: bool
        source: str
    origin: Origin = Origin.ESTIMATED
    """`"measured"` by a sensor or a renderer, `"imported"` from another tool, or `"estimated"`."""
    _meters_from: ScaleSource | None = field(default=None, repr=False)
    """The source of the meters, if they are not simply those of the label's `origin`."""

    @property
    def scale_source(self) -> ScaleSource:
        """Where the scale comes from, which tells you how far you can rely on lengths.

        * `"measured"`: meters from a sensor, from metric camera poses or from a dataset's ground truth.
        * `"checked"`: meters from a depth network, which agree with the heights of people or cars within a factor of
          1.5.
        * `"network"`: meters that only a network guessed. They may be off by a factor of three or more.
        * `"arbitrary"`: an unknown unit, which is the same throughout the clip. `metric` is then False.
        """
        if not self.metric:
            return "arbitrary"
        return self._meters_from or ("measured" if self.origin is Origin.MEASURED else "network")

    def _shown_values(self) -> dict[str, Any]:
        values = super()._shown_values()
        origin = str(values.pop("origin"))  # the arrays come first
        return values | {"origin": origin, "scale_source": self.scale_source}

    def with_scale_source[Label: Scaled](self: Label, source: ScaleSource) -> Label:
        """Returns the label with this `scale_source`. It never changes whether the label is `metric`."""
        if not self.metric or source in (self.scale_source, "arbitrary"):
            return self
        return replace(self, _meters_from=source)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Depth(Scaled):
    """A depth map for each frame."""

    z: Float32[np.ndarray, "T H W"]
    """The distance along the optical axis, in the unit of the camera positions. It is 0 where it is not valid."""
    valid: Bool[np.ndarray, "T H W"]
    """True where the depth is known. The sky and overlays have no depth."""
    metric: bool
    """True if `z` is meant to be in meters. The meters may be a network's guess, so check `scale_source` too."""
    source: str
    """The name of the method or dataset that provided the depth."""
    from_network: bool = False
    """True if the depth is a network's estimate whose shape triangulation was allowed to correct."""
    confidence: Float32[np.ndarray, "T H W"] | None = None
    """The confidence of each pixel's depth, from 0 to 1; None if the method gives none."""

    def __post_init__(self) -> None:
        _check_finite("depth", self.z)
        if self.valid.shape != self.z.shape:
            raise ValueError(f"depth from {self.source}: valid is {self.valid.shape}, z is {self.z.shape}")
        if (bad := self.valid & (self.z <= 0)).any():
            raise ValueError(f"depth from {self.source} is {self.z[bad].min():g} at a valid pixel, expected above 0")
        if self.origin is Origin.MEASURED and (self.from_network or self.confidence is not None):
            object.__setattr__(self, "origin", Origin.ESTIMATED)  # ground truth is neither corrected nor uncertain


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class RawDepth(Depth):
    """Estimated depth maps that are not aligned with the cameras yet. They are not stored in shards."""

    from_network: bool = True
    frames: Sequence[int] | None = None
    """The frames that the network ran on, if not all. In the others, `z` is 0 until the alignment fills it in."""
    inverse: bool = False
    """Whether `z` is inverse depth of unknown scale and shift, which only parallax can resolve."""
    in_unit_of_cameras: bool = False
    """Whether `z` was computed from the clip's cameras, or together with them, so that it needs no alignment."""
    marks_sky: bool = False
    """Whether the invalid pixels of the frames that the network saw are the sky."""
    sky: Bool[np.ndarray, "T H W"] | None = None
    """The network's sky mask for all frames. Unlike with `marks_sky`, other pixels may be invalid too."""
    sigma: Float32[np.ndarray, "T H W"] | None = None
    """The network's own estimate of the relative standard deviation of `z`. It can only lower the final confidence."""
    focal_px: float | None = None
    """The focal length that the network estimated, in pixels of the clip."""
    assumed_focal_px: float | None = None
    """If the network's depth is proportional to the focal length, the one for which `z` is in meters. The alignment
    then converts `z` to the focal length of the cameras."""

    @classmethod
    def of_frames(
        cls, z: Float32[np.ndarray, "K H W"], frames: Sequence[int], num_frames: int, **facts: Any
    ) -> "RawDepth":
        """Creates raw depth for a whole clip from the depth maps of some of its frames.

        The other frames get the depth 0, which is invalid. `facts` are further fields, such as `source`.
        """
        full_z = np.zeros((num_frames, *z.shape[1:]), np.float32)
        full_z[list(frames)] = z
        return cls(z=full_z, valid=full_z > 0, frames=frames, **facts)

    def plain(self) -> Depth:
        """Converts this to a `Depth` with the same arrays, unit, source and origin. Its `from_network` is False."""
        arrays = {spec.field: getattr(self, spec.field) for spec in ARRAYS.values() if spec.label == "depth"}
        return Depth(**arrays, metric=self.metric, source=self.source, origin=self.origin)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Instances(ShortRepr):
    """The instance masks of objects that can move, such as people and cars, before it is known which of them do.

    In a shard, they are stored as part of `Motion`.
    """

    ids: Int32[np.ndarray, "T H W"]
    """The instance ID of each pixel; 0 is background."""
    classes: Sequence[str] = ()
    """The class name of the IDs 1, 2, ...; empty where it is not known."""
    sky: Bool[np.ndarray, "T H W"] | None = None
    source: str
    unknown: Bool[np.ndarray, "T H W"] | None = None
    """The pixels whose motion imported labels mark as unknown. They stay unknown."""
    is_complete: bool | None = None
    """True if imported labels have judged the motion of every pixel, so that nothing outside `ids` becomes dynamic."""
    origin: Origin = Origin.ESTIMATED

    @property
    def count(self) -> int:
        """The number of instances: the highest ID that has pixels or an entry in `classes`."""
        return max(int(self.ids.max(initial=0)), len(self.classes))


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Points(Scaled):
    """A pointmap for each frame: the 3-D position of every pixel in camera coordinates.

    Most clips do not store points. `AnnotatedClip.pointmap` derives them from the depth.
    """

    p_cam: Float32[np.ndarray, "T H W 3"]
    """The position of each pixel in the coordinates of its frame's camera."""
    valid: Bool[np.ndarray, "T H W"]
    """True where the position is known."""
    metric: bool
    """True if the positions are meant to be in meters. Check `scale_source` too."""
    source: str
    """The name of the method or dataset that provided the points."""

    def __post_init__(self) -> None:
        _check_finite("points", self.p_cam)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Cameras(Scaled):
    """The pose and the pinhole intrinsics of every frame."""

    world_from_cam: Float64[np.ndarray, "T 4 4"]
    """Camera-to-world matrices with OpenCV's axes: x right, y down, z forward. The first camera defines the world
    frame."""
    intrinsics: Float64[np.ndarray, "T 4"]
    """fx, fy, cx and cy in pixels. The top left corner of the image is (0, 0)."""
    metric: bool
    """True if the camera positions are meant to be in meters. Check `scale_source` too."""
    source: str
    """The name of the method or dataset that provided the cameras."""
    degenerate: str | None = None
    """Reasons why the cameras may be poorly determined, such as `rotation_only`, joined by commas. None if there are
    none."""
    focal_source: str = "network"
    """Where the focal length comes from: `given` by a calibration or a renderer, the file's `metadata`, straight
    `lines`, a `network` or another tool, `self_calibrated` from the camera's motion, or `prior` for a default guess."""
    focal_rel_ci: float | None = None
    """The relative standard deviation of the focal length; None if it is given or unknown."""

    @property
    def flags(self) -> tuple[str, ...]:
        """The reasons in `degenerate` as a tuple."""
        return tuple(self.degenerate.split(",")) if self.degenerate else ()

    def __post_init__(self) -> None:
        _check_finite("cameras", self.world_from_cam)
        _check_finite("intrinsics", self.intrinsics)
        rotation = self.world_from_cam[:, :3, :3]
        deviation = np.abs(rotation @ rotation.transpose(0, 2, 1) - np.eye(3)).max(initial=0)
        if deviation > 1e-4 or (np.linalg.det(rotation) < 0).any():
            raise ValueError(
                f"cameras from {self.source} hold no rotation: R Rᵀ is {deviation:.2g} away from the identity"
            )
        if np.abs(self.world_from_cam[:, 3] - (0, 0, 0, 1)).max(initial=0) > 0:
            raise ValueError(f"cameras from {self.source}: the last row of a pose is not (0, 0, 0, 1)")


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Flow(ShortRepr):
    """Optical flow between pairs of frames."""

    forward: Float32[np.ndarray, "P H W 2"]
    """The displacement of each pixel from the first frame of a pair to the second, in pixels to the right and down."""
    backward: Float32[np.ndarray, "P H W 2"]
    """The displacement of each pixel from the second frame of a pair back to the first."""
    stride: int = 1
    """How many frames apart the frames of a pair are: 1 in `clip.flow`, and 4 in `clip.key_flow`."""
    uncertainty: Float32[np.ndarray, "P H W"] | None = None
    """Uncertainty of the forward flow as the network gives it; 0 is certain. None if the method gives none."""
    source: str
    """The name of the method or dataset that provided the flow."""

    def __post_init__(self) -> None:
        _check_finite("flow", self.forward)
        _check_finite("flow", self.backward)
        _check_finite("uncertainty", self.uncertainty)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Motion(ShortRepr):
    """The masks of moving objects, and their motion in 3-D."""

    dynamic: Bool[np.ndarray, "T H W"]
    """True where the surface moves in the world. Camera motion alone does not make a pixel dynamic."""
    scene_flow: Float32[np.ndarray, "P H W 3"]
    """The displacement of each pixel's 3-D point until the next frame, in world coordinates. It is 0 at static
    pixels."""
    scene_flow_valid: Bool[np.ndarray, "P H W"]
    """True where the scene flow is known."""
    key_scene_flow: Float32[np.ndarray, "Q H W 3"] | None = None
    """The scene flow from frame 0 to 4, from 4 to 8, and so on. None if it was not computed."""
    key_scene_flow_valid: Bool[np.ndarray, "Q H W"] | None = None
    """True where `key_scene_flow` is known."""
    scene_flow_confidence: Float32[np.ndarray, "P H W"] | None = None
    """How well the video confirms the vectors of a 4-D model, from 0 to 1. From 0.5 on, they have their full weight in
    training. It is 1 at static pixels, and None if no model gave scene flow."""
    key_scene_flow_confidence: Float32[np.ndarray, "Q H W"] | None = None
    """The same for `key_scene_flow`."""
    sky: Bool[np.ndarray, "T H W"] | None = None
    """True at the pixels that show the sky. None if no sky mask was made."""
    unknown: Bool[np.ndarray, "T H W"] | None = None
    """True where it could not be decided whether the surface moves. None if there are no such pixels."""
    attached: Bool[np.ndarray, "T H W"] | None = None
    """True at the dynamic pixels that are attached to the camera, such as a car's hood. None if there are none."""
    instances: Int32[np.ndarray, "T H W"] | None = None
    """The instance ID of each pixel; 0 is background."""
    classes: Sequence[str] = ()
    """The class names of the instances: `classes[0]` belongs to the ID 1. An unknown class is an empty string."""
    source: str
    """The name of the method or dataset that provided the masks."""

    def __post_init__(self) -> None:
        _check_finite("scene flow", self.scene_flow)
        _check_finite("key scene flow", self.key_scene_flow)

    def static(self, frames: int | slice = slice(None)) -> Bool[np.ndarray, "*frames H W"]:
        """True at the pixels of these frames that are confirmed to be static: neither dynamic nor unknown."""
        return ~self.dynamic[frames] if self.unknown is None else ~(self.dynamic[frames] | self.unknown[frames])

    @property
    def dynamic_in_scene(self) -> Bool[np.ndarray, "T H W"]:
        """True at the dynamic pixels that are not `attached`."""
        return self.dynamic if self.attached is None else self.dynamic & ~self.attached

    def steps(self, stride: int) -> tuple[Float32[np.ndarray, "N H W 3"], Bool[np.ndarray, "N H W"]]:
        """Returns the scene flow over 1 or 4 frames, and where it is valid. Both are empty if the clip lacks it."""
        if stride == 1:
            return self.scene_flow, self.scene_flow_valid
        if self.key_scene_flow is None or self.key_scene_flow_valid is None:
            return self.scene_flow[:0], self.scene_flow_valid[:0]
        return self.key_scene_flow, self.key_scene_flow_valid

    @classmethod
    def of_masks(cls, dynamic: Bool[np.ndarray, "T H W"], source: str, **others: Any) -> "Motion":
        """Creates motion labels whose scene flow is not known yet. `others` are further fields, such as `instances`."""
        steps = (len(dynamic) - 1, *dynamic.shape[1:])
        vectors = np.zeros((*steps, 3), np.float32)
        valid = np.zeros(steps, bool)
        return cls(dynamic=dynamic, scene_flow=vectors, scene_flow_valid=valid, source=source, **others)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Tracks(ShortRepr):
    """The 3-D trajectories of surface points through all frames."""

    p_world: Float32[np.ndarray, "T N 3"]
    """Positions in the world frame, in the unit of the cameras; 0 where not valid."""
    visible: Bool[np.ndarray, "T N"]
    """True where the point is valid, inside the image and not occluded."""
    valid: Bool[np.ndarray, "T N"]
    """True where the position is known."""
    source: str
    """The name of the method or dataset that provided the tracks."""

    def __post_init__(self) -> None:
        _check_finite("tracks", self.p_world)
        if not self.p_world.shape[:2] == self.visible.shape == self.valid.shape:
            shapes = f"visible is {self.visible.shape}, valid is {self.valid.shape}, p_world is {self.p_world.shape}"
            raise ValueError(f"tracks from {self.source}: {shapes}")


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Clip(ShortRepr):
    """A short sequence of frames from one shot, with a reference to its source video."""

    id: str
    """The clip's ID, as `worldreel clips` prints it. It is a hash of the source and the frame numbers."""
    rgb: UInt8[np.ndarray, "T H W 3"]
    """The frames."""
    fps: float
    """The mean frame rate of the clip, which may be lower than that of its source video."""
    source: str
    """The path or URL of the video or scene that the clip was cut from."""
    frames: Int64[np.ndarray, " T"]
    """The number of each frame in the source video."""
    caption: str = ""
    """A description of the clip, or an empty string."""
    caption_source: str = ""
    """The model that wrote the caption; empty if it came with the video."""
    licence: str = ""
    """The licence of the footage, or an empty string if it is unknown."""
    overlay: Bool[np.ndarray, "T H W"] | None = None
    """Pixels that do not show the scene, such as a logo or subtitles; None if there are none."""
    known_intrinsics: Float64[np.ndarray, " 4"] | None = None
    """fx, fy, cx, cy of these frames, if the user gave the camera's calibration."""
    source_map: SourceMap | None = None
    """The region of the source video that the clip shows. It is None for clips that were not cut from a video, and
    in some older shards."""

    @property
    def shape(self) -> tuple[int, int, int]:
        """The number of frames, their height and their width."""
        return self.rgb.shape[0], self.rgb.shape[1], self.rgb.shape[2]

    @property
    def recorded_frames(self) -> Int64[np.ndarray, " T"]:
        """The frame numbers that go with `uneven_seconds`. They do not count the frames that a converter repeated."""
        return np.array((self.source_map and self.source_map.recorded_frames) or self.frames, np.int64)

    @property
    def uneven_seconds(self) -> Float64[np.ndarray, " T"] | None:
        """The time of each frame since the first, or None if the frames are evenly spaced."""
        seconds = np.array((self.source_map and self.source_map.seconds) or ())
        is_uneven = len(seconds) == len(self.frames) and not timing.is_even(seconds, self.recorded_frames)
        return seconds - seconds[0] if is_uneven else None

    @property
    def has_one_rate(self) -> bool:
        """Whether `fps` holds in all parts of the clip, up to one frame of the source, as after a rate conversion."""
        if (seconds := self.uneven_seconds) is None:
            return True
        frames = self.recorded_frames
        return timing.is_even(seconds, frames, slack_frames=1) and not timing.find_jumps(seconds, frames)

    @property
    def frame_times(self) -> Float64[np.ndarray, " T"]:
        """The time of each frame since the first, in units of `1 / fps`. Evenly spaced frames have 0, 1, 2, ..."""
        seconds = self.uneven_seconds
        return np.arange(len(self.rgb), dtype=float) if seconds is None else seconds * self.fps


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class AnnotatedClip(Clip):
    """A clip with its labels, as NumPy arrays. A label is None if the clip lacks it, or if you did not ask to read
    it.

    In the shapes, T is the number of frames, and H and W are their height and width. P is the number of pairs of
    consecutive frames, and Q is the number of steps of four frames.
    """

    depth: Depth | None = None
    """The depth maps."""
    points: Points | None = None
    """Stored 3-D points, which few clips have. Call `pointmap()` to get the points of any clip."""
    cameras: Cameras | None = None
    """The camera poses and intrinsics."""
    flow: Flow | None = None
    """The optical flow between consecutive frames."""
    key_flow: Flow | None = None
    """The optical flow between frames 0 and 4, 4 and 8, and so on. These frames correspond to the video model's
    latent frames."""
    motion: Motion | None = None
    """The motion masks, the instance masks and the scene flow."""
    tracks: Tracks | None = None
    """Point tracks that came with a dataset. Call `worldreel.track` to compute tracks for any clip."""
    embedding: Float32[np.ndarray, " E"] | None = None
    """A unit-length embedding of the frames. It is stored in the index."""
    raw_depth: RawDepth | None = None
    """The depth before it is aligned with the cameras. It exists only while the clip is being labeled."""
    instances: Instances | None = None
    """The detected objects while the clip is being labeled. In a stored clip, read `motion.instances` instead."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """Quality measurements by name, which `worldreel curate` compares with thresholds."""
    provenance: Mapping[str, Any] = field(default_factory=dict)
    """A record of which annotation stage made each label. A generated clip has its model and options under the key
    `generate`."""
    input_image: UInt8[np.ndarray, "y x 3"] | None = None
    """The image that a generated clip was made from, cropped and resized as the model got it; None for all other
    clips."""

    def __post_init__(self) -> None:
        if "." in self.id or not self.id:
            raise InputError(f"clip id {self.id!r}: expected a name without a dot")
        for name, flow, stride in (("flow", self.flow, 1), ("key flow", self.key_flow, KEY_STRIDE)):
            if flow is not None and flow.stride != stride:
                raise ValueError(f"{self.id}: {name} has stride {flow.stride}, expected {stride}")
        self._check_shapes()

    def _check_shapes(self) -> None:
        """Raises ValueError if an array with a time axis does not fit the number or the size of the frames."""
        clip_shape = self.shape
        for spec, array in arrays_of(self):
            if spec.time_axis is None or not spec.checked:
                continue
            required = _required_shape(spec.axes, clip_shape, array.shape)
            if array.shape != required:
                raise ValueError(f"{self.id}: clip.{spec.name} is {array.shape}, but the frames require {required}")

    @property
    def has_given_cameras(self) -> bool:
        """True if the cameras were imported or are a dataset's ground truth, and False if an annotator estimated
        them."""
        return self.cameras is not None and self.cameras.origin is not Origin.ESTIMATED

    @property
    def origins(self) -> Origins:
        # A docstring would make this part of the documented API, in which each label has its own `origin`.
        stored_raw_depth = Origin.ESTIMATED if is_from_stage("raw_depth", self.provenance) else None
        return Origins(
            cameras=self.cameras and self.cameras.origin,
            raw_depth=self.raw_depth.origin if self.raw_depth else stored_raw_depth,
            depth=self.depth and self.depth.origin,
            instances=self.instances and self.instances.origin,
        )

    @classmethod
    def of(cls, clip: Clip, **parts: Any) -> "AnnotatedClip":
        """Returns an annotated clip with the frames of `clip` and the labels that are given as keyword arguments."""
        return cls(**{f.name: getattr(clip, f.name) for f in fields(clip)} | parts)

    def with_(self, *, scores: Mapping[str, float] | None = None, **parts: Any) -> "AnnotatedClip":
        """Returns a copy of the clip with the given fields replaced. `scores` are added to the existing scores."""
        return replace(self, scores={**self.scores, **(scores or {})}, **parts)

    def with_scale_source(self, source: ScaleSource) -> "AnnotatedClip":
        """Returns a copy of the clip whose metric labels report this `scale_source`. No length is changed."""
        labels = {name: label for name, label in vars(self).items() if isinstance(label, Scaled)}
        return replace(self, **{name: label.with_scale_source(source) for name, label in labels.items()})

    def cut(self, first: int, last: int) -> "AnnotatedClip":
        """Returns the frames `first` to `last`, both included, as a clip with labels.

        The new clip shares this clip's arrays and its world frame. It has no scores, because they describe the whole
        clip. It has `key_flow` and `key_scene_flow` only if `first` is a multiple of four. If the range covers all
        frames, this clip itself is returned, with its scores. `fps` is the rate of the frames in the range.
        """
        if not 0 <= first <= last < len(self.rgb):
            raise InputError(f"{self.id}: frames {first} to {last} were asked for, expected 0 to {len(self.rgb) - 1}")
        if last - first + 1 == len(self.rgb):
            return self

        frames = slice(first, last + 1)
        key_steps = None if first % KEY_STRIDE else slice(first // KEY_STRIDE, last // KEY_STRIDE)
        entries = {"T": frames, "P": slice(first, last), "Q": key_steps}

        def cut_array(spec: ArraySpec, array: np.ndarray) -> np.ndarray | None:
            if spec.time_axis is None:
                return array
            kept = entries[spec.time_axis]
            return None if kept is None else array[kept]

        return map_arrays(
            self,
            cut_array,
            fps=self.fps if self.has_one_rate else timing.mean_fps(self.frame_times[frames] / self.fps, self.fps),
            source_map=self.source_map and self.source_map.cut(frames, int(self.frames[0])),
            raw_depth=None,
            scores={},
        )

    def pointmap(self) -> Float32[np.ndarray, "T H W 3"]:
        """Returns the position of every pixel in world coordinates. Pixels without valid depth get 0.

        Raises InputError if the clip has no cameras, or neither depth nor points.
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


STORED_LABELS: dict[str, type] = {
    clip_field.name: get_args(clip_field.type)[0]
    for clip_field in fields(AnnotatedClip)
    if any(spec.label == clip_field.name and spec.codec for spec in ARRAYS.values())
}
"""The class of each label that shards store, such as `Depth`, by the name of its field in a clip."""


def arrays_of(clip: AnnotatedClip) -> Iterator[tuple[ArraySpec, np.ndarray]]:
    """Yields every array that the clip has, with its description."""
    for spec in ARRAYS.values():
        owner = getattr(clip, spec.label) if spec.label else clip
        if owner is not None and (array := getattr(owner, spec.field)) is not None:
            yield spec, array


def map_arrays(
    clip: AnnotatedClip, change: Callable[[ArraySpec, np.ndarray], np.ndarray | None], **others: Any
) -> AnnotatedClip:
    """Returns a copy of the clip in which every array is replaced by what `change` returns for it.

    None drops an array, and a label that loses all its arrays is dropped too. `others` are new values for fields of the
    clip, whose arrays `change` does not see.
    """
    arrays_by_label: dict[str, dict[str, np.ndarray | None]] = {}
    for spec, array in arrays_of(clip):
        if (spec.label or spec.field) not in others:
            arrays_by_label.setdefault(spec.label, {})[spec.field] = change(spec, array)

    values: dict[str, Any] = arrays_by_label.pop("", {})
    for label_name, arrays in arrays_by_label.items():
        label = getattr(clip, label_name)
        if all(array is None for array in arrays.values()):
            values[label_name] = None
        elif any(array is not getattr(label, name) for name, array in arrays.items()):  # a new label checks its values
            values[label_name] = replace(label, **arrays)
    return replace(clip, **values, **others)


def is_unread(array: np.ndarray) -> bool:
    """Checks whether an array is one broadcast zero, which stands for an array that was not read from its shard."""
    return not any(array.strides) and not array.flat[:1].any()


def focal_sigma(cameras: Cameras) -> float:
    """Returns the relative standard deviation of the focal length. An estimate that nothing has tested is a guess."""
    return cameras.focal_rel_ci or (GUESSED_FOCAL_SIGMA if cameras.focal_source in ("prior", "network") else 0.0)


def depth_maps(clip: AnnotatedClip) -> tuple[Float32[np.ndarray, "T H W"], Bool[np.ndarray, "T H W"]] | None:
    """Returns a clip's depth maps and their validity masks, or None if it has neither depth nor pointmaps.

    Without a depth label, the depth is taken from the pointmaps, and points behind the camera are invalid.
    """
    if clip.depth is not None:
        return clip.depth.z, clip.depth.valid
    if clip.points is not None:
        z = clip.points.p_cam[..., 2]
        return z, clip.points.valid & (z > 0)
    return None


@functools.lru_cache(maxsize=1024)  # every copy of a clip checks all its arrays
def _required_shape(axes: str, clip_shape: tuple[int, int, int], actual: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the shape that `axes` stands for in a clip. An axis of free size, such as N, has its `actual` size."""
    frames, height, width = clip_shape
    names = axes.split()
    sizes = dict(zip(names, actual)) | time_axis_lengths(frames) | {"H": height, "W": width}
    return tuple(int(name) if name.isdigit() else sizes.get(name, 0) for name in names)


def _check_finite(name: str, array: np.ndarray | None) -> None:
    """Raises ValueError if the array holds NaN or infinity."""
    if array is None:
        return
    if not any(array.strides):  # a label that was not read is one broadcast number
        array = array.flat[:1]
    with np.errstate(all="ignore"):  # the sum of squares takes half the time, but may overflow
        is_finite = np.isfinite(np.vdot(array, array)) or np.isfinite(array).all()
    if not is_finite:
        raise ValueError(f"{name} holds {np.count_nonzero(~np.isfinite(array))} values that are not finite")
