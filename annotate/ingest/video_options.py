"""Applies the options that a list of videos gives for one video, such as its time range and its camera."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.geometry.distortion import Model, distort
from ...shared.source_map import Size, SourceMap
from ...shared.video import Video
from .sampling import ROUNDING_SECONDS, Frames

ID_DIGITS = 32
"""The number of hex digits in the ID of a clip or video, without the suffix for a time range (see `range_tag`)."""
_RATE_TOLERANCE = 0.02
"""Frame rates that differ by at most this share are the same, because timestamps may be rounded to milliseconds."""


def range_tag(start: float, end: float | None) -> str:
    """Hashes a video's time range into a short suffix for IDs and keys. Returns "" for a whole video."""
    return digest([float(start), end], size=4) if start or end is not None else ""


def frame_range_tag(start_frame: int, end_frame: int | None) -> str:
    """Returns the counterpart of `range_tag` for a range that is given in frames."""
    return digest(["frames", start_frame, end_frame], size=4)


def tag_of(clip_id: str) -> str:
    """Returns the suffix of a clip ID that identifies the requested time range of its video (see `range_tag`)."""
    return clip_id[ID_DIGITS:]


def frames_between(video: Video, start: float, end: float | None) -> range:
    """Returns the frames from `start` until before `end`, in seconds since the first frame.

    Raises InputError if there is none. Its message gives the times as a player shows them.
    """
    times = np.array((start, np.inf if end is None else end)) - ROUNDING_SECONDS
    frames = range(*np.searchsorted(video.seconds, times).tolist())
    if not frames:
        delay = video.start_seconds
        range_text = f"from {start + delay:g} s" + ("" if end is None else f" to {end + delay:g} s")
        length = f"{video.duration:.2f} s" + (f", which begin at {delay:g} s" if delay else "")
        raise InputError(
            f"{video.uri}: has no frame {range_text}, expected start and end in seconds within its {length}"
        )
    return frames


def from_player_clock(video: Video, start: float, end: float | None) -> tuple[float, float | None]:
    """Converts a time range in a player to seconds since the first frame. Raises InputError if it has no frame."""
    start -= video.start_seconds
    end = None if end is None else end - video.start_seconds
    frames_between(video, start, end)
    return max(start, 0.0), end


def has_rate(video: Video, fps: float) -> bool:
    """Tells whether `fps` is the video's frame rate, perhaps rounded or without its decimals.

    If the rate varies, as in a phone's videos, both the mean and the usual rate count.
    """
    steps = np.diff(video.seconds)
    rates = (video.fps, round(1 / float(np.median(steps)), 3)) if len(steps) else (video.fps,)
    return any(math.isclose(fps, rate, rel_tol=_RATE_TOLERANCE) or fps in (int(rate), round(rate)) for rate in rates)


def narrow_to_labels(video: Video, wanted: range, labeled_frames: Frames) -> range:
    """Narrows a frame range so that it begins and ends with a labeled frame. Raises InputError if it contains none."""
    inside = labeled_frames[(labeled_frames >= wanted.start) & (labeled_frames < wanted.stop)]
    if not len(inside):
        raise InputError(
            f"{video.uri}: none of its frames {wanted[0]} to {wanted[-1]} has imported labels. "
            "Check the video's time range, and the columns `poses_start` and `poses_step`."
        )
    return range(int(inside[0]), int(inside[-1]) + 1)


def frames_to_seconds(
    video: Video, start_frame: int, end_frame: int | None, fps: float | None = None
) -> tuple[float, float | None]:
    """Converts a frame range to a time range. Raises InputError if it starts after the last frame.

    `fps` is the rate at which the frames were counted, if it is known. It may differ from that of the video.
    """
    if fps and not has_rate(video, fps):
        start, end = start_frame / fps, None if end_frame is None else end_frame / fps
        frames_between(video, start, end)
        return start, end

    if start_frame >= video.num_frames:
        raise InputError(
            f"{video.uri}: has no frame {start_frame}, expected a range within its {video.num_frames} frames. "
            "If the video is already cut to that range, remove the range from the list."
        )
    start = float(video.seconds[start_frame])
    if end_frame is None:
        return start, None

    last_frame = min(end_frame, video.num_frames - 1)
    seconds_after_last_frame = (end_frame - last_frame) / video.fps
    return start, float(video.seconds[last_frame] + seconds_after_last_frame)


@dataclass(frozen=True, kw_only=True)
class KnownCamera:
    """The intrinsics and lens distortion that were supplied with a video, in pixels of its upright frames."""

    fov: float | None = None
    """The horizontal field of view in degrees. It is used if `fx` is not given."""
    fx: float | None = None
    fy: float | None = None
    cx: float | None = None
    cy: float | None = None
    default_center: tuple[float, float] | None = None
    """The principal point of a label file, which stands in for a missing `cx` or `cy`."""
    model: Model | None = None
    """The distortion model; None for a pinhole."""
    distortion: tuple[float, ...] = ()

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> "KnownCamera":
        """Builds the camera from values as JSON holds them."""
        fields: dict[str, Any] = {**values, "distortion": tuple(values.get("distortion", ()))}
        return cls(**fields)

    def apply_to(self, mapping: SourceMap, size: Size) -> SourceMap:
        """Adds a supplied camera calibration to `mapping`, which says how a video's frames are cropped and resized.

        With a distortion model, the new mapping also undistorts the frames. `size` is the output size. Raises
        InputError if the calibration does not fit the video.
        """
        left, top, right, bottom = mapping.crop
        fx = self.fx or self._fov_to_focal_length(mapping)
        default_cx, default_cy = self.default_center or ((left + right) / 2, (top + bottom) / 2)
        cx = default_cx if self.cx is None else self.cx
        cy = default_cy if self.cy is None else self.cy
        is_stated = self.cx is not None or self.cy is not None
        if is_stated and not (0.2 < (cx - left) / (right - left) < 0.8 and 0.2 < (cy - top) / (bottom - top) < 0.8):
            middle = f"({(left + right) / 2:g}, {(top + bottom) / 2:g})"
            raise InputError(
                f"cx, cy is ({cx:g}, {cy:g}), expected the principal point in pixels of the stored video, near its "
                f"center at {middle}"
            )

        mapping = replace(mapping, intrinsics=(fx, self.fy or fx * mapping.pixel_aspect, cx, cy))
        return mapping if self.model is None else mapping.undistorted(self.model, self.distortion, size)

    def _fov_to_focal_length(self, mapping: SourceMap) -> float:
        """Converts the horizontal field of view to a focal length in pixels, taking lens distortion into account."""
        assert self.fov is not None
        half_width = (mapping.crop[2] - mapping.crop[0]) / 2
        angle = np.radians(self.fov / 2)
        if self.model == "fisheye":  # also beyond 180°, where no pinhole coordinate exists
            powers = angle ** (3 + 2 * np.arange(len(self.distortion)))
            return half_width / float(angle + powers @ np.array(self.distortion))
        if self.model is None:
            return mapping.intrinsics_of_fov(self.fov)[0]
        return half_width / float(distort(np.array((np.tan(angle), 0.0)), self.model, self.distortion)[0])
