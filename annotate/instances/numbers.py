"""Which thing each node shows, and which things are one.

Flow alone loses what is fast, turns or is hidden for a moment. So from each key frame things go on frame by frame within the mask
of all things, and its nodes fall to the one that is near and has their colors.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, permutations, product

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8
from scipy import ndimage

from annotate.flow.pairs import read
from shared.clip import Flow

LEVELS, BLUR = 16, 0.5
"""Of each color in a histogram, and the levels over which it is spread."""
FOREIGN = 0.002
"""How usual a color is that a thing has not shown, beside its most usual one."""
NEAR, FAR, STRAY = 5, 25, 0.1
"""Sides in nodes of the squares within which flow errs as a rule and at times, and how often it is the larger."""
UNKNOWN, WEAK = 0.008, 0.1
"""The claim to each node of a thing that has no outline, and the share of a node below which it gets no number."""
FADE = 0.85
"""What a claim counts for each frame from its key frame."""
SAME, AWAY, HIDDEN = 0.55, 0.6, 0.005
"""Likeness from which on two things are one; what it loses for a picture's width between them, and for every frame."""
PART = 0.8
"""Share of a thing that another must claim to take it for its part."""
MEMORY = 48
"""Frames for which a lost thing is remembered."""

Numbers = Int32[np.ndarray, "h w"]
Claims = dict[int, Float32[np.ndarray, "h w"]]
"""How much of each node a thing has, by its number."""


def through_clip(
    drawn: Mapping[int, Numbers], masks: Bool[np.ndarray, "T h w"], rgb: UInt8[np.ndarray, "T h w 3"], flow: Flow
) -> Int32[np.ndarray, "T h w"]:
    """Numbers within the masks and a little beyond, from those of the key frames. What was lost and found again has one."""
    bins = (rgb // (256 // LEVELS)) @ np.array((LEVELS**2, LEVELS, 1))
    colors = {t: {int(n): _histogram(bins[t][one == n]) for n in np.unique(one[one > 0])} for t, one in drawn.items()}
    found, shared, wholes = np.zeros(masks.shape, np.int32), {}, {}
    for t, one in drawn.items():
        around = _claimed({n: (one == n).astype(np.float32) for n in colors[t]}, colors[t], bins[t])
        found[t] = np.where(one > 0, one, _strongest(around, one.shape))
    for first, last in pairwise(drawn):
        after, before = (
            dict(_tracked(drawn[frames[0]], colors[frames[0]], frames, masks, bins, flow))
            for frames in (range(first, last + 1), range(last, first - 1, -1))
        )
        for t in range(first + 1, last):
            early, late, none = FADE ** (t - first), FADE ** (last - t), np.zeros_like(masks[t], np.float32)
            both = {n: early * after[t].get(n, none) + late * before[t].get(n, none) for n in after[t] | before[t]}
            found[t] = _strongest(both, masks.shape[1:])
        for old, new in product(colors[first].keys() - colors[last], colors[last].keys() - colors[first]):
            shared[old, new] = _overlap([(after[t][old][masks[t]], before[t][new][masks[t]]) for t in after])
        wholes |= _wholes(drawn[last], after[last]) | _wholes(drawn[first], before[first])
    names = _reunited(drawn, colors, shared)
    outlines = Counter(names[n] for of_key in colors.values() for n in of_key)
    for part, whole in wholes.items():  # what has an outline of its own only once is a part, such as the side of a box
        if outlines[names[part]] == 1 < outlines[names[whole]]:
            names[part] = names[whole]
    return names[found]


def _overlap(claims: Sequence[tuple[np.ndarray, np.ndarray]]) -> float:
    """Dice coefficient of two things' claims, over some frames."""
    one, other = np.concatenate(claims, axis=1)
    return float(2 * np.minimum(one, other).sum() / (one.sum() + other.sum() + 1))


def _wholes(drawn: Numbers, claims: Claims) -> dict[int, int]:
    """For things of a key frame, the thing of the one beside that claims nearly all of it."""
    parts = {int(n): drawn == n for n in np.unique(drawn[drawn > 0])}
    return {part: whole for part, whole in product(parts, claims) if claims[whole][parts[part]].mean() > PART}


def _histogram(bins: np.ndarray) -> Float32[np.ndarray, " B"]:
    """Shares of the colors, blurred, because the light on a thing changes."""
    counts = np.bincount(bins, minlength=LEVELS**3).astype(np.float32).reshape((LEVELS,) * 3)
    return ndimage.gaussian_filter(counts, BLUR).ravel() / len(bins)


def _tracked(
    start: Numbers, colors: Mapping[int, np.ndarray], frames: range, masks: np.ndarray, bins: np.ndarray, flow: Flow
) -> Iterator[tuple[int, Claims]]:
    """The claims of the things of the first of these frames, in each of them."""
    v, u = np.mgrid[: start.shape[0], : start.shape[1]].astype(np.float32)
    claims = {n: (start == n).astype(np.float32) for n in colors}
    yield frames[0], claims
    for s, t in pairwise(frames):
        back = flow.backward[s] if t > s else flow.forward[t]
        places = u + back[..., 0], v + back[..., 1]
        claims = _claimed({n: read(one * masks[s], *places) for n, one in claims.items()}, colors, bins[t])
        yield t, claims


def _claimed(expected: Claims, colors: Mapping[int, np.ndarray], bins: np.ndarray) -> Claims:
    """By how near a node is to where each thing is expected, and how usual its color is on that thing."""
    claims = {}
    for n, one in expected.items():
        near = cv2.blur(one, (NEAR, NEAR)) + STRAY * cv2.blur(one, (FAR, FAR))
        usual = (colors[n] / colors[n].max() + FOREIGN)[bins]
        claims[n] = near * np.sqrt(usual * cv2.blur(usual, (3, 3)))
    total = sum(claims.values()) + UNKNOWN
    return {n: one / total for n, one in claims.items()}


def _strongest(claims: Claims, size: tuple[int, ...]) -> Numbers:
    return np.array((0, *claims), np.int32)[np.argmax((np.full(size, WEAK, np.float32), *claims.values()), axis=0)]


def _reunited(
    drawn: Mapping[int, Numbers],
    colors: Mapping[int, Mapping[int, np.ndarray]],
    shared: Mapping[tuple[int, int], float],
) -> Int32[np.ndarray, " N"]:
    """The number that each thing goes by: one that begins goes on from the most alike that has ended.

    `shared`: how much of their claims two have in common between the key frames in which they end and begin.
    """
    ends, begins = ({n: t for t in order for n in colors[t]} for order in (list(colors), list(colors)[::-1]))

    def place(n: int, t: int) -> np.ndarray:
        return np.argwhere(drawn[t] == n).mean(0) / max(drawn[t].shape)

    left, came = ({n: place(n, t) for n, t in times.items()} for times in (ends, begins))
    likeness = {
        (old, new): np.sqrt(colors[ends[old]][old] * colors[begins[new]][new]).sum()
        + shared.get((old, new), 0)
        - AWAY * np.linalg.norm(left[old] - came[new])
        - HIDDEN * (begins[new] - ends[old])
        for old, new in permutations(ends, 2)
        if 0 < begins[new] - ends[old] <= MEMORY
    }
    names, earlier = np.arange(max(ends, default=0) + 1, dtype=np.int32), {}
    for old, new in sorted(likeness, key=lambda pair: -likeness[pair]):
        if likeness[old, new] > SAME and new not in earlier and old not in earlier.values():
            earlier[new] = old
            names[names == names[new]] = names[old]
    return names
