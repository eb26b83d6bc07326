"""What tells whether a pixel moves: how far flow and pictures around a frame are from those of a still world.

No single depth can be believed: flow is led astray by what repeats, and a plain mover fits at some depth. So three are tried: that
of the flow, the one at which the pictures agree best, and that of the surroundings. The network of `movers.py` weighs what they
leave unexplained; whoever changes a cue trains it again. All is on a small grid, whose pixels are nodes.
"""

from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Float32, Int8, UInt8

from annotate.flow.pairs import read
from shared.clip import Cameras, Flow

GAPS = (1, 3, 8)
"""Frames to the views before and after."""
OF_FRAME, OF_SIDE = 9, 2 + 6 * len(GAPS)
"""Number of cues of the frame itself, which begin with its colors; those of the time before and after it follow."""
COUNT = OF_FRAME + 2 * OF_SIDE
UNIT = 32
"""A cue of 1 as a byte."""
PLANES = 20
"""Depths at which pictures are compared."""
WINDOW, SURROUNDINGS = 5, 41
"""Sides in nodes."""
DIFFERENT = 40
"""Gray levels: what differs more says no more."""
UNSEEN = np.float32(-1)

Map = Float32[np.ndarray, "h w"]
Places = Float32[np.ndarray, "2 h w"]
Picture = Float32[np.ndarray, "h w 3"]
_MEAN = np.full((1, 3), 1 / 3, np.float32)


def reduced(flow: Flow, size: tuple[int, int]) -> Flow:
    """Flow between the nodes of a smaller grid, in nodes."""
    scale = np.array((size[1] / flow.forward.shape[2], size[0] / flow.forward.shape[1]), np.float32)
    forward, backward = (
        np.stack([cv2.resize(one, size[::-1], interpolation=cv2.INTER_AREA) * scale for one in way])
        for way in (flow.forward, flow.backward)
    )
    return replace(flow, forward=forward, backward=backward, uncertainty=None)


@dataclass(frozen=True, kw_only=True, eq=False)
class _View:
    """Another frame. It shows a still node of inverse depth d at `far + d * shift`, in homogeneous coordinates."""

    picture: Picture
    far: Float32[np.ndarray, "3 h w"]
    shift: Float32[np.ndarray, "3 1 1"]
    ends: Places
    """Where flow takes the nodes."""

    def places(self, d: Map | float) -> Places:
        point = self.far + d * self.shift
        return point[:2] / np.maximum(point[2], 0.05)


class Cues:
    """Of a clip of two frames or more, on the grid of this flow."""

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], cameras: Cameras, flow: Flow) -> None:
        height, width = flow.forward.shape[1:3]
        self._flow, self._world_from_cam = flow, cameras.world_from_cam
        self._pictures = [cv2.resize(frame, (width, height), interpolation=cv2.INTER_AREA) for frame in rgb]
        self._smooth = [cv2.GaussianBlur(one.astype(np.float32), (0, 0), 0.6) for one in self._pictures]
        lenses = cameras.intrinsics * np.tile((width / rgb.shape[2], height / rgb.shape[1]), 2)
        self._lenses = [np.array(((fx, 0, cx - 0.5), (0, fy, cy - 0.5), (0, 0, 1))) for fx, fy, cx, cy in lenses]
        self._nodes = np.stack((*np.mgrid[:height, :width][::-1], np.ones((height, width)))).astype(np.float32)

    def of(self, t: int) -> Int8[np.ndarray, "C h w"]:
        here, signs = self._smooth[t], self._signs(t)
        sides = [self._views(t, sign) for sign in signs]
        by_flow = _triangulated([view for side in sides for view in side[:-1]])
        most, nearly_all = np.quantile(by_flow[::3, ::3], (0.7, 0.97))
        near = max(float(min(2.5 * most, 1.2 * nearly_all)), 1e-9)
        parallax = np.mean([_length(side[1].places(near) - side[1].places(0.0)) for side in sides], axis=0)
        planes = np.linspace(0, near, PLANES if parallax.any() else 1, dtype=np.float32)
        costs = [np.stack([_cost(here, side[1:], float(d)) for d in planes]) for side in sides]
        both = costs[0] + costs[1]
        by_pictures = planes[both.argmin(0)]
        levels = (np.clip(by_flow / near, 0, 1) * 255).round().astype(np.uint8)
        around = cv2.medianBlur(levels, SURROUNDINGS) * np.float32(near / 255)
        edges = _gray(cv2.morphologyEx(here, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)))
        found = [*np.moveaxis(self._pictures[t], -1, 0) / np.float32(64) - 2, _log(edges, 4.0), _log(parallax, 1.0)]
        found += [2 * by_flow / near, 4 * (by_flow - around) / near, 2 * by_pictures / near, _log(both.min(0), 3.0)]
        for sign, side, cost in zip(signs, sides, costs):
            back = self._step(t + sign, -sign, side[0].ends)
            found += [_log(cost.min(0), 1.5), _log(_length(back - self._nodes[:2]), 0.1)]
            for view in side:
                found += _unexplained(here, view, np.maximum(by_flow, 0), by_pictures, around)
        return np.clip(np.stack(found) * UNIT, -127, 127).round().astype(np.int8)

    def inverse_depth(self, t: int) -> tuple[Map, Map]:
        """At which a still point has the flow of each node, and by how many nodes one unit of it moves such a point."""
        sides = [self._views(t, sign, GAPS[:-1]) for sign in self._signs(t)]
        slopes = [_length(side[-1].shift[:2] - side[-1].ends * side[-1].shift[2]) for side in sides]
        return _triangulated([view for side in sides for view in side]), np.maximum(*slopes)

    def _signs(self, t: int) -> tuple[int, int]:
        """Of the time before and after. At the ends of the clip the one side stands for both."""
        return -1 if t else 1, 1 if t + 1 < len(self._smooth) else -1

    def _step(self, t: int, sign: int, places: Places) -> Places:
        way = self._flow.forward[t] if sign > 0 else self._flow.backward[t - 1]
        return places + np.ascontiguousarray(np.moveaxis(read(way, *places), -1, 0))

    def _views(self, t: int, sign: int, gaps: tuple[int, ...] = GAPS) -> list[_View]:
        """One for each gap, as far as the clip goes, at the exposure of frame t."""
        views, ends, j = [], self._nodes[:2], t
        for gap in gaps:
            while abs(j - t) < gap and 0 <= j + sign < len(self._smooth):
                ends, j = self._step(j, sign, ends), j + sign
            pose = self._lenses[j] @ (np.linalg.inv(self._world_from_cam[j]) @ self._world_from_cam[t])[:3]
            far = np.tensordot((pose[:, :3] @ np.linalg.inv(self._lenses[t])).astype(np.float32), self._nodes, 1)
            gain = np.median((self._smooth[t][::6, ::6] + 1) / (read(self._smooth[j], *ends[:, ::6, ::6]) + 1))
            shift = pose[:, 3, None, None].round(9).astype(np.float32)
            views.append(_View(picture=self._smooth[j] * gain, far=far, shift=shift, ends=ends))
        return views


def _triangulated(views: list[_View]) -> Map:
    """The inverse depth that explains the flow best; 0 without parallax."""
    top, bottom = np.zeros_like(views[0].far[0]), np.zeros_like(views[0].far[0])
    for view in views:
        slope = (view.shift[:2] - view.ends * view.shift[2]) * (_inside(view.ends) + np.float32(0.05))
        top += (slope * (view.ends * view.far[2] - view.far[:2])).sum(0)
        bottom += (slope * (view.shift[:2] - view.ends * view.shift[2])).sum(0)
    return top / (bottom + 1e-12)


def _cost(here: Picture, views: list[_View], d: float) -> Map:
    """Gray levels by which the views differ around each node, if all is at this inverse depth."""
    off = [np.minimum(_gray(cv2.absdiff(read(view.picture, *view.places(d)), here)), DIFFERENT) for view in views]
    return cv2.blur(np.mean(off, axis=0), (WINDOW, WINDOW))


def _unexplained(here: Picture, view: _View, by_flow: Map, by_pictures: Map, around: Map) -> list[Map]:
    """How far flow misses a still point, and how the view's colors differ along the flow and at each depth.

    At that of the surroundings brightness and hue stand apart, because a shadow changes only the first.
    """
    still, behind = view.places(by_flow), view.places(around)
    found = [np.where(_inside(view.ends), _log(_length(view.ends - still), 0.15), UNSEEN)]
    for places in (view.ends, still, view.places(by_pictures)):
        off = _gray(cv2.absdiff(read(view.picture, *places), here))
        found.append(np.where(_inside(places), _log(off, 2.0), UNSEEN))
    ratio = np.log((read(view.picture, *behind) + 8) / (here + 8))
    brighter, seen = _gray(ratio), _inside(behind)
    hue = _gray(cv2.absdiff(ratio, cv2.merge([brighter] * 3)))
    return [
        *found,
        seen * np.copysign(_log(np.abs(brighter), 0.04), brighter),
        np.where(seen, _log(hue, 0.015), UNSEEN),
    ]


def _inside(places: Places) -> np.ndarray:
    (u, v), (height, width) = places, places.shape[1:]
    return (u > -0.5) & (u < width - 0.5) & (v > -0.5) & (v < height - 0.5)


def _gray(picture: Picture) -> Map:
    return cv2.transform(picture, _MEAN)


def _length(vectors: Places) -> Map:
    return np.sqrt(vectors[0] ** 2 + vectors[1] ** 2)


def _log(values: Map, noise: float) -> Map:
    return np.log(1 + values / noise)
