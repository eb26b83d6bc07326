"""Compares points that are assumed to be at rest with what each frame shows at their position."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, UInt8

from .queries import Queries
from .surfaces import OVERLAY, SAME_SURFACE, Points, Surfaces

Colors = UInt8[np.ndarray, "N 3"]
PerFrame = Bool[np.ndarray, "T N"]

_MAX_COLOR_CHANGE = 40
"""The largest change of a color channel, in levels, at which a pixel still looks like a point."""
_NEIGHBORS_PX = np.array([(0, 0), (-1, -1), (-1, 1), (1, -1), (1, 1)], np.float32)
"""A point is also compared with the pixels at these offsets, because at an edge it may project beside its surface."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Sightings:
    """Records what each frame shows where static 3-D points project, to tell if they are visible, occluded or gone."""

    is_unobstructed: PerFrame
    """The position is inside the frame, and behind no dynamic object, overlay or nearer surface."""
    is_dynamic: PerFrame
    """The frame shows a dynamic object there."""
    is_farther: PerFrame
    """The frame shows the sky there, or a surface that lies behind the point."""
    is_recolored: PerFrame
    """The frame shows another color there than the query frame did."""

    @property
    def valid(self) -> PerFrame:
        """Marks, for each frame, the supposedly static points that may still be in place, including occluded ones.

        A point is gone if its pixel has changed color and there is a second sign: the depth there lies behind the
        point, or a moving object is there in some frame. One sign is not enough, because lighting and estimated depth
        vary.
        """
        return ~(self.is_unobstructed & self.is_recolored & (self.is_farther | self.is_dynamic.any(0)))

    @property
    def visible(self) -> PerFrame:
        return self.is_unobstructed & self.valid

    @property
    def may_have_moved(self) -> Bool[np.ndarray, " N"]:
        """True for the points whose position shows a dynamic object in one frame, and another surface in another."""
        shows_other_surface = ~self.is_dynamic & (self.is_farther | self.is_recolored)
        return np.asarray(self.is_dynamic.any(0) & shows_other_surface.any(0))


def read_colors(rgb: UInt8[np.ndarray, "T H W 3"], queries: Queries) -> Colors:
    frames, columns, rows = queries.astype(np.intp).T
    return rgb[frames, rows, columns]


def observe(surfaces: Surfaces, p_world: Points, colors: Colors) -> Sightings:
    """Projects static 3-D points into every frame, and compares them with the depth, color and motion mask there.

    The result tells in which frames each point is visible. The points may come from another clip of the same shot.
    """
    motion = surfaces.motion
    is_unobstructed, is_dynamic, is_farther, is_recolored = np.zeros((4, len(surfaces.rgb), len(p_world)), bool)
    for t in range(len(surfaces.rgb)):
        uv, z = surfaces.project(t, p_world)
        pixels = np.stack([surfaces.pixel_index(uv + offset) for offset in _NEIGHBORS_PX])
        shown_z = surfaces.depth(t, pixels)
        if motion.sky is not None:
            shown_z[motion.sky[t].take(pixels)] = np.inf

        is_in_view = surfaces.is_inside(uv) & (z > 0) & (surfaces.owners[t].take(pixels[0]) != OVERLAY)
        is_behind = (shown_z[0] > 0) & (shown_z[0] < (1 - SAME_SURFACE) * z)
        is_dynamic[t] = is_in_view & motion.dynamic[t].take(pixels[0])
        is_unobstructed[t] = is_in_view & ~is_dynamic[t] & ~is_behind
        is_farther[t] = is_in_view & (shown_z.min(0) > (1 + SAME_SURFACE) * z)
        is_recolored[t] = is_in_view & ~has_color(surfaces, t, pixels, colors).any(0)
    return Sightings(
        is_unobstructed=is_unobstructed, is_dynamic=is_dynamic, is_farther=is_farther, is_recolored=is_recolored
    )


def has_color(surfaces: Surfaces, t: int, pixels: np.ndarray, colors: Colors) -> Bool[np.ndarray, "... N"]:
    """Checks whether the pixels (flat indices) of frame `t` have roughly these colors."""
    return np.abs(surfaces.rgb[t].reshape(-1, 3)[pixels].astype(np.int16) - colors).max(-1) <= _MAX_COLOR_CHANGE
