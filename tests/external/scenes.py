"""A person who walks in front of a wall under the sky, filmed by several cameras, with exact labels."""

import functools
from dataclasses import replace

import numpy as np

from tests.support import scene
from worldreel.annotate.datasets.synthetic import raycast
from worldreel.annotate.datasets.synthetic.raycast import Body, poses

HEIGHT, WIDTH = 96, 144
"""The shape of the paper's clips, which ViPE must crop as well as resize."""
FRAMES = 9
FOCAL_PX = 130.0
CENTERED = (FOCAL_PX, FOCAL_PX, WIDTH / 2, HEIGHT / 2)
OFF_CENTER = (FOCAL_PX, 1.04 * FOCAL_PX, 79.0, 44.0)
SKY_M = 200.0
SKY_COLOR = (150, 190, 240)
HORIZON_M = 1e4

SCENES = {
    "traveling": (0.12, -0.5, CENTERED),
    "turning": (0.0, 1.2, CENTERED),
    "fixed": (0.0, 0.0, CENTERED),
    "off_center": (0.12, 0.6, OFF_CENTER),
    "racing": (0.45, -1.0, CENTERED),
    "deserted": (0.12, -0.5, CENTERED),
}
"""For each camera, the meters that it travels and the degrees that it turns in each frame, and its intrinsics."""


@functools.cache
def build(name):
    step_m, turn_deg, intrinsics = SCENES[name]
    seed = list(SCENES).index(name)
    room = scene.build("static", frames=FRAMES, height=HEIGHT, width=WIDTH, focal=FOCAL_PX, seed=seed)
    i = np.arange(FRAMES) - FRAMES // 2
    furniture = [body for body in room.bodies if not body.instance]
    wall = Body(half_m=np.array((30, 1.9, 0.2)), stage_from_body=poses(0 * i, 0 * i - 0.3, 0 * i + 8))
    person = () if name == "deserted" else _walk(i)

    # The camera rises as it travels. If it moved along the person's line, flow could not show that the person moves.
    x, y, z = np.outer((1, -0.4, 0.25), step_m * i)
    return replace(
        room,
        low=np.full(3, -HORIZON_M),
        high=np.array((HORIZON_M, 1.6, HORIZON_M)),
        bodies=(wall, *furniture, *person),
        stage_from_cam=poses(x, y, z, yaw_deg=turn_deg * i, pitch_deg=turn_deg / 3 * i),
        intrinsics=intrinsics,
    )


def _walk(i):
    """Returns the trunk, the head and the swinging legs of a person who walks across the view."""
    hips = poses(-0.06 * i, 0 * i + 0.6, 4 - 0.03 * i)

    def part(half_m, below_hips_m, swing_deg=0.0):
        pose = hips @ poses(0 * i, 0 * i, 0 * i, roll_deg=swing_deg) @ poses(0 * i, 0 * i + below_hips_m, 0 * i)
        return Body(half_m=np.array(half_m), stage_from_body=pose, instance=1, round=True)

    legs = [part((0.13, 0.5, 0.13), 0.45, side * (15 + 1.5 * i)) for side in (-1, 1)]
    return part((0.35, 0.5, 0.25), -0.4), part((0.16, 0.18, 0.16), -1.0), *legs


@functools.cache
def _cast(name):
    return [raycast.cast(build(name), t, raycast.centers(HEIGHT, WIDTH)) for t in range(FRAMES)]


@functools.cache
def clip(name):
    """Returns the scene's frames with their exact labels."""
    rgb = scene.render(build(name), HEIGHT, WIDTH)
    labeled = raycast.build_annotated_clip(build(name), _cast(name), rgb, name, name, "a person walks", sky_m=SKY_M)
    rgb[labeled.motion.sky] = SKY_COLOR
    return labeled


@functools.cache
def flow(name):
    """Returns the optical flow (T T H W 2) from each frame to each frame."""
    targets = [[raycast.project(build(name), hits, t)[0] for t in range(FRAMES)] for hits in _cast(name)]
    vectors = np.array(targets) - raycast.centers(HEIGHT, WIDTH)
    return np.ascontiguousarray(np.moveaxis(vectors, 2, -1), np.float32)


def save(name, path):
    """Saves what the stand-ins for ViPE's networks know of a scene."""
    exact = clip(name)
    np.savez(
        path,
        rgb=exact.rgb,
        z=np.where(exact.motion.sky, np.float32(HORIZON_M), exact.depth.z),
        sky=exact.motion.sky,
        person=exact.motion.dynamic,
        flow=flow(name),
        positions=exact.cameras.world_from_cam[:, :3, 3],
        intrinsics=exact.cameras.intrinsics[0],
    )
