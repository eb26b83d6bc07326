"""Tests a model's vectors by whether they land on a moving object in the later frame. This needs no texture.

One frame says little, because noise and flickering depth also make points miss. So the whole clip is judged at once,
and only a mistake that runs through it is found.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32

from ....shared.clip import AnnotatedClip
from . import regions
from .frame_pair import FramePair, Positions, pixels_of

WRONG_FACTORS = (0.25, 0.5, 2.0, 4.0, -1.0)
"""Multiples of a vector that are tried too. They reveal a wrong length, number of frames or sign."""
UNIT_FACTORS = (0.1, 0.01, 0.001)
"""Further multiples, for vectors in a smaller unit than the depth. Those end too far away for any other test."""
OUTLINE_NOISE = 0.02
"""The share of an object's points that miss it in the later frame even with exact vectors."""
MAX_MISS_RATIO = 0.7
"""A multiple is the true motion if it misses less often than this, relative to the vectors and to standing still."""
MAX_MISS_RATIO_IF_SHORTER = 0.5
"""The same for a shorter multiple, which also misses less often because it has less noise."""
MAX_GAP = 0.1
"""Vectors are useless if they end this far inside empty space, on average and as a share of their length.

On a large object, this is a small part of their error: noise of 40% gives at most 0.06.
"""
MAX_ERROR = 0.4
"""A small object is missed by nearly the whole error, so its vectors may end this far from its center.

Doubled vectors miss by half of their own length, so it must be less than that.
"""
ROUNDING_PX = 1.0
"""It is added to each length, because even exact vectors of a slow object can end one pixel beside it."""


@dataclass(frozen=True, kw_only=True)
class _Landings:
    """Where the moving points of one frame land in the later one."""

    num_points: int
    num_misses: dict[float, int]
    """The number of points that land on no moving surface, by the factor that was applied to their vectors."""
    gap_px: float
    """The sum of the distances from the vectors' ends in empty space to the nearest moving pixel."""
    allowed_gap_px: float
    """The sum of the gaps that noise can explain."""


def find_correction(
    clip: AnnotatedClip, stride: int, vectors: Float32[np.ndarray, "N H W 3"], is_of_model: Bool[np.ndarray, "N H W"]
) -> float | None:
    """Returns the factor that turns wrong world-frame vectors into the true motion, or None if they may be right.

    The factor is 0 for vectors that are grossly wrong in another way.
    """
    starts = np.flatnonzero(is_of_model.any(axis=(1, 2))).tolist()
    frames = [_land(clip, n * stride, (n + 1) * stride, vectors[n], is_of_model[n]) for n in starts]
    if not frames:
        return None

    num_points = sum(frame.num_points for frame in frames)
    misses = {
        factor: sum(frame.num_misses[factor] for frame in frames) / num_points + OUTLINE_NOISE
        for factor in frames[0].num_misses
    }
    best = min(WRONG_FACTORS + UNIT_FACTORS, key=misses.__getitem__)
    max_ratio = MAX_MISS_RATIO_IF_SHORTER if 0 < best < 1 else MAX_MISS_RATIO
    if misses[best] < max_ratio * min(misses[0], misses[1]):
        return best

    gap_px = sum(frame.gap_px for frame in frames)
    allowed_gap_px = sum(frame.allowed_gap_px for frame in frames)
    return 0.0 if gap_px > allowed_gap_px else None


def _land(
    clip: AnnotatedClip, start: int, end: int, vectors: Float32[np.ndarray, "H W 3"], mask: Bool[np.ndarray, "H W"]
) -> _Landings:
    """Moves the pixels of `mask` from the frame `start` into the frame `end`."""
    assert clip.depth is not None
    assert clip.cameras is not None
    assert clip.motion is not None
    pair = FramePair(rgb=clip.rgb, z=clip.depth.z, cameras=clip.cameras, start=start, end=end)
    is_dynamic = clip.motion.dynamic[end]

    pixels = pixels_of(mask)
    points = pair.unproject(pixels)
    in_camera = vectors[pixels] @ clip.cameras.world_from_cam[start, :3, :3]
    factors = (0, 1, *WRONG_FACTORS, *UNIT_FACTORS)
    targets = {factor: pair.project(points + factor * in_camera) for factor in factors}

    uv, z = targets[1]
    lengths_px = np.linalg.norm(in_camera, axis=-1) * clip.cameras.intrinsics[end, 0] / points[:, 2]
    return _Landings(
        num_points=len(points),
        num_misses={factor: _count_misses(pair, is_dynamic, *target) for factor, target in targets.items()},
        gap_px=float(np.minimum(_measure_gaps(pair, is_dynamic, uv, z), 2 * lengths_px).sum()),
        allowed_gap_px=float(_find_allowed_gaps(regions.number(mask)[pixels], lengths_px).sum()),
    )


def _find_allowed_gaps(objects: np.ndarray, lengths_px: Float[np.ndarray, " N"]) -> Float[np.ndarray, " N"]:
    """Returns how many pixels beside its object each vector may end. `objects` has the number of each one's object."""
    radii_px = np.sqrt(np.bincount(objects) / np.pi)[objects]
    return np.maximum(MAX_GAP * (lengths_px + ROUNDING_PX), MAX_ERROR * lengths_px - radii_px)


def _count_misses(pair: FramePair, is_dynamic: Bool[np.ndarray, "H W"], uv: Positions, z: np.ndarray) -> int:
    """Counts the points that land on no dynamic surface at their depth in the later frame."""
    there = pair.nearest_pixels(uv)
    lands = pair.is_inside(uv) & is_dynamic[there] & (np.abs(pair.z[pair.end][there] - z) < regions.MAX_DEPTH_ERROR * z)
    return int((~lands).sum())


def _measure_gaps(
    pair: FramePair, is_dynamic: Bool[np.ndarray, "H W"], uv: Positions, z: np.ndarray
) -> Float[np.ndarray, " N"]:
    """Returns each point's distance in pixels to where it could be: on a moving object, hidden, or outside the image.

    Its vector is off by at least that much.
    """
    later_z = pair.z[pair.end] / (1 + regions.MAX_DEPTH_ERROR)
    is_empty = ~is_dynamic & (later_z > np.median(z))
    distances_px = cv2.distanceTransform(np.pad(is_empty, 1).view(np.uint8), cv2.DIST_L2, 3)[1:-1, 1:-1]

    there = pair.nearest_pixels(uv)
    return distances_px[there] * (pair.is_inside(uv) & (z > 0) & (later_z[there] > z))
