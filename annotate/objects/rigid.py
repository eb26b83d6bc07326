"""One step of a rigid thing: the shift and turn that lay its pixels over the next frame.

Flow smears over the rim of a small thing and loses a fast one, so the pictures themselves are compared (Lucas and Kanade 1981, with
the six unknowns of a pose). The tilt of its surface and the change of its light are solved for with them.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, Int64, UInt8

from annotate.flow.pairs import read
from shared.clip import AnnotatedClip

BLURS, ROUNDS = (1.8, 0.7), (3, 4)
"""Pixels by which pictures are blurred to find the thing and to place it, and the rounds of Gauss-Newton on each."""
ENOUGH, MOST_POINTS = 30, 400
"""Pixels of a thing."""
ALIKE = 4.0
"""So many neighboring pixels err alike."""
NOISE = 1.0
"""Levels of color by which the same point differs between frames, at least."""
USUAL = np.array((1, 1, 0.02, 0.15, 0.15, 1, 0.25, 0.25, 0.4, 0.1, 0.05, 0.05))
"""How large the unknowns are as a rule: shift as a share of the distance, turn, two tilts, roundness, and three of light."""
ROUND = 0.6
"""How much of a thing's shape is taken from its outline, at first: a network's depth says little of it, and flow bends that."""
STEEPEST = 4
"""Depth that is farther from a thing's own than so many times its radius is that of something else."""
SURE, FITS = 0.2, 0.5
"""What a step leaves unexplained, as a share of the thing's contrast: no other start is tried; it is believed."""
BENDS, LOST = 0.35, 0.05
"""A thing is not rigid if flow explains the next frame better by so much, and flow has lost it if worse by so much; see `_cost`."""

Unknowns = Float64[np.ndarray, " 12"]
Picture = list[Float32[np.ndarray, "3 H W 3"]]
"""Colors and their slopes along u and v, for each blur."""


def picture(rgb: UInt8[np.ndarray, "H W 3"]) -> Picture:
    blurred = (cv2.GaussianBlur(rgb.astype(np.float32), (0, 0), blur) for blur in BLURS)
    return [
        np.stack((one, *(cv2.Sobel(one, -1, *way, ksize=1, scale=0.5) for way in ((1, 0), (0, 1))))) for one in blurred
    ]


@dataclass(frozen=True, kw_only=True, eq=False)
class Body:
    """What a frame shows of a thing, in the frame of its camera."""

    pixels: Int64[np.ndarray, " N"]
    inner: Bool[np.ndarray, " N"]
    """Those that show nothing else."""
    points: Float64[np.ndarray, "N 3"]
    reshaped: Float64[np.ndarray, "N 3"]
    """By which share each is farther if it tilts along u, along v, and if it is rounder."""
    middle: Float64[np.ndarray, " 3"]
    """Within it, so that it goes steadily while the thing rolls."""

    def arms(
        self, shape: Float64[np.ndarray, " 3"], some: np.ndarray | slice = slice(None)
    ) -> Float64[np.ndarray, "M 3"]:
        """From its middle to its points."""
        return self.points[some] * (1 + self.reshaped[some] @ shape)[:, None] - self.middle


@dataclass(frozen=True, kw_only=True, eq=False)
class Step:
    """In the frame of the camera that it starts before."""

    motion: Float64[np.ndarray, " 6"]
    """Shift of the middle, and rotation vector."""
    information: Float64[np.ndarray, "6 6"]
    """The inverse of its covariance."""
    shape: Float64[np.ndarray, " 3"]
    """See `Body.reshaped`."""
    lost: bool
    """Whether the clip's flow goes wrong here."""


def body(clip: AnnotatedClip, t: int, own: Bool[np.ndarray, "H W"]) -> Body | None:
    """Of the thing with these pixels; None if too few of them have a depth."""
    assert clip.cameras is not None
    assert clip.depth is not None
    left, top, width, height = cv2.boundingRect(own.view(np.uint8))
    box = np.s_[top : top + height, left : left + width]
    v, u = np.nonzero(own[box] & clip.depth.valid[t][box])
    if len(u) < ENOUGH:
        return None
    from_rim = cv2.distanceTransform(np.pad(own[box].view(np.uint8), 1), cv2.DIST_L2, 5)[v + 1, u + 1] - 0.5
    (fx, fy, cx, cy), radius, z = clip.cameras.intrinsics[t], from_rim.max(), clip.depth.z[t][box][v, u]
    bulge = np.sqrt(from_rim * (2 * radius - from_rim)) / fx  # of a ball, or a rod, with this outline
    stored = np.clip(z / np.median(z) - 1, -STEEPEST * radius / fx, STEEPEST * radius / fx)
    tilts = np.stack((u - u.mean(), v - v.mean()), -1) / fx
    rounder = np.median(bulge) - bulge - stored
    rounder -= tilts @ np.linalg.lstsq(tilts, rounder)[0]  # an outline tells nothing of the tilt
    rays = np.stack(((u + left + 0.5 - cx) / fx, (v + top + 0.5 - cy) / fy, np.ones(len(u))), -1) * np.median(z)
    return Body(
        pixels=(v + top) * own.shape[1] + u + left,
        inner=from_rim > 1,
        points=rays * (1 + stored + ROUND * rounder)[:, None],
        reshaped=np.column_stack((tilts, rounder)),
        middle=rays.mean(0) * (1 + np.median(bulge)),
    )


def step(
    clip: AnnotatedClip,
    t: int,
    thing: Body,
    pictures: tuple[Picture, Picture],
    then: Bool[np.ndarray, "H W"],
    before: Step | None,
) -> Step | None:
    """From frame t to the next, where the thing has the pixels `then`. None if no rigid motion explains that frame."""
    assert clip.flow is not None
    if min(thing.inner.sum(), then.sum()) < ENOUGH:
        return None
    search = _Search(clip, t, thing, pictures, then)
    by_flow = search.here + clip.flow.forward[t].reshape(-1, 2)[thing.pixels[search.some]]
    found = search.refined(search.through(by_flow), 0)
    if found.unexplained > SURE:
        shift = np.argwhere(then).mean(0)[::-1] - search.here.mean(0)
        starts = [search.through(search.here + shift), *([np.pad(before.motion, (0, 6))] if before else [])]
        found = min(found, *(search.refined(start, 0) for start in starts), key=lambda one: one.cost + one.outside / 2)
    found = search.refined(found.unknowns, 1)
    gain = search.cost_at(by_flow, found.unknowns) - found.cost
    if found.unexplained > FITS or gain < -BENDS:
        return None
    information = np.linalg.inv(np.linalg.inv(found.normal)[:6, :6])  # whatever its shape and light are
    return Step(motion=found.unknowns[:6], information=information, shape=found.unknowns[6:9], lost=gain > LOST)


def rotation(vector: Float64[np.ndarray, " 3"]) -> Float64[np.ndarray, "3 3"]:
    return np.asarray(cv2.Rodrigues(vector)[0], np.float64)


@dataclass(frozen=True, kw_only=True, eq=False)
class _Found:
    unknowns: Unknowns
    normal: Float64[np.ndarray, "12 12"]
    cost: float
    unexplained: float
    outside: float
    """Share of its points that end beside the thing."""


class _Search:
    def __init__(
        self, clip: AnnotatedClip, t: int, thing: Body, pictures: tuple[Picture, Picture], then: Bool[np.ndarray, "H W"]
    ) -> None:
        assert clip.cameras is not None
        self.some = np.random.default_rng(t).permutation(np.flatnonzero(thing.inner))[:MOST_POINTS]
        self.here = np.stack(np.divmod(thing.pixels[self.some], clip.shape[2])[::-1], -1)
        self._thing, self._next, self._lens = thing, pictures[1], clip.cameras.intrinsics[t + 1]
        self._colors = [one[0, self.here[:, 1], self.here[:, 0]] for one in pictures[0]]
        self._next_from_here = np.linalg.inv(clip.cameras.world_from_cam[t + 1]) @ clip.cameras.world_from_cam[t]
        self._then = cv2.blur(then.astype(np.float32), (5, 5))
        away = self.here - self.here.mean(0)
        self._light = np.column_stack((np.ones(len(away)), away / np.sqrt(2 * away.var())))
        self._prior = (USUAL * np.repeat((thing.middle[2], 1), (3, 9))) ** -2.0
        self._each = thing.inner.sum() / len(self.some) / (3 * ALIKE)
        """What one color of one point counts."""

    def through(self, places: np.ndarray) -> Unknowns:
        """The motion that takes most points to these places."""
        unknowns, weight = np.zeros(12), np.ones(len(places))
        for _ in range(ROUNDS[0]):
            at, slope = self._placed(unknowns)
            self._improve(unknowns, np.pad(slope, ((0, 0), (0, 0), (0, 3))), places - at, 20 * weight / len(weight))
            missed = np.linalg.norm(places - at, axis=-1)
            weight = 1 / (1 + (missed / (np.median(missed) + 0.1)) ** 2)
        return unknowns

    def refined(self, start: Unknowns, level: int) -> _Found:
        """The motion near this one at which the pictures of one blur agree best."""
        unknowns, colors, (values, *slopes) = start.copy(), self._colors[level], self._next[level]
        normal, squares, inside = np.diag(self._prior), np.zeros(1), np.zeros(1)
        for _ in range(ROUNDS[level]):
            at, slope = self._placed(unknowns)
            u, v = at.T.astype(np.float32)[:, None]
            off = self._lit(level, unknowns) - _read_sharply(values, u, v)
            squares, inside = np.square(off).mean(-1), read(self._then, u, v)[0] ** 2
            noise = max(float(np.median(squares)), NOISE**2)
            weight = (inside + 0.02) / (1 + squares / (2 * noise)) ** 1.5 / noise * self._each
            by_place = np.stack([read(one, u, v)[0] for one in slopes], -1) @ slope
            by_light = -colors[..., None] * self._light[:, None]
            normal = self._improve(unknowns, np.concatenate((by_place, by_light), -1), off, weight)
        return _Found(
            unknowns=unknowns,
            normal=normal,
            cost=_cost(squares),
            unexplained=float(np.sqrt(np.median(squares) / (colors.var(0).mean() + NOISE**2))),
            outside=1 - float(inside.mean()),
        )

    def cost_at(self, places: np.ndarray, unknowns: Unknowns) -> float:
        """If the points went to these places, in the sharpest pictures and the light of these unknowns."""
        off = self._lit(-1, unknowns) - _read_sharply(self._next[-1][0], *places.T.astype(np.float32)[:, None])
        return _cost(np.square(off).mean(-1))

    def _lit(self, level: int, unknowns: Unknowns) -> Float64[np.ndarray, "N 3"]:
        return self._colors[level] * (1 + self._light @ unknowns[9:])[:, None]

    def _placed(self, unknowns: Unknowns) -> tuple[Float64[np.ndarray, "N 2"], Float64[np.ndarray, "N 2 9"]]:
        """Where the next frame shows the points, counted from pixel centers, and how that changes with motion and shape."""
        thing, turn, camera = self._thing, rotation(unknowns[3:6]), self._next_from_here[:3, :3]
        arms = thing.arms(unknowns[6:9], self.some) @ turn.T
        p_next = (arms + thing.middle + unknowns[:3]) @ camera.T + self._next_from_here[:3, 3]
        z = np.maximum(p_next[:, 2:], 0.1 * thing.middle[2])
        flat = p_next[:, :2] / z
        by_shift = (camera[:2] - flat[..., None] * camera[2]) * (self._lens[:2] / z)[..., None]
        by_shape = by_shift @ (thing.points[self.some] @ turn.T)[..., None] * thing.reshaped[self.some, None]
        slope = np.concatenate((by_shift, np.cross(arms[:, None], by_shift), by_shape), -1)
        return flat * self._lens[:2] + self._lens[2:] - 0.5, slope

    def _improve(
        self, unknowns: Unknowns, slope: np.ndarray, off: np.ndarray, weight: np.ndarray
    ) -> Float64[np.ndarray, "12 12"]:
        """One round of weighted least squares, in place; returns the normal matrix."""
        weighted = (slope * weight[:, None, None]).reshape(-1, len(unknowns)).T
        normal = weighted @ slope.reshape(-1, len(unknowns)) + np.diag(self._prior)
        unknowns += np.linalg.solve(normal, weighted @ off.ravel() - self._prior * unknowns)
        return normal


def _read_sharply(values: np.ndarray, u: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Bicubic: bilinear blurs between pixels, which draws points to their centers."""
    return cv2.remap(values, u, v, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE)[0]


def _cost(squares: np.ndarray) -> float:
    """The mean logarithm of squared differences: points that are hidden count little."""
    return float(np.log(squares + 4 * NOISE**2).mean())
