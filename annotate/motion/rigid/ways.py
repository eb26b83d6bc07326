"""The ways of all things that move, as far as they are rigid and have a depth."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

import numpy as np
from jaxtyping import Int32

from annotate.motion.rigid import doubts, start
from annotate.motion.rigid.adjust import Trust, adjust
from annotate.motion.rigid.body import Body, body
from annotate.motion.rigid.course import Course
from annotate.motion.rigid.move import Move, Seen, Way
from annotate.motion.rigid.patches import Picture
from annotate.motion.rigid.start import Step
from shared.clip import AnnotatedClip

HIDDEN = 0.5
"""Share of its pixels that a thing loses when it is hidden: it goes on as before and after then, though no picture tells."""
MOMENT = 8
"""Frames between two steps that were seen, at most."""
FOUND = 0.25
"""Share of its patches that must be where a step says. With fewer, steps are off by half their length or more."""


def ways(clip: AnnotatedClip) -> list[Way]:
    """A thing that is lost for more than a moment has several."""
    assert clip.motion is not None
    instances, cameras = clip.motion.instances, clip.cameras
    if instances is None or cameras is None or clip.depth is None:
        return []
    numbers = np.unique(instances[clip.motion.dynamic & clip.depth.valid & (instances > 0)])
    bodies = {int(n): [body(clip, t, one == n) for t, one in enumerate(instances)] for n in numbers}
    steps = _steps(clip, instances, bodies)
    courses = [Course(bodies[number], run, cameras) for number, of_one in steps.items() for run in _runs(of_one)]
    trust = adjust(courses, clip.rgb)
    pictures = [doubts.picture(frame) for frame in clip.rgb] if courses else []
    return [dict(_moves(course, one, pictures)) for course, one in zip(courses, trust)]


def _steps(
    clip: AnnotatedClip, instances: Int32[np.ndarray, "T H W"], bodies: Mapping[int, Sequence[Body | None]]
) -> dict[int, dict[int, Step]]:
    """First guesses, by the number of the thing and of the frame."""
    steps = defaultdict[int, dict[int, Step]](dict)
    for t, pictures in enumerate(pairwise(map(start.picture, clip.rgb)) if bodies else ()):
        for number, of_one in bodies.items():
            now = of_one[t]
            if step := now and start.step(clip, t, now, pictures, instances[t + 1] == number, steps[number].get(t - 1)):
                steps[number][t] = step
    return steps


def _runs(steps: Mapping[int, Step]) -> Iterator[dict[int, Step]]:
    """Those between which a thing is lost for a moment at most."""
    frames = np.array(list(steps))
    for run in np.split(frames, np.flatnonzero(np.diff(frames) > MOMENT) + 1) if steps else ():
        yield {int(t): steps[t] for t in run}


def _moves(course: Course, trust: Trust, pictures: Sequence[Picture]) -> Iterator[tuple[int, Move]]:
    """Those in which the thing is rigid, each with the frame that it begins in."""
    steps, (turns, shifts) = course.steps, course.poses.between(np.s_[:-1], np.s_[1:])
    seen = (one and _seen(course, n, one) for n, one in enumerate(course.bodies))
    for n, (t, (now, then)) in enumerate(zip(course.frames, pairwise(seen))):
        if now is None:
            continue
        hidden = min(steps) < t < max(steps) and (then is None or len(then.places) < HIDDEN * len(now.places))
        confirmed, lost = bool(hidden or trust.found[n] > FOUND), t in steps and steps[t].lost
        if confirmed or t in steps:
            sure = confirmed and not doubts.is_vague(course, n, now, trust.errors[n])
            own = ~doubts.strangers(course, n, now, pictures)
            yield t, Move(now=now, then=then, turn=turns[n], shift=shifts[n], own=own, sure=sure, lost=lost)


def _seen(course: Course, n: int, one: Body) -> Seen:
    p_cam = one.points * (np.exp(course.log_z(n, one)) / one.points[:, 2])[:, None]
    return Seen(places=one.places, points=p_cam @ course.axes[n].T + course.eye[n])
