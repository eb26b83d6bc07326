"""A first guess of one step of a thing: the shift and turn that lay its pixels over the next frame.

Flow smears over the rim of a small thing and loses a fast one, so the pictures themselves are compared (Lucas and Kanade 1981, with
the six unknowns of a pose). The tilt of its surface and the change of its light are solved for with them.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, UInt8

from annotate.flow.pairs import read
from annotate.motion.rigid.body import ENOUGH, Body
from shared.clip import AnnotatedClip

BLURS, ROUNDS = (1.8, 0.7), (3, 4)
"""Pixels by which pictures are blurred to find the thing and to place it, and the rounds of Gauss-Newton on each."""
MOST_POINTS = 400
"""Pixels of a thing."""
ALIKE = 4.0
"""So many neighboring pixels err alike."""
NOISE = 1.0
"""Levels of color by which the same point differs between frames, at least."""
USUAL = np.array((1, 1, 0.02, 0.15, 0.15, 1, 0.25, 0.25, 0.4, 0.1, 0.05, 0.05))
"""How large the unknowns are as a rule: shift as a share of the distance, turn, two tilts, roundness, and three of light."""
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
class Step:
    """In the frame of the camera that it starts before."""

    motion: Float64[np.ndarray, " 6"]
    """Shift of the middle, and rotation vector."""
    lost: bool
    """Whether the clip's flow goes wrong here."""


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
    by_flow = search.here + clip.flow.forward[t][*search.here.T[::-1]]
    found = search.refined(search.through(by_flow), 0)
    if found.unexplained > SURE:
        shift = np.argwhere(then).mean(0)[::-1] - search.here.mean(0)
        starts = [search.through(search.here + shift), *([np.pad(before.motion, (0, 6))] if before else [])]
        found = min(found, *(search.refined(start, 0) for start in starts), key=lambda one: one.cost + one.outside / 2)
    found = search.refined(found.unknowns, 1)
    gain = search.cost_at(by_flow, found.unknowns) - found.cost
    if found.unexplained > FITS or gain < -BENDS:
        return None
    return Step(motion=found.unknowns[:6], lost=gain > LOST)


@dataclass(frozen=True, kw_only=True, eq=False)
class _Found:
    unknowns: Unknowns
    cost: float
    unexplained: float
    outside: float
    """Share of its points that end beside the thing."""


class _Search:
    def __init__(
        self, clip: AnnotatedClip, t: int, thing: Body, pictures: tuple[Picture, Picture], then: Bool[np.ndarray, "H W"]
    ) -> None:
        assert clip.cameras is not None
        some = np.random.default_rng(t).permutation(np.flatnonzero(thing.inner))[:MOST_POINTS]
        self.here, self._points, self._reshaped = thing.places[some], thing.points[some], thing.reshaped[some]
        self._middle, self._next, self._lens = thing.middle, pictures[1], clip.cameras.intrinsics[t + 1]
        self._colors = [one[0, self.here[:, 1], self.here[:, 0]] for one in pictures[0]]
        self._next_from_here = np.linalg.inv(clip.cameras.world_from_cam[t + 1]) @ clip.cameras.world_from_cam[t]
        self._then = cv2.blur(then.astype(np.float32), (5, 5))
        away = self.here - self.here.mean(0)
        self._light = np.column_stack((np.ones(len(away)), away / np.sqrt(2 * away.var())))
        self._prior = (USUAL * np.repeat((thing.middle[2], 1), (3, 9))) ** -2.0
        self._each = thing.inner.sum() / len(some) / (3 * ALIKE)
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
        squares, inside = np.zeros(1), np.zeros(1)
        for _ in range(ROUNDS[level]):
            at, slope = self._placed(unknowns)
            u, v = at.T.astype(np.float32)[:, None]
            off = self._lit(level, unknowns) - read_sharply(values, u, v)[0]
            squares, inside = np.square(off).mean(-1), read(self._then, u, v)[0] ** 2
            noise = max(float(np.median(squares)), NOISE**2)
            weight = (inside + 0.02) / (1 + squares / (2 * noise)) ** 1.5 / noise * self._each
            by_place = np.stack([read(one, u, v)[0] for one in slopes], -1) @ slope
            by_light = -colors[..., None] * self._light[:, None]
            self._improve(unknowns, np.concatenate((by_place, by_light), -1), off, weight)
        return _Found(
            unknowns=unknowns,
            cost=_cost(squares),
            unexplained=float(np.sqrt(np.median(squares) / (colors.var(0).mean() + NOISE**2))),
            outside=1 - float(inside.mean()),
        )

    def cost_at(self, places: np.ndarray, unknowns: Unknowns) -> float:
        """If the points went to these places, in the sharpest pictures and the light of these unknowns."""
        off = self._lit(-1, unknowns) - read_sharply(self._next[-1][0], *places.T.astype(np.float32)[:, None])[0]
        return _cost(np.square(off).mean(-1))

    def _lit(self, level: int, unknowns: Unknowns) -> Float64[np.ndarray, "N 3"]:
        return self._colors[level] * (1 + self._light @ unknowns[9:])[:, None]

    def _placed(self, unknowns: Unknowns) -> tuple[Float64[np.ndarray, "N 2"], Float64[np.ndarray, "N 2 9"]]:
        """Where the next frame shows the points, counted from pixel centers, and how that changes with motion and shape."""
        turn, camera = cv2.Rodrigues(unknowns[3:6])[0], self._next_from_here[:3, :3]
        arms = (self._points * (1 + self._reshaped @ unknowns[6:9])[:, None] - self._middle) @ turn.T
        p_next = (arms + self._middle + unknowns[:3]) @ camera.T + self._next_from_here[:3, 3]
        z = np.maximum(p_next[:, 2:], 0.1 * self._middle[2])
        flat = p_next[:, :2] / z
        by_shift = (camera[:2] - flat[..., None] * camera[2]) * (self._lens[:2] / z)[..., None]
        by_shape = by_shift @ (self._points @ turn.T)[..., None] * self._reshaped[:, None]
        slope = np.concatenate((by_shift, np.cross(arms[:, None], by_shift), by_shape), -1)
        return flat * self._lens[:2] + self._lens[2:] - 0.5, slope

    def _improve(self, unknowns: Unknowns, slope: np.ndarray, off: np.ndarray, weight: np.ndarray) -> None:
        """One round of weighted least squares, in place."""
        weighted = (slope * weight[:, None, None]).reshape(-1, len(unknowns)).T
        normal = weighted @ slope.reshape(-1, len(unknowns)) + np.diag(self._prior)
        unknowns += np.linalg.solve(normal, weighted @ off.ravel() - self._prior * unknowns)


def read_sharply(values: np.ndarray, u: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Bicubic: bilinear blurs between pixels, which draws points to their centers."""
    return cv2.remap(values, u, v, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE)


def _cost(squares: np.ndarray) -> float:
    """The mean logarithm of squared differences: points that are hidden count little."""
    return float(np.log(squares + 4 * NOISE**2).mean())
