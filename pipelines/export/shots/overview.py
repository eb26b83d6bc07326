"""Condenses a shot to one clip that the 3-D view can show."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from ....curate.report.panels import WeightedClip
from ....shared.clip import AnnotatedClip, Flow, Motion, Tracks
from ....shared.labels.tracks import tracker
from .shot import Shot


def join_tracks(parts: Sequence[tuple[int, Tracks]], num_frames: int, stride: int = 1) -> Tracks:
    """Concatenates the point tracks of consecutive clips on one timeline, and keeps every `stride`-th frame.

    `parts` has the start frame and the tracks of each clip. A point is marked as invalid outside its clip.
    """
    shape = (math.ceil(num_frames / stride), sum(tracks.valid.shape[1] for _, tracks in parts))
    p_world = np.zeros((*shape, 3), np.float32)
    visible, valid = np.zeros((2, *shape), bool)

    column = 0
    for start, tracks in parts:
        kept_frames = slice(-start % stride, None, stride)
        length, count = tracks.valid[kept_frames].shape
        row = math.ceil(start / stride)
        block = np.s_[row : row + length, column : column + count]
        p_world[block] = tracks.p_world[kept_frames]
        visible[block] = tracks.visible[kept_frames]
        valid[block] = tracks.valid[kept_frames]
        column += count
    return Tracks(p_world=p_world, visible=visible, valid=valid, source=tracker.SOURCE)


def make_overview(shot: Shot, max_frames: int, weigh: Callable[[AnnotatedClip], np.ndarray]) -> WeightedClip:
    """Concatenates a shot's clips into one clip for the 3-D viewer, subsampled to at most `max_frames` frames.

    Optical flow still leads to the next frame of the full shot, and is 0 between clips. Scene flow is scaled to the
    lower frame rate. `weigh` returns the loss weights of one clip.
    """
    stride = math.ceil(shot.num_frames / max_frames)
    start = 0
    samples: list[dict[str, np.ndarray]] = []
    trails: list[tuple[int, Tracks]] = []
    for clip in shot.clips():
        if (tracks := tracker.find_trails(clip)) is not None:
            trails.append((start, tracks))
        kept_frames = np.arange(-start % stride, len(clip.rgb), stride)
        frame_arrays = _collect_frame_arrays(clip) | {"weight": weigh(clip)}
        samples.append({name: array[kept_frames] for name, array in frame_arrays.items()})
        start += len(clip.rgb)

    arrays = {name: np.concatenate([sample.pop(name) for sample in samples]) for name in list(samples[0])}
    assert clip.cameras and clip.depth  # noqa: PT018
    no_flow = np.broadcast_to(np.float32(0), arrays["flow"][1:].shape)
    overview = AnnotatedClip(
        id=shot.name,
        rgb=arrays["rgb"],
        fps=shot.fps / stride,
        source=clip.source,
        frames=arrays["frames"],
        caption=shot.rows[0]["caption"] or "",
        licence=clip.licence,
        cameras=replace(clip.cameras, world_from_cam=arrays["poses"], intrinsics=arrays["intrinsics"], degenerate=None),
        depth=replace(clip.depth, z=arrays["z"], valid=arrays["z"] > 0, confidence=None),
        tracks=join_tracks(trails, shot.num_frames, stride),
        flow=clip.flow and Flow(forward=arrays["flow"][:-1], backward=no_flow, source=clip.flow.source),
        motion=clip.motion
        and Motion(
            dynamic=arrays["dynamic"],
            unknown=arrays["unknown"],
            scene_flow=arrays["scene_flow"][:-1] * stride,
            scene_flow_valid=arrays["scene_flow_valid"][:-1],
            instances=arrays["instances"] if arrays["instances"].any() else None,
            classes=clip.motion.classes,
            source=clip.motion.source,
        ),
    )
    return WeightedClip(overview, arrays["weight"])


def _collect_frame_arrays(clip: AnnotatedClip) -> dict[str, np.ndarray]:
    """Returns a clip's frames and labels by name, as arrays with one entry for each frame.

    The clip must have cameras and depth. Other missing labels, and the flow of the last frame, are filled with zeros.
    """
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
