"""Flow and scene flow of rigid things from their own way: every pixel of a thing goes as the whole does."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int64

from annotate.objects import rigid
from annotate.objects.rigid import Body, Step
from shared.clip import AnnotatedClip, Cameras, Flow

HIDDEN = 0.5
"""Share of its pixels that a thing loses when it is hidden: it goes on as before and after then, though no picture tells."""
MOMENT = 8
"""Frames between two steps that were seen, at most."""

Points = Float64[np.ndarray, "N 3"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Move:
    """A thing from one frame to the next, in the world: its points go to `point @ turn.T + shift`."""

    pixels: Int64[np.ndarray, " N"]
    points: Points
    turn: Float64[np.ndarray, "3 3"]
    shift: Float64[np.ndarray, " 3"]
    lost: bool
    """See `Step.lost`."""


Way = Mapping[int, Move]
"""By the frame that each begins in."""


def ways(clip: AnnotatedClip) -> list[Way]:
    """Of all things that move, as far as they are rigid and have a depth."""
    assert clip.motion is not None
    instances, cameras = clip.motion.instances, clip.cameras
    if instances is None or cameras is None or clip.depth is None:
        return []
    numbers = np.unique(instances[clip.motion.dynamic & clip.depth.valid])
    bodies, steps = defaultdict[int, dict[int, Body]](dict), defaultdict[int, dict[int, Step]](dict)
    for t, pictures in enumerate(pairwise(map(rigid.picture, clip.rgb)) if numbers.any() else ()):
        for number in numbers[numbers > 0]:
            if (body := rigid.body(clip, t, instances[t] == number)) is None:
                continue
            then = instances[t + 1] == number
            if step := rigid.step(clip, t, body, pictures, then, steps[number].get(t - 1)):
                steps[number][t] = step
            if step or then.sum() < HIDDEN * len(body.pixels):
                bodies[number][t] = body
    return [_way(bodies[number], run, cameras) for number, of_one in steps.items() for run in _runs(of_one)]


def go(
    clip: AnnotatedClip,
    of_things: list[Way],
    stride: int,
    vectors: Float32[np.ndarray, "P H W 3"],
    valid: Bool[np.ndarray, "P H W"],
) -> None:
    """Replaces the scene flow of these things from frames 0, `stride`, ... to the next, in place."""
    assert clip.motion is not None
    for _, t, moves in _spans(of_things, stride):
        own = clip.motion.dynamic[t].ravel()[moves[0].pixels]
        start, at = moves[0].points[own], (t // stride, *np.divmod(moves[0].pixels[own], clip.shape[2]))
        vectors[at], valid[at] = _later(start, moves) - start, True


def mended(clip: AnnotatedClip, of_things: list[Way], flow: Flow) -> Flow:
    """This flow of the clip, with the way of each thing where it had lost it."""
    lost = [span for span in _spans(of_things, flow.stride) if any(move.lost for move in span[2])]
    if not lost:
        return flow
    forward, backward = flow.forward.copy(), flow.backward.copy()
    for way, t, moves in lost:
        then = t + flow.stride
        _lead(clip, forward[t // flow.stride], moves[0].pixels, _later(moves[0].points, moves), then)
        if then in way:
            _lead(clip, backward[t // flow.stride], way[then].pixels, _earlier(way[then].points, moves), t)
    return replace(flow, forward=forward, backward=backward)


def _spans(of_things: list[Way], stride: int) -> Iterator[tuple[Way, int, list[Move]]]:
    """Of frames 0, `stride`, ... those from which a way is known until the next, with its moves."""
    for way in of_things:
        for t in way:
            if not t % stride and all(later in way for later in range(t, t + stride)):
                yield way, t, [way[later] for later in range(t, t + stride)]


def _later(points: Points, moves: list[Move]) -> Points:
    for move in moves:
        points = points @ move.turn.T + move.shift
    return points


def _earlier(points: Points, moves: list[Move]) -> Points:
    for move in reversed(moves):
        points = (points - move.shift) @ move.turn
    return points


def _lead(
    clip: AnnotatedClip, flow: Float32[np.ndarray, "H W 2"], pixels: Int64[np.ndarray, " N"], ends: Points, t: int
) -> None:
    """Lets the flow of these pixels end where frame t shows those points, if they are before its camera."""
    assert clip.cameras is not None
    pose, lens = clip.cameras.world_from_cam[t], clip.cameras.intrinsics[t]
    p_cam = (ends - pose[:3, 3]) @ pose[:3, :3]
    if p_cam[:, 2].min() > 0:
        v, u = np.divmod(pixels, clip.shape[2])
        flow[v, u] = p_cam[:, :2] / p_cam[:, 2:] * lens[:2] + lens[2:] - 0.5 - np.stack((u, v), -1)


def _runs(steps: Mapping[int, Step]) -> Iterator[dict[int, Step]]:
    """Those between which a thing is lost for a moment at most."""
    frames = np.array(list(steps))
    for run in np.split(frames, np.flatnonzero(np.diff(frames) > MOMENT) + 1) if steps else ():
        yield {int(t): steps[t] for t in run}


def _way(bodies: Mapping[int, Body], steps: Mapping[int, Step], cameras: Cameras) -> Way:
    """From the first of these steps to the last."""
    from annotate.objects.steady import steadied  # not at the top: every first clip would wait for scipy

    poses, first, frames = cameras.world_from_cam, min(steps), np.arange(min(steps), max(steps) + 1)
    seen, to_world = np.isin(frames, list(steps)), {t: np.kron(np.eye(2), poses[t, :3, :3]) for t in steps}
    middles = {t: poses[t, :3, :3] @ body.middle + poses[t, :3, 3] for t, body in bodies.items() if t in frames}

    def of_all_frames(values: list[np.ndarray]) -> np.ndarray:
        return np.stack([np.interp(frames, frames[seen], one) for one in np.transpose(values)], -1)

    information = np.zeros((len(frames), 6, 6))
    information[seen] = [to_world[t] @ step.information @ to_world[t].T for t, step in steps.items()]
    motion = of_all_frames([to_world[t] @ step.motion for t, step in steps.items()])
    middle = of_all_frames([middles[t] for t in steps])
    motion = steadied(motion, information, middle, poses[first : frames[-1] + 2, :3, 3], seen)
    way = {}
    for t in middles:
        step, turn = steps.get(t), rigid.rotation(motion[t - first, 3:])
        way[t] = Move(
            pixels=bodies[t].pixels,
            points=bodies[t].arms(step.shape if step else np.zeros(3)) @ poses[t, :3, :3].T + middles[t],
            turn=turn,
            shift=middle[t - first] + motion[t - first, :3] - turn @ middle[t - first],
            lost=step is not None and step.lost,
        )
    return way
