"""Solves the frames between the keyframes that a SLAM system has saved.

All frames are solved from the flow alone, and the path is then bent so that it passes through the keyframes.
"""

from dataclasses import replace
from itertools import pairwise

import numpy as np
from jaxtyping import Float64, Int64, Real

from ...shared.clip import Cameras, Clip
from ...shared.geometry import poses
from ..flow.dis import Dis
from ..flow.workspace import Workspace
from ..labels import Inputs, Labels
from .flow_ba import FlowBA
from .inputs.attached import find_attached


def solve_between_keyframes(clip: Clip, cameras: Cameras, keys: Int64[np.ndarray, " K"]) -> Cameras:
    """Replaces the poses of all frames but `keys`, which are indices into the clip and include both of its ends."""
    clip = replace(clip, known_intrinsics=np.median(cameras.intrinsics, axis=0))
    flow = Workspace(clip.rgb, Dis().load())
    attached = find_attached(Inputs.from_labels(clip, Labels()), flow)
    solved = FlowBA().load()(Inputs.from_labels(clip, attached), flow).cameras
    assert solved is not None

    times = clip.frames if clip.uneven_seconds is None else clip.frame_times
    world_from_cam = bend_through_keyframes(solved.world_from_cam, cameras.world_from_cam, keys, times)
    return replace(cameras, world_from_cam=world_from_cam, degenerate=solved.degenerate)


def bend_through_keyframes(
    solved: Float64[np.ndarray, "T 4 4"],
    given: Float64[np.ndarray, "T 4 4"],
    keys: Int64[np.ndarray, " K"],
    times: Real[np.ndarray, " T"],
) -> Float64[np.ndarray, "T 4 4"]:
    """Returns poses in the world and the unit of `given`, which move like `solved` and equal `given` at `keys`."""
    solved_steps, given_steps = (
        (poses.inverse(path[keys[:-1]]) @ path[keys[1:]])[:, :3, 3] for path in (solved, given)
    )
    unit = max((solved_steps * given_steps).sum(), 0) / max(np.square(solved_steps).sum(), 1e-24)
    solved = poses.pose(solved[:, :3, :3], unit * solved[:, :3, 3])

    # Each of the two nearest keyframes predicts a frame's pose, and the nearer one counts more.
    world_from_cam = given.copy()
    for before, after in pairwise(keys):
        ends = [before, after]
        given_from_solved = given[ends] @ poses.inverse(solved[ends])
        for t in range(before + 1, after):
            world_from_cam[t] = poses.interpolate(times[ends], given_from_solved @ solved[t], times[[t]])[0]
    return world_from_cam
