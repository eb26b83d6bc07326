"""Queries: the rows of frame, x and y at which tracks start. They are chosen from the labels, or given by the user."""

import cv2
import numpy as np
from jaxtyping import Bool, Float64
from numpy.typing import ArrayLike

from ... import camera
from ...clip import KEY_STRIDE, AnnotatedClip
from ...errors import InputError

Queries = Float64[np.ndarray, "N 3"]

SCENE_QUERIES = 2048
MOVING_QUERIES = 1024
"""The default numbers of queries all over the frames, and of further ones on dynamic objects."""
_PIXELS_PER_QUERY = 16
"""The least area for each query, so that a small object does not get many equal tracks."""


def choose_queries(clip: AnnotatedClip, scene: int = SCENE_QUERIES, moving: int = MOVING_QUERIES) -> Queries:
    """Picks reproducible random start points for tracks in every fourth frame, as rows of (frame, x, y).

    Up to `scene` points lie anywhere, and up to `moving` more lie on dynamic objects. Overlays and pixels with invalid
    depth or scene flow are left out.
    """
    assert clip.motion is not None
    usable = clip.motion.scene_flow_valid[::KEY_STRIDE]
    starts = slice(0, len(usable) * KEY_STRIDE, KEY_STRIDE)
    if clip.depth is not None:
        usable = usable & clip.depth.valid[starts]
    if clip.overlay is not None:
        usable = usable & ~clip.overlay[starts]

    object_interior = np.zeros_like(usable)
    for dynamic, interior in zip(clip.motion.dynamic[starts], object_interior):
        interior[:] = cv2.erode(dynamic.astype(np.uint8), np.ones((3, 3), np.uint8))

    index = np.union1d(_sample(usable, scene), _sample(usable & object_interior, moving))
    keys, rows, columns = np.unravel_index(index, usable.shape)
    return np.stack((keys * KEY_STRIDE, columns + camera.CENTER, rows + camera.CENTER), axis=-1)


def _sample(mask: Bool[np.ndarray, "K H W"], count: int) -> np.ndarray:
    index = np.flatnonzero(mask)
    return np.random.default_rng(0).choice(index, min(count, len(index) // _PIXELS_PER_QUERY), replace=False)


def check_queries(clip: AnnotatedClip, user_queries: ArrayLike) -> Queries:
    """Validates the user's start points for tracks, and returns them as an array with rows of (frame, x, y).

    Raises InputError if they have another shape, or if one lies outside the clip.
    """
    expected = "expected N rows of frame, x and y"
    try:
        queries = np.asarray(user_queries, np.float64)
    except TypeError, ValueError:
        raise InputError(f"clip {clip.id}: the queries are not an array of numbers, {expected}") from None
    if queries.shape == (0,):
        return queries.reshape(0, 3)
    if queries.ndim != 2 or queries.shape[1] != 3:
        raise InputError(f"clip {clip.id}: the queries have the shape {queries.shape}, {expected}")

    frames, height, width = clip.shape
    is_inside = ((queries >= 0) & (queries < (frames, width, height))).all(1)
    invalid = np.flatnonzero(~is_inside | (queries[:, 0] != queries[:, 0].round()))
    if len(invalid):
        frame, x, y = queries[invalid[0]]
        raise InputError(
            f"clip {clip.id}: query {invalid[0]} has frame {frame:g}, x {x:g} and y {y:g}, "
            f"expected a whole frame from 0 to {frames - 1}, 0 <= x < {width} and 0 <= y < {height}"
        )
    return queries
