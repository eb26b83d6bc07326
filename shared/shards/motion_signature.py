"""A clip's motion signature: 32 numbers for each frame that describe what moves, and nothing of what stands still.

Video hashes such as vPDQ and TMK describe whole frames, so all takes of a fixed camera get the same one. Here the
clip's median frame is subtracted first, and the rest is projected onto a few waves. That locates a person of a few
pixels, but is far too little to rebuild an image.

The waves are those of the Fourier-Mellin transform: they run in the angle and in the logarithm of the radius. So a
central crop only turns the phase of each coefficient, and mirroring only changes signs.
"""

from functools import cache

import numpy as np
from jaxtyping import Complex64, Float32, UInt8

NUM_WAVES = 16
SIZE = (96, 64)
"""The width and height of the frames from which it is computed."""
_NOISE_LEVELS = 4
"""A pixel moves if it differs from its median by more than this many gray levels."""
_NOISE_WEIGHT = 0.2
_FREQUENCIES = np.geomspace(4, 28, NUM_WAVES)
_DIRECTIONS = (0.25 + 0.618034 * np.arange(NUM_WAVES)) % 1 * np.pi / 2  # evenly spread, by the golden ratio
_ANGULAR = np.maximum(np.round(_FREQUENCIES * np.sin(_DIRECTIONS)), 1)
_RADIAL = _FREQUENCIES * np.cos(_DIRECTIONS)
_IS_ODD = np.arange(NUM_WAVES) % 2 == 1
_POINTS_PER_PIXEL = 4

Signature = Complex64[np.ndarray, "_ 16"]


def compute(gray: UInt8[np.ndarray, "T 64 96"]) -> Signature:
    deviations = gray - np.median(gray, axis=0).astype(np.float32)
    moving = deviations - deviations.clip(-_NOISE_LEVELS, _NOISE_LEVELS)
    # Unlike a matrix product, einsum gives the same bits for any number of threads.
    return np.einsum("tyx,yxk->tk", moving, _make_waves(), order="C").view(np.complex64)


def edit(signature: Signature, scale: float, *, is_mirrored: bool) -> Signature:
    """Predicts the signature of a copy that shows the central `scale` of the width and height, and may be mirrored."""
    factors = np.exp(-1j * _RADIAL * np.log(scale)) / scale**2 * np.where(_IS_ODD & is_mirrored, -1, 1)
    return signature * factors.astype(np.complex64)


def measure_spread(signature: Signature) -> float:
    """Returns the standard deviation over time, which grows with the size and the contrast of what moves."""
    return float(np.sqrt(signature.var(axis=0).sum()))


def measure_motion(signature: Signature) -> float:
    """Works like `measure_spread`, but gives little weight to noise, which no frame has in common with the next.

    That weight is not zero, because the same is true of a fast swing.
    """
    deviations = (signature - signature.mean(axis=0)).view(np.float32)
    common = max((deviations[1:] * deviations[:-1]).sum(), 0) / len(signature)
    return max(float(np.sqrt(common)), _NOISE_WEIGHT * measure_spread(signature))


def count_bytes(num_frames: int) -> int:
    return 4 + 2 * NUM_WAVES * num_frames


def to_bytes(signature: Signature) -> bytes:
    """Stores each number in one byte, after their common unit."""
    numbers = signature.view(np.float32)
    unit = np.maximum(np.abs(numbers).max() / 127, 1).astype("<f4")
    return unit.tobytes() + (numbers / unit).round().astype(np.int8).tobytes()


def from_bytes(content: bytes) -> Signature:
    numbers = np.frombuffer(content, np.int8, offset=4) * np.frombuffer(content, "<f4", count=1)
    return numbers.view(np.complex64).reshape(-1, NUM_WAVES)


@cache
def _make_waves() -> Float32[np.ndarray, "64 96 32"]:
    """Returns the real and the imaginary part of each wave, averaged over each pixel."""
    x, y = ((np.arange(side * _POINTS_PER_PIXEL) + 0.5) / (side * _POINTS_PER_PIXEL) - 0.5 for side in SIZE)
    x, y = x[None, :, None], y[:, None, None]
    angles = _ANGULAR * np.arctan2(x, y)
    waves = np.where(_IS_ODD, np.sin(angles), np.cos(angles)) * np.exp(1j * _RADIAL * np.log(np.hypot(x, y)))
    pixels = waves.reshape(SIZE[1], _POINTS_PER_PIXEL, SIZE[0], _POINTS_PER_PIXEL, NUM_WAVES).mean(axis=(1, 3))
    return pixels.astype(np.complex64).view(np.float32)
