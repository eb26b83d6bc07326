"""Maps a clip's pixels to those of its source video, and reads the clip's frames from there at any size."""

import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol, runtime_checkable

import numpy as np
from jaxtyping import Float64, UInt8

from . import video as videos
from .errors import InputError
from .geometry import distortion as distortions
from .geometry.resize import Resize, Size, covering_size

Box = tuple[int, int, int, int]
"""Left, top, right and bottom in pixels; right and bottom are not included."""
Window = tuple[float, float, float, float]
"""Left, top, width and height in pixels."""

MAX_FOV_DEG = 110.0
"""The widest field of view along the long side of undistorted frames. Beyond it, stretched borders dominate."""
_MIN_UNDISTORTED_SHARE = 0.25
"""The least share of the source's pixels that undistorted frames must show."""
_GRID = np.dstack(np.meshgrid(np.linspace(0, 1, 33), np.linspace(0, 1, 33)))
"""The points at which a view is tested and measured, as shares of its width and height."""


@dataclass(frozen=True, kw_only=True)
class StatedFocal:
    """A focal length that a video's own metadata states. It is a prior for the camera solver, and not a calibration."""

    px: float
    """The focal length of a pinhole camera in pixels, along the width of the frames."""
    rel_sigma: float
    """Its relative standard deviation."""


@dataclass(frozen=True, kw_only=True)
class SourceMap:
    """Records how a clip's frames were cropped, resized and undistorted from its source video.

    Coordinates are pixels of the upright source frame, whose top left corner is (0, 0).
    """

    source_size: Size
    crop: Box
    """The part of the source frame that shows the scene: without bars or padding, and one eye of stereo."""
    window: Window
    """The left, top, width and height of the region that the clip shows.

    With distortion, these are coordinates in the undistorted image, which is that of a pinhole with `intrinsics`.
    """
    pixel_aspect: float = 1.0
    """Width of a source pixel over its height."""
    intrinsics: tuple[float, float, float, float] | None = None
    """fx, fy, cx, cy of the source frame, if they are known."""
    distortion_model: distortions.Model | None = None
    distortion: tuple[float, ...] = ()
    is_estimated: bool = False
    """Whether intrinsics and distortion were fitted or read from tags. They undistort, but fx and fy may be wrong."""
    stated_focal: StatedFocal | None = None
    """The focal length that the source's metadata states, in the same pixels as `window`."""
    first_pts: int | None = None
    """The presentation time of the clip's first frame, by which it is recognized when it is read again."""
    first_frame: int | None = None
    """For frames that were cut out of a clip, the number in the source of the frame that has `first_pts`."""
    seconds: tuple[float, ...] | None = None
    """When each frame was recorded. It is None unless the steps are uneven or follow a gap in time."""
    recorded_frames: tuple[int, ...] | None = None
    """The number of each frame without the source's repeated frames. It is None without `seconds`, or such frames."""

    @classmethod
    def centered(cls, source_size: Size, size: Size, crop: Box | None = None, pixel_aspect: float = 1.0) -> "SourceMap":
        """Creates the mapping that resizes a source frame to cover `size` and then center-crops it.

        Non-square pixels are made square. With `crop`, only that box of the source frame is used.
        """
        crop = crop or (0, 0, source_size[1], source_size[0])
        left, top, right, bottom = crop
        resized = covering_size((bottom - top, (right - left) * pixel_aspect), size)
        resize = Resize((bottom - top, right - left), resized, size)

        # Express the center crop in source pixels.
        step_x = (right - left) / resized[1]
        step_y = (bottom - top) / resized[0]
        corner = left + resize.corner[1] * step_x, top + resize.corner[0] * step_y
        window = (*corner, size[1] * step_x, size[0] * step_y)
        return cls(source_size=source_size, crop=crop, window=window, pixel_aspect=pixel_aspect)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> "SourceMap":
        fields: dict[str, Any] = {name: tuple(v) if isinstance(v, list) else v for name, v in values.items()}
        if fields.get("stated_focal"):
            fields["stated_focal"] = StatedFocal(**fields["stated_focal"])
        return cls(**fields)

    def cut(self, frames: slice, first_frame: int) -> "SourceMap":
        """Returns the mapping for a frame range of the clip. The uncut clip starts at the source's `first_frame`."""
        first_frame = first_frame if self.first_frame is None else self.first_frame
        recorded = self.recorded_frames and self.recorded_frames[frames]
        return replace(
            self, first_frame=first_frame, seconds=self.seconds and self.seconds[frames], recorded_frames=recorded
        )

    def undistorted(self, model: distortions.Model, coefficients: tuple[float, ...], size: Size) -> "SourceMap":
        """Finds the widest undistorted pinhole view that has no empty borders, and returns the mapping to it.

        The view has the aspect ratio of `size`, is centered on the optical axis, spans at most `MAX_FOV_DEG`, and stays
        inside the crop of the source frame. Raises InputError if it would show too little of the source.
        """
        assert self.intrinsics is not None
        fx, fy, cx, cy = self.intrinsics

        # Narrow the view in steps of 1 % until a grid of its pixels lands inside the crop.
        for tan_half_fov in math.tan(math.radians(MAX_FOV_DEG / 2)) * 0.99 ** np.arange(400):
            x, y = float(tan_half_fov * size[1] / max(size)), float(tan_half_fov * size[0] / max(size))
            window = cx - x * fx, cy - y * fy, 2 * x * fx, 2 * y * fy
            view = replace(self, window=window, distortion_model=model, distortion=coefficients)
            if view._is_filled():
                if view.shown_share >= _MIN_UNDISTORTED_SHARE:
                    return view
                break

        raise InputError(
            f"undistorted frames would show less than {_MIN_UNDISTORTED_SHARE:.0%} of the video; "
            "check its intrinsics and distortion"
        )

    def widened(self) -> "SourceMap":
        """Returns the mapping to a view of the whole crop, whatever its aspect ratio.

        An undistorted frame has curved edges, so its view is the rectangle inside them, up to `MAX_FOV_DEG`.
        """
        left, top, right, bottom = self.crop
        if self.intrinsics is None or self.distortion_model is None:
            return replace(self, window=(left, top, right - left, bottom - top))

        # Undistort the outermost pixels. Those that a pinhole cannot see become NaN, which `fmax` and `fmin` ignore.
        focal, center = np.reshape(self.intrinsics, (2, 2))
        uv = _GRID * (right - left - 1, bottom - top - 1) + (left + 0.5, top + 0.5)
        edges = np.stack((uv[:, 0], uv[0], uv[:, -1], uv[-1]))
        xy = distortions.undistort((edges - center) / focal, self.distortion_model, self.distortion)
        limit = math.tan(math.radians(MAX_FOV_DEG / 2))
        start = np.fmax.reduce((xy[0, :, 0], xy[1, :, 1]), axis=1, initial=-limit)
        end = np.fmin.reduce((xy[2, :, 0], xy[3, :, 1]), axis=1, initial=limit)
        widest = np.concatenate((start * focal + center, (end - start) * focal))

        # A strong distortion may fold back inside that rectangle, which then shrinks toward the present window.
        views = (replace(self, window=tuple(window)) for window in np.linspace(widest, self.window, 100).tolist())
        return max(self, next(filter(SourceMap._is_filled, views), self), key=lambda view: view.shown_share)

    def reframed(self, region: Window, size: Size) -> "SourceMap":
        """Returns the mapping to a region of a clip frame of `size`. The region may reach beyond that frame."""
        window = np.divide(region, np.tile(size[::-1], 2)) * np.tile(self.window[2:], 2) + (*self.window[:2], 0, 0)
        return replace(self, window=tuple(window.tolist()))

    def locate(self, window: Window, size: Size) -> Window:
        """Converts a window of the source to pixels of a clip frame of `size`. This is the inverse of `reframed`."""
        region = np.subtract(window, (*self.window[:2], 0, 0)) / np.tile(self.window[2:], 2) * np.tile(size[::-1], 2)
        return tuple(region.tolist())

    def to_source(self, uv: Float64[np.ndarray, "*batch 2"], size: Size) -> Float64[np.ndarray, "*batch 2"]:
        """Converts pixel coordinates in a clip frame of `size` to pixel coordinates in the source video."""
        uv = uv / size[::-1] * self.window[2:] + self.window[:2]
        if self.intrinsics is None or self.distortion_model is None:
            return uv
        focal = self.intrinsics[:2]
        center = self.intrinsics[2:]
        return distortions.distort((uv - center) / focal, self.distortion_model, self.distortion) * focal + center

    def from_source(self, uv: Float64[np.ndarray, "*batch 2"], size: Size) -> Float64[np.ndarray, "*batch 2"]:
        """Converts pixel coordinates in the source video to pixel coordinates in a clip frame of `size`."""
        if self.intrinsics is not None and self.distortion_model is not None:
            focal = self.intrinsics[:2]
            center = self.intrinsics[2:]
            uv = distortions.undistort((uv - center) / focal, self.distortion_model, self.distortion) * focal + center
        return (uv - self.window[:2]) / self.window[2:] * size[::-1]

    def intrinsics_of_fov(self, horizontal_fov_deg: float) -> tuple[float, float, float, float]:
        """Converts a horizontal field of view to the intrinsics (fx, fy, cx, cy) of the undistorted source frame.

        The angle spans only the crop, so black bars do not count.
        """
        left, top, right, bottom = self.crop
        half_width = (right - left) / 2
        if self.is_estimated and self.intrinsics is not None:  # an equidistant fisheye
            angle = min(half_width / self.intrinsics[0], math.radians(89))
            half_width = self.intrinsics[0] * math.tan(angle)
        fx = half_width / math.tan(math.radians(horizontal_fov_deg / 2))
        return fx, fx * self.pixel_aspect, (left + right) / 2, (top + bottom) / 2

    def clip_intrinsics(self, of_source: tuple[float, float, float, float], size: Size) -> Float64[np.ndarray, " 4"]:
        """Converts the source video's intrinsics (fx, fy, cx, cy) to those of a clip frame of `size`."""
        left, top, width, height = self.window
        return (np.array(of_source, np.float64) - (0, 0, left, top)) * np.tile((size[1] / width, size[0] / height), 2)

    def resampler(self, size: Size) -> videos.Fit:
        """Returns a function that crops, resizes and undistorts a source frame into a clip frame of `size`."""
        import cv2

        left, top, right, bottom = self.crop
        # Resizing comes first, because it averages areas and a remap does not.
        width = max(round((right - left) * size[1] / self.window[2]), 1)
        height = max(round((bottom - top) * size[0] / self.window[3]), 1)
        shrinks = width <= right - left and height <= bottom - top

        # Locate each output pixel in the resized crop. If all are shifted by whole pixels, a slice is enough.
        centers = np.stack(np.meshgrid(np.arange(size[1]), np.arange(size[0])), -1) + 0.5
        sample_uv = (self.to_source(centers, size) - (left, top)) * (width / (right - left), height / (bottom - top))
        x, y = np.round(sample_uv[0, 0] - 0.5).astype(int).tolist()
        is_inside = 0 <= x <= width - size[1] and 0 <= y <= height - size[0]
        is_slice = is_inside and np.abs(sample_uv - centers - (x, y)).max() < 1e-6
        map_x, map_y = (np.ascontiguousarray(sample_uv[..., axis] - 0.5, np.float32) for axis in (0, 1))

        def resample(rgb: np.ndarray) -> np.ndarray:
            rgb = rgb[top:bottom, left:right]
            if (height, width) != rgb.shape[:2]:
                rgb = cv2.resize(rgb, (width, height), interpolation=cv2.INTER_AREA if shrinks else cv2.INTER_CUBIC)
            if is_slice:
                return np.ascontiguousarray(rgb[y : y + size[0], x : x + size[1]])
            return cv2.remap(rgb, map_x, map_y, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE)

        return resample

    @property
    def given_intrinsics(self) -> tuple[float, float, float, float] | None:
        return None if self.is_estimated else self.intrinsics

    @property
    def shown_size(self) -> tuple[int, float]:
        """Height and width of the crop with square pixels."""
        return self.crop[3] - self.crop[1], (self.crop[2] - self.crop[0]) * self.pixel_aspect

    @property
    def full_size(self) -> Size:
        """The size at which the clip's frames have the resolution of the source."""
        return round(self.window[3]), round(self.window[2] * self.pixel_aspect)

    @property
    def shown_share(self) -> float:
        """The share of the crop's area that the clip shows."""
        left, top, right, bottom = self.crop
        return float(_measure_cells(self.to_source(_GRID, (1, 1))).sum()) / ((right - left) * (bottom - top))

    def _is_filled(self) -> bool:
        """Returns whether the view lies inside the crop, and shows no part of it twice."""
        uv = self.to_source(_GRID, (1, 1))
        return bool(((uv >= self.crop[:2]) & (uv <= self.crop[2:])).all() and (_measure_cells(uv) > 0).all())


def _measure_cells(uv: Float64[np.ndarray, "H W 2"]) -> np.ndarray:
    """Returns the area of each cell of a distorted grid. It is negative where the distortion folds back."""
    across = np.diff(uv, axis=1)[:-1]
    down = np.diff(uv, axis=0)[:, :-1]
    return across[..., 0] * down[..., 1] - across[..., 1] * down[..., 0]


@runtime_checkable
class CutFromVideo(Protocol):
    """The attributes of a clip that are needed to read its frames again from the source video."""

    @property
    def id(self) -> str: ...
    @property
    def source(self) -> str: ...
    @property
    def frames(self) -> np.ndarray: ...
    @property
    def shape(self) -> tuple[int, int, int]: ...
    @property
    def source_map(self) -> SourceMap | None: ...


def find_map(clip: CutFromVideo, probe: Callable[[str], videos.Video]) -> SourceMap:
    """Returns where a clip lies in its source video. Raises InputError if it has no map and no readable video."""
    if clip.source_map is not None:
        return clip.source_map
    if videos.is_frame_folder(clip.source):
        raise InputError(
            f"{clip.source}: is a scene of a dataset, but the original frames can be read again only from a video"
        )
    video = probe(clip.source)  # earlier releases stored no map, and cropped only at the center
    return SourceMap.centered((video.height, video.width), clip.shape[1:], pixel_aspect=video.pixel_aspect)


def load_frames(
    clip: CutFromVideo, size: Size | None = None, *, probe: Callable[[str], videos.Video] = videos.probe
) -> UInt8[np.ndarray, "T H W 3"]:
    """Reads a clip's frames again from its source video, at `size` (height, width) or else at full resolution.

    The frames are cropped and undistorted exactly like `clip.rgb`, so labels only need resizing, and intrinsics only
    need scaling. Raises InputError if the source is gone, is a scene of a dataset, or has another frame size or timing
    than before. Its pixels are not compared.
    """
    probe = functools.cache(probe)
    mapping = find_map(clip, probe)
    video = probe(clip.source)

    # The timestamp of the clip's first frame shows whether the frame numbers still mean the same frames.
    first = int(clip.frames[0]) if mapping.first_frame is None else mapping.first_frame
    has_times = mapping.first_pts is not None and not video.is_folder  # earlier releases gave all folders even times
    if has_times and video.pts[first : first + 1].tolist() != [mapping.first_pts]:
        video = videos.scan(video, lambda _: None)  # the decoder may show fewer frames than the packets announce
        if first >= video.num_frames and video.unused:
            raise InputError(f"{clip.source}: clip {clip.id} lies in a part that cannot be read ({video.unused})")
        if video.pts[first : first + 1].tolist() != [mapping.first_pts]:
            video = video.without_lost()  # earlier releases did not count damaged frames
        if video.pts[first : first + 1].tolist() != [mapping.first_pts]:
            raise InputError(
                f"{clip.source}: this video has changed since clip {clip.id} was cut from it. Restore the original "
                "file."
            )

    video = replace(video, height=mapping.source_size[0], width=mapping.source_size[1])
    return videos.read(video, clip.frames, mapping.resampler(size or mapping.full_size))
