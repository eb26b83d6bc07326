"""Things that go along the camera's own way, or against it.

To flow they are still things at another depth. Only a depth network tells them apart, and only where it is far from their parallax.
"""

from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from annotate.depth import between
from annotate.flow.pairs import read
from annotate.motion import evidence
from annotate.motion.cues import Cues, Map
from annotate.motion.evidence import SURE, Odds
from shared import align
from shared.clip import AnnotatedClip, Flow, RawDepth

OF_ANY, OF_A_MOVER = (0.4, 0.6), (0.33, 0.33)
"""By how much ln z may be larger and smaller by parallax than by the network, of any still thing and of one that has moved.
Networks take what floats or hangs to stand on the ground behind it: ZoeDepth errs by up to .47 that way."""
RARE = 5.0
"""The same in medians of all that is still, at least."""
NOISE, LEAST = 0.3, 1.0
"""Nodes by which flow errs, and the parallax that a still thing must have: less is outdone by the flow of whatever passes by."""
BEFORE = 0.05
"""A thing is nearer than what is around it by this share. A shadow is not, nor the ground that a mover's flow smears over."""
FOOT = np.ones((5, 5), np.uint8)
"""Where a thing stands on the ground it is as near as that."""
ENOUGH, EVERY = 100, 11
"""Still nodes that tell the network's unit, and how many there are for each that is asked."""


class Signs(NamedTuple):
    """By each of the two limits."""

    of_any: Odds
    of_a_mover: Odds


def weigh(clip: AnnotatedClip, depth: RawDepth, flow: Flow, still: Bool[np.ndarray, "T h w"]) -> Signs:
    """On the grid of this flow, which carries them from the frames that the network saw. `still`: by flow and pictures."""
    assert clip.cameras is not None
    cues, frames = Cues(clip.rgb, clip.cameras, flow), list(depth.frames or range(len(still)))
    shares = np.zeros((2, *still.shape), np.float32)
    for t in frames:
        z = cv2.resize(depth.z[t], still.shape[:0:-1], interpolation=cv2.INTER_NEAREST_EXACT)
        shares[:, t] = _elsewhere(z if depth.inverse else (z > 0) / z.clip(1e-6), *cues.inverse_depth(t), still[t])
    for t, seen, places, trust in between.from_both_sides(frames, flow):
        shares[:, t] = np.maximum(shares[:, t], [read(one, *places) * np.sqrt(trust) for one in shares[:, seen]])
    return Signs(*(evidence.steadied(SURE * (2 * shares[n] - 1), flow) for n in (0, 1)))


def _elsewhere(said: Map, by_flow: Map, parallax: Map, still: Bool[np.ndarray, "h w"]) -> Float32[np.ndarray, "2 h w"]:
    """0 to 1 by each limit, from two inverse depths. The network's has any scale and shift, and is 0 where it is not known."""
    noise = NOISE / parallax.clip(1e-9)
    known = still & (said > 0) & (by_flow > noise)
    if known.sum() < ENOUGH * EVERY:
        return np.zeros((2, *said.shape), np.float32)
    scale, shift = align.lad_scale_shift(*(torch.from_numpy(one[known][::EVERY]) for one in (said, by_flow)))
    expected = (scale * said + shift).clip(0)
    off = np.log((by_flow.clip(0) + noise) / (expected + noise))
    farther, nearer = np.array((OF_ANY, OF_A_MOVER), np.float32).T[..., None, None]
    limit = np.where(off < 0, farther, nearer).clip(RARE * np.median(np.abs(off[known])))
    told = _stands_out(expected) & (scale > 0) & (expected * parallax > LEAST)
    return np.clip(2 * np.abs(off) / limit - 1.5, 0, 1) * told


def _stands_out(inverse_z: Map) -> Bool[np.ndarray, "h w"]:
    """What is left when all that is half the picture wide is taken away. Padded, so that the ground at the rim goes, too."""
    half = max(inverse_z.shape) // 4
    around = cv2.morphologyEx(np.pad(inverse_z, half, "edge"), cv2.MORPH_OPEN, np.ones((2 * half + 1,) * 2, np.uint8))
    before = inverse_z > (1 + BEFORE) * around[half:-half, half:-half]
    return cv2.dilate(before.view(np.uint8), FOOT) > 0
