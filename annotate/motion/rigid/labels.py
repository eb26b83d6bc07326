"""Labels of rigid things from their ways: every pixel of a thing goes as the whole does."""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
from jaxtyping import Bool, Float32, Int64

from annotate.motion.rigid.move import Move, Points, Way
from shared.clip import AnnotatedClip, Depth, Flow


def go(
    clip: AnnotatedClip,
    of_things: list[Way],
    stride: int,
    vectors: Float32[np.ndarray, "P H W 3"],
    valid: Bool[np.ndarray, "P H W"],
) -> None:
    """Replaces the scene flow of these things from frames 0, `stride`, ... to the next, in place."""
    assert clip.motion is not None
    for t, moves in _spans(of_things, stride):
        now = moves[0].now
        moving = clip.motion.dynamic[t][*now.places.T[::-1]]
        start, at = now.points[moving], (t // stride, *now.places[moving].T[::-1])
        valid[at] = sure = moves[0].own[moving] & all(move.sure for move in moves)
        vectors[at] = np.where(sure[:, None], _later(start, moves) - start, 0)


def mended_flow(clip: AnnotatedClip, of_things: list[Way], flow: Flow) -> Flow:
    """This flow of the clip, with the way of each thing where it had lost it."""
    lost = [(t, moves) for t, moves in _spans(of_things, flow.stride) if any(move.lost for move in moves)]
    if not lost:
        return flow
    forward, backward = flow.forward.copy(), flow.backward.copy()
    for t, moves in lost:
        now, then = moves[0].now, moves[-1].then
        _lead(clip, forward[t // flow.stride], now.places, _later(now.points, moves), t + flow.stride)
        if then is not None:
            _lead(clip, backward[t // flow.stride], then.places, _earlier(then.points, moves), t)
    return replace(flow, forward=forward, backward=backward)


def mended_depth(clip: AnnotatedClip, of_things: list[Way]) -> Depth:
    """The clip's depth, with each thing that moves as far away as its way says: so its scene flow ends on it in the next frame.

    Its shape stays, which a network draws finer.
    """
    assert clip.cameras is not None
    assert clip.depth is not None
    assert clip.motion is not None
    z = clip.depth.z.copy()
    for way in of_things:
        sure = {t: move for t, move in way.items() if move.sure}
        ends = {t + 1: move.then for t, move in sure.items() if move.then}
        for t, seen in (ends | {t: move.now for t, move in sure.items()}).items():
            pose, (u, v) = clip.cameras.world_from_cam[t], seen.places.T
            stored, own = clip.depth.z[t, v, u], clip.motion.dynamic[t, v, u]
            z[t, v[own], u[own]] = stored[own] * np.median((seen.points - pose[:3, 3]) @ pose[:3, 2] / stored)
    return replace(clip.depth, z=z)


def _spans(of_things: list[Way], stride: int) -> Iterator[tuple[int, list[Move]]]:
    """Of frames 0, `stride`, ... those from which a way is known until the next, with its moves."""
    for way in of_things:
        for t in way:
            if not t % stride and all(later in way for later in range(t, t + stride)):
                yield t, [way[later] for later in range(t, t + stride)]


def _later(points: Points, moves: list[Move]) -> Points:
    for move in moves:
        points = points @ move.turn.T + move.shift
    return points


def _earlier(points: Points, moves: list[Move]) -> Points:
    for move in reversed(moves):
        points = (points - move.shift) @ move.turn
    return points


def _lead(
    clip: AnnotatedClip, flow: Float32[np.ndarray, "H W 2"], places: Int64[np.ndarray, "N 2"], ends: Points, t: int
) -> None:
    """Lets the flow of these pixels end where frame t shows those points, if they are before its camera."""
    assert clip.cameras is not None
    pose, lens = clip.cameras.world_from_cam[t], clip.cameras.intrinsics[t]
    p_cam = (ends - pose[:3, 3]) @ pose[:3, :3]
    if p_cam[:, 2].min() > 0:
        flow[*places.T[::-1]] = p_cam[:, :2] / p_cam[:, 2:] * lens[:2] + lens[2:] - 0.5 - places
