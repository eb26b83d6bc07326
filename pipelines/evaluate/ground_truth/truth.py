"""Defines `GroundTruth`, into which the other modules of this package read files, datasets and shards."""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import pairwise
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np

from ....shared.clip import KEY_STRIDE, AnnotatedClip, Cameras, Clip, Depth, Motion
from ....shared.errors import InputError
from ....shared.label_files.conventions import PoseConvention
from ....shared.origin import Origin
from ....shared.source_map import Size, SourceMap
from ....shared.video import frame_folder

PerFrame = Mapping[int, np.ndarray]
"""A label by frame number. Frames without the label are missing."""

_SOURCE = "ground truth"
_OF_STEPS = ("flow", "visible", "scene_flow", "scene_flow_valid")
_OF_KEY_STEPS = ("key_scene_flow", "key_scene_flow_valid")


class LazyFrames(PerFrame):
    """A mapping from frame numbers to arrays that loads them on access, so that a long video need not fit in memory.

    Looking up a frame calls `read(sources[number])`.
    """

    def __init__(self, read: Callable[[Any], np.ndarray], sources: Mapping[int, Any]) -> None:
        self._read = read
        self._sources = sources

    def __getitem__(self, number: int) -> np.ndarray:
        return self._read(self._sources[number])

    def __contains__(self, number: object) -> bool:
        return number in self._sources

    def __iter__(self) -> Iterator[int]:
        return iter(self._sources)

    def __len__(self) -> int:
        return len(self._sources)


@dataclass(frozen=True, kw_only=True, eq=False)
class GroundTruth:
    """A video's true labels, with the conventions of `AnnotatedClip`. Maps cover the whole frame, at any size."""

    frames: Sequence[int]
    """The numbers of the video's frames. Flow and scene flow lead from each to the next of these."""
    seconds: Sequence[float] = ()
    """The time of each of `frames`, if it is known."""
    images: Sequence[Path] = ()
    """The image file of each of `frames`, if the video is stored as images."""
    video: Path | None = None
    """The video file, if the ground truth comes with one."""
    footage: Clip | None = None
    """The clip, if the ground truth comes from a dataset folder."""
    missing_files: Sequence[Path] = ()
    """The frames and labels that a complete copy of the sequence would also have."""
    size: Size | None = None
    """The frame size that intrinsics, flow and `track_px` refer to. None if only depth, masks and poses are known."""
    shows_source: bool = True
    """Whether the labels cover the whole source frame. False for those of a clip, whose frames are already cropped."""
    world_from_cam: PerFrame = field(default_factory=dict)
    pose_convention: PoseConvention | None = None
    """How the poses were read, if they come from a text file that could have another convention."""
    published_poses: PerFrame = field(default_factory=dict)
    """The poses that papers compare with, if they belong to another sensor than the color camera."""
    intrinsics: PerFrame = field(default_factory=dict)
    depth: PerFrame = field(default_factory=dict)
    """Depth along the optical axis, 0 where it is unknown."""
    depth_moves: PerFrame = field(default_factory=dict)
    """True where `depth` may lie on something that moves."""
    dynamic: PerFrame = field(default_factory=dict)
    flow: PerFrame = field(default_factory=dict)
    visible: PerFrame = field(default_factory=dict)
    """True where a pixel is also seen in the next frame."""
    scene_flow: PerFrame = field(default_factory=dict)
    scene_flow_valid: PerFrame = field(default_factory=dict)
    """True where scene flow is known. If this mapping is empty, it is known everywhere."""
    key_scene_flow: PerFrame = field(default_factory=dict)
    """The scene flow over four of `frames`."""
    key_scene_flow_valid: PerFrame = field(default_factory=dict)
    track: PerFrame = field(default_factory=dict)
    """The position of one moving point in the camera's frame. Without poses, the camera is taken to be fixed."""
    track_px: PerFrame = field(default_factory=dict)
    """The pixel coordinates at which the point of `track` is seen."""
    tracks: PerFrame = field(default_factory=dict)
    """The positions of several moving points in the world frame; NaN where they are unknown."""
    tracks_px: PerFrame = field(default_factory=dict)
    """The pixel coordinates of the points of `tracks`; NaN where they are hidden."""
    static: bool = False
    """Whether it is known that nothing in the scene moves."""

    @classmethod
    def from_clip(cls, clip: AnnotatedClip) -> "GroundTruth":
        """Wraps a clip's depth, cameras, flow and motion labels as ground truth, keyed by source frame number."""
        frames = clip.frames.tolist()
        labels = {}
        if clip.depth is not None:
            labels["depth"] = np.where(clip.depth.valid, clip.depth.z, np.float32(0))
        if clip.cameras is not None:
            labels |= {"world_from_cam": clip.cameras.world_from_cam, "intrinsics": clip.cameras.intrinsics}
        if clip.flow is not None:
            labels["flow"] = clip.flow.forward
        if clip.motion is not None:
            labels |= {name: getattr(clip.motion, name) for name in ("dynamic", "scene_flow", "scene_flow_valid")}

        by_frame: dict[str, Any] = {name: dict(zip(frames, values)) for name, values in labels.items()}
        if clip.motion is not None:
            for name, values in zip(_OF_KEY_STEPS, clip.motion.steps(KEY_STRIDE)):
                by_frame[name] = dict(zip(frames[::KEY_STRIDE], values))
        return cls(frames=frames, size=clip.shape[1:], shows_source=False, **by_frame)

    def match_images(self, source: str) -> dict[int, int]:
        """Maps the frame numbers of a folder of images to those of the ground truth, by the names of the files.

        The numbers differ if the folder is an excerpt. The result is empty unless all its frames have known names.
        A folder that is named as an excerpt, such as MonST3R's `rgb_90`, then raises InputError.
        """
        if not self.images:
            return {}
        number_by_stem = {image.stem: number for image, number in zip(self.images, self.frames)}
        folder = Path(source)
        stems = [Path(name).stem for name in frame_folder.list_frames(source)] if folder.is_dir() else []
        if stems and number_by_stem.keys() >= set(stems):
            return {index: number_by_stem[stem] for index, stem in enumerate(stems)}
        if re.fullmatch(r"rgb_\d+", folder.name):
            raise InputError(
                f"{source}: is missing or has other file names than {self.images[0].parent}, so it is unclear which "
                "frames were labeled. Restore this excerpt with the original names, or label the whole sequence."
            )
        return {}

    def renumbered(self, old_by_new: Mapping[int, int]) -> "GroundTruth":
        """Returns some of the frames under new numbers. Flow is dropped, because a frame's successor may change."""
        labels: dict[str, Any] = {}
        for name, label in vars(self).items():
            if isinstance(label, Mapping):
                labeled = {new: old for new, old in old_by_new.items() if old in label}
                labels[name] = {} if name in _OF_STEPS + _OF_KEY_STEPS else LazyFrames(label.__getitem__, labeled)
        return replace(self, frames=sorted(old_by_new), seconds=(), images=(), video=None, **labels)

    def for_source(self, source: str) -> "GroundTruth":
        """Numbers the frames as the clips of the video or folder of images `source` do."""
        numbers = self.match_images(source)
        return self.renumbered(numbers) if numbers else self

    def describe_missing(self) -> list[str]:
        """Returns a message about the files that are missing from the sequence, if there are any."""
        if not self.missing_files:
            return []
        first, *others = self.missing_files
        return [f"the sequence lacks {first}" + (f" and {len(others)} more of its files" if others else "")]

    def find_size(self) -> Size | None:
        """Returns the frame size, or else the size of the first depth map or mask, if there is one."""
        maps = (values.shape[:2] for label in (self.depth, self.dynamic) for values in label.values())
        return self.size or next(maps, None)

    def covers(self, clip: Clip) -> bool:
        return set(clip.frames.tolist()) <= set(self.frames)

    def for_clip(self, clip: Clip) -> "GroundTruth":
        """Adapts the ground truth of a whole video to a clip that was cut from it.

        The frames are renumbered from 0, the maps are resized and cropped like the clip, and the first known camera
        becomes the world frame. Flow and scene flow are dropped where the clip skips frames of the ground truth.
        """
        numbers = clip.frames.tolist()
        size = clip.shape[1:]
        mapping = self._source_map(clip)

        def find_starts(stride: int) -> set[int]:
            """Returns the frames whose step of `stride` frames ends in the same frame as that of the ground truth."""
            steps = set(zip(self.frames, self.frames[stride:]))
            return {first for first, last in pairwise(numbers[::stride]) if (first, last) in steps}

        starts = dict.fromkeys(_OF_STEPS, find_starts(1)) | dict.fromkeys(_OF_KEY_STEPS, find_starts(KEY_STRIDE))

        # Locate each pixel of the clip in the source frame, as fractions of its width and height.
        zoom = np.divide(mapping.source_size, self.size or mapping.source_size)[::-1]  # the video may be a resized copy
        centers = np.stack(np.meshgrid(np.arange(size[1]), np.arange(size[0])), -1) + 0.5
        x, y = np.moveaxis(mapping.to_source(centers, size) / mapping.source_size[::-1], -1, 0)

        def take_nearest(values: np.ndarray) -> np.ndarray:
            height, width = values.shape[:2]
            return values[(y * height).astype(int).clip(0, height - 1), (x * width).astype(int).clip(0, width - 1)]

        def select(name: str, convert: Callable[[Any], np.ndarray]) -> dict[int, np.ndarray]:
            label = getattr(self, name)
            available_frames = starts[name].intersection(label) if name in starts else label
            return {t: convert(label[number]) for t, number in enumerate(numbers) if number in available_frames}

        first_from_world = np.linalg.inv(next(iter(select("world_from_cam", np.asarray).values()), np.eye(4)))
        rotation = first_from_world[:3, :3]

        def convert_scene_flow(vectors: np.ndarray) -> np.ndarray:
            return (take_nearest(vectors) @ rotation.T).astype(np.float32)

        flow_scale = (zoom * size[::-1] / mapping.window[2:]).astype(np.float32)
        return GroundTruth(
            frames=range(len(numbers)),
            size=size,
            shows_source=False,
            world_from_cam=select("world_from_cam", lambda pose: first_from_world @ pose.astype(np.float64)),
            intrinsics=select("intrinsics", lambda k: mapping.clip_intrinsics(tuple(k * np.tile(zoom, 2)), size)),
            depth=select("depth", lambda z: np.nan_to_num(take_nearest(z).astype(np.float32), posinf=0)),
            depth_moves=select("depth_moves", lambda mask: take_nearest(mask) > 0),
            dynamic=select("dynamic", lambda mask: take_nearest(mask) > 0),
            flow=select("flow", lambda flow: take_nearest(flow) * flow_scale),
            visible=select("visible", take_nearest),
            scene_flow=select("scene_flow", convert_scene_flow),
            scene_flow_valid=select("scene_flow_valid", take_nearest),
            key_scene_flow=select("key_scene_flow", convert_scene_flow),
            key_scene_flow_valid=select("key_scene_flow_valid", take_nearest),
            track=select("track", np.asarray),
            track_px=select("track_px", lambda uv: mapping.from_source(uv * zoom, size)),
            tracks=select("tracks", lambda points: points @ rotation.T + first_from_world[:3, 3]),
            tracks_px=select("tracks_px", lambda uv: mapping.from_source(uv * zoom, size)),
            static=self.static,
        )

    def label(self, clip: Clip) -> AnnotatedClip:
        """Returns a copy of the clip whose only labels are the ground-truth depth, cameras and motion masks.

        Cameras and masks are included only if every frame has them. Missing depth maps are marked as invalid.
        """
        true = self.for_clip(clip)
        labels: dict[str, Any] = {}
        if true.depth:
            unknown = np.zeros(clip.shape[1:], np.float32)
            z = np.stack([true.depth.get(t, unknown) for t in true.frames])
            labels["depth"] = Depth(z=z, valid=z > 0, metric=True, source=_SOURCE, origin=Origin.MEASURED)

        if len(true.world_from_cam) == len(true.intrinsics) == len(true.frames):
            poses = stack(true.world_from_cam)
            u, _, vt = np.linalg.svd(poses[:, :3, :3])
            poses[:, :3, :3] = u @ vt  # the rotations of a tracker drift away from orthogonality
            intrinsics = stack(true.intrinsics)
            labels["cameras"] = Cameras(
                world_from_cam=poses,
                intrinsics=intrinsics,
                metric=True,
                source=_SOURCE,
                origin=Origin.MEASURED,
                focal_source="given",
            )

        if len(true.dynamic) == len(true.frames):
            labels["motion"] = Motion.of_masks(stack(true.dynamic), _SOURCE)
        return AnnotatedClip(
            **{clip_field.name: getattr(clip, clip_field.name) for clip_field in fields(Clip)}, **labels
        )

    def _source_map(self, clip: Clip) -> SourceMap:
        """Returns the crop and resize that map the clip's pixels to those of the ground truth.

        A center crop is assumed if the clip stores no mapping, or if the ground truth is itself cropped.
        """
        if self.shows_source and clip.source_map is not None:
            return clip.source_map
        return SourceMap.centered(self.find_size() or clip.shape[1:], clip.shape[1:])


def stack(label: PerFrame, numbers: Iterable[int] | None = None) -> np.ndarray:
    """Stacks the frames `numbers` of a label, or all of its frames, into one array."""
    return np.stack([label[number] for number in (label if numbers is None else numbers)])


def match_name(names: Collection[str], source: str) -> str:
    """Returns the name under which to look up a video's ground truth, which is usually the stem of its file.

    If that is not among `names`, the folder above may name the sequence, as in `NAME/video.mp4`, TUM's `NAME/rgb`,
    7-Scenes' `chess/seq-01` and KITTI's `00/image_2`. MonST3R's output omits the prefix of Bonn's names.
    """
    path = PurePosixPath(source)
    candidates = [path.name, path.stem, f"{path.parent.name}_{path.name}", f"rgbd_bonn_{path.name}"]
    if path.name == "video.mp4" or path.name.partition("_")[0] == "rgb":
        candidates.append(path.parent.name)
    if path.name in ("image_0", "image_2"):
        candidates.append(f"kitti_{path.parent.name}")
    return next((name for name in candidates if name in names), path.stem)


def video_name(uri: str) -> str:
    """The name by which a video and its ground truth are matched: `bucket/a.b.mp4` -> `a.b`."""
    return PurePosixPath(uri.rstrip("/")).stem
