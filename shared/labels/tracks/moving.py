"""Tracks points on objects by their optical flow, or by the motion of their neighbors where the flow fails."""

from itertools import pairwise

import numpy as np
from jaxtyping import Int

from ...clip import Tracks
from .appearance import PatchTemplates
from .neighbors import NeighborMotion
from .surfaces import STATIC, Mask, Owners, Points, Surfaces

Indices = Int[np.ndarray, " N"]

MAX_CARRIED = 8
"""For how many consecutive frames a point without usable flow may move with its neighbors before it is lost."""
_DRIFT = 3.0
"""The ratio of the true flow error to the forward-backward error, which misses errors common to both directions."""
_REAPPEARS = 0.02
"""The largest relative difference between a carried point's depth and that of the surface on which it is seen again."""


class MovingPointTracker:
    """Tracks points on objects from frame to frame by optical flow, and by their neighbors where the flow fails.

    It extends `tracks` in place. At the start, each track is valid only in its query frame `first`, or in none.
    """

    def __init__(self, surfaces: Surfaces, tracks: Tracks, first: Indices, owners: Owners) -> None:
        """Selects the tracks that lie on objects, and stores their color patches as templates.

        `first` has the frame in which each track starts, and `owners` has the ID of its object.
        """
        self._surfaces = surfaces
        self._tracks = tracks
        self._first = first
        self._owners = owners
        self._is_on_object = tracks.valid.any(0) & (owners != STATIC)
        self._variance = np.zeros(len(first), np.float32)
        """How far each point may have drifted from its query, in square pixels."""
        self._neighbors = NeighborMotion(surfaces)
        self._appearance = PatchTemplates(surfaces, len(first))

        for t in np.unique(first[self._is_on_object]).tolist():
            points = np.flatnonzero(self._is_on_object & (first == t))
            self._appearance.remember(t, points, tracks.p_world[t, points], owners[points])

    def follow(self, direction: int) -> None:
        """Extends the tracks of points on objects forward (`direction` 1) or backward (-1) through the clip.

        A point follows the optical flow. If it is occluded or its flow fails, it moves with its neighbors for up to
        `MAX_CARRIED` frames, after which it is lost.
        """
        valid = self._tracks.valid
        num_carried = np.zeros(len(self._first), int)
        self._variance[:] = 0
        for t, later in pairwise(range(len(valid))[::direction]):
            is_alive = self._is_on_object & valid[t] & (direction * (t - self._first) >= 0)
            is_seen = is_alive & self._tracks.visible[t]
            if is_seen.any():
                self._follow_flow(t, later, np.flatnonzero(is_seen))

            has_no_flow = is_alive & ~valid[later]
            num_carried = (num_carried + 1) * has_no_flow
            is_carried = has_no_flow & (num_carried <= MAX_CARRIED)
            if is_carried.any():
                self._follow_neighbors(t, later, np.flatnonzero(is_carried))

    def _follow_flow(self, t: int, later: int, points: Indices) -> None:
        """Extends tracks from frame `t` to the adjacent frame `later` by optical flow, and corrects their drift.

        A track is extended only if its flow is consistent, and its patch still looks as it did in the query frame.
        """
        step = self._surfaces.follow_flow(t, later, self._tracks.p_world[t, points], self._owners[points])
        if not step.is_followed.any():
            return

        points = points[step.is_followed]
        uv = step.uv[step.is_followed]
        z = step.z[step.is_followed]

        variance = self._variance[points] + (_DRIFT * step.error_px[step.is_followed]) ** 2
        comparison = self._appearance.compare(later, points, uv, z)
        shift, self._variance[points] = comparison.align(variance)
        p_world = self._surfaces.unproject(later, uv + shift, z)
        self._extend(later, points[comparison.is_alike], p_world[comparison.is_alike], True)

    def _follow_neighbors(self, t: int, later: int, points: Indices) -> None:
        """Advances points without usable optical flow from frame `t` to `later`, by moving them with their neighbors.

        The neighbors are tracked points on the same object. A point is marked as visible again if it lands on that
        object at the expected depth, and looks as it did where its track began.
        """
        surfaces = self._surfaces
        owners = self._owners[points]
        before = self._find_positions(2 * t - later, points)
        p_world = self._neighbors.carry(t, later, self._tracks.p_world[t, points], before, owners)

        # Snap the points that reappear to the visible surface.
        uv, z = surfaces.project(later, p_world)
        corners = surfaces.corners_at_depth(later, uv, z, owners)
        shown_z = corners.mean(surfaces.depth(later, corners.index))
        is_seen = (corners.share > 0.5) & (np.abs(shown_z - z) < _REAPPEARS * z)
        if is_seen.any():
            is_seen[is_seen] = self._appearance.compare(later, points[is_seen], uv[is_seen], z[is_seen]).is_alike
        p_world[is_seen] = surfaces.unproject(later, uv[is_seen], shown_z[is_seen])
        self._extend(later, points, p_world, is_seen)

    def _find_positions(self, t: int, points: Indices) -> Points:
        """Returns the world positions of these tracks in frame `t`, with NaN where they are unknown."""
        if not 0 <= t < len(self._tracks.valid):
            return np.full((len(points), 3), np.nan, np.float32)
        return np.where(self._tracks.valid[t, points, None], self._tracks.p_world[t, points], np.float32(np.nan))

    def _extend(self, t: int, points: Indices, p_world: Points, visible: Mask | bool) -> None:
        self._tracks.p_world[t, points] = p_world
        self._tracks.valid[t, points] = True
        self._tracks.visible[t, points] = visible
