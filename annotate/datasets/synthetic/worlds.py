"""Ray-cast rooms, streets and open land with exact labels, whose motion is too varied for a model to memorize.

`worlds:1000` is a thousand worlds, each generated from its number alone. Speeds, focal lengths and distances are drawn
from wide, continuous ranges. Cameras stand, pan, drive, orbit or are carried; people, vehicles and loose objects move.
The colors are plain: worlds are made for the decoder, which reads only depth and flow. The ground is the plane y = 0.
"""

from dataclasses import dataclass, replace

import numpy as np

from ....shared.clip import AnnotatedClip
from .raycast import Body, RayHits, World, build_annotated_clip, cast, centers, poses

CAMERAS = {"stands still": 0.22, "pans": 0.16, "is carried": 0.27, "drives": 0.23, "orbits": 0.12}
"""The share of the worlds that have each kind of camera motion."""
SKY_M = 200.0
"""The depth beyond which a ray shows the sky."""
OPEN_M = 1e5
"""The distance to which a wall is moved to get it out of sight."""
SKY_COLOR = (0.6, 0.75, 0.95)
FACE_LIGHT = np.array((0.8, 0.7, 1.0, 0.9, 0.85, 0.75))
"""The brightness of the six faces of a box."""
_STREAM = 1
"""Separates the random numbers of a world from those of the room with its number."""

Rng = np.random.Generator


@dataclass(frozen=True, kw_only=True)
class _Shot:
    """The camera path, field of view and subject distance of a synthetic scene, used to place objects in view."""

    motion: str
    is_indoors: bool
    distance_m: float
    """The distance of the subject."""
    half_view: np.ndarray
    """Half the width and half the height of the view, at a depth of 1."""
    stage_from_cam: np.ndarray

    @property
    def frames(self) -> int:
        return len(self.stage_from_cam)

    def sample_point(self, rng: Rng, z: float, reach: float) -> np.ndarray:
        """Samples a point at depth `z` that moves with the camera, and returns its world position in each frame.

        With a `reach` of 1, the point may lie anywhere in view.
        """
        x, y = rng.uniform(-reach, reach, 2) * self.half_view * z
        return (self.stage_from_cam @ (x, y, z, 1))[:, :3]


def clip(number: int, *, frames: int = 9, height: int = 64, width: int = 96) -> AnnotatedClip:
    """Renders a clip of the random indoor or outdoor scene with the seed `number`, with exact metric labels."""
    world, caption = build(number, frames=frames, height=height, width=width)
    uv = centers(height, width).astype(np.float32)
    hits = [cast(world, t, uv) for t in range(frames)]
    rgb = np.stack([_paint(world, frame_hits) for frame_hits in hits])
    source = f"worlds://{number:08d}"
    return build_annotated_clip(world, hits, rgb, f"world-{number}", source, caption, dataset="worlds", sky_m=SKY_M)


def build(number: int, *, frames: int, height: int, width: int) -> tuple[World, str]:
    """Samples the indoor or outdoor scene with the seed `number`, and returns its geometry and its caption.

    Speeds are given per frame, so the camera and the objects travel farther in a longer clip.
    """
    rng = np.random.default_rng((number, _STREAM))
    shot = _sample_shot(rng, frames, height / width)
    low, high = _sample_walls(rng, shot)

    bodies = _sample_clutter(rng, shot)
    if not shot.is_indoors:
        bodies += _sample_landscape(rng, shot)
    min_objects = 1 if shot.motion == "stands still" else 0
    for instance in range(1, 1 + rng.choice((min_objects, 1, 1, 1, 2, 3))):
        bodies += _sample_object(rng, shot, instance)
    bodies = [
        replace(body, color=tuple(rng.uniform(0.2, 0.95, 3))) for body in bodies if _stays_clear_of_camera(body, shot)
    ]

    focal = width / 2 / shot.half_view[0]
    world = World(
        low=low,
        high=high,
        bodies=tuple(bodies),
        stage_from_cam=shot.stage_from_cam,
        intrinsics=(focal, focal, width / 2, height / 2),
    )
    place = "indoors" if shot.is_indoors else "outdoors"
    return world, f"boxes and rounded bodies {place}, the camera {shot.motion}"


def _sample_shot(rng: Rng, frames: int, aspect: float) -> _Shot:
    """Samples the camera of a synthetic scene: indoors or outdoors, its path, subject distance and field of view."""
    motion = str(rng.choice(list(CAMERAS), p=list(CAMERAS.values())))
    is_driving = motion == "drives"
    is_indoors = rng.random() < (0.15 if is_driving else 0.5)
    distance_m = _log_uniform(rng, 1.1, 6) if is_indoors else _log_uniform(rng, 3, 20)

    eye_m = rng.uniform(0.7, 2)
    if not is_indoors and rng.random() < 0.2:  # from a pole or a window
        eye_m = distance_m * rng.uniform(0.2, 0.6)
    yaw_deg = rng.normal(0, 5 if is_driving else 35)
    pitch_deg = np.degrees(np.arctan2(rng.uniform(0.3, 1.6) - eye_m, distance_m)) + rng.normal(0, 4)

    positions, angles_deg = _sample_camera_motion(rng, motion, frames, yaw_deg)
    positions = positions * distance_m - (0, eye_m, 0)
    positions[:, 1] = np.minimum(positions[:, 1], -0.4)

    fov_deg = np.clip(rng.normal(57, 15), 25, 100)
    return _Shot(
        motion=motion,
        is_indoors=is_indoors,
        distance_m=distance_m,
        half_view=np.tan(np.radians(fov_deg) / 2) * np.array((1, aspect)),
        stage_from_cam=_build_poses(frames, positions, angles_deg + np.array((yaw_deg, pitch_deg, rng.normal(0, 2)))),
    )


def _sample_camera_motion(rng: Rng, motion: str, frames: int, yaw_deg: float) -> tuple[np.ndarray, np.ndarray]:
    """Samples a camera trajectory for a kind of motion, such as "pans" or "drives".

    Returns the positions in units of the subject's distance, and the changes of yaw, pitch and roll in degrees. Both
    have the shape T 3.
    """
    zeros = np.zeros((frames, 3))
    if motion == "pans":
        return zeros, _sample_smooth_path(rng, frames, _log_uniform(rng, 0.15, 3), 0.4) * (1, 0.35, 0.05)

    if motion == "is carried":
        shake_deg = rng.normal(0, _log_uniform(rng, 0.01, 0.3), (frames, 3))
        angles_deg = _sample_smooth_path(rng, frames, _log_uniform(rng, 0.15, 2.5), 0.8) * (1, 0.6, 0.35) + shake_deg
        return _sample_smooth_path(rng, frames, _log_uniform(rng, 0.002, 0.03), 0.5) * (1, 0.4, 1), angles_deg

    if motion == "drives":
        speed = _log_uniform(rng, 0.008, 0.09) * rng.choice((1, -1), p=(0.85, 0.15))
        positions = np.outer(np.arange(frames), (0, 0, speed)) + _sample_smooth_path(rng, frames, 0.05 * speed, 1)
        return positions, _sample_smooth_path(rng, frames, _log_uniform(rng, 0.03, 1), 0.7) * (1, 0.25, 0.15)

    if motion == "orbits":
        angles_deg = _sample_smooth_path(rng, frames, _log_uniform(rng, 0.3, 2.5), 0.3) * (1, 0.15, 0.1)
        heading = np.radians(yaw_deg + angles_deg[:, 0])
        ahead = np.stack((np.sin(heading), zeros[:, 1], np.cos(heading)), axis=1)
        return (ahead[0] - ahead) * _log_uniform(rng, 0.6, 2.5), angles_deg
    return zeros, zeros


def _sample_walls(rng: Rng, shot: _Shot) -> tuple[np.ndarray, np.ndarray]:
    """Samples a room that encloses the camera path, and returns its minimum and maximum corner.

    Outdoors, the walls are so far away that they count as sky, except for the ground and sometimes one wall ahead.
    """
    positions = shot.stage_from_cam[:, :3, 3]
    low_margin = np.full(3, OPEN_M)
    high_margin = np.full(3, OPEN_M)
    if shot.is_indoors:
        low_margin = np.array((shot.distance_m * _log_uniform(rng, 0.6, 2), rng.uniform(0.6, 3), shot.distance_m))
        high_margin = shot.distance_m * np.array((_log_uniform(rng, 0.6, 2), 0, _log_uniform(rng, 1.3, 3.5)))
    elif rng.random() < 0.55:
        high_margin[2] = shot.distance_m * _log_uniform(rng, 1.6, 8)
    high = positions.max(0) + high_margin
    high[1] = 0
    return positions.min(0) - low_margin, high


def _sample_clutter(rng: Rng, shot: _Shot) -> list[Body]:
    """Samples static boxes and ellipsoids of many sizes in and around the camera's view. Most stand on the ground."""
    bodies = []
    for _ in range(rng.integers(2, 12)):
        z = shot.distance_m * _log_uniform(rng, 0.7, 2.5 if shot.is_indoors else 6)
        half_m = z * np.array([_log_uniform(rng, 0.02, 0.3) for _ in range(3)])
        position = shot.sample_point(rng, z, 1.4)[shot.frames // 2]
        if rng.random() < 0.75:
            position[1] = -half_m[1] * rng.uniform(0.2, 1)
        if shot.motion == "drives":  # off the road
            position[0] += np.sign(position[0]) * half_m[0]
        yaw_deg = rng.uniform(0, 90) * rng.integers(2)
        pose = _build_poses(shot.frames, position, np.array((yaw_deg, 0, 0)))
        bodies.append(Body(half_m=half_m, stage_from_body=pose, round=rng.random() < 0.4))
    return bodies


def _sample_landscape(rng: Rng, shot: _Shot) -> list[Body]:
    """Samples large static boxes and ellipsoids on both sides of a street, which stand for houses, trees and hills."""
    bodies = []
    for _ in range(rng.choice((0, 3, 6))):
        half_m = np.array((_log_uniform(rng, 2, 6), _log_uniform(rng, 1.5, 10), _log_uniform(rng, 3, 12)))
        x = rng.choice((-1, 1)) * (half_m[0] + _log_uniform(rng, 2.5, 12))
        position = np.array((x, -half_m[1] * rng.uniform(0, 1), rng.uniform(5, 50)))
        bodies.append(
            Body(half_m=half_m, stage_from_body=_build_poses(shot.frames, position), round=rng.random() < 0.4)
        )
    return bodies


def _sample_object(rng: Rng, shot: _Shot, instance: int) -> list[Body]:
    """Samples a moving vehicle, person or tumbling object, and returns its rigid parts with the ID `instance`.

    Its path may be tied to the camera's, as for traffic or for a subject that the camera follows.
    """
    z = shot.distance_m * _log_uniform(rng, 0.6, 1.4)
    in_view = shot.sample_point(rng, z, 0.65)
    path = _sample_smooth_path(rng, shot.frames, z * _log_uniform(rng, 0.002, 0.025), rng.random())
    if shot.motion == "drives" and rng.random() < 0.65:
        path = 0.3 * path + shot.stage_from_cam[:, :3, 3] * rng.choice((rng.normal(1, 0.3), -1), p=(0.85, 0.15))
    elif shot.motion != "stands still" and instance == 1 and rng.random() < 0.45:
        path = 0.4 * path + in_view * rng.normal(1, 0.15)

    # Shift the path so that it crosses the view in the middle frame.
    middle = shot.frames // 2
    path += in_view[middle] - path[middle]

    kind = rng.random()
    half_view_m = z * shot.half_view[0]
    if kind < 0.35 and half_view_m > 3:  # in a narrower view, it would hide the static scene
        parts = [_sample_vehicle(rng, path)]
    elif kind < 0.8 and half_view_m > 0.9:
        parts = _sample_person(rng, path)
    else:
        parts = [_sample_loose_object(rng, path, half_view_m)]
    return [replace(part, instance=instance) for part in parts]


def _sample_person(rng: Rng, path: np.ndarray) -> list[Body]:
    """Samples a person who walks along `path`, as ellipsoids for the trunk, the head, and swinging arms and legs."""
    frames = len(path)
    scale = rng.uniform(0.7, 1.2)
    girth = rng.uniform(1, 1.9)
    bounce = _sample_smooth_path(rng, frames, _log_uniform(rng, 0.002, 0.03), 2)
    positions = np.stack((path[:, 0], bounce[:, 1] - 0.9 * scale, path[:, 2]), axis=1)
    hips = _build_poses(frames, positions, _face_along(path) + _sample_smooth_path(rng, frames, 2.5, 0.5) * (1, 0, 0))
    trunk = hips @ _build_poses(frames, np.zeros(3), _sample_smooth_path(rng, frames, _log_uniform(rng, 0.2, 3), 1))
    phase = rng.uniform(0.2, 0.9) * np.arange(frames) + rng.uniform(0, 2 * np.pi)
    stride_deg = np.outer(rng.uniform(0, 30) * np.sin(phase), (0, 1, 0))

    def hang(parent: np.ndarray, joint: tuple[float, ...], half: tuple[float, ...], angles_deg: np.ndarray) -> Body:
        """Builds an ellipsoidal body part that hangs from a joint, whose position is given in the frame `parent`."""
        half_m = scale * np.array(half) * (girth, 1, girth)
        parent_from_joint = _build_poses(frames, scale * np.array(joint), angles_deg)
        joint_from_part = _build_poses(frames, np.array((0, 0.85 * half_m[1], 0)))
        return Body(half_m=half_m, stage_from_body=parent @ parent_from_joint @ joint_from_part, round=True)

    parts = [hang(trunk, (0, -0.62, 0), (0.19, 0.44, 0.13), np.zeros(3))]
    parts.append(hang(trunk, (0, -0.86, 0), (0.08, 0.14, 0.09), np.zeros(3)))
    for side in (-1, 1):
        raised_deg = np.array((0, rng.normal(0, 30), -side * _log_uniform(rng, 5, 80)))
        parts.append(hang(hips, (0.1 * side, 0, 0), (0.085, 0.5, 0.085), side * stride_deg))
        parts.append(hang(trunk, (0.21 * side, -0.55, 0), (0.05, 0.37, 0.05), raised_deg - side * stride_deg))
    return parts


def _sample_vehicle(rng: Rng, path: np.ndarray) -> Body:
    half_m = _log_uniform(rng, 0.6, 1.4) * np.array([side * _log_uniform(rng, 0.7, 1.4) for side in (0.9, 0.8, 2)])
    positions = path * (1, 0, 1) - (0, half_m[1], 0)
    return Body(
        half_m=half_m, stage_from_body=_build_poses(len(path), positions, _face_along(path)), round=rng.random() < 0.35
    )


def _sample_loose_object(rng: Rng, path: np.ndarray, half_view_m: float) -> Body:
    """Samples a random ball, box or board that tumbles through the air along `path`."""
    shape = np.array((_log_uniform(rng, 0.6, 1.5), _log_uniform(rng, 0.6, 1.5), _log_uniform(rng, 0.05, 1.2)))
    angles_deg = rng.normal(0, 25, 3) + _sample_smooth_path(rng, len(path), _log_uniform(rng, 0.2, 3), 1)
    half_m = half_view_m * _log_uniform(rng, 0.08, 0.5) * shape
    return Body(half_m=half_m, stage_from_body=_build_poses(len(path), path, angles_deg), round=rng.random() < 0.5)


def _stays_clear_of_camera(body: Body, shot: _Shot) -> bool:
    """Whether the camera keeps its distance from a body in every frame."""
    cameras = (body.body_from_stage @ shot.stage_from_cam)[:, :3, 3]
    gaps = (np.abs(cameras) - body.half_m).max(1)
    return bool(gaps.min() > 0.15 * shot.distance_m)


def _log_uniform(rng: Rng, low: float, high: float) -> float:
    """Samples a number between `low` and `high` whose logarithm is uniformly distributed."""
    return low * (high / low) ** rng.random()


def _sample_smooth_path(rng: Rng, frames: int, speed: float, unsteadiness: float) -> np.ndarray:
    """Samples a smooth path (T 3) from 0. The typical step per axis is `speed`, varied by the share `unsteadiness`."""
    phases = np.outer(np.arange(frames), rng.uniform(0.1, 0.9, 3)) + rng.uniform(0, 2 * np.pi, 3)
    steps = speed * (rng.normal(size=3) + unsteadiness * rng.normal(size=3) * np.sin(phases))
    return steps.cumsum(0) - steps[0]


def _face_along(path: np.ndarray) -> np.ndarray:
    """Returns the yaw, pitch and roll, in degrees, of a body that faces from its path's start to its end."""
    x, _, z = path[-1] - path[0]
    return np.array((np.degrees(np.arctan2(x, z)), 0, 0))


def _build_poses(frames: int, positions: np.ndarray, angles_deg: np.ndarray | float = 0.0) -> np.ndarray:
    """Builds T 4 4 poses from positions and from yaw, pitch and roll. Each is given once, or for every frame."""
    yaw, pitch, roll = np.broadcast_to(angles_deg, (frames, 3)).T
    return poses(*np.broadcast_to(positions, (frames, 3)).T, yaw_deg=yaw, pitch_deg=pitch, roll_deg=roll)


def _paint(world: World, hits: RayHits) -> np.ndarray:
    """Renders an RGB frame from ray hits. Each body has its own color, and a 1 m checkerboard that moves with it."""
    colors = np.array([(0.7, 0.7, 0.7), *(body.color for body in world.bodies)])
    is_dark = np.floor(hits.local + 0.25).sum(0).astype(int) & 1
    rgb = colors.take(hits.body, axis=0) * (FACE_LIGHT.take(hits.face) * (1 - 0.15 * is_dark))[..., None]
    rgb[hits.z > SKY_M] = SKY_COLOR
    return (255 * rgb).round().astype(np.uint8)
