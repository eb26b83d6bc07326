"""Reads frames of a video by number: exactly those frames, or an InputError.

A video is a file or a folder of numbered images. `probe` returns its metadata, `frames` decodes all of it once, and `read`
returns any frames by number. `scan` decodes all of it to thumbnails for screening, and also checks whether single windows
of the file can be read exactly. Functions import `decoding` late: recipes need `Decoder`, but not PyAV.
"""

import hashlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from jaxtyping import Float64, Int64, UInt8

from .. import files
from ..errors import InputError
from ..files import addresses
from ..process import heartbeat
from . import frame_folder

if TYPE_CHECKING:
    import av


Decoder = Literal["pyav", "decord"]
"""The library that decodes. pyav verifies frames by their presentation time; decord is refused where it is not exact."""

Fit = Callable[[np.ndarray], np.ndarray]
"""Resizes each frame as soon as it is decoded, so that memory never holds a whole window at full resolution."""

SUFFIXES = (
    *(".mp4", ".m4v", ".mov", ".mkv", ".webm", ".avi", ".mpg", ".mpeg", ".ts", ".mts", ".m2ts"),
    *(".3gp", ".flv", ".wmv", ".ogv", ".mxf"),
)
FOLDER_FPS = 24.0
"""The default frame rate of a folder of frames."""
SCAN_PIXELS = 640 * 360
"""The maximum size of the thumbnails from `scan`."""
_TICKS_PER_FRAME, _MAX_GAP_FRAMES = 1000, 1_000_000
"""The resolution of `pts` in a folder with uneven frame numbers; and the longest gap, which keeps `pts` within 64 bits."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Video:
    """A video without its pixels. Height and width are those after the rotation that the file states."""

    uri: str
    fps: float
    """The mean frame rate; for the time of each frame see `seconds`."""
    height: int
    width: int
    num_frames: int
    identity: str
    """Hash of the URI and of the packets' times and sizes. It changes if the file is replaced by another video."""
    licence: str = ""
    caption: str = ""
    sequential: bool = False
    """Whether frames must be counted from the start of the file, because windows cannot be verified."""
    unused: str = ""
    """How much of the file gives no frames and why, such as "10.25 of 13.00 s: damaged at frame 33"; "" if all was read."""
    stated_seconds: float = 0.0
    """The duration that the file states, or that of its packets if it is longer."""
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
    """Whether the video is a folder of numbered images."""
    num_leading: int = 0
    """The number of frames before the first key frame. No decoder shows them, so `scan` takes them out."""
    lost: Sequence[int] = ()
    """The frames that `scan` found lost to damage, in order. They keep their numbers and times, but cannot be read."""
    time_base: Fraction = Fraction(1, 1_000_000)
    pts: Int64[np.ndarray, " N"]
    """Presentation time of every frame, in `time_base`."""

    @property
    def seconds(self) -> Float64[np.ndarray, " N"]:
        """When each frame is shown; the first at 0."""
        return (self.pts - self.pts[:1]) * float(self.time_base)

    @property
    def duration(self) -> float:
        """Seconds from the first frame to the end of the last."""
        return float(self.seconds[-1]) + 1 / self.fps

    @property
    def rounding_seconds(self) -> float:
        """By how much a stated duration may differ from that of the frames without any of them being lost."""
        return max(2 / self.fps, 0.1)

    def without_lost(self) -> "Video":
        """The video with only the frames that can be read, numbered anew, as the releases up to 30c196c counted them."""
        count = self.num_frames - len(self.lost)
        pts = self.pts[:count] if self.sequential else np.delete(self.pts, list(self.lost))
        return replace(self, num_frames=count, pts=pts, lost=())


@dataclass(frozen=True, eq=False)
class Thumbnail:
    """An upright thumbnail of one frame."""

    number: int
    seconds: float
    size: tuple[int, int]
    """Height and width of the frame."""
    is_first: bool
    """Whether continuity with the previous frame is broken, because the size changes here or frames are lost to damage."""
    luma: UInt8[np.ndarray, "h w"]
    """Luma with at most as many pixels as 640 x 360, never enlarged; 16 is black, 235 white."""
    bgr: UInt8[np.ndarray, "h2 w2 3"]
    """Colors at half the size of `luma`, in OpenCV's order of channels."""
    luminance: float
    """Mean of 0.2126 R + 0.7152 G + 0.0722 B, 0 to 255."""
    as_announced: bool = True
    """Whether the decoder has so far returned exactly the frames that the file's packets announce."""


def is_frame_folder(uri: str) -> bool:
    """Whether `probe` treats the URI as a folder of frames."""
    return not uri.lower().endswith(SUFFIXES) and files.is_folder(uri)


def probe(
    uri: str,
    *,
    licence: str = "",
    caption: str = "",
    decoder: Decoder = "pyav",
    known_as: str | None = None,
    folder_fps: float = FOLDER_FPS,
) -> Video:
    """Reads every packet of a file and decodes its first frame.

    `known_as` is the URI that a video had before it was moved; it keeps its identity.
    Raises InputError, one sentence, if the file is missing, is not a video, or has no frame.
    """
    from . import decoding

    uri = addresses.remember(uri)
    if is_frame_folder(uri):
        video = _probe_folder(uri, known_as or uri, folder_fps)
    else:
        video = decoding.inspect(uri, known_as or uri, decoder)
    return replace(video, licence=licence, caption=caption)


def hash_content(uri: str) -> str:
    """The SHA-256 of a video's file, or of the frames of a folder one after the other. A copy has the same hash."""
    is_folder = is_frame_folder(uri)
    digest = hashlib.sha256()
    for part in [files.join(uri, name) for name in frame_folder.list_frames(uri)] if is_folder else [uri]:
        with files.explain_errors(part, "read"), files.open_input(part) as file:
            while block := file.read(files.READ_AHEAD_BYTES):
                digest.update(block)
                heartbeat.move_on()
    return digest.hexdigest()


def _probe_folder(uri: str, known_as: str, fps: float) -> Video:
    sizes = frame_folder.list_frames(uri)
    identity = hashlib.blake2b(f"{known_as} {sizes}".encode(), digest_size=16).hexdigest()
    height, width, _ = frame_folder.read(uri, identity, 0).shape
    pts, time_base = even_times(fps, len(sizes))
    if ((steps := frame_folder.steps_between(sizes)) != 1).any():
        ticks = np.rint(steps * _TICKS_PER_FRAME).clip(1, _MAX_GAP_FRAMES * _TICKS_PER_FRAME).astype(np.int64)
        pts = np.append(0, np.cumsum(ticks))
        time_base = time_base / _TICKS_PER_FRAME
    return Video(
        uri=uri,
        fps=fps,
        height=height,
        width=width,
        num_frames=len(sizes),
        identity=identity,
        stated_seconds=float(int(pts[-1]) * time_base) + 1 / fps,
        bits_per_second=8 * sum(sizes.values()) * fps / len(sizes),
        is_folder=True,
        time_base=time_base,
        pts=pts,
    )


def frames(video: Video) -> Iterator[tuple[int, UInt8[np.ndarray, "H W 3"]]]:
    """Number and RGB of every frame that can be decoded exactly, one at a time. The size may change in the middle."""
    from . import colors

    for number, frame in zip(_readable(video), _decode_all(video)) if video.lost else _number_frames(video):
        yield number, colors.upright(frame, video.rotation, video.is_mirrored)


def scan(video: Video, show: Callable[[Thumbnail], Any]) -> Video:
    """Calls `show` with a thumbnail of every frame, and returns the video with its metadata corrected by the scan.

    If the decoder returns exactly the frames that the packets announce, any window can be read. Otherwise the video becomes
    `sequential`. Damaged frames are `lost`, and `unused` says how much that is. Raises InputError if no frame can be decoded.
    """
    from . import colors

    shrink = colors.Shrink(SCAN_PIXELS, video.rotation, video.is_mirrored)
    shown: list[int | None] = []
    lost: list[int] = []
    damaged: set[int] = set()
    size = None
    plain = True
    as_announced = True
    numbered = _number_frames(video, rough=True, on_damage=lambda: damaged.add(len(shown) - len(lost)))
    for number, frame in numbered:
        size_before = size
        size = _upright_size(video, frame)
        is_first = size != size_before or len(shown) - len(lost) in damaged
        if skipped := range(len(shown), number):
            lost += skipped
            shown += video.pts[video.pts < frame.pts][-len(skipped) :].tolist()
        shown.append(frame.pts)
        expected = None if video.sequential else video.pts[number] if number < video.num_frames else -1
        as_announced = as_announced and not lost and expected in (None, frame.pts)
        seconds = _seconds(video, number, frame.pts)
        show(Thumbnail(number, seconds, size, is_first, *shrink(frame), as_announced))
        plain = plain and colors.is_plain(frame)
    if not shown:
        raise InputError(f"{video.uri}: not one frame can be decoded, expected a video")
    seen = replace(_with_times(video, shown), lost=tuple(lost), num_leading=0)
    begins_late = not video.sequential and bool(shown[0] != video.pts[0])
    unused = _describe_loss(seen, begins_late, damaged)
    return replace(seen, unused=unused, decoder=video.decoder if plain else "pyav")


def scan_range(video: Video, wanted: range, show: Callable[[Thumbnail], Any]) -> Video:
    """Like `scan`, for some consecutive frames. If the file is seekable, nothing else is decoded.

    Frames keep the numbers that `probe` gave them, even if some are lost to damage.
    """
    from . import colors, decoding

    shrink = colors.Shrink(SCAN_PIXELS, video.rotation, video.is_mirrored)
    seconds = video.seconds
    last = wanted.start - 1
    size = None
    num_shown = 0
    plain = True

    def take(number: int, frame: "av.VideoFrame") -> None:
        nonlocal last, size, num_shown, plain
        if last < number < wanted.stop:  # an attempt that failed is repeated
            size_before = size
            size = _upright_size(video, frame)
            is_first = size != size_before or number != last + 1
            show(Thumbnail(number, float(seconds[number]), size, is_first, *shrink(frame)))
            last = number
            num_shown = num_shown + 1
            plain = plain and colors.is_plain(frame)

    if video.is_folder:
        for number in wanted:
            take(number, _image(video, number))
    elif video.sequential or not decoding.decode_window(video.uri, video.pts, wanted[0], wanted[-1], take):
        for count, frame in enumerate(decoding.decode_all(video.uri)):
            number = count if video.sequential else int(np.searchsorted(video.pts, frame.pts or 0))
            if number >= wanted.stop:
                break
            take(number, frame)
    if not num_shown:
        raise InputError(f"{video.uri}: none of frames {wanted[0]} to {wanted[-1]} can be decoded")
    lost = f"{(len(wanted) - num_shown) / video.fps:.2f} s: damaged between frames {wanted[0]} and {wanted[-1]}"
    return replace(video, unused=lost if num_shown < len(wanted) else "", decoder=video.decoder if plain else "pyav")


def glimpses(video: Video, within: range, count: int) -> Iterator[UInt8[np.ndarray, "h w"]]:
    """Yields luma thumbnails, as from `scan`, of up to `count` frames spread over a range: those that are cheapest to
    decode."""
    from . import colors, decoding

    numbers = np.linspace(within.start, within.stop - 1, count + 1).astype(int)[1:]
    if video.is_folder:
        found = (_image(video, number) for number in numbers.tolist())
    elif count and not video.sequential:
        found = decoding.decode_keyframes(video.uri, int(video.pts[within.start]), video.pts[numbers].tolist())
    else:
        return
    shrink = colors.Shrink(SCAN_PIXELS, video.rotation, video.is_mirrored)
    yield from (shrink(frame)[0] for frame in found)


def read(video: Video, wanted: Int64[np.ndarray, " N"], fit: Fit | None = None) -> UInt8[np.ndarray, "N H W 3"]:
    """RGB of these frames, with the same pixels as if the whole file were decoded; `fit` resizes each one.

    Raises InputError if a frame does not exist or cannot be read exactly.
    """
    if len(wanted) == 0 or wanted.min() < 0 or wanted.max() >= video.num_frames:
        asked = f"{wanted.min()} to {wanted.max()}" if len(wanted) else "none"
        raise InputError(f"{video.uri}: asked for frames {asked}, expected some of 0 to {video.num_frames - 1}")
    if len(lost := np.intersect1d(wanted, video.lost)):
        raise InputError(f"{video.uri}: frame {lost[0]} is damaged")
    from . import colors, decoding

    if video.decoder == "decord":
        from . import decord_reader

        if video.sequential or not video.plain_seeks:
            why = "not seekable" if video.sequential else "a container without an index or open GOPs"
            raise InputError(f"{video.uri}: {why}, where decord gives wrong frames: use decoder: pyav")
        return decord_reader.read(video.uri, video.seconds, wanted, fit)
    images: dict[int, np.ndarray] = {}
    needed = set(wanted.tolist())

    def take(number: int, frame: "av.VideoFrame") -> None:
        if number in needed:
            rgb = colors.upright(frame, video.rotation, video.is_mirrored)
            if rgb.shape[:2] != (video.height, video.width):
                size = f"{rgb.shape[1]} x {rgb.shape[0]}"
                raise InputError(f"{video.uri}: frame {number} is {size}, expected {video.width} x {video.height}")
            images[number] = fit(rgb) if fit else rgb

    first, last = min(needed), max(needed)
    if video.is_folder:
        for number in sorted(needed):
            take(number, _image(video, number))
    elif video.sequential or not decoding.decode_window(video.uri, video.pts, first, last, take):
        _decode_up_to(video, first, last, take)
    return np.stack([images[number] for number in wanted.tolist()])


def _decode_all(video: Video, **options: Any) -> "Iterator[av.VideoFrame]":
    from . import decoding

    if video.is_folder:
        return (_image(video, number) for number in range(video.num_frames))
    return decoding.decode_all(video.uri, **options)


def _number_frames(
    video: Video, *, rough: bool = False, on_damage: Callable[[], Any] = lambda: None
) -> "Iterator[tuple[int, av.VideoFrame]]":
    """Decodes all frames, each with its number in the video. Frames that are lost to damage count, if the packets have times."""
    follows_damage = False

    def note_damage() -> None:
        nonlocal follows_damage
        follows_damage = True
        on_damage()

    number = 0
    expected = video.num_leading
    for frame in _decode_all(video, rough=rough, on_damage=note_damage):
        position = expected if video.sequential or frame.pts is None else int(np.searchsorted(video.pts, frame.pts))
        if follows_damage:
            number += max(position - expected, 0)
        yield number, frame
        number += 1
        expected = position + 1
        follows_damage = False


def _readable(video: Video) -> Iterator[int]:
    """The numbers of the frames that the decoder returns of a scanned video."""
    return itertools.filterfalse(set(video.lost).__contains__, itertools.count())


def _image(video: Video, number: int) -> "av.VideoFrame":
    """One image of a folder, as a decoder would return it."""
    import av

    frame = av.VideoFrame.from_ndarray(frame_folder.read(video.uri, video.identity, number), format="rgb24")
    frame.pts = int(video.pts[number])
    return frame


def _upright_size(video: Video, frame: "av.VideoFrame") -> tuple[int, int]:
    return (frame.width, frame.height) if video.rotation % 180 else (frame.height, frame.width)


def _decode_up_to(video: Video, first: int, last: int, take: Callable[[int, Any], None]) -> None:
    from . import decoding

    for number, frame in zip(_readable(video), decoding.decode_all(video.uri)):
        if not video.sequential and number >= first and frame.pts != video.pts[number]:
            raise InputError(f"{video.uri}: frame {number} is decoded out of order, expected the order of its packets")
        take(number, frame)
        if number == last:
            return
    raise InputError(f"{video.uri}: ends before frame {last}")


def _with_times(video: Video, shown: list[int | None]) -> Video:
    """Sets the video's frames to those with these presentation times; it becomes `sequential` if they cannot verify a seek."""
    pts = np.array([-1 if p is None else p for p in shown], np.int64)
    if video.sequential or None in shown or (np.diff(pts) <= 0).any():
        pts, time_base = even_times(video.fps, len(shown))
        return replace(video, num_frames=len(shown), pts=pts, time_base=time_base, sequential=True)
    return replace(video, num_frames=len(shown), pts=pts, sequential=not np.isin(pts, video.pts).all())


def even_times(fps: float, count: int) -> tuple[Int64[np.ndarray, " N"], Fraction]:
    """`pts` and `time_base` of frames at a constant rate."""
    time_base = 1 / Fraction(fps).limit_denominator(1_000_000)
    return np.arange(count, dtype=np.int64), time_base


def _seconds(video: Video, number: int, pts: int | None) -> float:
    if video.sequential or pts is None:
        return number / video.fps
    return (pts - int(video.pts[0])) * float(video.time_base)


def _describe_loss(video: Video, begins_late: bool, damaged: set[int]) -> str:
    """Describes how much of the video is lost. `damaged` holds the numbers of frames that were decoded before each damage."""
    first = video.lost[0] if video.lost else min(damaged - {0}, default=None)
    video = video.without_lost()
    seconds = video.seconds
    step = 1 / video.fps
    gaps = [float(seconds[number] - seconds[number - 1]) - step for number in damaged if 0 < number < video.num_frames]
    lost = video.stated_seconds - video.duration + sum(max(gap, 0) for gap in gaps)
    if lost <= video.rounding_seconds:
        return ""
    if first is not None:
        reason = f"damaged at frame {first}"
    else:
        reason = "begins between two key frames" if begins_late else f"breaks off after frame {video.num_frames - 1}"
    return f"{lost:.2f} of {video.stated_seconds:.2f} s: {reason}"
