"""Finds the ground in a clip's depth. It is the only evidence of the vertical, because a camera may be tilted."""

import numpy as np
from jaxtyping import Float64

from ..clip import AnnotatedClip
from .instances import world_points

NUM_FRAMES = 5
GRID = 17
"""Normals are measured on a grid with this many points a side. It is coarse, so that grass and noise count little."""
MAX_TILT = np.radians(60)
"""The largest angle between the ground's normal and the top of the image. Beyond it, a floor looks like a wall."""
MAX_SPREAD = np.radians(15)
MIN_SHARE = 0.08
"""The ground covers at least this share of the image with normals that are within `MAX_SPREAD` of its own."""


def find_up(clip: AnnotatedClip) -> Float64[np.ndarray, " 3"] | None:
    """Returns the normal of the ground in world coordinates, or None if the clip shows too little of any ground."""
    frames = np.unique(np.linspace(0, len(clip.rgb) - 1, NUM_FRAMES).astype(int)).tolist()
    normals = np.concatenate([_find_upward_normals(clip, t) for t in frames])
    is_parallel = normals @ normals.T > np.cos(MAX_SPREAD)
    support = is_parallel.sum(1)
    if support.max(initial=0) < MIN_SHARE * len(frames) * (GRID - 1) ** 2:
        return None
    up = normals[is_parallel[support.argmax()]].sum(0)
    return up / np.linalg.norm(up)


def _find_upward_normals(clip: AnnotatedClip, t: int) -> Float64[np.ndarray, "N 3"]:
    """Returns the unit normals of those cells of the grid in frame `t` that are static, and may be ground."""
    assert clip.cameras is not None
    assert clip.motion is not None
    _, height, width = clip.shape
    rows, columns = (np.linspace(0, side - 1, GRID).astype(int) for side in (height, width))
    pixels = (rows[:, None] * width + columns).ravel()
    p_world, is_valid = world_points(clip, t, pixels)
    is_static = (is_valid & ~clip.motion.dynamic[t].ravel()[pixels]).reshape(GRID, GRID)

    # The cross product of a cell's diagonals faces the camera.
    corners = p_world.reshape(GRID, GRID, 3)
    normals = np.cross(corners[1:, 1:] - corners[:-1, :-1], corners[:-1, 1:] - corners[1:, :-1])
    normals = normals[is_static[1:, 1:] & is_static[:-1, :-1] & is_static[:-1, 1:] & is_static[1:, :-1]]
    lengths = np.linalg.norm(normals, axis=1)
    is_upward = normals @ -clip.cameras.world_from_cam[t, :3, 1] > np.cos(MAX_TILT) * lengths
    return normals[is_upward] / lengths[is_upward, None]
