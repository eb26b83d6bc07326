"""Evidence of objects that move along the camera's own trajectory, or against it.

To flow they look like static objects at another depth. Only a depth network tells them apart, where it is far from their parallax.
"""

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from ...shared.clip import Cameras, Flow, RawDepth
from ...shared.geometry import align
from ..cameras.keyframes import pick_evenly
from ..flow import warping
from ..flow.pairs import read
from . import evidence
from .neighbors import Tracks, length

MAX_FARTHER, MAX_NEARER = 0.4, 0.6
"""How much farther and nearer, in ln z, a static object may be by parallax than by the network. Networks place hanging or floating
objects on the ground behind them."""
MIN_CONFLICT_RATIO = 5.0
"""The least ratio of a conflict in ln z to the median conflict of the static scene."""
NOISE_PX, MIN_PARALLAX_PX = 0.3, 1.0
"""The noise of flow, and the least parallax of a static object, in pixels. Less is drowned by the flow of passing objects."""
FRAME_STRIDE = 4
"""The approximate stride of the compared frames. A conflict lasts as long as the object keeps its motion."""
GAPS = (1, 3)
"""The distances in frames to the earlier and later frames from which parallax is measured."""

Map = Float32[np.ndarray, "h w"]


def weigh(cameras: Cameras, depth: RawDepth, flow: Flow, static: Bool[np.ndarray, "T h w"]) -> evidence.Odds:
    """The log odds of motion by depth conflicts, on the grid of the flow. `static` marks what the other evidence calls static."""
    frames = list(depth.frames or range(len(static)))
    shares = np.zeros(static.shape, np.float32)
    frames = pick_evenly(frames, 2 + len(static) // FRAME_STRIDE)
    tracks = Tracks(flow, cameras, depth.z.shape[1:])
    for t, z in zip(frames, warping.resized(depth.z[frames], static.shape[1:], cv2.INTER_NEAREST_EXACT)):
        shares[t] = _conflict(z if depth.inverse else (z > 0) / z.clip(1e-6), *_parallax(tracks, t), static[t])
    for t, sides in warping.from_both_sides(flow, frames, static.shape[1:]):
        shares[t] = np.maximum(*(read(shares[seen], *at) * np.sqrt(trust) for seen, _, at, trust in sides))
    return evidence.steadied(evidence.MAX_LOGIT * (2 * shares - 1), range(len(shares)), flow)


def _parallax(tracks: Tracks, t: int) -> tuple[Map, Map]:
    """Each pixel's triangulated inverse depth, and its parallax in pixels per unit of inverse depth."""
    others = tracks.neighbors([t], GAPS)
    return others.triangulated()[0].numpy(), length(others[-1:].linear()[0]).amax((0, 1, 2)).numpy()


def _conflict(network: Map, by_flow: Map, parallax: Map, static: Bool[np.ndarray, "h w"]) -> Float32[np.ndarray, "h w"]:
    """How far two inverse depths conflict, 0 to 1. The network's has any scale and shift, and is 0 where it is not known."""
    noise = NOISE_PX / parallax.clip(1e-9)
    known = static & (network > 0) & (by_flow > noise)
    if known.mean() < 0.05:
        return np.zeros(network.shape, np.float32)
    scale, shift = align.lad_scale_shift(*(torch.from_numpy(one[known][::11]) for one in (network, by_flow)))
    expected = (scale * network + shift).clip(0)
    off = np.log((by_flow.clip(0) + noise) / (expected + noise))
    threshold = np.where(off < 0, MAX_FARTHER, MAX_NEARER).clip(MIN_CONFLICT_RATIO * np.median(np.abs(off[known])))
    is_measurable = _stands_out(expected) & (scale > 0) & (expected * parallax > MIN_PARALLAX_PX)
    return (np.clip(2 * np.abs(off) / threshold - 1.5, 0, 1) * is_measurable).astype(np.float32)


def _stands_out(inverse_z: Map) -> Bool[np.ndarray, "h w"]:
    """True on regions 5 % nearer than their surroundings and under half a frame wide: objects, not shadows or the ground."""
    half = max(inverse_z.shape) // 4
    around = cv2.morphologyEx(np.pad(inverse_z, half, "edge"), cv2.MORPH_OPEN, np.ones((2 * half + 1,) * 2, np.uint8))
    in_front = inverse_z > 1.05 * around[half:-half, half:-half]
    return cv2.dilate(in_front.view(np.uint8), np.ones((5, 5), np.uint8)) > 0
