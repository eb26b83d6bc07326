"""The metadata of a video."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Literal

import numpy as np
from jaxtyping import Float64, Int64

Decoder = Literal["pyav", "decord"]
"""The decoding library. PyAV verifies frames by their timestamps, and replaces decord where that is not exact."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Video:
    """The metadata of a video, including each frame's timestamp. Height and width are those of upright frames."""

    uri: str
    fps: float
    """The mean frame rate; for the time of each frame see `seconds`."""
    height: int
    width: int
    num_frames: int
    identity: str
    """A hash that changes if the video is replaced. For a file, it covers the URI and the packets' times and sizes."""
    licence: str = ""
    caption: str = ""
    sequential: bool = False
    """Whether frames must be counted from the start of the file, because timestamps cannot verify a seek."""
    has_decoding_times: bool = False
    """Whether the file gives its timestamps to the frames in decoding order, as AVI does for H.264 with B-frames.

    The sorted timestamps are right, but a decoded frame may carry that of a neighbor. So frames are counted.
    """
    has_timestamps: bool = True
    """Whether the file gives each frame a timestamp of its own. Otherwise `pts` comes from counting them."""
    first_unlocated: int | None = None
    """The first frame that cannot be read, because the file has lost an unknown number of frames at that place."""
    unused: str = ""
    """How much of the file is unreadable and why, such as "10.25 of 13.00 s: damaged at frame 33", or else ""."""
    stated_seconds: float = 0.0
    """The duration that the file states, or that of its packets if it is longer."""
    start_seconds: float = 0.0
    """The time at which a player shows the first frame. It is above 0 if the sound begins earlier."""
    decoder: Decoder = "pyav"
    pixel_aspect: float = 1.0
    """Width of a pixel over its height: not 1 only for anamorphic files."""
    bits_per_second: float = 0.0
    """The bit rate of the video stream."""
    rotation: int = 0
    """The counter-clockwise rotation in degrees that makes the coded frames upright: 0, 90, 180 or 270."""
    is_mirrored: bool = False
    """Whether the coded frames are mirrored horizontally before they are rotated."""
    plain_seeks: bool = True
    """Whether decoders that do not verify their seeks also find the right frame."""
    is_folder: bool = False
    """Whether the video consists of single images: a folder of numbered images, or the frames in an npz file."""
    num_leading: int = 0
    """The number of frames before the first keyframe. No decoder shows them, so `scan` takes them out."""
    lost: Sequence[int] = ()
    """The frames that `scan` found lost to damage, in order. They keep their numbers and times, but cannot be read."""
    mp4_track: int | None = None
    """The number of the track that is read, from 0, if the file is an MP4 or a MOV."""
    notes: Sequence[str] = ()
    """Warnings for the user about what was assumed or left out, such as further video tracks."""
    time_base: Fraction = Fraction(1, 1_000_000)
    pts: Int64[np.ndarray, " N"]
    """Presentation time of every frame, in `time_base`."""

    @property
    def seconds(self) -> Float64[np.ndarray, " N"]:
        """When each frame is shown; the first at 0."""
        return (self.pts - self.pts[:1]) * float(self.time_base)

    @property
    def is_seekable(self) -> bool:
        """Whether a decoded frame can be identified by its timestamp. Otherwise, frames are counted from the start."""
        return not self.sequential and not self.has_decoding_times

    @property
    def ends_at_damage(self) -> bool:
        """Whether nothing is read after a decoding error, because the timestamps cannot say how many frames it cost."""
        return self.has_decoding_times or not self.has_timestamps

    @property
    def duration(self) -> float:
        """Seconds from the first frame to the end of the last."""
        return float(self.seconds[-1]) + 1 / self.fps

    @property
    def rounding_seconds(self) -> float:
        """By how much a stated duration may differ from that of the frames without any of them being lost."""
        return max(2 / self.fps, 0.1)

    def without_lost(self) -> "Video":
        """Drops the damaged frames and renumbers the others, which is how releases up to 0.2.1253 counted frames."""
        count = self.num_frames - len(self.lost)
        pts = self.pts[:count] if self.sequential else np.delete(self.pts, list(self.lost))
        return replace(self, num_frames=count, pts=pts, lost=())


def even_times(fps: float, count: int) -> tuple[Int64[np.ndarray, " N"], Fraction]:
    """Returns the timestamps and the time base of `count` frames at a constant rate."""
    time_base = 1 / Fraction(fps).limit_denominator(1_000_000)
    return np.arange(count, dtype=np.int64), time_base
