"""Things that move, each with one number through the clip.

Evidence tells in every frame what moves. Outlines tell where a thing ends and which it is, but only in key frames: flow carries
them to the frames between, where they count as far as the pictures agree.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8

from annotate.annotator import FlowModel
from annotate.cameras import degenerate
from annotate.depth import between, moving
from annotate.flow.pairs import read
from annotate.instances import numbers
from annotate.instances.outlines import Draw
from annotate.instances.search import Search, Thing
from annotate.motion import companions, cues, evidence
from annotate.motion.evidence import Odds, Weigh
from shared.clip import AnnotatedClip, Flow, Motion

INSIDE, OUTSIDE = 5.0, 2.0
"""Log odds that a node gains within the outline of a mover, and loses elsewhere: not all that moves gets an outline."""
LEAST = -1.0
"""Mean log odds within an outline from which on its thing moves: below even, because it is known to move at some time."""
ALIKE, AROUND = 8.0, 3
"""Gray levels by which a point may differ from what a key frame shows of it, and nodes over which they are compared."""
SPECK, FRAGMENT = 1e-3, 0.01
"""Shares of a clip and of all that moves in it: what has less than both is no thing."""
FADE = 0.9
"""What an outline counts for each frame that it is carried."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Found:
    """Things that move at some time."""

    instances: Int32[np.ndarray, "T H W"]
    """1, 2, ...; 0: none."""
    dynamic: Bool[np.ndarray, "T H W"]
    """What moves at this time, be it a thing or not, such as water."""
    stability: float
    """How well the evidence and the outlines of movers agree in key frames: their IoU."""


@dataclass(frozen=True, kw_only=True)
class Finder:
    """The step that gives a clip with flow and cameras its masks. Truth, and the masks that another tool gave, are kept."""

    weigh: Weigh
    draw: Draw
    every: int

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip:
        found = find(clip, self.weigh, self.draw, self.every)
        motion = Motion.of_masks(found.dynamic, f"movers({flow.source}), sam2", instances=found.instances)
        return clip.with_(motion=motion, scores={"motion_mask_stability": found.stability})


def find(clip: AnnotatedClip, weigh: Weigh, draw: Draw, every: int) -> Found:
    """Things in a clip of two frames or more, from the flow between its adjacent frames and its cameras."""
    assert clip.flow is not None
    assert clip.cameras is not None
    flow = cues.reduced(clip.flow, evidence.grid(*clip.shape[1:]))
    odds, keys = weigh(clip.rgb, clip.cameras, flow), between.seen_frames(len(clip.rgb), every)
    by_depth = _by_depth(clip, odds, flow)
    things = Search(clip.rgb, [odds, by_depth.of_any] if by_depth else [odds], flow, draw).run(keys)
    of_outlines = np.maximum(odds, by_depth.of_a_mover) if by_depth else odds
    small = np.stack([cv2.resize(frame, odds.shape[:0:-1], interpolation=cv2.INTER_AREA) for frame in clip.rgb])
    covered = {t: _covered(things, t, of_outlines[t]) for t in keys}
    moves, rests, trust = np.moveaxis(_carried(covered, small, flow), -1, 0)
    odds = np.where(moves > trust / 2, of_outlines, odds)
    joined, at_rest = odds + INSIDE * moves - OUTSIDE * (trust - moves), rests - trust / 2
    drawn = {t: _drawn(things, t, odds.shape[1:]) for t in keys}
    named = numbers.through_clip(drawn, (joined > 0) | (at_rest > 0), small, flow)

    def enlarged(values: np.ndarray, how: int = cv2.INTER_LINEAR) -> np.ndarray:
        return np.stack([cv2.resize(one, clip.shape[:0:-1], interpolation=how) for one in values])

    dynamic = enlarged(joined) > 0
    instances = enlarged(named, cv2.INTER_NEAREST_EXACT) * (dynamic | (enlarged(at_rest) > 0))
    stability = moving.agreement(moves[keys] > trust[keys] / 2, odds[keys] > 0)
    return Found(instances=_of_movers(instances, dynamic), dynamic=dynamic, stability=stability)


def _by_depth(clip: AnnotatedClip, odds: Odds, flow: Flow) -> companions.Signs | None:
    """By a depth network against parallax, if there are both. They count only within an outline: networks err on single pixels."""
    assert clip.cameras is not None
    depth, flags = clip.raw_depth, clip.cameras.degenerate or ""
    no_parallax = degenerate.is_unusable(flags) or "dynamic_dominated" in flags
    if no_parallax or depth is None or not depth.from_network or depth.in_unit_of_cameras:
        return None
    return companions.weigh(clip, depth, flow, odds < 0)


def _drawn(things: Sequence[Thing], t: int, size: tuple[int, ...]) -> Int32[np.ndarray, "h w"]:
    """Numbers in a key frame. Where outlines overlap, the surer one has the node."""
    none = np.zeros(size, np.float32)
    return np.argmax([none, *(thing.logits.get(t, none) for thing in things)], axis=0).astype(np.int32)


def _covered(things: Sequence[Thing], t: int, odds: Float32[np.ndarray, "h w"]) -> Float32[np.ndarray, "h w 3"]:
    """How much of each node of a key frame lies within a thing that moves, how much within one at rest, and 1."""
    moves, rests = np.zeros_like(odds), np.zeros_like(odds)
    for logits in (thing.logits[t] for thing in things if t in thing.logits):
        share = moves if odds[logits > 0].mean() > LEAST else rests
        share += 1 / (1 + np.exp(-logits))
    return np.minimum(np.dstack((moves, rests, np.ones_like(odds))), 1)


def _carried(
    of_keys: Mapping[int, Float32[np.ndarray, "h w 3"]], rgb: UInt8[np.ndarray, "T h w 3"], flow: Flow
) -> Float32[np.ndarray, "T h w 3"]:
    """The sum of what the key frames before and after each frame say, as far as it is trusted. A key frame is both for itself."""
    total, keys = np.zeros(rgb.shape, np.float32), list(of_keys)
    total[keys] = [2 * FADE * one for one in of_keys.values()]
    for t, key, places, _ in between.from_both_sides(keys, flow):
        off = cv2.blur(np.abs(rgb[t] - read(rgb[key].astype(np.float32), *places)).mean(-1), (AROUND, AROUND))
        total[t] += read(of_keys[key], *places) * FADE ** abs(t - key) / (1 + (off[..., None] / ALIKE) ** 2)
    return total


def _of_movers(instances: Int32[np.ndarray, "T H W"], dynamic: Bool[np.ndarray, "T H W"]) -> Int32[np.ndarray, "T H W"]:
    """Things that move at some time, numbered anew."""
    area = np.bincount(instances[dynamic], minlength=instances.max() + 1)
    moves = area > min(SPECK * dynamic.size, FRAGMENT * area.sum())
    moves[0] = False
    return (np.cumsum(moves) * moves).astype(np.int32)[instances]
