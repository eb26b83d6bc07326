"""Depth of the frames between those that a network saw: flow carries it there from both sides."""

from collections.abc import Iterator
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32

from annotate.flow.pairs import read
from annotate.nearest import nearest
from shared.clip import Flow

EVERY_ON_CPU = 16
"""A small network takes a core 4 to 10 seconds a frame. Depth of movers is as good as with every eighth frame."""
LITTLE = 1e-3
"""Weight of a side from which flow does not come back to where it began: better than nothing."""
RIM = np.ones((5, 5), np.uint8)
"""Around the outline of a thing a network's depth is that of both sides."""


def seen_frames(num_frames: int, every: int | None, gpus: float = 0) -> list[int]:
    """Every n-th frame and the last one, evenly spaced. None: all on a GPU, every sixteenth on a CPU."""
    every = every or (1 if gpus else EVERY_ON_CPU)
    count = max(2, -(-(num_frames - 1) // every) + 1) if num_frames > 1 else 1
    return np.linspace(0, num_frames - 1, count).round().astype(int).tolist()


def carried(
    z: Float32[np.ndarray, "K H W"], frames: list[int], flow: Flow, things: Int32[np.ndarray, "T H W"] | None = None
) -> Float32[np.ndarray, "T H W"]:
    """z of all frames from that of some; 0 is not valid.

    Between two seen frames, ln z of a point goes linearly from one to the other. Where only one side knows the point, it changes as
    the rest of the picture does in the median: so nothing jumps where the network's scale does. Flow loses what is small and
    fast, and leaves it the depth of what is behind: so `things` take depth only from themselves, and their edges are sharp.
    """
    out = np.zeros((flow.forward.shape[0] + 1, *z.shape[1:]), np.float32)
    if things is not None:
        z = np.stack([_filled(one, _inner(things[t]), things[t]) * (one > 0) for one, t in zip(z, frames)])
    out[frames] = z
    for k, (first, last) in enumerate(pairwise(frames)):
        before = _walked(z[k], range(first + 1, last), flow, things)
        after = _walked(z[k + 1], range(last - 1, first, -1), flow, things)
        for t in range(first + 1, last):
            out[t] = _blended(before[t], after[t], (t - first) / (last - first))
    return out


Carried = tuple[Float32[np.ndarray, "H W"], Float32[np.ndarray, "H W"]]
"""ln z at a frame's pixels, NaN where unknown, and how far flow can be believed: 0 to 1."""


def _walked(z: np.ndarray, frames: range, flow: Flow, things: np.ndarray | None) -> dict[int, Carried]:
    """The seen frame's z at the pixels of frames ever farther from it."""
    log_z, ways = np.log(np.where(z > 0, z, np.nan)), origins(frames, flow)
    if things is None:
        return {t: (read(log_z, *places), trust) for t, (places, trust) in ways.items()}
    seen, found = things[frames.start - frames.step], {}
    middles = np.full(things.max() + 1, np.nan, np.float32)
    for number in np.unique(seen[z > 0]):
        middles[number] = np.nanmedian(log_z[seen == number])
    for t, (places, trust) in ways.items():
        before, middle = at_nearest(seen, places), middles[things[t]]
        renamed = np.isnan(middle) | ~np.isin(before, things[t])
        own = (before == things[t]) | (renamed & (trust > 0.5))
        found[t] = _filled(np.where(own, at_nearest(log_z, places), middle), own, things[t]), trust * own
    return found


def _inner(things: Int32[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    return cv2.morphologyEx(things.astype(np.float32), cv2.MORPH_GRADIENT, RIM) == 0


def _filled(
    values: Float32[np.ndarray, "H W"], right: Bool[np.ndarray, "H W"], things: Int32[np.ndarray, "H W"]
) -> Float32[np.ndarray, "H W"]:
    """Pixels that are not right take the value of the nearest one of their thing that is, if there is one."""
    out = values.copy()
    for number in np.unique(things[~right]):
        u, v, width, height = cv2.boundingRect((things == number).astype(np.uint8))
        box = np.s_[v : v + height, u : u + width]
        own = things[box] == number
        if (known := own & right[box]).any():
            out[box][own] = values[box].ravel()[nearest(known)[1][own]]
    return out


Places = tuple[Float32[np.ndarray, "*any"], Float32[np.ndarray, "*any"]]
"""Columns and rows of pixels, from 0, in two dimensions."""


def at_nearest(values: np.ndarray, places: Places) -> np.ndarray:
    """Those of the nearest pixels, unmixed."""
    return cv2.remap(values.astype(np.float32), *places, cv2.INTER_NEAREST, borderMode=cv2.BORDER_REPLICATE).astype(
        values.dtype
    )


def origins(frames: range, flow: Flow) -> dict[int, tuple[Places, Float32[np.ndarray, "H W"]]]:
    """Where the frame before the first of these shows their pixels, and how far that can be believed: 0 to 1."""
    v, u = np.mgrid[: flow.forward.shape[1], : flow.forward.shape[2]].astype(np.float32)
    way, way_back, offset = (flow.backward, flow.forward, -1) if frames.step > 0 else (flow.forward, flow.backward, 0)
    from_here, trust, found = np.stack((u, v), -1), np.ones_like(u), {}
    for t in frames:
        ends, agrees = followed((u, v), way[t + offset], way_back[t + offset])
        from_here, trust = read(from_here, *ends), read(trust, *ends) * agrees
        found[t] = (from_here[..., 0], from_here[..., 1]), trust
    return found


def from_both_sides(frames: list[int], flow: Flow) -> Iterator[tuple[int, int, Places, Float32[np.ndarray, "H W"]]]:
    """Each frame between these, twice: with the one of them before or after it, and its `origins` there."""
    for seen, end in (*pairwise(frames), *pairwise(frames[::-1])):
        step = 1 if end > seen else -1
        for t, (places, trust) in origins(range(seen + step, end, step), flow).items():
            yield t, seen, places, trust


def followed(at: Places, way: np.ndarray, way_back: np.ndarray) -> tuple[Places, Float32[np.ndarray, "*any"]]:
    """Where flow takes these places, and how far it can be believed: 0 to 1, by what the way back says."""
    step = read(way, *at)
    ends = (at[0] + step[..., 0], at[1] + step[..., 1])
    error = np.square(step + read(way_back, *ends)).sum(-1)
    height, width = way.shape[:2]
    inside = (ends[0] > -0.5) & (ends[0] < width - 0.5) & (ends[1] > -0.5) & (ends[1] < height - 0.5)
    return ends, inside * np.exp(-error / (0.5 + 0.01 * np.square(step).sum(-1)))


def along(
    flow: Flow, t: int, steps: int, at: Places, within: Bool[np.ndarray, "T H W"]
) -> Iterator[tuple[int, Places, Float32[np.ndarray, "*any"]]]:
    """Frames after or before t, where they show these places of t, and how far it can be believed: 0 to 1.

    Points must stay within a mask of each frame.
    """
    sign = 1 if steps > 0 else -1
    ways, trust = (flow.forward, flow.backward)[::sign], np.ones(at[0].shape, np.float32)
    for here in range(t, t + steps, sign):
        if not 0 <= here + sign < len(within):
            return
        at, agrees = followed(at, *(way[min(here, here + sign)] for way in ways))
        trust = trust * agrees * (read(within[here + sign].astype(np.float32), *at) > 0.99)
        yield here + sign, at, trust


def _blended(before: Carried, after: Carried, share: float) -> Float32[np.ndarray, "H W"]:
    """`share`: how far the frame is from the first side to the second."""
    (first, trust_first), (last, trust_last) = before, after
    change = last - first
    both = np.isfinite(change) & (np.minimum(trust_first, trust_last) > 0.5)
    trend = float(np.median(change[both])) if both.any() else 0.0
    sides = (
        (first + share * trend, (1 - share) * (trust_first + LITTLE)),
        (last - (1 - share) * trend, share * (trust_last + LITTLE)),
    )
    weight = sum(np.where(np.isfinite(side), trust, 0) for side, trust in sides)
    total = sum(np.where(np.isfinite(side), side * trust, 0) for side, trust in sides)
    return np.where(weight > 0, np.exp(total / np.maximum(weight, 1e-12)), 0).astype(np.float32)
