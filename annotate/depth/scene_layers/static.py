"""Fuses a network's depth of the static scene in some frames into one surface, and warps it into all frames.

Depth is ln z, NaN where it is not known. The surface is fitted on a coarse grid, as a change to the network's depth, so
that it keeps the network's detail.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32
from torch import Tensor

from ....shared.geometry import filters, stacks
from ....shared.geometry.nearest import nearest
from ...cameras.geometry.keyframes import pick_evenly
from ...flow import photometric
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
class Differences:
    """The differences of depth and color that result from projecting B frames into each of R reference frames.

    All maps are 0 at points that have no depth, or that fall outside the reference frame.
    """

    growth: Float32[Tensor, "B R h w"]
    """The points' ln z in the reference camera, minus that in their own."""
    offset: Float32[Tensor, "B R h w"]
    """The reference frame's own ln z, minus that of the projected points."""
    agreement: Float32[Tensor, "B R h w"]
    """The photometric consistency of the points in the two frames, from 0 to 1. It is 0 within the same frame."""


def choose_reference_frames(count: int, most: int = MAX_REFERENCE_FRAMES) -> list[int]:
    """Returns up to `most` evenly spaced indices below `count`."""
    return pick_evenly(list(range(count)), most)


def reproject_into_references(
    log_z: Maps, frames: Sequence[int], views: PosedFrames
) -> Iterator[tuple[slice, Differences]]:
    """Projects each log depth map into the frames of `choose_reference_frames`, and compares depth and color there.

    Yields batches of maps, as slices of `frames`, with their differences.
    """
    references = np.array(choose_reference_frames(len(frames)))
    others = np.array(frames)[references]
    maps = views.upload(log_z)
    for batch in filters.batches(len(frames), len(references) * math.prod(views.size), maps.device):
        own = np.array(frames)[batch, None]
        uv, expected = views.project(maps[batch, None], own, others)
        indices = np.broadcast_to(references, expected.shape[:2])
        offset = filters.sample(maps[..., None], indices, uv, nearest=True)[..., 0].sub_(expected)

        agreement = photometric.color_consistency(views.compare_colors(own, others, uv), COLOR_NOISE)
        agreement = agreement.mul_(views.upload(own != others)[..., None, None]).add_(0 * offset)  # NaN stays NaN
        growth = expected.sub_(maps[batch, None])
        growth, offset, agreement = (values.nan_to_num_(0) for values in (growth, offset, agreement))
        yield batch, Differences(growth=growth, offset=offset, agreement=agreement)


def fuse_depth_maps(log_z: Maps, frames: Sequence[int], views: PosedFrames) -> tuple[Maps, float]:
    """Removes flicker from the static scene's log depth maps, by averaging each with those of a few reference frames.

    Returns the averaged maps, and the standard deviation of the flicker. A depth that differs by far more than the
    flicker belongs to another surface, such as a hand outside its mask, and is ignored.
    """
    compared = list(reproject_into_references(log_z, frames, views))
    flicker = _measure_flicker([pairs for _, pairs in compared])
    tolerance = min(OUTLIER_SIGMAS * flicker, 2 * SAME_SURFACE)

    own_weights = np.full((len(frames), 1, 1), 0.01)
    own_weights[choose_reference_frames(len(frames))] = 1
    changes = []
    for batch, pairs in compared:
        # A network is less sure of a point the farther it is, so frames that are farther from it count less.
        exponent = (pairs.offset / tolerance).square_().mul_(-0.5).sub_(pairs.growth.clamp(min=0), alpha=4)
        weight = exponent.clamp_(min=-50).exp_().mul_(pairs.agreement.square())  # denormal numbers are slow
        total = (pairs.growth.clamp(max=0).exp_().mul_(pairs.offset) * weight).sum(1)
        changes.append(total / (weight.sum(1) + views.upload(own_weights[batch])))
    return log_z + filters.download(torch.cat(changes)), flicker


def _measure_flicker(compared: list[Differences]) -> float:
    """Estimates the standard deviation of a depth map's flicker, from every seventh point whose colors agree."""
    offsets = [np.empty(0)]
    for pairs in compared:
        offset, agreement = (filters.download(maps.flatten(0, 1)) for maps in (pairs.offset, pairs.agreement))
        offsets += [values[agrees][::7] for values, agrees in zip(offset, agreement > 0.5)]
    offsets = np.concatenate(offsets)
    return estimate_noise_sigma(offsets / np.sqrt(2)) if len(offsets) else MAX_FLICKER


def propagate_depth(
    log_z: Float32[np.ndarray, "K H W"], frames: Sequence[int], views: PosedFrames, wanted: Bool[np.ndarray, "T H W"]
) -> Iterator[Map]:
    """Yields the static scene's log depth in every frame of the clip, by warping the depth maps of `frames`.

    A frame is interpolated from the maps before and after it. `wanted` pixels that are occluded or out of view in both
    are filled from other maps, and finally from the nearest known pixel.
    """
    size = views.size
    small = stacks.shrink_by_integer(views.size, NUM_PIXELS)
    # What is warped depends on the holes that the last warp has left, so a GPU would be waited for in every frame.
    views = replace(views.resize(small), frames=views.frames.on_cpu())
    reduced = np.stack([resize_depth(depth_map, small) for depth_map in log_z])

    for t, needs_depth in enumerate(stacks.resized_mask(wanted, small)):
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
            warped = _warp(reduced[sides[0]], frames[sides[0]], t, views)

        # Fill the holes from other maps, the nearest in time first.
        others = (k for k in choose_reference_frames(len(frames), MAX_SOURCES) if k not in sides)
        for k in sorted(others, key=lambda k: abs(frames[k] - t)):
            if np.mean(np.isnan(warped) & needs_depth) > 0.002:
                warped = np.where(np.isnan(warped), _warp(reduced[k], frames[k], t, views), warped)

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
    first, last = (_warp(depth_map, source, t, views) for depth_map, source in zip(log_z, frames))
    logits = np.full(views.size, np.log((t - frames[0]) / (frames[1] - t)), np.float32)

    conflict = np.nan_to_num((last - first) / SAME_SURFACE) ** 2
    if (conflict > 1).any():
        early, late = (
            _photometric_consistency(depth_map, t, source, views) for depth_map, source in zip((first, last), frames)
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


def _warp(log_z: Map, t: int, other: int, views: PosedFrames) -> Map:
    return views.warp(views.upload(log_z)[None], t, other)[0].numpy()


def _photometric_consistency(log_z: Map, t: int, other: int, views: PosedFrames) -> Map:
    """Returns how well the window around each pixel of frame t matches frame `other` at this depth, from 0 to 1."""
    uv, _ = views.project(views.upload(log_z), t, other)
    return photometric.color_consistency(views.compare_colors(t, other, uv), COLOR_NOISE).numpy()
