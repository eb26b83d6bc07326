"""Gives a stored clip the cameras and the depth of its shot, and makes its scene flow agree with them."""

from dataclasses import replace

import numpy as np
from jaxtyping import Float32

from ....annotate.joining.result import Placement
from ....shared import camera
from ....shared.clip import SCENE_FLOW_STRIDES, AnnotatedClip
from .lens import Undistortion


def cut_placement(placement: Placement, frames: slice) -> Placement:
    """Slices a clip's solved poses, intrinsics and depth corrections to a range of frames."""
    return replace(
        placement,
        world_from_cam=placement.world_from_cam[frames],
        intrinsics=placement.intrinsics[frames],
        depth_factors=placement.depth_factors[frames],
    )


def place_clip(clip: AnnotatedClip, placement: Placement, lens: Undistortion | None, *, metric: bool) -> AnnotatedClip:
    """Moves a clip's cameras, depth and scene flow into the common coordinate frame of its shot.

    A shot is a series of consecutive clips whose cameras were solved together. Stored pointmaps and tracks are dropped,
    because they can be derived.

    Args:
        clip: The stored clip. If its scene flow was read, its depth and cameras must have been read too.
        placement: The solved cameras and depth corrections of the clip's frames.
        lens: The distortion of the stored frames, if they have any. The returned frames still have it.
        metric: Whether the shot's unit is meant to be meters.
    """
    placed = clip.with_(points=None, tracks=None)
    if clip.cameras is not None:
        poses = placement.world_from_cam.copy()
        cameras = replace(clip.cameras, world_from_cam=poses, intrinsics=placement.intrinsics.copy(), metric=metric)
        placed = placed.with_(cameras=cameras)

    if clip.depth is not None:
        z = np.stack([stored_z * placement.depth_factor(t, stored_z.shape) for t, stored_z in enumerate(clip.depth.z)])
        placed = placed.with_(depth=replace(clip.depth, z=z, metric=metric))

    for name, stride in SCENE_FLOW_STRIDES.items():
        stored_flow = getattr(clip.motion, name, None)
        if placed.motion is None or stored_flow is None or not any(stored_flow.strides):
            continue  # it was not read
        scene_flow = np.zeros_like(stored_flow)
        for step in np.flatnonzero(stored_flow.any(axis=(1, 2, 3))).tolist():
            frames = (step * stride, (step + 1) * stride)
            scene_flow[step] = _place_scene_flow(stored_flow[step], frames, clip, placement, lens)
        placed = placed.with_(motion=replace(placed.motion, **{name: scene_flow}))
    return placed


def place_frames(clip: AnnotatedClip, placement: Placement, lens: Undistortion | None, frames: slice) -> AnnotatedClip:
    """Cuts a few frames from a stored clip and moves them into the shot's world, to compare them with another clip."""
    positions = range(len(clip.rgb))[frames]
    return place_clip(clip.cut(positions[0], positions[-1]), cut_placement(placement, frames), lens, metric=False)


def _place_scene_flow(
    stored_flow: Float32[np.ndarray, "H W 3"],
    frames: tuple[int, int],
    clip: AnnotatedClip,
    placement: Placement,
    lens: Undistortion | None,
) -> Float32[np.ndarray, "H W 3"]:
    """Updates the scene flow between two frames after their clip was aligned with its neighbors in the video.

    `placement` holds the aligned cameras and the corrections of the depth. Both ends of each vector keep their pixel
    positions, and are unprojected again with these. They get the same depth factor, because a difference would add
    motion along the line of sight.
    """
    assert clip.cameras is not None
    assert clip.depth is not None
    start, end = frames
    size = clip.shape[1:]
    stored_poses = clip.cameras.world_from_cam
    is_moving = stored_flow.any(axis=-1)  # static points stay static
    vectors = stored_flow[is_moving]

    start_uv = np.argwhere(is_moving)[:, ::-1] + camera.CENTER
    start_z = clip.depth.z[start][is_moving]
    p_start = camera.transform(stored_poses[start], camera.unproject(start_uv, start_z, clip.cameras.intrinsics[start]))
    p_end_cam = camera.transform(camera.invert(stored_poses[end]), p_start + vectors)
    end_uv = camera.project(p_end_cam, clip.cameras.intrinsics[end], near=1e-9)
    end_z = p_end_cam[:, 2]

    factors = placement.depth_factor(start, size)[is_moving]

    def place_points(t: int, uv: np.ndarray, z: np.ndarray) -> np.ndarray:
        pinhole_uv = uv if lens is None else lens.undistort_points(uv)
        return camera.transform(placement.world_from_cam[t], camera.unproject(pinhole_uv, z, placement.intrinsics[t]))

    corrected = place_points(end, end_uv, end_z * factors) - place_points(start, start_uv, start_z * factors)

    # Without depth, as after a pixel filter, a vector can only be rotated and scaled.
    rotation = placement.world_from_cam[start, :3, :3] @ stored_poses[start, :3, :3].T
    rotated = vectors @ rotation.T * factors[:, None]
    has_depth = (start_z > 0) & (end_z > 0)

    scene_flow = np.zeros_like(stored_flow)
    scene_flow[is_moving] = np.where(has_depth[:, None], corrected, rotated)
    return scene_flow
