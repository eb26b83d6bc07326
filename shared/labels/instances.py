"""Describes each dynamic instance: where the frames show it, how large it is, and its trajectory in the world.

All of it is derived from a clip's labels, whichever method made them.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from jaxtyping import Bool, Float64, Int64

from ..clip import KEY_STRIDE, AnnotatedClip

NUM_SAMPLES = 300
"""The approximate number of an instance's pixels that are sampled in each frame."""
NUM_PAIRED = 64
"""The number of sampled pixels whose pairwise distances are compared."""
MIN_POINTS = 10
"""The fewest points from which a position or a motion is estimated."""


@dataclass(frozen=True, kw_only=True)
class Instance:
    """Summarizes one moving object of a clip: when it is visible, how large it is, and how it moves in 3-D.

    Lengths are in the unit of the clip's cameras, and are None if the object has no depth.
    """

    id: int
    """The instance's value in `motion.instances`."""
    first: int
    last: int
    """The first and the last frame of the clip in which the instance is visible."""
    share: float
    """The share of the frame that the instance covers where it is largest."""
    box: tuple[float, ...]
    """Left, top, right and bottom in the frame where the instance is largest, as shares of the width and height."""
    size: float | None
    """The diagonal of the 3-D box from the 5th to the 95th percentile of the points, where the instance is largest."""
    path: tuple[tuple[float, ...] | None, ...]
    """The instance's center in world coordinates in every fourth frame, or None where it has too few valid points."""
    path_length: float | None
    """The distance that the instance's center travels."""
    rotation_deg: float | None
    """The sum of the instance's rotations from frame to frame."""
    rigid: float | None
    """The share of the instance's scene flow that one rigid motion per frame explains: 1 if it does not deform."""

    def row(self) -> dict[str, Any]:
        """Converts the instance to a JSON-compatible dictionary for the clip index."""
        return vars(self) | {"box": list(self.box), "path": [center and list(center) for center in self.path]}


def dynamic_instances(clip: AnnotatedClip) -> list[Instance]:
    """Summarizes every object that moves at some time of the clip, the largest in the image first."""
    instances = [_summarize_instance(clip, instance_id, areas) for instance_id, areas in dynamic_areas(clip).items()]
    return sorted(instances, key=lambda instance: -instance.share)


def dynamic_areas(clip: AnnotatedClip) -> dict[int, Int64[np.ndarray, " T"]]:
    """Maps the ID of each instance that moves at some time to its number of pixels in every frame."""
    motion = clip.motion
    if motion is None or motion.instances is None:
        return {}

    count = int(motion.instances.max(initial=0)) + 1
    areas = np.stack([np.bincount(frame.ravel(), minlength=count) for frame in motion.instances])
    moves = np.zeros(count, bool)
    for ids, dynamic in zip(motion.instances, motion.dynamic):
        moves[ids[dynamic]] = True
    moves[0] = False
    return {int(instance_id): areas[:, instance_id] for instance_id in np.flatnonzero(moves)}


def size_changes(clip: AnnotatedClip, stride: int = 1, *, net: bool = False) -> dict[int, Float64[np.ndarray, " 4"]]:
    """Measures how much the scene flow makes each moving object grow or shrink, which reveals wrong motion in depth.

    With `net`, growing in one frame and shrinking in another cancel, so that only a drift remains, and no noise.

    Returns:
        `[pixel count, error of the motion in depth, scene flow length, depth]` by instance ID, as totals over the
        object's pixels with scene flow. ID 0 collects the moving pixels that belong to no instance.
    """
    sums = {}
    for t, instance_id, count, pixels, scene_flow in _sample_scene_flow(clip, stride):
        assert clip.depth is not None
        start = _unproject(clip, t, pixels)
        a, b = _find_close_pairs(pixels, clip.shape[2])
        before, after = (np.linalg.norm(points[a] - points[b], axis=1) for points in (start, start + scene_flow))

        # Size is proportional to depth, so a relative change of size times z is the error of the motion in depth.
        z = np.median(clip.depth.z[t].ravel()[pixels])
        length = np.linalg.norm(scene_flow, axis=1).mean()
        growth = np.median(after / before) - 1
        per_pixel = np.array((1, (growth if net else abs(growth)) * z, length, z))
        sums[instance_id] = sums.get(instance_id, 0) + count * per_pixel
    return {instance_id: np.abs(totals) for instance_id, totals in sums.items()}


def unsteady_motion(clip: AnnotatedClip, span: float) -> dict[int, Float64[np.ndarray, " 3"]]:
    """Measures how much each moving object's scene flow jitters around its mean over `span` frames.

    Returns:
        `[pixel count, jitter, scene flow length]` by instance ID, as totals over the object's pixels with scene flow.
        Only jitter parallel to the image plane counts.
    """
    spans = defaultdict(list)
    sums = {}
    for t, instance_id, count, _, scene_flow in _sample_scene_flow(clip):
        spans[instance_id, t // span].append((t, count, scene_flow))

    for (instance_id, _), frames in spans.items():
        assert clip.cameras is not None
        mean = np.mean([scene_flow.mean(0) for *_, scene_flow in frames], 0)
        for t, count, scene_flow in frames:
            deviation = (scene_flow - mean) @ clip.cameras.world_from_cam[t, :3, :2]
            per_pixel = np.array((1, *(np.linalg.norm(vectors, axis=1).mean() for vectors in (deviation, scene_flow))))
            sums[instance_id] = sums.get(instance_id, 0) + count * per_pixel
    return sums


def _sample_scene_flow(clip: AnnotatedClip, stride: int = 1) -> Iterator[tuple[int, int, int, np.ndarray, np.ndarray]]:
    """Samples the valid scene flow of each moving object in each frame where it has at least `MIN_POINTS` such pixels.

    Yields (frame, instance ID, number of valid pixels, flat indices of the sampled pixels, their scene flow).
    """
    motion = clip.motion
    depth = clip.depth
    if motion is None or depth is None or clip.cameras is None:
        return

    for t, scene_flow, valid in zip(range(0, len(depth.z), stride), *motion.steps(stride)):
        pixels = np.flatnonzero(motion.dynamic[t] & valid & depth.valid[t])
        ids = np.zeros_like(pixels) if motion.instances is None else motion.instances[t].ravel()[pixels]
        for instance_id in np.unique(ids).tolist():
            object_pixels = pixels[ids == instance_id]
            if len(object_pixels) >= MIN_POINTS:
                num_sampled = min(NUM_PAIRED, len(object_pixels))
                sampled = object_pixels[np.linspace(0, len(object_pixels) - 1, num_sampled).astype(int)]
                yield t, instance_id, len(object_pixels), sampled, scene_flow.reshape(-1, 3)[sampled]


def _find_close_pairs(pixels: Int64[np.ndarray, " N"], width: int) -> Int64[np.ndarray, "2 M"]:
    """Returns the indices of the closest third of all pixel pairs, which mostly lie on one rigid part of a body."""
    pairs = np.array(np.triu_indices(len(pixels), 1))
    apart_px = np.hypot(*(axis[pairs[0]] - axis[pairs[1]] for axis in np.divmod(pixels, width)))
    return pairs[:, apart_px.argsort(kind="stable")[: len(apart_px) // 3]]


def _summarize_instance(clip: AnnotatedClip, instance_id: int, areas: Int64[np.ndarray, " T"]) -> Instance:
    """Measures one moving object's box, size, 3-D path and rigidity. `areas` is its pixel count in each frame."""
    assert clip.motion is not None
    assert clip.motion.instances is not None
    _, height, width = clip.shape
    visible_frames = np.flatnonzero(areas)
    largest_frame = int(areas.argmax())
    rows, columns = np.nonzero(clip.motion.instances[largest_frame] == instance_id)
    box = (columns.min() / width, rows.min() / height, (columns.max() + 1) / width, (rows.max() + 1) / height)

    centers = {}
    distances = []
    angles = []
    residuals = 0.0
    squared_steps = 0.0
    size = None
    for t in visible_frames:
        pixels = _sample_pixels(clip.motion.instances[t] == instance_id)
        p_world, is_valid = world_points(clip, int(t), pixels)
        if is_valid.sum() < MIN_POINTS:
            continue
        centers[int(t)] = np.median(p_world[is_valid], axis=0)
        if t == largest_frame:
            low, high = np.percentile(p_world[is_valid], (5, 95), axis=0)
            size = float(np.linalg.norm(high - low))

        # Fit one rigid motion to the object's scene flow. The last frame has none.
        if t >= len(clip.motion.scene_flow):
            continue
        is_valid &= clip.motion.scene_flow_valid[t].ravel()[pixels]
        if is_valid.sum() < MIN_POINTS:
            continue
        step = clip.motion.scene_flow[t].reshape(-1, 3)[pixels[is_valid]].astype(np.float64)
        distance, angle, residual = _fit_rigid_motion(p_world[is_valid], step)
        distances.append(distance)
        angles.append(angle)
        residuals += residual
        squared_steps += float(np.square(step).sum() / len(step))

    return Instance(
        id=instance_id,
        first=int(visible_frames[0]),
        last=int(visible_frames[-1]),
        share=float(areas.max() / (height * width)),
        box=tuple(map(float, box)),
        size=size,
        path=tuple(tuple(map(float, centers[t])) if t in centers else None for t in range(0, len(areas), KEY_STRIDE)),
        path_length=float(sum(distances)) if distances else None,
        rotation_deg=float(np.degrees(sum(angles))) if angles else None,
        rigid=float(np.clip(1 - residuals / squared_steps, 0, 1)) if squared_steps else None,
    )


def _sample_pixels(mask: Bool[np.ndarray, "H W"]) -> Int64[np.ndarray, " N"]:
    pixels = np.flatnonzero(mask)
    return pixels[:: max(1, len(pixels) // NUM_SAMPLES)]


def world_points(
    clip: AnnotatedClip, t: int, pixels: Int64[np.ndarray, " N"]
) -> tuple[Float64[np.ndarray, "N 3"], Bool[np.ndarray, " N"]]:
    """Returns the world coordinates of some pixels (flat indices) of frame `t`, and a mask of the valid ones."""
    if clip.cameras is None or (clip.points is None and clip.depth is None):
        return np.zeros((len(pixels), 3)), np.zeros(len(pixels), bool)
    if clip.points is None:
        assert clip.depth is not None
        return _unproject(clip, t, pixels), clip.depth.valid[t].ravel()[pixels]
    p_cam = clip.points.p_cam[t].reshape(-1, 3)[pixels].astype(np.float64)
    pose = clip.cameras.world_from_cam[t]
    return p_cam @ pose[:3, :3].T + pose[:3, 3], clip.points.valid[t].ravel()[pixels]


def _unproject(clip: AnnotatedClip, t: int, pixels: Int64[np.ndarray, " N"]) -> Float64[np.ndarray, "N 3"]:
    """Unprojects some pixels (flat indices) of frame `t` into world coordinates, with the clip's depth and cameras."""
    assert clip.cameras is not None
    assert clip.depth is not None
    z = clip.depth.z[t].ravel()[pixels].astype(np.float64)
    width = clip.shape[2]
    fx, fy, cx, cy = clip.cameras.intrinsics[t]
    pose = clip.cameras.world_from_cam[t]
    p_cam = np.stack(((pixels % width + 0.5 - cx) / fx * z, (pixels // width + 0.5 - cy) / fy * z, z), -1)
    return p_cam @ pose[:3, :3].T + pose[:3, 3]


def _fit_rigid_motion(p: Float64[np.ndarray, "N 3"], step: Float64[np.ndarray, "N 3"]) -> tuple[float, float, float]:
    """Fits a rigid motion to the points `p` and their displacements `step` (Kabsch 1976).

    Returns the distance that the centroid moves, the rotation angle in radians, and the mean squared residual.
    """
    start, end = p - p.mean(0), p + step
    end -= end.mean(0)
    u, _, vt = np.linalg.svd(start.T @ end)
    u[:, -1] *= np.sign(np.linalg.det(u @ vt))
    rotation = u @ vt  # start @ rotation is end
    angle = float(np.arccos(np.clip((np.trace(rotation) - 1) / 2, -1, 1)))
    return float(np.linalg.norm(step.mean(0))), angle, float(np.square(start @ rotation - end).sum() / len(p))
