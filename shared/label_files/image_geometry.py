"""Relates the images that a tool labeled to their intrinsics, and to the frames of the video."""

import math

import numpy as np
from jaxtyping import Float64

from .. import limits
from ..errors import InputError

Size = tuple[int, int]
"""Height and width in pixels."""

_MIN_FOV_DEG, _MAX_FOV_DEG = 0.5, 170.0
MAX_OFF_CENTER = 0.15
"""The largest usual distance of a principal point from the image's center, as a share of half a side."""
_LENS_OFF_CENTER = 0.05
"""Calibrations of uncropped images stay about this close to the center, so less is no sign of another image size."""
_CORNER_OFF_CENTER = 0.4
"""A principal point that is this far off on both axes lies in a corner. Images of twice the size put it at 0.5."""
_ASPECT_TOLERANCE = 0.03
"""By how much resizing may change an aspect ratio. For example, some pipelines turn 1280 x 720 into 1280 x 704."""
_MEGASAM_PIXELS = 384 * 512
_MEGASAM_MULTIPLE = 8


def find_image_size(
    uri: str,
    intrinsics: Float64[np.ndarray, "N 4"],
    map_size: Size | None,
    frame_size: Size | None = None,
    *,
    may_guess: bool = False,
) -> Size:
    """Infers the image size (height, width) for which another tool computed these intrinsics, given in pixels.

    That is normally `map_size`, the size of the tool's depth maps or masks. It is `frame_size`, the size of the file's
    own frames, if the principal point fits those clearly better. If both are missing, or were resized without the
    intrinsics, the size is taken to be twice the principal point.

    Raises InputError if the images were resized, and the principal point cannot be the center of the original ones.
    With `may_guess`, that is left to `settle_guessed_size`, because the intrinsics may be in pixels of the video.
    """
    check_positive(uri, intrinsics)
    cx, cy = np.median(intrinsics[:, 2:], axis=0).tolist()
    centered_size = max(1, round(2 * cy)), max(1, round(2 * cx))
    size = map_size or frame_size
    if size is None:
        return centered_size
    if frame_size and _fits_clearly_better(cx, cy, frame_size, than=size):
        size = frame_size

    factors = 2 * cy / size[0], 2 * cx / size[1]
    were_resized = _off_center(cx, cy, size) > MAX_OFF_CENTER and _is_on_diagonal(cx, cy, size)
    if were_resized and _is_center(cx, cy, centered_size):
        return centered_size
    if were_resized or min(factors) > 1 + _CORNER_OFF_CENTER or max(factors) < 1 - _CORNER_OFF_CENTER:
        if may_guess:
            return centered_size
        raise _unknown_size_error(uri, cx, cy, size)
    return size


def _off_center(cx: float, cy: float, size: Size) -> float:
    """Returns how far a principal point is from an image's center on the worse axis, as a share of half that side."""
    return max(abs(2 * cy / size[0] - 1), abs(2 * cx / size[1] - 1))


def _fits_clearly_better(cx: float, cy: float, size: Size, *, than: Size) -> bool:
    return _off_center(cx, cy, than) > max(_LENS_OFF_CENTER, 2 * _off_center(cx, cy, size))


def _is_on_diagonal(cx: float, cy: float, size: Size) -> bool:
    """Tells whether a principal point can be the center of a resized copy of an image."""
    return math.isclose(cy / size[0], cx / size[1], rel_tol=0.01)


def _is_center(cx: float, cy: float, size: Size) -> bool:
    """Tells whether a principal point is an image's exact center, apart from the rounding of float32."""
    return _off_center(cx, cy, size) < 1e-6


def _unknown_size_error(uri: str, cx: float, cy: float, size: Size) -> InputError:
    return InputError(
        f"{uri}: the principal point ({cx:g}, {cy:g}) is far from the center of the images of {size[1]} x {size[0]} "
        "pixels, so the intrinsics seem to be for another size. Give them in pixels of these images. In a single npz "
        "file, you can also divide fx and cx by the width that they are for, and fy and cy by the height."
    )


def settle_guessed_size(
    uri: str, fractions: Float64[np.ndarray, "N 4"], guess: Size, video_size: Size, map_size: Size | None
) -> Size:
    """Decides whether intrinsics are in pixels of the video, or of the size `guess`.

    The guess is twice the principal point, or `map_size`. `fractions` are the intrinsics divided by it.
    Raises InputError if neither size fits them.
    """
    cx, cy = (np.median(fractions[:, 2:], axis=0) * guess[::-1]).tolist()
    off_video_center = _off_center(cx, cy, video_size)
    fits_video = off_video_center <= MAX_OFF_CENTER

    if guess == map_size:
        return video_size if fits_video and _fits_clearly_better(cx, cy, video_size, than=guess) else guess
    if _is_center(cx, cy, guess) and (map_size is None or _is_on_diagonal(cx, cy, map_size)):
        # Networks round the sides of a video to multiples of 8, for example 1280 x 720 to 1280 x 704.
        is_rounded = not any(side % 8 for side in guess)
        is_scaled = off_video_center > _LENS_OFF_CENTER and can_be_resized(video_size, guess, 1)
        return guess if is_rounded or is_scaled or not fits_video else video_size
    if fits_video:
        return video_size
    raise _unknown_size_error(uri, cx, cy, video_size)


def to_fractions(
    uri: str, intrinsics: Float64[np.ndarray, "N 4"], size: Size, images: str = "the images"
) -> Float64[np.ndarray, "N 4"]:
    """Normalizes pixel intrinsics by dividing fx and cx by the image's width, and fy and cy by its height.

    Raises InputError, naming the file `uri`, if the principal point or the field of view is implausible.
    `images` is what the message calls the images that have this `size`.
    """
    height, width = size
    fractions = intrinsics / np.array((width, height, width, height), np.float64)
    if (fractions[:, 2:] > 1).any():
        raise InputError(
            f"{uri}: the principal point lies outside {images} of {width} x {height} pixels. "
            "Give the intrinsics in pixels of the depth maps."
        )
    check_plausible(uri, fractions)
    return fractions


def check_plausible(uri: str, fractions: Float64[np.ndarray, "N 4"]) -> None:
    """Raises InputError if normalized intrinsics are not positive, or give an absurdly narrow or wide field of view."""
    check_positive(uri, fractions)
    fov_deg = np.degrees(2 * np.arctan2(0.5, fractions[:, :2]))
    implausible = fov_deg[(fov_deg < _MIN_FOV_DEG) | (fov_deg > _MAX_FOV_DEG)]
    if len(implausible):
        raise InputError(
            f"{uri}: its intrinsics give a field of view of {implausible[0]:.3g}°, expected {_MIN_FOV_DEG:g}° to "
            f"{_MAX_FOV_DEG:g}°. "
            "Check that the focal lengths fx and fy have the same unit as the principal point cx, cy."
        )


def check_positive(uri: str, intrinsics: np.ndarray) -> None:
    """Raises InputError unless fx, fy, cx and cy are all positive, and none is absurdly large."""
    if not np.isfinite(intrinsics).all() or (intrinsics <= 0).any():
        raise InputError(f"{uri}: has intrinsics that are not positive numbers, expected fx, fy, cx and cy")
    if (intrinsics > limits.MAX_INTRINSICS_PX).any():
        raise InputError(
            f"{uri}: has intrinsics of up to {intrinsics.max():.3g}, expected fx, fy, cx and cy of "
            f"{limits.MAX_INTRINSICS_PX:,.0f} pixels at most"
        )


def check_map_size(where: str, size: Size) -> None:
    """Raises InputError if the header of a depth map or a mask announces an absurd size."""
    height, width = size
    if min(size) < 1 or max(size) > limits.MAX_MAP_SIDE:
        raise InputError(
            f"{where} announces {width} x {height} pixels, expected sides of 1 to {limits.MAX_MAP_SIDE} pixels"
        )


def can_be_resized(video_size: Size, image_size: Size, rounding_px: int) -> bool:
    """Tells whether two sizes have nearly the same aspect ratio, if each side may be rounded by `rounding_px`."""
    height, width = image_size
    stretch = (width / height) / (video_size[1] / video_size[0])
    return abs(math.log(stretch)) <= _ASPECT_TOLERANCE + rounding_px / min(height, width)


def find_size_before_megasam_crop(video_size: Size, image_size: Size) -> tuple[float, float]:
    """Returns the size to which MegaSaM resized the video before it cropped the right and bottom to `image_size`."""
    if video_size == image_size:  # the video consists of the file's own frames
        return float(image_size[0]), float(image_size[1])

    scale = math.sqrt(_MEGASAM_PIXELS / (video_size[0] * video_size[1]))
    height = int(scale * video_size[0])
    width = int(scale * video_size[1])
    if (height - height % _MEGASAM_MULTIPLE, width - width % _MEGASAM_MULTIPLE) == image_size:
        return float(height), float(width)

    # MegaSaM ran at another resolution, so assume the smallest crop that keeps the pixels square.
    scale = max(image_size[0] / video_size[0], image_size[1] / video_size[1])
    return scale * video_size[0], scale * video_size[1]
