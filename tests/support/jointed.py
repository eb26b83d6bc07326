"""Rendered scenes in which a jointed body moves, with exact labels of every kind.

A seed decides whatever is not given.
"""

import functools
from dataclasses import dataclass, replace

import numpy as np

from worldreel.annotate.datasets.synthetic import raycast
from worldreel.annotate.datasets.synthetic.raycast import FPS, Body, RayHits, World, poses
from worldreel.shared.clip import AnnotatedClip

ACTIONS = ("walks", "bows", "boxes", "passes_post", "enters_and_leaves")
CAMERAS = ("fixed", "turning", "traveling")
HIP_M = 0.9
_FLOOR_M = 1.4
"""How far the floor is below the camera."""
_WAVES = 24


@dataclass(frozen=True, kw_only=True)
class Scene:
    """A rendered clip of an articulated person, with the geometry that gives exact flow between any two frames."""

    clip: AnnotatedClip
    """Its instances are of the class `person`. Like a dataset's labels, its depth has no confidence."""
    action: str
    camera: str
    world: World
    hits: list[RayHits]
    """The ray hits of each frame. Their `body` tells the parts of a person apart."""

    def flow(self, start: int, end: int) -> np.ndarray:
        """Returns the exact flow (H W 2) between any two frames, even where the target is hidden or out of view."""
        return raycast.flow_to(self.world, self.hits[start], end)[0]

    def visible(self, start: int, end: int) -> np.ndarray:
        """Returns the mask (H W) of the pixels of frame `start` that are visible in frame `end`."""
        uv, z = raycast.project(self.world, self.hits[start], end)
        inside = (z > 0) & (uv >= 0).all(0) & (uv[0] < z.shape[1]) & (uv[1] < z.shape[0])
        return inside & (raycast.cast(self.world, end, uv).z > z - 1e-4)


@functools.lru_cache(maxsize=16)
def scene(
    seed: int,
    *,
    action: str | None = None,
    camera: str | None = None,
    frames: int = 17,
    height: int = 96,
    width: int = 144,
    far_walkers: int = 0,
) -> Scene:
    """Renders an articulated person in a room at 8 fps, with exact labels.

    Any 15 consecutive seeds cover all combinations of action and camera motion. The person is instance 1, and
    `far_walkers` adds small people in the distance. The camera `following` keeps the person at one place in the image.
    Scenes are cached, so do not write to their arrays.
    """
    rng = np.random.default_rng(seed)
    action = action or ACTIONS[seed % len(ACTIONS)]
    camera = camera or CAMERAS[seed % len(CAMERAS)]
    seconds = (np.arange(frames) - (frames - 1) / 2) / FPS
    half_view = np.tan(np.radians(rng.uniform(50, 70)) / 2)

    bodies = _person(rng, action, seconds, half_view) + _furniture(rng, frames, has_post=action == "passes_post")
    for instance in range(2, 2 + far_walkers):
        bodies += _walker(rng, seconds, (rng.uniform(-3, 3), rng.uniform(8, 10)), rng.uniform(0, 360), 0.8, instance)
    focal = width / 2 / half_view
    world = World(
        low=np.array((-rng.uniform(5.5, 7), -rng.uniform(1.6, 2.4), -3)),
        high=np.array((rng.uniform(5.5, 7), _FLOOR_M, rng.uniform(12, 13) if far_walkers else rng.uniform(8, 9))),
        bodies=tuple(bodies),
        stage_from_cam=_follow(bodies[0]) if camera == "following" else _camera_path(rng, camera, seconds),
        intrinsics=(focal, focal, width / 2, height / 2),
    )

    hits = [raycast.cast(world, t, raycast.centers(height, width)) for t in range(frames)]
    name = f"jointed-{seed}-{action}-{camera}"
    clip = raycast.build_annotated_clip(
        world, hits, _paint(rng, world, hits), name, f"jointed://{name}", f"a person {action}"
    )
    assert clip.motion is not None
    clip = clip.with_(motion=replace(clip.motion, classes=("person",) * (1 + far_walkers)))
    return Scene(clip=clip, action=action, camera=camera, world=world, hits=hits)


def _person(rng: np.random.Generator, action: str, seconds: np.ndarray, half_view: float) -> list[Body]:
    """Returns the animated body parts of a person who performs `action`.

    `seconds` are the frame times, with 0 in the middle of the clip. `half_view` is the tangent of half the field of
    view.
    """
    at = (rng.uniform(-0.4, 0.4), rng.uniform(3.3, 4.2))
    across = float(rng.choice((-90, 90)))
    duration = np.ptp(seconds)
    if action == "walks":  # in any direction, and no further than stays in view
        return _walker(rng, seconds, (at[0], at[1] + 0.8), rng.uniform(0, 360), min(1.2, 3 / duration), 1)
    if action == "passes_post":
        return _walker(rng, seconds, (0, at[1]), across, min(1.2, 4 / duration), 1)
    if action == "enters_and_leaves":
        return _walker(rng, seconds, (0, 2.6), across, 2 * (2.6 * half_view + 0.7) / duration, 1)

    still = np.zeros_like(seconds)
    phase = rng.uniform(0, 2 * np.pi)
    if action == "bows":
        bow = 35 + 35 * np.sin(2 * np.pi * rng.uniform(0.3, 0.6) * seconds + phase)
        arms = np.stack((bow, bow))
        sway = still
    else:
        assert action == "boxes", action
        punch = np.sin(2 * np.pi * rng.uniform(1, 1.5) * seconds + phase)
        bow = still + 8
        arms = np.stack((50 + 45 * punch, 50 - 45 * punch))
        sway = 15 * punch

    x = at[0] + 0.2 * np.sin(seconds)
    yaw = 180 + rng.uniform(-50, 50) + sway
    hip = poses(x, still + _FLOOR_M - HIP_M, still + at[1], yaw_deg=yaw)
    return _jointed_body(hip, bow_deg=bow, arms_deg=arms, legs_deg=np.stack((still + 8, still - 8)), instance=1)


def _walker(
    rng: np.random.Generator,
    seconds: np.ndarray,
    at: tuple[float, float],
    heading_deg: float,
    speed: float,
    instance: int,
) -> list[Body]:
    """Returns the body parts of a person who walks at `speed` m/s, and passes `at` (right, ahead) in mid-clip."""
    swing = np.outer((1, -1), np.sin(2 * np.pi * rng.uniform(0.7, 1) * seconds + rng.uniform(0, 2 * np.pi)))
    right, ahead = np.outer((np.sin(np.radians(heading_deg)), np.cos(np.radians(heading_deg))), speed * seconds)
    hip = poses(at[0] + right, np.full_like(seconds, _FLOOR_M - HIP_M), at[1] + ahead, yaw_deg=heading_deg)
    bow = np.full_like(seconds, 4)
    return _jointed_body(hip, bow_deg=bow, arms_deg=-30 * swing, legs_deg=25 * swing, instance=instance)


def _furniture(rng: np.random.Generator, frames: int, *, has_post: bool) -> list[Body]:
    """Returns static boxes beside and behind the person, and optionally an occluding post of 0.25 m in front."""
    places = [
        (right + rng.uniform(-0.3, 0.3), ahead) for right, ahead in ((-2.8, 5.6), (-1.4, 7.2), (1.6, 7), (3, 5.4))
    ]
    boxes = [(place, rng.uniform(0.3, (0.6, 0.9, 0.5)), rng.uniform(-40, 40)) for place in places]
    boxes += [((0.0, 2.4), np.array((0.125, 1.5, 0.125)), 0.0)] * has_post
    ones = np.ones(frames)
    return [
        Body(half_m=half, stage_from_body=poses(right * ones, (_FLOOR_M - half[1]) * ones, ahead * ones, yaw_deg=yaw))
        for (right, ahead), half, yaw in boxes
    ]


def _follow(body: Body) -> np.ndarray:
    """Returns the poses (stage_from_cam) of a camera that travels with a body, and is at the origin in mid-clip."""
    path = body.stage_from_body[:, :3, 3]
    right, _, ahead = (path - path[len(path) // 2]).T
    return poses(right, np.zeros_like(right), ahead, pitch_deg=-6)


def _camera_path(rng: np.random.Generator, camera: str, seconds: np.ndarray) -> np.ndarray:
    """Returns the poses (stage_from_cam) of a fixed, turning or traveling camera.

    In long clips the camera moves more slowly, so that the person stays in view.
    """
    assert camera in CAMERAS, camera
    progress = seconds / max(np.ptp(seconds), 2) * rng.choice((-1, 1))
    zero = np.zeros_like(seconds)
    pitch = -rng.uniform(4, 9)
    if camera == "traveling":
        right = rng.uniform(0.8, 1.3) * progress
        ahead = rng.uniform(-0.7, 0.7) * progress
        return poses(right, 0.02 * np.sin(5 * seconds), ahead, yaw_deg=-8 * progress, pitch_deg=pitch)
    return poses(zero, zero, zero, yaw_deg=rng.uniform(12, 20) * progress * (camera == "turning"), pitch_deg=pitch)


def _paint(rng: np.random.Generator, world: World, hits: list[RayHits]) -> np.ndarray:
    """Shades ray hits into RGB frames (T H W 3), with a fine texture of random waves that moves with each body."""
    directions = rng.normal(size=(_WAVES, 3))
    wavelengths_m = np.geomspace(7, 70, _WAVES) * 6 / world.intrinsics[0]  # 7 to 70 pixels at a distance of 6 m
    waves = directions / np.linalg.norm(directions, axis=1, keepdims=True) * 2 * np.pi / wavelengths_m[:, None]
    colors = (rng.normal(size=(_WAVES, 1)) + 0.4 * rng.normal(size=(_WAVES, 3))) * 0.18 / np.sqrt(_WAVES)
    tints = rng.uniform(0.3, 0.7, (len(world.bodies) + 1, 1, 3)) + rng.uniform(-0.06, 0.06, (1, 6, 1))

    frames = []
    for frame_hits in hits:
        points = np.moveaxis(
            frame_hits.local * np.where(world.instances[frame_hits.body] == 1, 1.5, 1) + 3.0 * frame_hits.body, 0, -1
        )
        frames.append(tints[frame_hits.body, frame_hits.face] + np.sin((points @ waves.T).astype(np.float32)) @ colors)
    return (np.stack(frames).clip(0, 1) * 255).round().astype(np.uint8)


def _jointed_body(
    stage_from_hip: np.ndarray, *, bow_deg: np.ndarray, arms_deg: np.ndarray, legs_deg: np.ndarray, instance: int
) -> list[Body]:
    """Poses the ten rigid parts of a 1.75 m tall person by forward kinematics.

    The person faces along the z axis of the hip, which is `HIP_M` above the soles. Positive angles turn forward.
    `bow_deg` is the trunk's angle in each frame, and the angles of the left and right limbs have shape (2, frames).
    Elbows and knees follow from them.
    """
    zero = np.zeros(len(stage_from_hip))

    def joint(parent: np.ndarray, right: float, down: float, forward_deg: np.ndarray | float = 0.0) -> np.ndarray:
        return parent @ poses(zero + right, zero + down, zero, pitch_deg=forward_deg)

    def part(parent: np.ndarray, down: float, *half_m: float, round: bool = False) -> Body:
        return Body(half_m=np.array(half_m), stage_from_body=joint(parent, 0, down), instance=instance, round=round)

    waist = joint(stage_from_hip, 0, 0, -bow_deg)
    parts = [part(waist, -0.28, 0.19, 0.32, 0.11), part(waist, -0.72, 0.13, 0.13, 0.13, round=True)]
    for side, arm, leg in zip((-1, 1), arms_deg, legs_deg):
        shoulder = joint(waist, side * 0.24, -0.53, arm)
        hip = joint(stage_from_hip, side * 0.1, 0, leg)
        elbow = joint(shoulder, 0, 0.3, 10 + np.abs(arm) / 3)
        knee = joint(hip, 0, HIP_M / 2, np.minimum(leg, 0))
        parts += [part(pivot, 0.15, 0.055, 0.17, 0.055) for pivot in (shoulder, elbow)]
        parts += [part(pivot, HIP_M / 4, 0.08, HIP_M / 4, 0.08) for pivot in (hip, knee)]
    return parts
