"""Decodes a video to thumbnails for screening, and finds out which of its frames can be read exactly."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
from jaxtyping import UInt8

from ..errors import InputError
from .metadata import Video, even_times
from .reading import add_damage_advice, count_frames, count_located, number_frames, read_images

if TYPE_CHECKING:
    import av

SCAN_PIXELS = 640 * 360
"""The approximate number of pixels to which `scan` shrinks large frames."""


@dataclass(frozen=True, eq=False)
class Thumbnail:
    """A small, upright version of one video frame with its number and time, used to screen a video before cutting."""

    number: int
    seconds: float
    size: tuple[int, int]
    """Height and width of the frame."""
    is_first: bool
    """Whether a continuous run of frames begins here: at the start, after a change of size, or after damage."""
    luma: UInt8[np.ndarray, "h w"]
    """The luma image, shrunk to about `SCAN_PIXELS` if the frame is clearly larger. 16 is black, and 235 is white."""
    bgr: UInt8[np.ndarray, "h2 w2 3"]
    """Colors at half the size of `luma`, in OpenCV's order of channels."""
    luminance: float
    """Mean of 0.2126 R + 0.7152 G + 0.0722 B, 0 to 255."""
    as_announced: bool = True
    """Whether the decoder has so far returned exactly the frames that the file's packets announce."""


def scan(video: Video, show: Callable[[Thumbnail], Any]) -> Video:
    """Decodes a whole video, calls `show` with a thumbnail of every frame, and returns the corrected metadata.

    In the result, `lost` lists the damaged frames, and `unused` describes the loss in words. `sequential` is set if the
    decoded timestamps cannot verify a seek. Raises InputError if no frame can be decoded.
    """
    from . import colors

    shrink = colors.ThumbnailMaker(SCAN_PIXELS, video.rotation, video.is_mirrored)
    timestamps: list[int | None] = []
    lost: list[int] = []
    damaged: set[int] = set()
    size = None
    has_plain_colors = True
    as_announced = True

    numbered = number_frames(video, rough=True, on_damage=lambda: damaged.add(len(timestamps) - len(lost)))
    for number, frame in numbered:
        size_before = size
        size = _upright_size(video, frame)
        is_first = size != size_before or len(timestamps) - len(lost) in damaged

        # Frames that are lost to damage keep their numbers and timestamps.
        skipped = range(len(timestamps), number)
        if skipped:
            lost += skipped
            timestamps += video.pts[video.pts < frame.pts][-len(skipped) :].tolist()
        timestamps.append(frame.pts)

        expected_pts = None
        if not video.sequential:
            expected_pts = video.pts[number] if number < video.num_frames else -1
        as_announced = as_announced and not lost and expected_pts in (None, frame.pts)
        seconds = _seconds(video, number, frame.pts)
        show(Thumbnail(number, seconds, size, is_first, *shrink(frame), as_announced))
        has_plain_colors = has_plain_colors and colors.is_plain(frame)

    if video.first_unlocated is not None and not timestamps:
        raise InputError(add_damage_advice(video, f"{video.uri}: is damaged at its start"))
    if not timestamps:
        raise InputError(f"{video.uri}: not one frame can be decoded. The file is damaged, or is not a video.")
    scanned = replace(_with_times(video, timestamps), lost=tuple(lost), num_leading=0)
    if video.first_unlocated is not None:
        scanned = replace(scanned, first_unlocated=scanned.num_frames)
    begins_late = not video.sequential and bool(timestamps[0] != video.pts[0])
    unused = _describe_loss(scanned, begins_late, damaged)
    return replace(scanned, unused=unused, decoder=video.decoder if has_plain_colors else "pyav")


def scan_range(video: Video, wanted: range, show: Callable[[Thumbnail], Any]) -> Video:
    """Decodes a range of a video's frames, calls `show` with a thumbnail of each, and returns the updated metadata.

    It seeks to the range if it can, and otherwise decodes from the start. Frames keep their numbers even if some are
    lost to damage, and the result's `unused` describes that loss. Raises InputError if all are lost.
    """
    from . import colors, decoding

    shrink = colors.ThumbnailMaker(SCAN_PIXELS, video.rotation, video.is_mirrored)
    seconds = video.seconds
    located = range(wanted.start, min(wanted.stop, count_located(video)))
    may_seek = video.is_seekable and not video.ends_at_damage  # a seek would not notice damage before the range
    last = wanted.start - 1
    size = None
    num_shown = 0
    has_plain_colors = True

    def take(number: int, frame: "av.VideoFrame") -> None:
        nonlocal last, size, num_shown, has_plain_colors
        if last < number < located.stop:  # a repeated attempt to decode the range sends some frames again
            size_before = size
            size = _upright_size(video, frame)
            is_first = size != size_before or number != last + 1
            show(Thumbnail(number, float(seconds[number]), size, is_first, *shrink(frame)))
            last = number
            num_shown += 1
            has_plain_colors = has_plain_colors and colors.is_plain(frame)

    if video.is_folder:
        for number, frame in read_images(video, wanted):
            take(number, frame)
    elif located and not (may_seek and decoding.decode_window(video.uri, video.pts, located, take)):
        for count, frame in count_frames(video):
            number = int(np.searchsorted(video.pts, frame.pts or 0)) if video.is_seekable else count
            if number >= located.stop:
                break
            take(number, frame)

    if not num_shown:
        problem = f"{video.uri}: none of frames {wanted[0]} to {wanted[-1]} can be decoded"
        raise InputError(add_damage_advice(video, problem))
    lost = f"{(len(wanted) - num_shown) / video.fps:.2f} s: damaged between frames {wanted[0]} and {wanted[-1]}"
    unused = add_damage_advice(video, lost) if num_shown < len(wanted) else ""
    return replace(video, unused=unused, decoder=video.decoder if has_plain_colors else "pyav")


def sample_thumbnails(video: Video, within: range, count: int) -> Iterator[UInt8[np.ndarray, "h w"]]:
    """Yields gray thumbnails of up to `count` frames that are spread over a frame range.

    For speed, only keyframes of a video file are decoded. A file that is not seekable gives no thumbnails.
    """
    from . import colors, decoding

    numbers = np.linspace(within.start, within.stop - 1, count + 1).astype(int)[1:]
    if video.is_folder:
        frames = (frame for _, frame in read_images(video, numbers.tolist()))
    elif count and not video.sequential:
        frames = decoding.decode_keyframes(video.uri, int(video.pts[within.start]), video.pts[numbers].tolist())
    else:
        return
    shrink = colors.ThumbnailMaker(SCAN_PIXELS, video.rotation, video.is_mirrored)
    yield from (shrink(frame)[0] for frame in frames)


def _upright_size(video: Video, frame: "av.VideoFrame") -> tuple[int, int]:
    return (frame.width, frame.height) if video.rotation % 180 else (frame.height, frame.width)


def _with_times(video: Video, timestamps: list[int | None]) -> Video:
    """Updates a video's metadata with the frame count and the timestamps that were found by decoding it.

    Seeking needs reliable timestamps. If they are missing, unordered or differ from the container's, the video is
    marked as `sequential`, to be read without seeking. Missing or unordered ones are replaced by evenly spaced times.
    """
    pts = np.array([-1 if timestamp is None else timestamp for timestamp in timestamps], np.int64)
    if video.sequential or None in timestamps or (np.diff(pts) <= 0).any():
        pts, time_base = even_times(video.fps, len(timestamps))
        return replace(video, num_frames=len(timestamps), pts=pts, time_base=time_base, sequential=True)
    return replace(video, num_frames=len(timestamps), pts=pts, sequential=not np.isin(pts, video.pts).all())


def _seconds(video: Video, number: int, pts: int | None) -> float:
    if video.sequential or pts is None:
        return number / video.fps
    return (pts - int(video.pts[0])) * float(video.time_base)


def _describe_loss(video: Video, begins_late: bool, damaged: set[int]) -> str:
    """Describes how much of a video cannot be decoded and why, as in "10.25 of 13.00 s: damaged at frame 33".

    Returns "" if the loss is within rounding. `damaged` holds the count of decoded frames before each damaged spot, and
    `begins_late` says that the file's first frames could not be decoded.
    """
    first_damaged = video.lost[0] if video.lost else min(damaged - {0}, default=None)
    video = video.without_lost()
    seconds = video.seconds
    step = 1 / video.fps
    gaps = [float(seconds[number] - seconds[number - 1]) - step for number in damaged if 0 < number < video.num_frames]
    lost_seconds = video.stated_seconds - video.duration + sum(max(gap, 0) for gap in gaps)
    if lost_seconds <= video.rounding_seconds:
        return ""

    if first_damaged is not None:
        reason = add_damage_advice(video, f"damaged at frame {first_damaged}")
    else:
        reason = "begins between two key frames" if begins_late else f"breaks off after frame {video.num_frames - 1}"
    return f"{lost_seconds:.2f} of {video.stated_seconds:.2f} s: {reason}"
