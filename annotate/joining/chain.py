"""Chains clips by one similarity each, which leaves their own cameras and depth as they are.

The chain is where bundle adjustment starts, and it is the result wherever that does not do better.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ...shared import camera
from ...shared.clip import Cameras
from .result import Placement
from .seam_pose import Join


@dataclass(frozen=True, kw_only=True, eq=False)
class ChainLink:
    """A clip's cameras and its pose and scale relative to the previous clip, for concatenating their trajectories."""

    cameras: Cameras
    size: tuple[int, int]
    first_depth: float
    """The median depth of the first frame with enough valid depth, or else 1, which is the camera solver's unit."""
    last_depth: float
    join: Join | None
    """None if the step from the previous clip could not be measured."""


def chain_clips(links: Sequence[ChainLink]) -> list[Placement]:
    """Concatenates the camera paths of consecutive clips into one world, with one similarity transform per clip.

    Where the relative pose of two clips is unknown, the camera is assumed to keep its velocity and the scene its median
    depth. That guess only serves to initialize bundle adjustment, and as the baseline for its result.
    """
    placements: list[Placement] = []
    scale = 1.0
    world_from_first = np.eye(4)
    for index, link in enumerate(links):
        if index:
            previous_poses = placements[-1].world_from_cam[-2:]
            if link.join is None:
                step = camera.invert(previous_poses[0]) @ previous_poses[-1]
                scale *= links[index - 1].last_depth / link.first_depth
            else:
                step = link.join.last_from_first.copy()
                step[:3, 3] *= scale
                scale *= link.join.scale
            world_from_first = previous_poses[-1] @ step

        poses = camera.invert(link.cameras.world_from_cam[0]) @ link.cameras.world_from_cam
        poses[:, :3, 3] *= scale
        placement = Placement(
            world_from_cam=world_from_first @ poses,
            intrinsics=link.cameras.intrinsics,
            depth_factors=np.full((len(poses), 1, 1), scale, np.float32),
        )
        placements.append(placement)
    return in_mean_unit(placements)


def in_mean_unit(placements: Sequence[Placement]) -> list[Placement]:
    """Rescales the world to the geometric mean of the clips' units, as each metric clip is one estimate of a meter."""
    unit = float(np.exp(np.mean([placement.log_scale for placement in placements])))
    return [placement.scaled(1 / unit) for placement in placements]
