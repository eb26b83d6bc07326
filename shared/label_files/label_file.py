"""The content of a label file, whatever its format."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int64

from ..clip import Instances
from ..errors import InputError
from ..files import zips
from ..files.read_errors import blaming
from ..geometry import poses
from ..scale import ScaleSource
from . import image_geometry
from .conventions import PoseConvention
from .image_geometry import Size
from .maps import MAY_MOVE, UNNAMED, FrameMaps, to_instances
from .stated_origins import StatedOrigins

LabelFormat = Literal["vipe", "megasam", "depth_anything_3", "worldreel", "realestate10k", "tum", "kitti"]
Positions = np.ndarray | Sequence[float | int]
"""Indices into the poses of a file. The position 2.5 lies halfway between the poses 2 and 3."""
FitMap = Callable[[np.ndarray], np.ndarray]
"""Resizes a depth map or a mask as soon as it is read, so that memory never holds a whole clip at full resolution."""

_ROUNDING_PX = {"megasam": 8, "depth_anything_3": 14}
"""These tools make the sides of their images multiples of this many pixels."""


@dataclass(frozen=True, kw_only=True, eq=False)
class LabelFile:
    """The labels that a tool such as ViPE or MegaSaM wrote for one video, independent of the file format.

    The cameras are in memory, and have OpenCV's axes. Depth maps and masks are read on demand.
    """

    uri: str
    format: LabelFormat
    world_from_cam: Float64[np.ndarray, "N 4 4"]
    """The poses, in the file's own world frame and unit."""
    convention: PoseConvention = field(default_factory=PoseConvention)
    """How the numbers in the file were read to get these poses."""
    numbers: Int64[np.ndarray, " N"]
    """The frame number of each pose, in ascending order. They count only the frames that the tool processed."""
    seconds: Float64[np.ndarray, " N"] | None = None
    """The time of each pose, if the format has times."""
    ticks_per_second: float = 1.0
    """The unit in which the file gives these times."""
    intrinsics: Float64[np.ndarray, "N 4"] | None = None
    """fx, fy, cx, cy as fractions of the width and height of the labeled images, if the format has them."""
    size: Size | None = None
    """The height and width of the labeled images, if the file reveals them."""
    is_size_guessed: bool = False
    """Whether no frame in the file confirms `size`. The intrinsics may then be in pixels of the video."""
    intrinsics_uri: str = ""
    """The file that holds the intrinsics, if that is not `uri`."""
    depth: FrameMaps | None = None
    masks: FrameMaps | None = None
    phrases: Mapping[int, str] = field(default_factory=dict)
    """The class name of each instance ID in `masks`."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """Scores for every clip of the video, such as the distortion that the pinhole intrinsics leave out."""

    # Only worldreel's own export states the remaining fields.
    fps: float | None = None
    caption: str = ""
    metric: bool = False
    scale_source: ScaleSource | None = None
    origins: StatedOrigins | None = None
    scene_flow: Mapping[int, FrameMaps] = field(default_factory=dict)
    """The scene flow along the axes of the file's world, by the number of frames that each step spans."""
    unknown: FrameMaps | None = None
    """The masks of the pixels whose motion is unknown. They come only together with `masks`."""
    has_motion_masks: bool = False
    """Whether `masks` and `unknown` together judge the motion of every pixel, as those of `worldreel export` do."""
    unread: Sequence[str] = ()
    """The names of the file's arrays that cannot be imported."""

    @property
    def has_depth(self) -> bool:
        return self.depth is not None

    @property
    def has_masks(self) -> bool:
        return self.masks is not None

    @property
    def all_maps(self) -> list[FrameMaps]:
        return [maps for maps in (self.depth, self.masks, self.unknown) if maps is not None]

    def with_convention(self, words: str) -> "LabelFile":
        """Reads the poses in the convention that words such as `opengl wxyz` state, and otherwise as before."""
        stated = self.convention.with_words(words)
        return replace(self, world_from_cam=self.convention.reread(self.world_from_cam, stated), convention=stated)

    def find_complete_poses(self) -> Bool[np.ndarray, " N"]:
        """Marks the poses whose frames have every kind of map that the file provides: depth, masks, or both."""
        is_complete = np.ones(len(self.numbers), bool)
        for maps in self.all_maps:
            is_complete &= np.isin(self.numbers, maps.numbers)
        return is_complete

    def verify(self) -> None:
        """Raises InputError for damage to the label file that reading only some frames would miss.

        It may read the whole file, so call it once for each video, not for each clip.
        """
        if zips.is_zip(self.uri):
            zips.verify_directory(self.uri)
        for maps in (*self.all_maps, *self.scene_flow.values()):
            maps.verify()

    def window(self, video_size: Size) -> tuple[float, float, float, float]:
        """Returns the region of the video's frames that the imported labels cover, as left, top, width and height.

        The unit is pixels of the video. The region is the whole frame, except that MegaSaM crops its right and bottom.
        Raises InputError if the depth, the masks or the intrinsics clearly have another aspect ratio than the video.
        """
        if self.depth:
            self._check_aspect_ratio(f"{self.depth.uri}: has depth maps", self.depth.size, video_size)
        for masks in filter(None, (self.masks, self.unknown)):
            self._check_aspect_ratio(f"{masks.uri}: has masks", masks.size, video_size)
        if size := self._settle_size(video_size):
            self._check_aspect_ratio(f"{self.intrinsics_uri or self.uri}: labels images", size, video_size)

        height, width = video_size
        if self.size and self.format == "megasam":
            full_height, full_width = image_geometry.find_size_before_megasam_crop(video_size, self.size)
            return 0.0, 0.0, width * self.size[1] / full_width, height * self.size[0] / full_height
        return 0.0, 0.0, float(width), float(height)

    def poses_at(self, positions: Positions) -> Float64[np.ndarray, "T 4 4"]:
        """Returns the camera-to-world matrices at these pose indices.

        A fractional index, such as 2.5, is interpolated.
        """
        positions = self._check_positions(positions)
        before = np.floor(positions).astype(np.int64)
        world_from_cam = self.world_from_cam[before]

        is_between = positions != before
        if is_between.any():
            neighbors = np.union1d(before[is_between], before[is_between] + 1)
            neighbor_poses = self.world_from_cam[neighbors]
            world_from_cam[is_between] = poses.interpolate(neighbors, neighbor_poses, positions[is_between])
        return world_from_cam

    def intrinsics_at(self, positions: Positions, video_size: Size) -> Float64[np.ndarray, "T 4"] | None:
        """Interpolates the intrinsics (fx, fy, cx, cy) at these pose indices, in pixels of the video.

        Returns None if the label file has no intrinsics.
        """
        if self.intrinsics is None:
            return None
        positions = self._check_positions(positions)
        indices = np.union1d(np.floor(positions), np.ceil(positions)).astype(np.int64)
        fractions = np.stack([np.interp(positions, indices, column) for column in self.intrinsics[indices].T], axis=1)
        if self.size and (size := self._settle_size(video_size)):
            fractions *= np.tile(np.divide(self.size, size)[::-1], 2)
        left, top, width, height = self.window(video_size)
        return fractions * (width, height, width, height) + (0, 0, left, top)

    def read_depth(self, positions: Positions, fit: FitMap | None = None) -> Float32[np.ndarray, "T H W"]:
        """Reads the depth maps at these integer pose indices, and resizes each with `fit` if it is given.

        Unknown depth is 0, but the sky may have depth.
        """
        assert self.depth is not None
        return self._read_maps(self.depth, positions, fit)

    def read_instances(self, positions: Positions, fit: FitMap | None = None) -> Instances:
        """Reads the instance masks at these integer pose indices, and the pixels of unknown motion."""
        assert self.masks is not None
        masks = self._read_maps(self.masks, positions, fit)
        phrases = self.phrases
        if self.has_motion_masks:  # a class would mean that a detector has found the object
            phrases = {number: "" if phrase in (MAY_MOVE, UNNAMED) else phrase for number, phrase in phrases.items()}
        if not self.unknown or not (unknown := self._read_maps(self.unknown, positions, fit) > 0).any():
            return to_instances(masks, phrases, self.format)

        fillers = [number for number, phrase in self.phrases.items() if phrase == MAY_MOVE]
        masks[unknown & np.isin(masks, fillers)] = 0  # these pixels are no object
        instances = to_instances(masks, phrases, self.format)
        return replace(instances, unknown=unknown, is_complete=self.has_motion_masks or None)

    def read_scene_flow(self, positions: Positions, stride: int, fit: FitMap) -> np.ndarray | None:
        """Reads the scene flow between every `stride`-th of these poses, or None if the file lacks those steps."""
        ends = np.asarray(positions)[::stride] / stride
        if stride not in self.scene_flow or len(ends) < 2 or ends[0] % 1 or (np.diff(ends) != 1).any():
            return None
        return self._read_maps(self.scene_flow[stride], ends[:-1], fit)

    def _settle_size(self, video_size: Size) -> Size | None:
        """Returns the size of the labeled images, after a guess has been compared with the video."""
        if not self.is_size_guessed or self.size is None or self.intrinsics is None:
            return self.size
        map_size = self.depth.size if self.depth else None
        return image_geometry.settle_guessed_size(self.uri, self.intrinsics, self.size, video_size, map_size)

    def _check_aspect_ratio(self, subject: str, size: Size, video_size: Size) -> None:
        if not image_geometry.can_be_resized(video_size, size, _ROUNDING_PX.get(self.format, 1)):
            raise InputError(
                f"{subject} of {size[1]} x {size[0]} pixels, but the video has another aspect ratio, "
                f"{video_size[1]} x {video_size[0]}. Use the video that was labeled, and do not crop or rotate it or "
                "its labels."
            )

    def _read_maps(self, maps: FrameMaps, positions: Positions, fit: FitMap | None) -> np.ndarray:
        indices = np.rint(self._check_positions(positions)).astype(np.int64)
        numbers, order = np.unique(self.numbers[indices], return_inverse=True)
        with blaming(maps.uri):
            fitted_maps = [fit(frame_map) if fit else frame_map for frame_map in maps.read(numbers.tolist())]
        return np.stack([fitted_maps[index] for index in order])

    def _check_positions(self, positions: Positions) -> Float64[np.ndarray, " T"]:
        """Returns pose indices as a float array. Raises InputError if one lies beyond the file's last pose."""
        positions = np.asarray(positions, np.float64)
        if positions.max() > len(self.numbers) - 1:
            raise InputError(
                f"{self.uri}: has only {len(self.numbers)} poses, so it has changed since its video was cut into "
                "clips. Run the command again."
            )
        return positions
