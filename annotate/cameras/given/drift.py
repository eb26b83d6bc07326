"""Tells a correction of given cameras from a contradiction of them.

Jitter and drift leave a path recognizable. A result that leaves the path has more likely followed a large object.
All differences are in radians and in median depths, which shift the image about equally.
"""

import math

import numpy as np
from jaxtyping import Float64
from scipy.ndimage import median_filter
from scipy.spatial.transform import Rotation

from ....shared.clip import RawDepth
from ....shared.geometry import poses

Poses = Float64[np.ndarray, "T 4 4"]

_DRIFT_PER_FRAME = math.radians(0.5)
"""The error that each frame may add to a path. Their sum grows with the root of the number of frames."""
_MOTION_SHARE = 0.3
"""The share of a path's own motion that a correction may change."""
_MAX_UNIT_ERROR = 1.5
"""The largest factor by which the unit of a model's poses may differ from that of its depth."""
_SMOOTH_TRAVEL, _SMOOTH_TURN = 20.0, 3.0
"""A path clearly travels, or turns, if its extent is this multiple of its jitter."""
_SMOOTHING_FRAMES = 5
_VISIBLE_TURN = math.radians(0.2)
_ROUNDING = 1e-4


def strays(refined: Poses, given: Poses, depth: RawDepth | None, focal_error: float, *, may_drift: bool) -> bool:
    """Returns whether a refined path differs from the given one by more than jitter and drift explain.

    Args:
        refined: The refined poses, in median depths.
        given: The given poses, in any unit.
        depth: Depth in the unit of the given poses, if there is any.
        focal_error: The relative error of the focal length for which the given poses were estimated.
        may_drift: Whether the frames show enough of the world to reveal a drift.
    """
    if depth is None and _loses_travel(refined, given):
        return True

    centers, given_centers = (path[:, :3, 3] - path[:, :3, 3].mean(0) for path in (refined, given))
    scale = max(float((centers * given_centers).sum()) / max(float(np.square(given_centers).sum()), 1e-30), 0.0)
    if depth is not None and depth.valid.any():
        median_depth = float(np.median(depth.z[depth.valid]))
        scale = float(np.clip(scale * median_depth, 1 / _MAX_UNIT_ERROR, _MAX_UNIT_ERROR)) / median_depth
    given_centers = scale * given_centers

    change = _to_vectors(poses.inverse(given) @ refined, centers - given_centers)
    slow_change = median_filter(change, _SMOOTHING_FRAMES, mode="nearest", axes=0)
    motion = _measure_extent(_to_vectors(given, given_centers))
    allowed = (_MOTION_SHARE + focal_error) * motion + _measure_jitter(change) / 2
    if may_drift and motion > _ROUNDING:  # poses that never change have not drifted
        allowed += _DRIFT_PER_FRAME * math.sqrt(len(given))
    return _measure_extent(slow_change) > allowed


def _loses_travel(refined: Poses, given: Poses) -> bool:
    """Returns whether the given camera clearly travels, and the refined one does not follow it, whatever their units.

    The frames can neither refute nor confirm such a travel, because all that they show may keep pace with the camera.
    But they do refute a turn. If they stand still while the given camera turns, it is a fixed camera that drifts.
    """
    rotations = Rotation.from_matrix(given[:, :3, :3]).as_rotvec()
    turns = _measure_extent(rotations) > max(_SMOOTH_TURN * _measure_jitter(rotations), _VISIBLE_TURN)
    if turns and (refined == np.eye(4)).all():
        return False
    centers, given_centers = (path[:, :3, 3] - path[:, :3, 3].mean(0) for path in (refined, given))
    travels = _measure_extent(given_centers) > _SMOOTH_TRAVEL * _measure_jitter(given_centers)
    follows = (centers * given_centers).sum() > 0.5 * np.linalg.norm(centers) * np.linalg.norm(given_centers)
    return travels and not follows


def _to_vectors(turned: Poses, positions: Float64[np.ndarray, "T 3"]) -> Float64[np.ndarray, "T 6"]:
    return np.hstack((Rotation.from_matrix(turned[:, :3, :3]).as_rotvec(), positions))


def _measure_extent(path: Float64[np.ndarray, "T D"]) -> float:
    return float(np.linalg.norm(np.ptp(path, axis=0)))


def _measure_jitter(path: Float64[np.ndarray, "T D"]) -> float:
    """Returns the median acceleration of a path, which is about 2.5 times the deviation of independent errors."""
    return float(np.median(np.linalg.norm(np.diff(path, n=min(2, len(path) - 1), axis=0), axis=1)))
