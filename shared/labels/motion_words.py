"""Camera motion and object motion in words, from poses and depth. The words are SpatialVID's, plus zoom and orbit.

Every motion is measured by how much it changes the view: rotation in radians, translation in median depths of the
scene, and zoom as the logarithm of the ratio of focal lengths. So the words do not depend on the unit of the clip.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from jaxtyping import Float64

from ..clip import DEFAULT_FOCAL, KEY_STRIDE, AnnotatedClip, Cameras
from . import ground
from .instances import Instance

AXES = (
    ("truck_left", "truck_right"),
    ("pedestal_up", "pedestal_down"),
    ("dolly_out", "dolly_in"),
    ("tilt_down", "tilt_up"),
    ("pan_left", "pan_right"),
    ("roll_ccw", "roll_cw"),
    ("zoom_out", "zoom_in"),
)
"""Negative and positive direction: translation along the camera's x, y and z, rotation about them, and zoom."""
_TRUCK = 0
_PAN = 4
_SHIFTS_IMAGE = np.array([True, True, False, True, True, False, False])
"""The axes along which a motion shifts the image sideways, by more the longer the lens is."""

THRESHOLDS = np.array([0.03, 0.03, 0.03, *np.radians([3, 3, 3]), 0.05])
"""The smallest motion within a clip that is named."""
MIN_SHARE = 0.3
"""The least size of a motion that is named, as a fraction of the largest one."""
MIN_REVERSAL = np.radians(10)
"""A camera that moves this far both back and forth along an axis gets the words for both directions."""
MIN_ORBIT = np.radians(8)
ORBIT_RADII = (0.2, 2.0)
"""The range of an orbit's radius, in median depths. An orbit is a sideways move with a pan in the other direction."""
SLOW_BELOW, FAST_ABOVE = 0.1, 0.4
"""The change of the view per second below which a camera is `slow`, and above which it is `fast`."""
SHAKY_ABOVE = np.radians(0.25)
"""The RMS distance from a smooth trajectory, in radians, above which a camera is `shaky`."""
SMOOTHING_S = 0.75

DIRECTIONS = (("left", "right"), ("up", "down"), ("closer", "away"))
_VERTICAL = 1
MIN_DISPLACEMENT = 0.08
"""The displacement, as a fraction of the distance from the camera, below which an instance moves `in_place`."""
DEPTH_WEIGHT = 0.5
"""The weight of displacement toward or away from the camera. It is below 1, because depth is uncertain."""

Trajectory = Float64[np.ndarray, "T 7"]
"""The motion along `AXES`, summed from the first frame on."""


def camera_motion(clip: AnnotatedClip) -> list[str] | None:
    """Describes a clip's camera motion in words, such as `["pan_left", "slow", "steady"]`.

    Translation is measured against the median depth of the static scene. Returns None if the clip lacks cameras or
    depth maps, or if the camera translates and no depth is valid.
    """
    if clip.cameras is None or clip.depth is None:
        return None

    sample = np.s_[::KEY_STRIDE, ::4, ::4]
    z = clip.depth.z[sample]
    valid = clip.depth.valid[sample]
    if clip.motion is not None and (static := valid & ~clip.motion.dynamic[sample]).any():
        valid = static
    if valid.any():
        return camera_words(clip.cameras, float(np.median(z[valid])), clip.fps, clip.frame_times)

    # Without valid depth, only a camera that stays in place can be described.
    translates = np.ptp(clip.cameras.world_from_cam[:, :3, 3], axis=0).any()
    return None if translates else camera_words(clip.cameras, 1.0, clip.fps, clip.frame_times)


def camera_words(cameras: Cameras, depth: float, fps: float, times: Float64[np.ndarray, " T"]) -> list[str]:
    """Describes a camera trajectory in words, such as `["dolly_in", "pan_left", "slow", "steady"]`.

    The list has the motions, largest first, and the speed, or else `static`. It ends with `steady` or `shaky`. `depth`
    is the median depth of the scene, in the unit of the cameras. `times` are in units of `1 / fps`.
    """
    trajectory = _accumulate_motion(cameras, depth)
    smooth = _smooth(trajectory, fps, times)
    shake = np.sqrt(np.square(trajectory - smooth).sum(1).mean())
    steadiness = "shaky" if shake > SHAKY_ABOVE else "steady"

    motions = _name_motions(smooth, _measure_magnification(cameras))
    if not motions:
        return ["static", steadiness]
    speed = np.linalg.norm(np.diff(smooth, axis=0), axis=1).mean() * fps
    if speed < SLOW_BELOW:
        return [*motions, "slow", steadiness]
    return [*motions, "fast" if speed > FAST_ABOVE else "moderate", steadiness]


def _accumulate_motion(cameras: Cameras, depth: float) -> Trajectory:
    """Accumulates the camera's translation (in units of `depth`), rotation and log zoom into 7 values for each frame.

    Each step is measured in its own camera's axes, so that a drive through a curve still counts as forward motion.
    """
    rotations = cameras.world_from_cam[:, :3, :3]
    centers = cameras.world_from_cam[:, :3, 3]
    translation = np.einsum("tji,tj->ti", rotations[:-1], np.diff(centers, axis=0)) / depth

    # Convert the relative rotations to axis-angle vectors.
    between = rotations[:-1].transpose(0, 2, 1) @ rotations[1:]
    skew = (between - between.transpose(0, 2, 1))[:, (2, 0, 1), (1, 2, 0)] / 2
    angle = np.arctan2(np.linalg.norm(skew, axis=1), (np.trace(between, axis1=1, axis2=2) - 1) / 2)
    rotation = skew / np.sinc(angle / np.pi).clip(min=1e-6)[:, None]

    zoom = np.diff(np.log(cameras.intrinsics[:, :1]), axis=0)
    return np.vstack((np.zeros(len(AXES)), np.hstack((translation, rotation, zoom)).cumsum(0)))


def _smooth(trajectory: Trajectory, fps: float, times: Float64[np.ndarray, " T"]) -> Trajectory:
    """Smooths with a quadratic Savitzky-Golay filter. SciPy's would take a second to import in every worker."""
    count = len(trajectory)
    window = min(count, max(5, round(SMOOTHING_S * fps) | 1))
    starts = (np.arange(count) - window // 2).clip(0, count - window)
    windows = starts[:, None] + np.arange(window)
    powers = (times[windows] - times[:, None])[..., None] ** np.arange(3)
    return (np.linalg.pinv(powers) @ trajectory[windows])[:, 0]


def _measure_magnification(cameras: Cameras) -> float:
    """Returns how many times longer than usual the lens is, or 1 if it is no longer."""
    focal_px, _, *center_px = np.median(cameras.intrinsics, axis=0)
    long_side_px = 2 * max(center_px)
    return max(float(focal_px / long_side_px) / DEFAULT_FOCAL, 1.0)


def _name_motions(trajectory: Trajectory, magnification: float) -> list[str]:
    """Names the significant motions in a camera trajectory, such as `pan_left` or `dolly_in`, the largest first.

    A long lens lowers the thresholds of the motions that shift the image, by its `magnification`.
    """
    sensitivity = np.where(_SHIFTS_IMAGE, magnification, 1)
    thresholds = THRESHOLDS / sensitivity
    net = trajectory[-1] - trajectory[0]

    # A camera that ends about where it began is judged by how far it got. A sway may begin at one end of its
    # range, so that distance must be twice the threshold.
    offsets = trajectory - trajectory[0]
    farthest = offsets[np.abs(offsets).argmax(0), np.arange(len(AXES))]
    has_returned = (np.abs(net) < thresholds) & (np.abs(farthest) >= 2 * thresholds)
    travel = np.where(has_returned, farthest, net)

    # A camera that moves far enough back and forth gets the words for both directions.
    forward = (trajectory - np.minimum.accumulate(trajectory)).max(0)
    backward = (np.maximum.accumulate(trajectory) - trajectory).max(0)
    reverses = np.minimum(forward, backward) >= MIN_REVERSAL / sensitivity
    amounts = np.where(reverses, (backward, forward), (-travel, travel))

    is_named = amounts >= np.maximum(thresholds, MIN_SHARE * amounts.max())
    named = sorted(zip(*np.nonzero(is_named)), key=lambda index: -amounts[index])
    words = [AXES[axis][side] for side, axis in named]

    # An orbit is a sideways move with a pan in the opposite direction.
    truck = net[_TRUCK]
    pan = net[_PAN]
    is_orbit = abs(pan) >= MIN_ORBIT and ORBIT_RADII[0] <= -truck / pan <= ORBIT_RADII[1]
    if is_orbit and named and named[0][1] in (_TRUCK, _PAN):
        words.insert(0, "orbit_right" if truck > 0 else "orbit_left")
    return words


def object_motion(clip: AnnotatedClip, instances: Sequence[Instance]) -> Iterator[dict[str, Any]]:
    """Yields the ID, class and direction of each moving object. An unknown class or direction is empty."""
    classes = clip.motion.classes if clip.motion else ()
    up = ground.find_up(clip) if instances and clip.cameras else None
    for instance in instances:
        name = classes[instance.id - 1] if instance.id <= len(classes) else ""
        direction = _name_direction(instance, clip.cameras, up) if clip.cameras else ""
        yield {"instance": instance.id, "class": name, "direction": direction, "has_ground": up is not None}


def _name_direction(instance: Instance, cameras: Cameras, up: Float64[np.ndarray, " 3"] | None) -> str:
    """Names the main direction in which an object moves, such as `left`, `away` or `in_place`, or "" if it is unknown.

    It is the motion in the world: a runner whom the camera follows still goes `left`. `up` is the normal of the ground.
    Without it, an object that rises in the image may as well move away along the ground, so its direction is unknown.
    """
    keys = [key for key, position in enumerate(instance.path) if position is not None]
    if len(keys) < 2:
        return ""

    positions = np.array([instance.path[key] for key in keys])
    poses = cameras.world_from_cam[::KEY_STRIDE][keys]
    axes = poses[:-1, :3, :3] if up is None else _level(poses[:-1, :3, :3], up)
    displacement = np.einsum("tji,tj->i", axes, np.diff(positions, axis=0))
    distance = np.median(np.linalg.norm(positions - poses[:, :3, 3], axis=1))

    amounts = np.abs(displacement) * (1, 1, DEPTH_WEIGHT)
    if amounts.max() < MIN_DISPLACEMENT * distance:
        return "in_place"
    if amounts.argmax() == _VERTICAL:
        # An error in the depth of an object on the ground changes its height too, but less than its distance.
        is_steep = amounts[_VERTICAL] > np.linalg.norm(np.delete(displacement, _VERTICAL))
        if up is None or not is_steep:
            return ""
    axis = int(amounts.argmax())
    return DIRECTIONS[axis][int(displacement[axis] > 0)]


def _level(rotations: Float64[np.ndarray, "T 3 3"], up: Float64[np.ndarray, " 3"]) -> Float64[np.ndarray, "T 3 3"]:
    """Returns the axes that these cameras would have without their tilt and roll against the ground."""
    forward = np.cross(up, rotations[:, :, 0])
    forward /= np.linalg.norm(forward, axis=1, keepdims=True).clip(min=1e-9)
    down = np.broadcast_to(-up, forward.shape)
    return np.stack((np.cross(down, forward), down, forward), axis=-1)
