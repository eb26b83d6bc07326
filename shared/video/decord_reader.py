"""Reads frames with decord, for `shared.video.read`.

decord checks neither where a seek ends nor which track it reads. So it is used only where its frames are known to be
those of PyAV, and its timestamps and sizes are compared with those of the packets.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from jaxtyping import Int64, UInt8

from .. import files
from ..errors import InputError
from ..files import buckets
from .metadata import Video

_AT_ONCE = 8
"""The number of frames decoded at once, before they are resized."""
_SAME_SECONDS = 0.002
"""The tolerance for timestamps, which decord gives in single precision."""


def read(
    video: Video, wanted: Int64[np.ndarray, " N"], fit: Callable[[np.ndarray], np.ndarray] | None
) -> UInt8[np.ndarray, "N H W 3"] | None:
    """Decodes the frames with the `wanted` numbers to RGB with decord, and resizes each with `fit` if it is given.

    Returns None if PyAV must read this video. Raises InputError if decord is missing.
    """
    try:
        import decord
    except ImportError:
        raise InputError(
            "cut.decoder=decord requires the package decord (Linux on x86-64 only). Run `pip install decord`, or "
            "set cut.decoder=pyav."
        ) from None
    if not _is_suited(video):
        return None

    frames = []
    try:
        reader = decord.VideoReader(buckets.split(video.uri)[1], ctx=decord.cpu(0), num_threads=1)
        if not _has_same_times(video, reader, wanted):
            return None
        for start in range(0, len(wanted), _AT_ONCE):
            batch = reader.get_batch(wanted[start : start + _AT_ONCE].tolist()).asnumpy()
            if batch.shape[1:3] != (video.height, video.width):
                return None
            frames += [fit(rgb) if fit else rgb for rgb in batch]
    except decord.DECORDError, RuntimeError:  # its FFmpeg lacks newer codecs, such as AV1
        return None
    return np.stack(frames)


def _is_suited(video: Video) -> bool:
    """decord would fetch all of a remote file, and follows the rotation only of an MP4."""
    is_upright = video.rotation == 0 or video.mp4_track is not None
    return files.has_path(video.uri) and is_upright and video.is_seekable and video.plain_seeks


def _has_same_times(video: Video, reader: Any, wanted: Int64[np.ndarray, " N"]) -> bool:
    """Tells whether decord's frame count, and its times for the `wanted` frames, agree with those of the packets."""
    if len(reader) != len(video.seconds):
        return False
    times = reader.get_frame_timestamp(np.append(wanted, 0).tolist())[:, 0].astype(np.float64)
    return bool(np.abs((times[:-1] - times[-1]) - video.seconds[wanted]).max() <= _SAME_SECONDS)
