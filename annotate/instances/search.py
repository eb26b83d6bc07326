"""Outlines of what moves in key frames. Where a thing rests, flow leads to it from a key frame in which it moves."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, UInt8

from annotate.instances import judge, prompts
from annotate.instances.follow import CLEAR, follow, moved
from annotate.instances.outlines import Ask, Draw
from annotate.motion.evidence import Odds
from shared.clip import Flow

SAME, BESIDE = 0.7, 0.2
"""Likeness from which on an outline is that of a thing followed there, and the IoU that it takes at least."""
NOWHERE = np.float32(-1)


@dataclass(eq=False)
class Thing:
    """Its outlines as logits of the nodes, by the number of the key frame."""

    logits: dict[int, Float32[np.ndarray, "h w"]] = field(default_factory=dict)


class Search:
    """In one clip. Odds and flow are those of one grid; later odds count only for what the earlier ones leave."""

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], odds: Sequence[Odds], flow: Flow, draw: Draw) -> None:
        self._rgb, self._odds, self._size, self._flow, self._draw = rgb, odds, flow.forward.shape[1:3], flow, draw
        self._asks: dict[int, Ask] = {}

    def run(self, keys: list[int]) -> list[Thing]:
        """What moves in each key frame; then the same things before and after, where they rest."""
        things = [thing for t in keys for thing in self._draw_movers(t)]
        for start, t in (*pairwise(keys), *pairwise(reversed(keys))):
            taken = np.zeros(self._size, bool)
            for thing in things:
                taken |= thing.logits.get(t, NOWHERE) > 0
            self._draw_again([one for one in things if start in one.logits and t not in one.logits], start, t, taken)
        return things

    def _outlines(self, t: int, points: Float32[np.ndarray, "N 2"]) -> tuple[np.ndarray, np.ndarray]:
        """Logits (N 3 h w) and quality (N 3)."""
        if t not in self._asks:
            self._asks[t] = self._draw(self._rgb[t])
        found, size = self._asks[t](points), self._size
        logits = np.clip(found.logits, -CLEAR, CLEAR)
        return np.stack([[cv2.resize(one, size[::-1]) for one in three] for three in logits]), found.quality

    def _draw_movers(self, t: int) -> list[Thing]:
        """Things that move in frame t. What stands out and has no outline yet is asked for once more."""
        things: list[Thing] = []
        taken = np.zeros(self._size, bool)
        for odds in self._odds:
            for most in prompts.MOST_POINTS:
                found = self._draw_within(t, odds[t], taken, most)
                if not found:
                    break
                things += [Thing({t: logits}) for logits in found]
                taken = taken | (np.max(found, 0) > 0)
        return things

    def _draw_within(
        self, t: int, odds: Float32[np.ndarray, "h w"], taken: Bool[np.ndarray, "h w"], most: int
    ) -> list[Float32[np.ndarray, "h w"]]:
        """Logits of the outlines that move, for so many points at most."""
        points = prompts.points((odds > 0) & ~taken, most)
        if not len(points):
            return []
        logits, quality = self._outlines(t, points)
        logits = logits.reshape(-1, *taken.shape)
        return [logits[number] for number in judge.chosen(logits > 0, quality.ravel(), odds, taken)]

    def _draw_again(self, things: Sequence[Thing], start: int, t: int, taken: Bool[np.ndarray, "h w"]) -> None:
        """Outlines in key frame t for things of another one, whether they move there or not. They are added to what is taken."""
        step = 1 if t > start else -1
        asked = []
        for thing in things:
            way = dict(follow(thing.logits[start], range(start + step, t + step, step), self._flow))
            if t in way:
                there = moved(thing.logits[start], way[t], taken.shape) > 0
                if (there & taken).sum() < BESIDE * there.sum():
                    asked += [(thing, there, point) for point in prompts.points(there, most=1)]
        if not asked:
            return
        for (thing, there, _), logits, quality in zip(
            asked, *self._outlines(t, np.stack([point for *_, point in asked]))
        ):
            alike = [_alike(one > 0, there) * (q > judge.GOOD) for one, q in zip(logits, quality)]
            best = logits[int(np.argmax(alike))]
            if max(alike) > SAME and ((best > 0) & taken).sum() < 0.5 * (best > 0).sum():
                thing.logits[t] = best
                taken |= best > 0


def _alike(mask: Bool[np.ndarray, "h w"], followed: Bool[np.ndarray, "h w"]) -> float:
    """IoU, or that of the shapes laid over each other: the front of a rolling ball goes otherwise than the ball."""
    plain = _iou(mask, followed)
    if plain < BESIDE:
        return plain
    (u, v), (u_there, v_there) = (np.argwhere(one).mean(0)[::-1] for one in (mask, followed))
    shift = np.array([[1, 0, u_there - u], [0, 1, v_there - v]], np.float64)
    laid = cv2.warpAffine(mask.astype(np.uint8), shift, mask.shape[::-1], flags=cv2.INTER_NEAREST) > 0
    return max(plain, _iou(laid, followed))


def _iou(a: Bool[np.ndarray, "h w"], b: Bool[np.ndarray, "h w"]) -> float:
    return float((a & b).sum() / max((a | b).sum(), 1))
