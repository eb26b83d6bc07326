"""Consecutive clips of a shot in one world and one scale. Clips are stored independently, and are joined when they are read."""

import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch

from ...shared.clip import AnnotatedClip, Flow, Motion, Tracks
from ...shared.errors import InputError
from ...shared.geometry.align import Similarity
from ...shared.labels.tracks import tracker
from ...shared.process import heartbeat
from ...shared.scale import ScaleSource, least_reliable, source_of_row
from ..curate.kept import Row
from . import joining

Read = Callable[[Row, Collection[str] | None], AnnotatedClip]
"""Reads these members of the clip of an index row; None reads all."""

_IDENTITY = Similarity(scale=1.0, rotation=torch.eye(3).double(), translation=torch.zeros(3).double())


@dataclass(frozen=True, kw_only=True, eq=False)
class Shot:
    """One or more clips in one world, whose origin is the first camera."""

    rows: Sequence[Row]
    read: Read
    world_from_clip: Sequence[Similarity] = (_IDENTITY,)
    joins: Sequence[joining.Join] = ()
    refusal: str = ""
    """Why the shot was not joined with the clip before it; empty if no clip comes before it."""

    @property
    def name(self) -> str:
        """The ID of the first clip, followed by the number of clips if there are several."""
        first = self.rows[0]["clip_id"]
        return first if len(self.rows) == 1 else f"{first}-{len(self.rows)}"

    @property
    def num_frames(self) -> int:
        return sum(row["num_frames"] for row in self.rows)

    @property
    def metric(self) -> bool:
        return all(row["metric"] for row in self.rows)

    @property
    def scale_source(self) -> ScaleSource:
        """Where the shot's scale comes from. The scale is a mean over its clips, so the least reliable clip decides."""
        return least_reliable(map(source_of_row, self.rows))

    def clips(self, parts: Collection[str] | None = None) -> Iterator[AnnotatedClip]:
        """One clip at a time, in the shot's world. The instance IDs of a clip follow those of the clip before it."""
        classes: list[str] = []
        for row, world_from_clip in zip(self.rows, self.world_from_clip):
            heartbeat.move_on()
            clip = self.read(row, parts)
            if self.joins:
                clip = _transform_clip(clip, world_from_clip, self.metric).with_scale_source(self.scale_source)
            if (motion := clip.motion) is not None and (ids := motion.instances) is not None:
                before = len(classes)
                classes += [*motion.classes, *[""] * (int(ids.max(initial=0)) - len(motion.classes))]
                ids = np.where(ids > 0, ids + before, 0) if before else ids
                clip = clip.with_(motion=replace(motion, instances=ids, classes=tuple(classes)))
            yield clip


def consecutive(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Groups the index rows of clips that follow each other in their source. The index has the rows of a source together."""
    for _, of_source in itertools.groupby(rows, lambda row: row["source"]):
        group: list[Row] = []
        for row in sorted(of_source, key=lambda row: row["first_frame"]):
            if group and not _follows(group[-1], row):
                yield group
                group = []
            group.append(row)
        yield group


def has_clip(rows: Iterable[Row], clip_id: str) -> bool:
    return any(row["clip_id"] == clip_id for row in rows)


def _follows(earlier: Row, later: Row) -> bool:
    """Whether the step across the border is no longer than a step within the earlier clip."""
    step = (earlier["last_frame"] - earlier["first_frame"]) / max(earlier["num_frames"] - 1, 1)
    return 0 < later["first_frame"] - earlier["last_frame"] <= math.ceil(step)


def join_clips(rows: Sequence[Row], read: Read) -> Iterator[Shot]:
    """Consecutive clips as one shot, or as several where a join is refused. Memory holds two clips at a time."""
    first = 0
    placed = [_IDENTITY]
    joins = list[joining.Join]()
    refusal = ""
    clips = (read(row, joining.PARTS) for row in rows if len(rows) > 1)
    for number, (earlier, later) in enumerate(itertools.pairwise(clips), 1):
        heartbeat.move_on()
        try:
            join = joining.join(earlier, later)
        except InputError as error:
            yield _shot(rows[first:number], read, placed, joins, refusal)
            first = number
            placed = [_IDENTITY]
            joins = []
            refusal = (
                f"{later.source}: clips {earlier.id} and {later.id} are not joined at frame {later.frames[0]}: {error}"
            )
        else:
            placed.append(_placed_after(placed[-1], earlier, later, join))
            joins.append(join)
    yield _shot(rows[first:], read, placed, joins, refusal)


def _placed_after(
    world_from_earlier: Similarity, earlier: AnnotatedClip, later: AnnotatedClip, join: joining.Join
) -> Similarity:
    assert earlier.cameras and later.cameras  # noqa: PT018
    earlier_from_first = earlier.cameras.world_from_cam[-1:] @ join.last_from_first
    (pose,) = world_from_earlier.poses(torch.from_numpy(earlier_from_first))
    own = torch.tensor(later.cameras.world_from_cam[0])
    scale = world_from_earlier.scale * join.scale
    rotation = pose[:3, :3] @ own[:3, :3].T
    return Similarity(scale=scale, rotation=rotation, translation=pose[:3, 3] - scale * rotation @ own[:3, 3])


def _shot(rows: Sequence[Row], read: Read, placed: list[Similarity], joins: list[joining.Join], refusal: str) -> Shot:
    """Builds a shot whose unit is the geometric mean of the clips' units, since each metric clip is one estimate of the meter."""
    unit = math.exp(np.mean([math.log(one.scale) for one in placed]))
    placed = [replace(one, scale=one.scale / unit, translation=one.translation / unit) for one in placed]
    return Shot(rows=rows, read=read, world_from_clip=placed, joins=joins, refusal=refusal)


def _transform_clip(clip: AnnotatedClip, world_from_clip: Similarity, metric: bool) -> AnnotatedClip:
    """The clip with cameras, depth and scene flow in another world. It loses the other labels that have a unit."""
    slots: dict[str, Any] = {"points": None, "tracks": None}
    if clip.cameras is not None:
        poses = world_from_clip.poses(torch.tensor(clip.cameras.world_from_cam)).numpy()
        slots["cameras"] = replace(clip.cameras, world_from_cam=poses, metric=metric)
    if clip.depth is not None:
        slots["depth"] = replace(clip.depth, z=clip.depth.z * world_from_clip.scale, metric=metric)
    if clip.motion is not None:
        scene_flow = clip.motion.scene_flow @ (world_from_clip.scale * world_from_clip.rotation.T).float().numpy()
        slots["motion"] = replace(clip.motion, scene_flow=scene_flow, key_scene_flow=None, key_scene_flow_valid=None)
    return clip.with_(**slots)


def join_tracks(parts: Sequence[tuple[int, Tracks]], num_frames: int, stride: int = 1) -> Tracks:
    """The tracks of consecutive clips, each with its first frame, as those of every n-th frame of their shot.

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
    """The shot as one clip to look at, with every n-th frame if it is longer than `max_frames`.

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
    whole = {name: np.concatenate([sample[name] for sample in samples]) for name in samples[0]}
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
