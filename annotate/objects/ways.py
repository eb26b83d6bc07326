"""Scene flow of rigid things from their own way: every pixel of a thing goes as the whole does."""

from collections.abc import Mapping

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, UInt8

from annotate.depth import between
from annotate.flow.pairs import read
from annotate.flow.points import found_again
from annotate.objects.rigid import Sight, Way, solve
from shared.clip import AnnotatedClip
from shared.things import unprojected

RIM = np.ones((5, 5), np.uint8)
"""What is taken off a thing's rim, where flow and depth are those of both sides."""
EVERY, GAPS = 4, (1, 2, 4, 8, 16)
"""Frames from one sight of a thing to the next, and to those in which its points are looked for."""
MOST_POINTS, ENOUGH = 48, 12
"""Of a sight."""
BELIEVED = 0.3
"""Least trust in where a point is found."""
RIGID = 0.7
"""Share of the flow that its way must explain."""
NOISE, ALIKE = 1.5, 0.5
"""Colors of a thing may change in a step by so many levels, and by this share of how much they differ from each other."""
IN_FRONT = 0.9
"""Share of a point's depth below which something hides it."""
MOST_COMPARED = 1000

Ways = Mapping[int, Way]
"""By the number of the thing."""


def ways(clip: AnnotatedClip) -> Ways:
    """Of all things that move and are rigid, as far as they have a depth."""
    assert clip.motion is not None
    if clip.motion.instances is None or clip.cameras is None or clip.depth is None:
        return {}
    gray = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in clip.rgb]
    moving, found = np.unique(clip.motion.instances[clip.motion.dynamic]), {}
    for number in moving[moving > 0]:
        own = clip.motion.instances == number
        sights = [sight for t in range(0, len(own), EVERY) if (sight := _sight(clip, gray, own, t))]
        if len(sights) > 1 and (way := solve(sights, clip.cameras)).explained > RIGID:
            found[int(number)] = way
    return found


def _sight(
    clip: AnnotatedClip, gray: list[UInt8[np.ndarray, "H W"]], own: Bool[np.ndarray, "T H W"], t: int
) -> Sight | None:
    """Some points of a thing, whose pixels are its `own`; None where too few are known or seen elsewhere."""
    assert clip.depth is not None
    assert clip.flow is not None
    inner = cv2.erode(own[t].astype(np.uint8), RIM) > 0
    pixels = np.flatnonzero(inner & clip.depth.valid[t])
    if len(pixels) < ENOUGH:
        return None
    pixels = np.random.default_rng(t).permutation(pixels)[:MOST_POINTS]
    v, u = np.divmod(pixels, clip.shape[2])
    here, seen = np.stack((u, v), -1).astype(np.float32), {}
    start = (here[None, :, 0], here[None, :, 1])
    for sign in (-1, 1):
        for s, (column, row), trust in between.along(clip.flow, t, sign * max(GAPS), start, own):
            if abs(s - t) in GAPS and np.count_nonzero(trust > BELIEVED) > ENOUGH / 2:
                expected = np.stack((column[0], row[0]), -1) + 0.5
                there = found_again(gray[t], gray[s], here + 0.5, expected, abs(s - t))
                seen[s] = there.astype(np.float64), np.where(trust[0] > BELIEVED, trust[0], 0).astype(np.float64)
    return Sight(frame=t, p_world=unprojected(clip, t, pixels), seen=seen) if seen else None


def go(
    clip: AnnotatedClip,
    of_things: Ways,
    stride: int,
    vectors: Float32[np.ndarray, "P H W 3"],
    valid: Bool[np.ndarray, "P H W"],
) -> None:
    """Replaces the scene flow of these things from frames 0, `stride`, ... to the next, in place."""
    if not of_things:
        return
    assert clip.motion is not None
    assert clip.motion.instances is not None
    assert clip.cameras is not None
    assert clip.depth is not None
    for p in range(len(vectors)):
        t = p * stride
        for number, way in of_things.items():
            own = (clip.motion.instances[t] == number) & clip.motion.dynamic[t] & clip.depth.valid[t]
            if own.any() and way.knows(t) and way.knows(t + stride):
                start = way.placed(unprojected(clip, t, np.flatnonzero(own)), clip.cameras.world_from_cam[t, :3, 3], t)
                end = way.later(start, t, t + stride)
                if _arrives(clip, t + stride, number, end, clip.rgb[t][own]):
                    vectors[p][own] = end - start
                    valid[p] |= own


def _arrives(
    clip: AnnotatedClip, t: int, number: int, p_world: Float64[np.ndarray, "N 3"], colors: UInt8[np.ndarray, "N 3"]
) -> bool:
    """Whether frame t shows these points of a thing in their colors, unless it hides them.

    A way goes on through frames in which flow lost the thing, also if it was hit there.
    """
    assert clip.motion is not None
    assert clip.motion.instances is not None
    assert clip.cameras is not None
    assert clip.depth is not None
    every = 1 + len(p_world) // MOST_COMPARED
    pose, (fx, fy, cx, cy) = clip.cameras.world_from_cam[t], clip.cameras.intrinsics[t].tolist()
    x, y, z = ((p_world[::every] - pose[:3, 3]) @ pose[:3, :3]).astype(np.float32).T[:, None]
    if z.min() <= 0:
        return False
    at = fx * x / z + cx - 0.5, fy * y / z + cy - 0.5
    front = between.at_nearest(clip.depth.z[t], at)
    hidden = (between.at_nearest(clip.motion.instances[t], at) != number) & (front > 0) & (front < IN_FRONT * z)
    shown = (~hidden & (at[0] > 0) & (at[0] < clip.shape[2] - 1) & (at[1] > 0) & (at[1] < clip.shape[1] - 1))[0]
    if shown.sum() < ENOUGH:
        return True
    before = colors[::every][shown].astype(np.float32)
    change = read(clip.rgb[t], *at)[0, shown] - before
    return _spread(change) < NOISE + ALIKE * _spread(before)


def _spread(colors: Float32[np.ndarray, "N 3"]) -> float:
    return float(np.median(np.abs(colors - np.median(colors, axis=0)).mean(-1)))
