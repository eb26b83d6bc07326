"""What cannot be believed of a thing's way: steps that the pictures leave open, and pixels that do not go along."""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, UInt8

from annotate.motion.rigid.course import Course
from annotate.motion.rigid.move import Seen
from annotate.motion.rigid.patches import NOISE, Picture
from annotate.motion.rigid.start import read_sharply

VAGUE, SHORT_PX = 0.15, 2.0
"""Share of its length by which a step is expected to be off at most, and the length that shorter ones count as. Steps are off by
about twice what is expected."""
ASKED = 50
"""Points of a thing that tell it."""
GAPS = (1, 4)
"""Frames to those that a pixel is looked for in, before and after: what is hidden on one side shows on the other."""
LIGHT = 0.1
"""Share by which its brightness may change."""
BLUR_PX, AROUND_PX = 0.6, 1.5
"""Of the pictures, and of their differences."""
STRANGE = 1.0
"""By how much more a stranger differs than the thing does as a rule, in ln of squared differences."""


def is_vague(course: Course, n: int, seen: Seen, errors: Float64[np.ndarray, "6 N"]) -> bool:
    """Of the step from the n-th frame of its course, whose shift and turn might be off by these. Plain things have such steps."""
    points, middle = seen.points[:: 1 + len(seen.points) // ASKED], course.poses.middle[n]
    off = errors[:3].T + np.cross(errors[3:].T, (points - middle)[:, None])
    length = np.linalg.norm(course.poses.moved(points, n, n + 1) - points, axis=-1).mean()
    pixel = np.linalg.norm(middle - course.eye[n]) / course.lens[n, 0]
    return bool(np.linalg.norm(off, axis=-1).mean() > VAGUE * max(length, SHORT_PX * pixel))


def picture(rgb: UInt8[np.ndarray, "H W 3"]) -> Picture:
    """With all its color: that tells things apart."""
    return cv2.GaussianBlur(rgb.astype(np.float32), (0, 0), BLUR_PX)


def strangers(course: Course, n: int, seen: Seen, pictures: Sequence[Picture]) -> Bool[np.ndarray, " N"]:
    """Pixels of the n-th frame of its course that show something else: a limb that swings, or a thing that is nearly hidden."""
    sides = [[n + sign * gap for gap in GAPS if 0 <= n + sign * gap < len(course.frames)] for sign in (1, -1)]
    here = pictures[course.frames[n]][*seen.places.T[::-1]]
    costs = [
        np.mean([_cost(here, _read(course, n, then, seen, pictures)) for then in side], 0) for side in sides if side
    ]
    least = np.min([_smoothed(cost, seen) for cost in costs], 0)
    return least > np.median(least) + STRANGE


def _read(course: Course, n: int, then: int, seen: Seen, pictures: Sequence[Picture]) -> Float32[np.ndarray, "N 3"]:
    """The colors of its points in another frame."""
    p_cam = (course.poses.moved(seen.points, n, then) - course.eye[then]) @ course.axes[then]
    places = p_cam[:, :2] / p_cam[:, 2:].clip(1e-6) * course.lens[then, :2] + course.lens[then, 2:] - 0.5
    return read_sharply(pictures[course.frames[then]], *_boxed(places, seen).transpose(2, 0, 1))[_within(seen)]


def _cost(here: Float32[np.ndarray, "N 3"], there: Float32[np.ndarray, "N 3"]) -> Float32[np.ndarray, " N"]:
    mean = np.full(3, 1 / 3, np.float32)
    gain = np.clip((here @ mean + 1) / ((there @ mean).clip(0) + 1), 1 - LIGHT, 1 + LIGHT)
    return np.log(np.square(here - gain[:, None] * there) @ mean + NOISE**2)


def _smoothed(values: Float32[np.ndarray, " N"], seen: Seen) -> Float32[np.ndarray, " N"]:
    """Its rim hardly counts: the background shines through there."""
    box = _boxed(np.column_stack((values, np.ones_like(values))), seen)
    box *= cv2.erode(box[..., 1], np.ones((3, 3), np.uint8), borderValue=0)[..., None] + 1e-3
    total, weight = cv2.GaussianBlur(box, (0, 0), AROUND_PX, borderType=cv2.BORDER_CONSTANT)[_within(seen)].T
    return total / weight


def _within(seen: Seen) -> tuple[np.ndarray, np.ndarray]:
    """Rows and columns of its pixels in the box around them."""
    u, v = seen.places.T
    return v - v.min(), u - u.min()


def _boxed(values: np.ndarray, seen: Seen) -> Float32[np.ndarray, "h w 2"]:
    """Those of its pixels, and 0 around them."""
    v, u = _within(seen)
    box = np.zeros((v.max() + 1, u.max() + 1, 2), np.float32)
    box[v, u] = values
    return box
