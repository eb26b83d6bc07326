"""Reads frames of a video by number: exactly those frames, or an InputError."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from jaxtyping import Int64, UInt8

from .. import files
from ..errors import InputError
from . import frame_folder, npz_frames
from .metadata import Video

if TYPE_CHECKING:
    import av

Fit = Callable[[np.ndarray], np.ndarray]
"""Resizes each frame as soon as it is decoded, so that memory never holds a whole window at full resolution."""


def frames(video: Video) -> Iterator[tuple[int, UInt8[np.ndarray, "H W 3"]]]:
    """Yields (frame number, RGB image) for every undamaged frame of a video. The size may change mid-stream."""
    from . import colors

    numbered_frames = count_frames(video) if video.lost else number_frames(video)
    for number, frame in numbered_frames:
        yield number, colors.to_upright_rgb(frame, video.rotation, video.is_mirrored)


def read(video: Video, wanted: Int64[np.ndarray, " N"], fit: Fit | None = None) -> UInt8[np.ndarray, "N H W 3"]:
    """Reads the frames with the `wanted` numbers as RGB, with the same pixels as if the whole file were decoded.

    `fit` resizes each frame as soon as it is decoded. Raises InputError if a frame does not exist, is damaged or cannot
    be located reliably. A frame of another size is an error too.
    """
    if len(wanted) == 0 or wanted.min() < 0 or wanted.max() >= video.num_frames:
        asked = f"{wanted.min()} to {wanted.max()}" if len(wanted) else "none"
        raise InputError(
            f"{video.uri}: asked for frames {asked}, but the video has only the frames 0 to {video.num_frames - 1}"
        )
    lost = np.intersect1d(wanted, video.lost)
    if len(lost):
        raise InputError(f"{video.uri}: frame {lost[0]} is damaged")
    if wanted.max() >= count_located(video):
        raise InputError(add_damage_advice(video, f"{video.uri}: is damaged at frame {video.first_unlocated}"))

    from . import colors, decoding

    if video.decoder == "decord":
        from . import decord_reader

        if (decoded := decord_reader.read(video, wanted, fit)) is not None:
            return decoded

    images: dict[int, np.ndarray] = {}
    needed = set(wanted.tolist())

    def take(number: int, frame: "av.VideoFrame") -> None:
        if number in needed:
            rgb = colors.to_upright_rgb(frame, video.rotation, video.is_mirrored)
            if rgb.shape[:2] != (video.height, video.width):
                size = f"{rgb.shape[1]} x {rgb.shape[0]}"
                raise InputError(f"{video.uri}: frame {number} is {size}, expected {video.width} x {video.height}")
            images[number] = fit(rgb) if fit else rgb

    if video.is_folder:
        for number, frame in read_images(video, sorted(needed)):
            take(number, frame)
    elif not video.is_seekable or not decoding.decode_window(video.uri, video.pts, sorted(needed), take):
        _decode_up_to(video, min(needed), max(needed), take)
    return np.stack([images[number] for number in wanted.tolist()])


def number_frames(
    video: Video, *, rough: bool = False, on_damage: Callable[[], Any] = lambda: None
) -> "Iterator[tuple[int, av.VideoFrame]]":
    """Decodes a whole video, and yields (frame number, frame).

    Frames that are lost to damage leave a gap in the numbers. If the timestamps cannot say how many are lost, the video
    ends there. `on_damage` is called at damaged data, and `rough` decodes faster at a quality that is enough for
    thumbnails.
    """
    follows_damage = False

    def note_damage() -> None:
        nonlocal follows_damage
        follows_damage = True
        on_damage()

    number = 0
    expected = video.num_leading
    for frame in _decode_all(video, rough=rough, on_damage=note_damage, resumes=not video.ends_at_damage):
        position = expected if video.sequential or frame.pts is None else int(np.searchsorted(video.pts, frame.pts))
        if follows_damage:
            number += max(position - expected, 0)
        if video.first_unlocated is not None and video.num_leading + number >= video.first_unlocated:
            on_damage()
            return
        yield number, frame
        number += 1
        expected = position + 1
        follows_damage = False


def count_frames(video: Video) -> "Iterator[tuple[int, av.VideoFrame]]":
    """Decodes a video from its start, and yields (frame number, frame) without looking at the frames' timestamps."""
    first = video.num_leading if video.has_decoding_times else 0
    return zip(_undamaged_numbers(video, first), _decode_all(video, resumes=not video.ends_at_damage))


def count_located(video: Video) -> int:
    """Returns the number of frames before the place at which the file has lost an unknown number of them, or of all."""
    return video.num_frames if video.first_unlocated is None else video.first_unlocated


def add_damage_advice(video: Video, problem: str) -> str:
    """Adds the remedy to a message about missing frames, if the video cannot be decoded beyond its first damage."""
    if not video.ends_at_damage and video.first_unlocated is None:
        return problem
    return f"{problem}; this file's timestamps cannot identify frames after damage, so encode the video again"


def read_images(video: Video, numbers: Sequence[int]) -> "Iterator[tuple[int, av.VideoFrame]]":
    """Reads the given frames of an image folder or an npz file, and yields (frame number, PyAV frame)."""
    import av

    if npz_frames.is_npz(video.uri) and not files.is_folder(video.uri):
        images = npz_frames.read(video.uri, numbers)
    else:
        images = (frame_folder.read(video.uri, video.identity, number) for number in numbers)
    for number, rgb in zip(numbers, images, strict=True):
        frame = av.VideoFrame.from_ndarray(rgb, format="rgb24")
        frame.pts = int(video.pts[number])
        yield number, frame


def _decode_all(video: Video, **options: Any) -> "Iterator[av.VideoFrame]":
    from . import decoding

    if video.is_folder:
        return (frame for _, frame in read_images(video, range(video.num_frames)))
    return decoding.decode_all(video.uri, **options)


def _undamaged_numbers(video: Video, first: int = 0) -> Iterator[int]:
    """Counts the frames from `first` on, skipping the frames that a scan has found to be damaged."""
    return itertools.filterfalse(set(video.lost).__contains__, range(first, count_located(video)))


def _decode_up_to(video: Video, first: int, last: int, take: Callable[[int, Any], None]) -> None:
    """Decodes a video from its start to the frame `last` without seeking, and calls `take(number, frame)` for each.

    Raises InputError if a frame from `first` to `last` cannot be decoded, or has an unexpected timestamp.
    """
    if video.has_decoding_times and first < video.num_leading:
        raise InputError(f"{video.uri}: frame {first} cannot be decoded, because it comes before the first keyframe")

    for number, frame in count_frames(video):
        if video.is_seekable and number >= first and frame.pts != video.pts[number]:
            raise InputError(
                f"{video.uri}: frame {number} is decoded out of order, so frames cannot be read reliably. Encode the "
                "video again."
            )
        take(number, frame)
        if number == last:
            return
    raise InputError(add_damage_advice(video, f"{video.uri}: ends before frame {last}"))
