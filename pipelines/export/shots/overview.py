"""Condenses a shot to one clip that the 3-D view can show."""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from ....shared.clip import AnnotatedClip, Flow, Motion, Tracks
from ....shared.labels.tracks import tracker
from .shot import Shot


def join_tracks(parts: Sequence[tuple[int, Tracks]], num_frames: int, stride: int = 1) -> Tracks:
    """Combines the tracks of consecutive clips, each given with its first frame, and keeps every n-th frame.

    A point is not valid outside its clip.
    """
    shape = (math.ceil(num_frames / stride), sum(tracks.valid.shape[1] for _, tracks in parts))
    p_world = np.zeros((*shape, 3), np.float32)
    visible, valid = np.zeros((2, *shape), bool)
    column = 0
    for start, tracks in parts:
        taken = slice(-start % stride, None, stride)
        length, count = tracks.valid[taken].shape
        row = math.ceil(start / stride)
        block = np.s_[row : row + length, column : column + count]
        p_world[block] = tracks.p_world[taken]
        visible[block] = tracks.visible[taken]
        valid[block] = tracks.valid[taken]
        column += count
    return Tracks(p_world=p_world, visible=visible, valid=valid, source=tracker.SOURCE)


def overview(shot: Shot, max_frames: int) -> AnnotatedClip:
    """Returns the shot as one clip to look at, with every n-th frame if it is longer than `max_frames`.

    Optical flow still leads to the next frame of the shot, and is 0 at a join. Scene flow is scaled to the lower frame rate.
    """
    stride = math.ceil(shot.num_frames / max_frames)
    start = 0
    samples: list[dict[str, np.ndarray]] = []
    trails: list[tuple[int, Tracks]] = []
    for clip in shot.clips():
        if (tracks := tracker.find_trails(clip)) is not None:
            trails.append((start, tracks))
        chosen = np.arange(-start % stride, len(clip.rgb), stride)
        samples.append({name: array[chosen] for name, array in _per_frame(clip).items()})
        start += len(clip.rgb)
    whole = {name: np.concatenate([sample.pop(name) for sample in samples]) for name in list(samples[0])}
    assert clip.cameras and clip.depth  # noqa: PT018
    no_flow = np.broadcast_to(np.float32(0), whole["flow"][1:].shape)
    return AnnotatedClip(
        id=shot.name,
        rgb=whole["rgb"],
        fps=clip.fps / stride,
        source=clip.source,
        frames=whole["frames"],
        caption=shot.rows[0]["caption"] or "",
        licence=clip.licence,
        cameras=replace(clip.cameras, world_from_cam=whole["poses"], intrinsics=whole["intrinsics"], degenerate=None),
        depth=replace(clip.depth, z=whole["z"], valid=whole["z"] > 0, confidence=None),
        tracks=join_tracks(trails, shot.num_frames, stride),
        flow=clip.flow and Flow(forward=whole["flow"][:-1], backward=no_flow, source=clip.flow.source),
        motion=clip.motion
        and Motion(
            dynamic=whole["dynamic"],
            unknown=whole["unknown"],
            scene_flow=whole["scene_flow"][:-1] * stride,
            scene_flow_valid=whole["scene_flow_valid"][:-1],
            instances=whole["instances"] if whole["instances"].any() else None,
            classes=clip.motion.classes,
            source=clip.motion.source,
        ),
    )


def _per_frame(clip: AnnotatedClip) -> dict[str, np.ndarray]:
    """The arrays of an overview with one entry for each frame. What the clip does not have is 0."""
    assert clip.cameras and clip.depth  # noqa: PT018
    motion = clip.motion or Motion.of_masks(np.zeros(clip.shape, bool), "")

    def pad(steps: np.ndarray) -> np.ndarray:
        return np.concatenate((steps, np.zeros((1, *steps.shape[1:]), steps.dtype)))

    return {
        "rgb": clip.rgb,
        "frames": clip.frames,
        "poses": clip.cameras.world_from_cam,
        "intrinsics": clip.cameras.intrinsics,
        "z": clip.depth.z,
        "flow": pad(clip.flow.forward) if clip.flow else np.zeros((*clip.shape, 2), np.float32),
        "dynamic": motion.dynamic,
        "unknown": np.zeros(clip.shape, bool) if motion.unknown is None else motion.unknown,
        "scene_flow": pad(motion.scene_flow),
        "scene_flow_valid": pad(motion.scene_flow_valid),
        "instances": np.zeros(clip.shape, np.int32) if motion.instances is None else motion.instances,
    }
