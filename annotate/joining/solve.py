"""Puts the clips of a shot into one world."""

from collections.abc import Callable, Collection, Iterator

import numpy as np

from ...shared import camera
from ...shared.clip import AnnotatedClip, Cameras
from ...shared.errors import InputError
from ...shared.process import heartbeat
from . import chain
from .result import Piece, Placement

VERSION = 1
"""Changes whenever the same clips give another result, so that exports of shots are written again."""

ReadClip = Callable[[int, Collection[str]], AnnotatedClip]
"""Reads these members of the clip at this position in the shot."""


def solve_shot(num_clips: int, read_clip: ReadClip) -> Iterator[Piece]:
    """Joins consecutive clips into one piece, or into several where a seam cannot be crossed."""
    if num_clips == 1:
        yield Piece(clips=range(1))
        return
    earlier = read_clip(0, chain.PARTS)
    cameras, joins, first, reason = [earlier.cameras], [], 0, ""
    for index in range(1, num_clips):
        heartbeat.move_on()
        later = read_clip(index, chain.PARTS)
        try:
            joins.append(chain.join(earlier, later))
        except InputError as error:
            yield _chain(range(first, index), cameras, joins, reason)
            cameras, joins, first = [], [], index
            reason = (
                f"{later.source}: clips {earlier.id} and {later.id} are not joined at frame {later.frames[0]}: {error}"
            )
        cameras.append(later.cameras)
        earlier = later
    yield _chain(range(first, num_clips), cameras, joins, reason)


def _chain(clips: range, cameras: list[Cameras | None], joins: list[chain.Join], split_reason: str) -> Piece:
    if not joins:
        return Piece(clips=clips, split_reason=split_reason)
    scales = np.cumprod([1.0, *(join.scale for join in joins)])
    scales /= np.exp(np.log(scales).mean())
    placements = []
    start = np.eye(4)
    for index, stored in enumerate(filter(None, cameras)):
        if index:
            step = joins[index - 1].last_from_first.copy()
            step[:3, 3] *= scales[index - 1]
            start = placements[-1].world_from_cam[-1] @ step
        poses = camera.invert(stored.world_from_cam[0]) @ stored.world_from_cam
        poses[:, :3, 3] *= scales[index]
        factors = np.full((len(poses), 1, 1), scales[index], np.float32)
        placements.append(Placement(world_from_cam=start @ poses, intrinsics=stored.intrinsics, depth_factors=factors))
    seams = [{name: value for name, value in vars(join).items() if isinstance(value, float)} for join in joins]
    return Piece(clips=clips, placements=placements, method="chain", seams=seams, split_reason=split_reason)
