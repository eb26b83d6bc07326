"""Renders a ray-cast room as a clip that has every array, without the help of the table of arrays.

To test a transform of clips, transform the room instead, and render it again.
"""

from dataclasses import is_dataclass, replace
from typing import Any

import numpy as np

from worldreel.annotate.datasets.synthetic import raycast, rooms
from worldreel.shared.clip import AnnotatedClip, Instances, Points, RawDepth, Tracks

HEIGHT, WIDTH = 24, 36


def room(number: int = 0, frames: int = 13) -> raycast.World:
    """Returns a room with moving objects and a camera that moves and turns, and whose principal point is off center."""
    world = rooms.build(number, frames=frames, height=HEIGHT, width=WIDTH, path=0)[0]
    still, angles = np.zeros(frames), np.arange(frames) * 0.7
    turns = raycast.poses(still, still, still, yaw_deg=angles, pitch_deg=-angles / 2, roll_deg=angles)
    return replace(world, stage_from_cam=world.stage_from_cam @ turns, intrinsics=(30.0, 31.0, 16.25, 13.0))


def frames_of(world: raycast.World, first: int, last: int) -> raycast.World:
    """Returns the room as it is from frame `first` to frame `last`."""
    frames = slice(first, last + 1)
    bodies = tuple(replace(body, stage_from_body=body.stage_from_body[frames]) for body in world.bodies)
    return replace(world, bodies=bodies, stage_from_cam=world.stage_from_cam[frames])


def enlarged(world: raycast.World, factor: float) -> raycast.World:
    """Returns the room with all its lengths multiplied by `factor`."""

    def move(poses: np.ndarray) -> np.ndarray:
        poses = poses.copy()
        poses[:, :3, 3] *= factor
        return poses

    bodies = tuple(
        replace(body, half_m=body.half_m * factor, stage_from_body=move(body.stage_from_body)) for body in world.bodies
    )
    return replace(
        world,
        low=world.low * factor,
        high=world.high * factor,
        bodies=bodies,
        stage_from_cam=move(world.stage_from_cam),
    )


def render(world: raycast.World) -> AnnotatedClip:
    """Renders a room. Arrays that have no ground truth get a pattern that differs between pixels and between frames."""
    u, v = pixels = raycast.centers(HEIGHT, WIDTH)
    hits = [raycast.cast(world, t, pixels) for t in range(len(world.stage_from_cam))]
    z = np.stack([hit.z for hit in hits]).astype(np.float32)
    rgb = np.stack([hit.body * 20 for hit in hits]).astype(np.uint8)[..., None].repeat(3, -1)
    clip = raycast.build_annotated_clip(world, hits, rgb, "room", "rooms://0", "")

    pattern = z / z.max(axis=(1, 2), keepdims=True)
    valid, sky, unknown = pattern < 0.85, pattern > 0.87, pattern < 0.45
    steps, key_steps = pattern[:-1], pattern[:-4:4]
    fx, fy, cx, cy = world.intrinsics
    p_cam = np.stack(((u - cx) / fx, (v - cy) / fy, np.ones_like(u)), -1) * z[..., None]
    centers = (np.linalg.inv(world.stage_from_cam[0]) @ world.stage_from_body)[..., :3, 3].swapaxes(0, 1)
    is_tracked = np.tile(np.arange(centers.shape[1]) != 1, (len(z), 1))
    p_world = centers * is_tracked[..., None]

    return clip.with_(
        overlay=pattern > 0.9,
        known_intrinsics=np.array(world.intrinsics),
        embedding=np.float32([0.6, 0.8]),
        input_image=np.full((4, 6, 3), 99, np.uint8),
        depth=replace(clip.depth, z=z * valid, valid=valid, confidence=pattern),
        flow=replace(clip.flow, uncertainty=steps),
        key_flow=replace(clip.key_flow, uncertainty=key_steps),
        motion=replace(
            clip.motion,
            scene_flow_valid=steps < 0.8,
            key_scene_flow_valid=key_steps < 0.8,
            scene_flow_confidence=steps,
            key_scene_flow_confidence=key_steps,
            sky=sky,
            unknown=unknown,
            attached=pattern < 0.4,
        ),
        points=Points(p_cam=p_cam.astype(np.float32), valid=valid, metric=True, source="rooms"),
        tracks=Tracks(p_world=p_world.astype(np.float32), visible=is_tracked, valid=is_tracked, source="rooms"),
        raw_depth=RawDepth(z=z, valid=valid, confidence=pattern, sky=sky, sigma=pattern, metric=True, source="rooms"),
        instances=Instances(ids=clip.motion.instances, sky=sky, unknown=unknown, source="rooms"),
    )


def find_arrays(value: Any, path: str = "") -> dict[str, np.ndarray]:
    """Returns the arrays in nested dataclasses, by paths such as `flow.forward`."""
    if isinstance(value, np.ndarray):
        return {path.lstrip("."): value}
    parts = vars(value).items() if is_dataclass(value) else ()
    return {key: array for name, part in parts for key, array in find_arrays(part, f"{path}.{name}").items()}


def assert_same_arrays(actual: AnnotatedClip, expected: AnnotatedClip, tolerance: float = 1e-4) -> None:
    """Asserts that two clips have the same arrays, with the same types and shapes and nearly the same values."""
    actual_arrays, expected_arrays = find_arrays(actual), find_arrays(expected)
    assert actual_arrays.keys() == expected_arrays.keys()
    for name, array in expected_arrays.items():
        np.testing.assert_allclose(actual_arrays[name], array, atol=tolerance, err_msg=name, strict=True)
