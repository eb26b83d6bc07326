"""Reads frames with decord, for `shared.video.read`.

decord does not check where a seek ends, so its timestamps are compared with those of the packets, and files for which
they differ are rejected.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from jaxtyping import Float64, Int64, UInt8

from .. import files
from ..errors import InputError
from ..files import buckets

_AT_ONCE = 8
"""The number of frames decoded at once, before they are resized."""
_SAME_SECONDS = 0.002
"""The tolerance for timestamps, which decord gives in single precision."""


def read(
    uri: str,
    seconds: Float64[np.ndarray, " T"],
    wanted: Int64[np.ndarray, " N"],
    fit: Callable[[np.ndarray], np.ndarray] | None,
) -> UInt8[np.ndarray, "N H W 3"]:
    """Decodes the frames with the `wanted` numbers to RGB with decord, and resizes each with `fit` if it is given.

    `seconds` holds the times of all frames of the video. Raises InputError if decord is missing, fails, or disagrees
    with these times.
    """
    try:
        import decord
    except ImportError:
        raise InputError(
            "cut.decoder=decord requires the package decord (Linux on x86-64 only). Run `pip install decord`, or "
            "set cut.decoder=pyav."
        ) from None

    source = buckets.split(uri)[1] if files.has_path(uri) else files.open_input(uri)
    try:
        reader = decord.VideoReader(source, ctx=decord.cpu(0), num_threads=1)
        _check_times(uri, seconds, reader, wanted)
        frames = []
        for start in range(0, len(wanted), _AT_ONCE):
            batch = reader.get_batch(wanted[start : start + _AT_ONCE].tolist()).asnumpy()
            frames += [fit(rgb) if fit else rgb for rgb in batch]
    except (decord.DECORDError, RuntimeError) as error:
        raise InputError(
            f"{uri}: decord fails on this video ({str(error).splitlines()[-1].strip()}). Set cut.decoder=pyav."
        ) from None
    return np.stack(frames)


def _check_times(uri: str, seconds: Float64[np.ndarray, " T"], reader: Any, wanted: Int64[np.ndarray, " N"]) -> None:
    """Raises InputError if decord's frame count, or its times for the `wanted` frames, disagree with `seconds`."""
    if len(reader) != len(seconds):
        raise InputError(
            f"{uri}: decord counts {len(reader)} frames, but the video has {len(seconds)}. Set cut.decoder=pyav."
        )
    times = reader.get_frame_timestamp(np.append(wanted, 0).tolist())[:, 0].astype(np.float64)
    max_error = np.abs((times[:-1] - times[-1]) - seconds[wanted]).max()
    if max_error > _SAME_SECONDS:
        raise InputError(
            f"{uri}: decord's frames are {max_error:.3f} s off from the time stamps in the file. Set cut.decoder=pyav."
        )
