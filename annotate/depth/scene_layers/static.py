"""Fuses a network's depth of the static scene in some frames into one surface, and warps it into all frames.

Depth is ln z, NaN where it is not known. The surface is fitted on a coarse grid, as a change to the network's depth, so
that it keeps the network's detail.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from ....shared.geometry.nearest import nearest
from ....shared.geometry.solver import cauchy_weight
from ...cameras.geometry.keyframes import pick_evenly
from ...flow import warping
from ..views import Map, PosedFrames, resize_depth
from .trust import MAX_FLICKER, estimate_noise_sigma

MAX_REFERENCE_FRAMES = 13
"""The largest number of reference frames, from which the surface is fused. Each depth map is compared with them all."""
SAME_SURFACE = 0.2
"""The difference of ln z above which two estimates belong to different surfaces. Fusion allows up to twice that."""
OUTLIER_SIGMAS = 8.0
"""The outlier threshold for merging depth maps, in standard deviations of the network's flicker."""
WINDOW_PX = 9
"""The side of the window whose colors choose between two surfaces."""
FADE_SHARE = 0.06
"""The share of the long side over which a warped map fades out."""
COLOR_NOISE = 10.0
"""The expected photometric error of a point between two frames, in gray levels."""
MAX_SOURCES = 6
"""The largest number of depth maps that are searched for the depth of an occluded pixel."""
NUM_PIXELS = 240 * 384
"""The approximate number of pixels of the grid on which depth is carried. Warping blurs finer detail."""

Maps = Float32[np.ndarray, "K h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Reprojection:
    """The depth and color differences that result from projecting one frame's points into another frame.

    All maps are 0 at points that have no depth, or that fall outside the other frame.
    """

    growth: Map
    """The points' ln z in the other camera, minus that in their own."""
    offset: Map
    """The other frame's own ln z, minus that of the projected points."""
    agreement: Map
    """The photometric consistency of the points in the two frames, from 0 to 1."""


def choose_reference_frames(count: int, most: int = MAX_REFERENCE_FRAMES) -> list[int]:
    """Returns up to `most` evenly spaced indices below `count`."""
    return pick_evenly(list(range(count)), most)


def reproject_into_references(
    log_z: Maps, frames: Sequence[int], views: PosedFrames
) -> Iterator[tuple[int, int, Reprojection]]:
    """Projects each log depth map into a few evenly spaced reference frames, and compares depth and color there.

    Yields (index of the map, index of the reference, differences). Both indices refer to `frames`.
    """
    for k, other in product(range(len(frames)), choose_reference_frames(len(frames))):
        if k != other:
            at, expected = views.project(log_z[k], frames[k], frames[other])
            offset = warping.nearest_values(log_z[other], at) - expected
            agreement = _photometric_consistency(views, frames[k], frames[other], at) * np.isfinite(offset)
            growth = expected - log_z[k]
            for values in (growth, offset):
                cv2.patchNaNs(values, 0)  # five times as fast as NumPy
            yield k, other, Reprojection(growth=growth, offset=offset, agreement=agreement)


def fuse_depth_maps(log_z: Maps, frames: Sequence[int], views: PosedFrames) -> tuple[Maps, float]:
    """Removes flicker from the static scene's log depth maps, by averaging each with those of a few reference frames.

    Returns the averaged maps, and the standard deviation of the flicker. A depth that differs by far more than the
    flicker belongs to another surface, such as a hand outside its mask, and is ignored.
    """
    pairs = list(reproject_into_references(log_z, frames, views))
    offsets = np.concatenate([[], *(pair.offset[pair.agreement > 0.5][::7] for *_, pair in pairs)])
    flicker = estimate_noise_sigma(offsets / np.sqrt(2)) if len(offsets) else MAX_FLICKER
    tolerance = min(OUTLIER_SIGMAS * flicker, 2 * SAME_SURFACE)

    total = np.zeros_like(log_z)
    weights = np.full_like(log_z, 0.01)
    weights[choose_reference_frames(len(frames))] = 1
    for k, _, pair in pairs:
        # A network is less sure of a point the farther it is, so frames that are farther from it count less.
        weight = pair.agreement**2 * np.exp(-((pair.offset / tolerance) ** 2) / 2 - 4 * pair.growth.clip(0))
        weights[k] += weight
        total[k] += weight * pair.offset * np.exp(np.minimum(pair.growth, 0))
    return log_z + total / weights, flicker


def propagate_depth(
    log_z: Float32[np.ndarray, "K H W"], frames: Sequence[int], views: PosedFrames, wanted: Bool[np.ndarray, "T H W"]
) -> Iterator[Map]:
    """Yields the static scene's log depth in every frame of the clip, by warping the depth maps of `frames`.

    A frame is interpolated from the maps before and after it. `wanted` pixels that are occluded or out of view in both
    are filled from other maps, and finally from the nearest known pixel.
    """
    size = views.size
    small = warping.shrink_by_integer(views.size, NUM_PIXELS)
    views = views.resize(small)
    reduced = np.stack([resize_depth(depth_map, small) for depth_map in log_z])

    for t, needs_depth in enumerate(warping.resized_mask(wanted, small)):
        after = int(np.searchsorted(frames, t))
        has_own_map = t in frames
        if has_own_map:
            sides = [after]
            warped = reduced[after]
        elif 0 < after < len(frames):
            sides = [after - 1, after]
            warped = _interpolate_depth(reduced[sides], frames[after - 1 :], t, views)
        else:  # a plug-in's network need not see the first and the last frame
            sides = [min(after, len(frames) - 1)]
            warped = views.warp(reduced[sides[0]], frames[sides[0]], t)

        # Fill the holes from other maps, the nearest in time first.
        others = (k for k in choose_reference_frames(len(frames), MAX_SOURCES) if k not in sides)
        for k in sorted(others, key=lambda k: abs(frames[k] - t)):
            if np.mean(np.isnan(warped) & needs_depth) > 0.002:
                warped = np.where(np.isnan(warped), views.warp(reduced[k], frames[k], t), warped)

        warped = resize_depth(warped, size)
        if has_own_map:
            warped = np.where(np.isnan(log_z[after]), warped, log_z[after])
        missing, source = nearest(np.isfinite(warped), np.isnan(warped) & wanted[t])
        warped[missing] = warped[source]
        yield warped


def _interpolate_depth(log_z: Float32[np.ndarray, "2 H W"], frames: Sequence[int], t: int, views: PosedFrames) -> Map:
    """Interpolates the log depth of frame t, by warping and blending the maps of an earlier and a later frame.

    Where the two show different surfaces, photometric consistency chooses between them.
    """
    first, last = (views.warp(depth_map, source, t) for depth_map, source in zip(log_z, frames))
    logits = np.full(views.size, np.log((t - frames[0]) / (frames[1] - t)), np.float32)

    conflict = np.nan_to_num((last - first) / SAME_SURFACE) ** 2
    if (conflict > 1).any():
        early, late = (
            _photometric_consistency(views, t, source, views.project(depth_map, t, source)[0])
            for depth_map, source in zip((first, last), frames)
        )
        logits += conflict / (1 + conflict) * cv2.blur(np.log(late / early), (WINDOW_PX, WINDOW_PX))

    logits = logits * (1 + conflict) + _log_feather_weight(last) - _log_feather_weight(first)
    share = (1 + np.tanh(logits / 2)) / 2
    mixed = first + share * (last - first)
    return np.fmax(first, last, out=mixed, where=np.isnan(mixed))


def _log_feather_weight(log_z: Map) -> Map:
    """Returns the log of a blending weight that fades towards the holes of a warped map, so that they leave no seam."""
    side = 2 * round(FADE_SHARE * max(log_z.shape)) + 1
    return np.log((2 * cv2.blur(np.isfinite(log_z).astype(np.float32), (side, side)) - 1).clip(0.01))


def _photometric_consistency(views: PosedFrames, t: int, other: int, at: warping.Coordinates) -> Map:
    """Returns how well the window around each pixel of frame t matches frame `other` at `at`, from 0 to 1."""
    return cauchy_weight(cv2.blur(views.compare_colors(t, other, at), (3, 3)) ** 2, COLOR_NOISE)
