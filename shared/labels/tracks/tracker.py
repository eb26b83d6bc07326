"""Implements `worldreel.track`. Static points keep their world position, and moving points follow the optical flow."""

import numpy as np
from numpy.typing import ArrayLike

from ...clip import AnnotatedClip, Tracks
from . import resting
from .moving import MovingPointTracker
from .queries import Queries, check_queries, choose_queries
from .surfaces import OVERLAY, STATIC, UNNAMED, Mask, Owners, Points, Surfaces, find_missing_label

SOURCE = "derived"
TRAILS = 64
"""The number of points on the dynamic objects of a clip whose trails a viewer draws."""
_AT_REST_PX = 4.0
"""How far flow may lead a point of a static instance from where the cameras put it."""


def track(clip: AnnotatedClip, queries: ArrayLike | None = None) -> Tracks:
    """Follows surface points through all frames of a clip, and returns their positions in world coordinates.

    `queries` has one row of frame, x and y for each point. The center of the first pixel is (0.5, 0.5). By default, the
    queries cover the whole scene, and dynamic objects more densely.

    In the result, `valid` is False in the frames where a point is lost. A point whose query pixel has no depth is lost
    in all frames. A point that is `valid` but not `visible` is occluded or outside the image.

    Raises InputError if a query is outside the clip, or if the clip lacks depth, cameras, motion masks or flow.
    """
    surfaces = Surfaces(clip)
    queries = choose_queries(clip) if queries is None else check_queries(clip, queries)
    shape = (len(clip.rgb), len(queries))
    tracks = Tracks(
        p_world=np.zeros((*shape, 3), np.float32),
        visible=np.zeros(shape, bool),
        valid=np.zeros(shape, bool),
        source=SOURCE,
    )

    query_frames = queries[:, 0].astype(np.intp)
    p_world, owners, is_known = _unproject_queries(surfaces, queries)
    at_query = query_frames[is_known], np.flatnonzero(is_known)
    tracks.p_world[at_query] = p_world[is_known]
    tracks.valid[at_query] = tracks.visible[at_query] = True

    colors = resting.read_colors(clip.rgb, queries)
    at_rest = resting.observe(surfaces, p_world, colors)
    # Without an instance mask, an object that rests in the query frame is labeled like the background.
    is_suspect = (owners == STATIC) & at_rest.may_have_moved
    if clip.flow is not None:
        follower = MovingPointTracker(surfaces, tracks, query_frames, np.where(is_suspect, UNNAMED, owners))
        follower.follow(1)
        follower.follow(-1)

    # Static points keep their position, so that they collect no drift from the flow.
    static = np.flatnonzero(is_known & _is_static(surfaces, tracks, p_world, owners, colors))
    tracks.valid[:, static] = at_rest.valid[:, static]
    tracks.visible[:, static] = at_rest.visible[:, static]
    tracks.p_world[:, static] = np.where(tracks.valid[:, static, None], p_world[static], 0)
    tracks.visible[at_query] = True
    return tracks


def find_trails(clip: AnnotatedClip) -> Tracks | None:
    """Tracks a few points on dynamic objects for a viewer. Returns None if the clip lacks a required label."""
    return None if find_missing_label(clip) else track(clip, choose_queries(clip, scene=0, moving=TRAILS))


def _unproject_queries(surfaces: Surfaces, queries: Queries) -> tuple[Points, Owners, Mask]:
    """Unprojects the start points of tracks, given as rows of (frame, x, y).

    Returns their world positions, their object IDs, and a mask of those that have depth and are not on an overlay.
    """
    p_world = np.zeros((len(queries), 3), np.float32)
    owners = np.zeros(len(queries), np.int32)
    is_known = np.zeros(len(queries), bool)
    for t in np.unique(queries[:, 0]).astype(int).tolist():
        in_frame = queries[:, 0] == t
        uv = queries[in_frame, 1:].astype(np.float32)
        pixel = surfaces.pixel_index(uv)
        owners[in_frame] = surfaces.owners[t].take(pixel)
        corners = surfaces.corners_at_depth(t, uv, surfaces.depth(t, pixel), owners[in_frame])
        z = corners.mean(surfaces.depth(t, corners.index))
        p_world[in_frame] = surfaces.unproject(t, uv, z)
        is_known[in_frame] = (z > 0) & (owners[in_frame] != OVERLAY)
    return p_world, owners, is_known


def _is_static(surfaces: Surfaces, followed: Tracks, p_world: Points, owners: Owners, colors: resting.Colors) -> Mask:
    """Decides which tracked points stay at a fixed world position throughout the clip.

    There are two signs of motion: a motion mask covers the point, or optical flow carries it away from its start. One
    sign is enough for a point on an object. A background point needs both, and must still have its color. Points whose
    object ID is `UNNAMED` are never static.
    """
    is_static = owners >= STATIC
    for t, visible in enumerate(followed.visible):
        points = np.flatnonzero(visible & is_static)
        uv, _ = surfaces.project(t, followed.p_world[t, points])
        pixels = surfaces.pixel_index(uv)
        is_away = np.linalg.norm(uv - surfaces.project(t, p_world[points])[0], axis=-1) >= _AT_REST_PX
        is_dynamic = surfaces.motion.dynamic[t].take(pixels)

        # Be strict with background points, because the flow of a passing object can drag them along.
        has_left = is_away & is_dynamic & resting.has_color(surfaces, t, pixels, colors[points])

        # On objects, flow alone suffices, because small or far ones that move are often labeled as static.
        is_static[points] = ~np.where(owners[points] == STATIC, has_left, is_away | is_dynamic)
    return is_static
