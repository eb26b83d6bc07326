"""All poses of a thing and its depth in all frames, solved at once: a bundle adjustment on patches of its pixels.

Two frames cannot tell a flat thing that turns much from a deep one that turns little, nor growth of a hundredth. So each frame is
compared with several before and after: near ones and blurred at first, far ones and sharp at last.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float, Float32, Float64, UInt8

from annotate.motion.rigid.course import Course
from annotate.motion.rigid.equations import Equations, Linear
from annotate.motion.rigid.patches import CENTER, Matches, Patches, picture
from annotate.motion.rigid.poses import UNKNOWNS


@dataclass(frozen=True, kw_only=True)
class Level:
    blur_px: float
    spacing_px: int
    """Between the samples of a patch, at least."""
    rounds: Sequence[Sequence[int]]
    """Of Gauss-Newton. For each, how many frames before and after a frame is compared with."""


LEVELS = (
    Level(blur_px=1.7, spacing_px=2, rounds=((1,), (1,), (1,), (1, 2), (1, 2), (1, 3))),
    Level(blur_px=0.6, spacing_px=1, rounds=((1, 2), (1, 3), (1, 2, 5), (1, 3, 8), (1, 3, 8))),
)
FARTHER = 1.3
"""A patch is so many times as far off as one step of Lucas and Kanade says: noise makes its slopes look steeper."""
STRICT = 2
"""A patch counts by this power of how often it is found, beside the others: outlines take in what lies next to a thing."""
STORED = 0.03
"""How far the stored ln z of a thing is off in one frame."""
SAME_PX = 2.0
"""By how much the surfaces of adjacent frames miss each other along the view, in widths of a pixel."""
LARGEST = (0.03, 0.3, 0.3)
"""What one round changes at most, as a rule: shift as a share of the distance, turn, and ln z."""
DRAWS = 32
"""Of the errors that a solution might have."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Trust:
    """In each step of a course."""

    found: Float64[np.ndarray, " S"]
    """The share of the patches at its ends that are found where it says."""
    errors: Float64[np.ndarray, "S 6 N"]
    """Shifts and turns by which it might be off."""


def adjust(courses: Sequence[Course], rgb: UInt8[np.ndarray, "T H W 3"]) -> list[Trust]:
    """In place."""
    trust = []
    for level in LEVELS if courses else ():
        pictures, trust = [picture(frame, level.blur_px) for frame in rgb], []
        for course in courses:
            patches = Patches(course.bodies, [pictures[t] for t in course.frames], level.spacing_px)
            trust.append(_Adjustment(course, patches).run(level.rounds))
            course.rescale()
    return trust


class _Adjustment:
    def __init__(self, course: Course, patches: Patches) -> None:
        self._course, self._patches, self._belief = course, patches, np.ones(patches.real.shape)
        flat = (patches.places + 0.5 - course.lens[:, None, None, 2:]) / course.lens[:, None, None, :2]
        self._rays = np.insert(flat, 2, 1, -1) @ course.axes[:, None].swapaxes(-1, -2)
        self._share = patches.real / patches.real.sum(1, keepdims=True).clip(1)
        self._by_node = course.surfaces.slopes(patches.places[:, :, CENTER])
        self._stored = np.array([body.log_z if body else 0 for body in course.bodies])
        self._deeper = np.array([body.middle[2] / body.points[:, 2].mean() if body else 1 for body in course.bodies])

    def run(self, rounds: Sequence[Sequence[int]]) -> Trust:
        real = self._patches.real.sum(1)
        found, errors = np.zeros(len(real) - 1), np.zeros((len(real), UNKNOWNS, DRAWS))
        for number, gaps in enumerate(rounds if real.any() else (), 1):
            matches, equations = self._round([sign * gap for gap in gaps for sign in (1, -1) if gap < len(real)])
            self._belief = self._believed(matches)
            if number == len(rounds):
                found, errors = matches[1].fit.sum(1) + matches[-1].fit.sum(1), equations.errors(DRAWS)[:, :UNKNOWNS]
        return Trust(found=found / (real[:-1] + real[1:]).clip(1), errors=np.diff(errors, axis=0))

    def _round(self, gaps: Sequence[int]) -> tuple[dict[int, Matches], Equations]:
        poses, surfaces, eye = self._course.poses, self._course.surfaces, self._course.eye
        log_z = surfaces.log_z(self._patches.places)
        arms = (self._rays * np.exp(log_z)[..., None]).astype(np.float32)  # from the camera
        middles = np.einsum("fp,fpa->fa", self._share, arms[:, :, CENTER]) * self._deeper[:, None]
        poses.center(eye + middles, self._patches.real.sum(1))
        usual = np.multiply(LARGEST, (np.linalg.norm(poses.middle - eye, axis=-1).mean(), 1, 1))
        equations = Equations(len(arms), np.repeat(usual, (3, 3, self._by_node.shape[-1])))
        matches = {gap: self._compare(gap, arms, equations) for gap in gaps}
        for errors, variance in (*poses.unsteadiness(eye), surfaces.roughness()):
            equations.add(errors, 1 / variance)
        off = ((log_z[..., CENTER] - self._stored[:, None]) * self._share).sum(1, keepdims=True)
        slope = np.pad(self._share[:, None] @ self._by_node, ((0, 0), (0, 0), (UNKNOWNS, 0)))
        equations.add(Linear(values=off, slopes={0: slope}), 1 / (STORED**2 + off**2))
        unknowns = equations.solved()
        poses.improve(unknowns[:, :UNKNOWNS])
        surfaces.improve(unknowns[:, UNKNOWNS:])
        return matches, equations

    def _compare(self, gap: int, arms: Float32[np.ndarray, "F P S 3"], equations: Equations) -> Matches:
        """Adds where the frames `gap` later show the patches, and that adjacent frames show one surface."""
        (now, then), surfaces = _pairs(gap, len(arms)), self._course.surfaces
        view = _View(self._course, now, then, arms[now], self._by_node[now])
        matches = self._patches.matches(now, then, view.places)
        earlier, later = view.slopes(matches.slope @ view.place_by_point)
        weight = np.repeat(matches.fit * self._belief[now], 2, 1)
        off = FARTHER * matches.off.reshape(weight.shape)
        equations.add(Linear(values=off, slopes={now.start: earlier, then.start: later}), weight)
        if abs(gap) == 1:
            centers, (earlier, later) = view.places[:, :, CENTER], view.slopes(view.log_z_by_point)
            off = view.log_z - surfaces.log_z(centers, then)
            later = np.concatenate((later, -surfaces.slopes(centers, then)), -1)
            weight = matches.alike * self._belief[now] * self._patches.real[then].any(1, keepdims=True)
            variance = (SAME_PX / self._course.lens[0, 0]) ** 2 + (_mean(off**2, weight) + off**2) / 2
            equations.add(Linear(values=off, slopes={now.start: earlier, then.start: later}), weight / variance)
        return matches

    def _believed(self, matches: Mapping[int, Matches]) -> Float64[np.ndarray, "F P"]:
        found, sought = np.full(self._belief.shape, 0.1), np.full(self._belief.shape, 0.2)
        for gap, one in matches.items():
            now = _pairs(gap, len(found))[0]
            found[now] += one.fit
            sought[now] += one.sought
        return np.minimum(found / sought / _mean(found / sought, found), 1) ** STRICT


class _View:
    """Where the frames `then` should show the patches of those `now`, and how that changes with their centers in the world."""

    def __init__(
        self,
        course: Course,
        now: slice,
        then: slice,
        arms: Float32[np.ndarray, "F P S 3"],
        by_node: Float64[np.ndarray, "F P K"],
    ) -> None:
        self._turn, shift = course.poses.between(now, then)
        self._arm, self._by_node = arms[:, :, CENTER], by_node
        self._lever = self._arm + (course.eye - course.poses.middle)[now, None]
        axes, lens = course.axes[then], course.lens[then, None, None].astype(np.float32)
        origin = (course.eye[now, None] @ self._turn.swapaxes(1, 2) + (shift - course.eye[then])[:, None]) @ axes
        p_cam = arms @ (self._turn.swapaxes(1, 2) @ axes)[:, None].astype(np.float32) + origin[:, None].astype(
            np.float32
        )
        z = p_cam[..., 2:].clip(1e-3 * np.abs(self._arm).mean())
        flat = p_cam[..., :2] / z
        self.places = flat * lens[..., :2] + lens[..., 2:] - 0.5
        to_cam, z, flat = axes.swapaxes(1, 2)[:, None], z[:, :, CENTER, None], flat[:, :, CENTER, :, None]
        self.log_z, self.log_z_by_point = np.log(z[..., 0, 0]), to_cam[:, :, 2:] / z
        self.place_by_point = (to_cam[:, :, :2] - flat * to_cam[:, :, 2:]) * lens[..., :2].swapaxes(2, 3) / z

    def slopes(self, by_point: Float[np.ndarray, "F P R 3"]) -> tuple[np.ndarray, np.ndarray]:
        """By the unknowns of the frames `now`, and by the poses of those `then`."""
        by_start = by_point @ self._turn[:, None]
        by_depth = by_start @ self._arm[..., None] * self._by_node[:, :, None]
        earlier = np.concatenate((-by_start, np.cross(by_start, self._lever[:, :, None]), by_depth), -1)
        later = np.concatenate(
            (by_point, np.cross((self._lever @ self._turn.swapaxes(1, 2))[:, :, None], by_point)), -1
        )
        return earlier.reshape(len(earlier), -1, earlier.shape[-1]), later.reshape(len(later), -1, UNKNOWNS)


def _pairs(gap: int, frames: int) -> tuple[slice, slice]:
    """All frames that have one so much later, and those."""
    return slice(max(-gap, 0), frames - max(gap, 0)), slice(max(gap, 0), frames - max(-gap, 0))


def _mean(values: Float[np.ndarray, "F P"], weight: Float[np.ndarray, "F P"]) -> Float64[np.ndarray, "F 1"]:
    return (values * weight).sum(1, keepdims=True) / (weight.sum(1, keepdims=True) + 1e-9)
