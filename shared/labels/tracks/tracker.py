"""`worldreel.track`. A static point follows from the cameras, and a moving one from flow."""

import numpy as np
from numpy.typing import ArrayLike

from ...clip import AnnotatedClip, Tracks
from .moving import Follower
from .queries import Queries, check_queries, choose_queries
from .surfaces import OVERLAY, SAME_SURFACE, STATIC, Mask, Owners, Points, Surfaces, find_missing

SOURCE = "derived"
TRAILS = 64
"""The number of points on the dynamic objects of a clip whose trails a viewer draws."""
_AT_REST_PX = 4.0
"""How far flow may lead a point of a static instance from where the cameras put it."""


def track(clip: AnnotatedClip, queries: ArrayLike | None = None) -> Tracks:
    """Follows surface points through all frames of a clip, forward and backward, in its world frame.

    `queries` has N rows of frame, x and y, where the first pixel's center is (0.5, 0.5). The default covers the scene, and
    dynamic objects more densely. A point is not `valid` after it is lost, and never if its query has no depth.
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
    first = queries[:, 0].astype(np.intp)
    p_world, owners, is_known = _locate(surfaces, queries)
    at_query = first[is_known], np.flatnonzero(is_known)
    tracks.p_world[at_query] = p_world[is_known]
    tracks.valid[at_query] = tracks.visible[at_query] = True
    if clip.flow is not None:
        follower = Follower(surfaces, tracks, first, owners)
        follower.follow(1)
        follower.follow(-1)
    static = np.flatnonzero(is_known & _is_static(surfaces, tracks, p_world, owners))
    tracks.p_world[:, static] = p_world[static]
    tracks.valid[:, static] = True
    for t, visible in enumerate(tracks.visible):
        visible[static] = _shows_static(surfaces, t, p_world[static])
    tracks.visible[at_query] = True
    return tracks


def find_trails(clip: AnnotatedClip) -> Tracks | None:
    """The tracks of a few points on dynamic objects; None if the clip lacks a label for them."""
    return None if find_missing(clip) else track(clip, choose_queries(clip, scene=0, moving=TRAILS))


def _locate(surfaces: Surfaces, queries: Queries) -> tuple[Points, Owners, Mask]:
    """The world position and the owner of each query, and whether it shows the scene at a known depth."""
    p_world = np.zeros((len(queries), 3), np.float32)
    owners = np.zeros(len(queries), np.int32)
    is_known = np.zeros(len(queries), bool)
    for t in np.unique(queries[:, 0]).astype(int).tolist():
        here = queries[:, 0] == t
        uv = queries[here, 1:].astype(np.float32)
        pixel = surfaces.pixel_index(uv)
        owners[here] = surfaces.owners[t].take(pixel)
        corners = surfaces.corners_at_depth(t, uv, surfaces.depth(t, pixel), owners[here])
        z = corners.mean(surfaces.depth(t, corners.index))
        p_world[here] = surfaces.unproject(t, uv, z)
        is_known[here] = (z > 0) & (owners[here] != OVERLAY)
    return p_world, owners, is_known


def _is_static(surfaces: Surfaces, followed: Tracks, p_world: Points, owners: Owners) -> Mask:
    """True for the background, and for the points of an instance that no frame calls dynamic, unless their flow has led away.

    A small or far object that moves is often labeled as static, and only a long track tells.
    """
    is_static = owners >= STATIC
    for t, visible in enumerate(followed.visible):
        points = np.flatnonzero(visible & is_static & (owners != STATIC))
        uv, _ = surfaces.project(t, followed.p_world[t, points])
        off_px = np.linalg.norm(uv - surfaces.project(t, p_world[points])[0], axis=-1)
        is_static[points] = (off_px < _AT_REST_PX) & ~surfaces.motion.dynamic[t].take(surfaces.pixel_index(uv))
    return is_static


def _shows_static(surfaces: Surfaces, t: int, p_world: Points) -> Mask:
    """True for the static points that are inside a frame, and behind no dynamic object, overlay or nearer surface."""
    uv, z = surfaces.project(t, p_world)
    pixel = surfaces.pixel_index(uv)
    shown_z = surfaces.depth(t, pixel)
    is_covered = surfaces.motion.dynamic[t].take(pixel) | (surfaces.owners[t].take(pixel) == OVERLAY)
    is_behind = (shown_z > 0) & (shown_z < (1 - SAME_SURFACE) * z)
    return surfaces.is_inside(uv) & (z > 0) & ~is_covered & ~is_behind
