"""Builds an item, the dictionary of tensors that `ClipDataset`, `stream_clips` and `ray_dataset` give for a clip."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from ....shared import camera
from ....shared.clip import KEY_STRIDE, AnnotatedClip, Motion
from ....shared.geometry.resize import Resize, Size
from ....shared.labels.weights import LabelWeights
from ....shared.shards import kept
from ....shared.shards.row_types import SelectionRow
from .labels import LABELS, LENGTHS

Item = dict[str, Any]
_Values = Iterator[tuple[str, Any]]
"""Keys of an item with their values. Arrays are not yet tensors."""

NUM_TRACKS = 1024
"""The number of point tracks in an item. It is fixed, so that items can be batched."""
_OPPOSITE_FLOW = {
    "flow.forward": "flow.backward",
    "flow.backward": "flow.forward",
    "key_flow.forward": "key_flow.backward",
    "key_flow.backward": "key_flow.forward",
}
"""What the weight of each flow needs for its forward-backward check."""


def build_item(
    dataset_folder: str,
    row: SelectionRow,
    labels: frozenset[str],
    size: Size,
    *,
    has_weights: bool,
    normalize: bool,
    weight: float,
) -> Item:
    """Reads a clip's longest usable frame range as an item with the sampling weight `weight`.

    It reads only these labels from the shard, and those that are needed to mask, weight or normalize them.
    """
    parts = [member for name in labels for member in LABELS[name].members]
    if has_weights:
        parts += [_OPPOSITE_FLOW[part] for part in parts if part in _OPPOSITE_FLOW]
        if "flow" in labels or normalize:
            parts.append("points")  # a clip that stores them has no rigid flow, and takes its scale from them
        weights = kept.read_weighted(dataset_folder, row, parts)
        # An excluded label keeps its values, so that all items have the same keys.
        clip = weights.unfiltered.with_(motion=weights.clip.motion)
    else:
        weights = None
        clip = kept.read_kept(dataset_folder, row, parts)

    item: Item = {
        "id": clip.id,
        "caption": clip.caption,
        "fps": clip.fps,
        "source": clip.source,
        "source_frames": clip.frames,
        "split": row["split"],
        "weight": weight,
    }
    resize = Resize.covering(clip.shape[1:], size)
    item.update(_build_scene(clip, labels, resize))
    item.update(_build_flow(clip, labels, resize))
    item.update(_build_motion(clip, labels, resize))
    if "sky" in labels:
        item["sky"] = resize.nearest_frames((weights or LabelWeights(clip)).is_sky)
    if "tracks" in labels:
        item.update(_build_tracks(clip, resize))
    if weights is not None:
        item.update(_build_loss_weights(weights, labels, resize))
    item |= _to_tensors({name: value for name, value in item.items() if isinstance(value, np.ndarray)})

    if normalize:  # as in training, no pixel filter changes the unit
        from ....train.data.targets import measure_scene  # it would delay the start of every loader worker

        scene = measure_scene(weights or kept.read_weighted(dataset_folder, row, ["points"]), resize)
        _normalize_lengths(item, float(scene.scale))
    return item


def _normalize_lengths(item: Item, scale: float) -> None:
    item["scale"] = scale
    for name in item.keys() & LENGTHS:
        item[name] /= scale
    if "world_from_cam" in item:
        item["world_from_cam"][:, :3, 3] /= scale


def _build_scene(clip: AnnotatedClip, labels: frozenset[str], resize: Resize) -> _Values:
    """Yields those of the frames, the overlay, the cameras, the depth and the pointmap that are asked for."""
    cameras = None if labels.isdisjoint({"cameras", "points", "tracks"}) else clip.cameras
    depth = clip.depth if "depth" in labels else None
    if scaled_label := cameras or depth:
        yield "metric", scaled_label.metric
        yield "scale_source", scaled_label.scale_source

    if "rgb" in labels:
        yield "rgb", _resize_each(clip.rgb, resize, resize.rgb)
    if "overlay" in labels:
        yield "overlay", _resize_mask(clip.overlay, clip, resize)
    if cameras and "cameras" in labels:
        yield "world_from_cam", cameras.world_from_cam.astype(np.float32)
        yield "intrinsics", resize.intrinsics(cameras.intrinsics).astype(np.float32)
    if depth:
        yield "depth", _resize_each(depth.z, resize, resize.depth)
    if "points" in labels and (source := clip.points or clip.depth):
        yield "points", resize.nearest_frames(clip.pointmap())
        yield "points_valid", resize.nearest_frames(source.valid)


def _build_flow(clip: AnnotatedClip, labels: frozenset[str], resize: Resize) -> _Values:
    """Yields the optical flow that is asked for. As in training, that between latent frames is 0 on overlays."""
    if clip.flow and "flow" in labels:
        yield "flow", _resize_each(clip.flow.forward, resize, resize.flow)
    if clip.flow and "backward_flow" in labels:
        yield "backward_flow", _resize_each(clip.flow.backward, resize, resize.flow)

    def resize_key_flow(vectors: np.ndarray | None, starts: slice) -> np.ndarray:
        if vectors is None:
            return np.zeros((_count_key_steps(clip), *resize.size, 2), np.float32)
        return resize.nearest_flow(vectors if clip.overlay is None else vectors * ~clip.overlay[starts, ..., None])

    key_flow = clip.key_flow
    if not labels.isdisjoint({"key_flow", "key_backward_flow"}):
        yield "has_key_flow", key_flow is not None
    if "key_flow" in labels:
        yield "key_flow", resize_key_flow(key_flow and key_flow.forward, slice(0, -KEY_STRIDE, KEY_STRIDE))
    if "key_backward_flow" in labels:
        yield "key_backward_flow", resize_key_flow(key_flow and key_flow.backward, slice(KEY_STRIDE, None, KEY_STRIDE))


def _build_motion(clip: AnnotatedClip, labels: frozenset[str], resize: Resize) -> _Values:
    """Yields the masks and the scene flow that are asked for. Without motion labels, all motion is unknown."""
    if labels.isdisjoint({"dynamic", "attached", "instances", "scene_flow", "key_scene_flow"}):
        return
    motion = clip.motion or Motion.of_masks(np.zeros(clip.shape, bool), "", unknown=np.ones(clip.shape, bool))

    if "dynamic" in labels:
        yield "dynamic", resize.nearest_frames(motion.dynamic)
        yield "unknown", _resize_mask(motion.unknown, clip, resize)
    if "attached" in labels:
        yield "attached", _resize_mask(motion.attached, clip, resize)
    if "instances" in labels:
        ids = np.zeros(clip.shape, np.int32) if motion.instances is None else motion.instances
        yield "instances", resize.nearest_frames(ids if clip.overlay is None else ids * ~clip.overlay)
        yield "has_instances", motion.instances is not None
        yield "instance_classes", json.dumps(list(motion.classes))  # lists of different lengths cannot be batched

    if "scene_flow" in labels:
        yield "scene_flow", resize.nearest_frames(motion.scene_flow)
        yield "scene_flow_valid", resize.nearest_frames(motion.scene_flow_valid)
    if "key_scene_flow" in labels:
        vectors, valid = motion.key_scene_flow, motion.key_scene_flow_valid
        if vectors is None or valid is None:
            valid = np.zeros((_count_key_steps(clip), *clip.shape[1:]), bool)
            vectors = np.zeros((*valid.shape, 3), np.float32)
        yield "key_scene_flow", resize.nearest_frames(vectors)
        yield "key_scene_flow_valid", resize.nearest_frames(valid)


def _build_tracks(clip: AnnotatedClip, resize: Resize) -> _Values:
    """Yields an even sample of the stored point tracks that the item shows. Tracks that are not valid fill it up."""
    positions = np.zeros((len(clip.rgb), NUM_TRACKS, 3), np.float32)
    visible = np.zeros(positions.shape[:2], bool)
    valid = np.zeros(positions.shape[:2], bool)

    if clip.tracks and clip.cameras:
        cam_from_world = camera.invert(clip.cameras.world_from_cam)
        p_cam = camera.transform(cam_from_world[:, None], clip.tracks.p_world)
        uv = camera.project(p_cam, resize.intrinsics(clip.cameras.intrinsics)[:, None], near=1e-6)
        is_shown = clip.tracks.visible & ((uv >= 0) & (uv <= resize.size[::-1])).all(-1)

        shown = np.flatnonzero(is_shown.any(0))
        count = min(len(shown), NUM_TRACKS)
        chosen = shown[np.linspace(0, len(shown), count, endpoint=False, dtype=int)]
        positions[:, :count] = clip.tracks.p_world[:, chosen]
        visible[:, :count] = is_shown[:, chosen]
        valid[:, :count] = clip.tracks.valid[:, chosen]

    yield "tracks", positions
    yield "tracks_visible", visible
    yield "tracks_valid", valid


def _build_loss_weights(weights: LabelWeights, labels: frozenset[str], resize: Resize) -> _Values:
    """Yields the loss weights of the labels that are asked for."""
    per_pixel = {
        "rgb": weights.video,
        "depth": weights.depth,
        "points": weights.points,
        "sky": weights.sky,
        "dynamic": weights.dynamic,
        "flow": weights.flow,
        "key_flow": weights.key_flow,
        "backward_flow": weights.backward_flow,
        "key_backward_flow": lambda: weights.backward_flow(KEY_STRIDE),
    }
    for name, compute in per_pixel.items():
        if name in labels:
            yield f"{name}_weight", resize.nearest_frames(compute())

    if "cameras" in labels:
        yield "camera_weight", np.array(weights.cameras(), np.float32)
    for prefix, stride in (("", 1), ("key_", KEY_STRIDE)):
        if f"{prefix}scene_flow" in labels:
            scene_flow = weights.scene_flow(stride)
            yield f"{prefix}across_weight", resize.nearest_frames(scene_flow.across)
            yield f"{prefix}along_weight", resize.nearest_frames(scene_flow.along)


def _resize_each(frames: np.ndarray, resize: Resize, resize_frame: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    return frames if resize.source == resize.size else np.stack([resize_frame(frame) for frame in frames])


def _resize_mask(mask: np.ndarray | None, clip: AnnotatedClip, resize: Resize) -> np.ndarray:
    """Resizes a mask that a clip stores only if it marks some pixel."""
    return np.zeros((len(clip.rgb), *resize.size), bool) if mask is None else resize.nearest_frames(mask)


def _count_key_steps(clip: AnnotatedClip) -> int:
    return (len(clip.rgb) - 1) // KEY_STRIDE


def _to_tensors(arrays: dict[str, np.ndarray]) -> dict[str, torch.Tensor]:
    """Wraps arrays as tensors. It copies only an array that shares its memory, or would keep a larger one alive."""
    tensors = dict[str, torch.Tensor]()
    for name, array in arrays.items():
        is_part = isinstance(array.base, np.ndarray) and array.base.nbytes > array.nbytes
        is_shared = any(np.may_share_memory(array, arrays[earlier]) for earlier in tensors)
        own = array.copy() if is_part or is_shared else np.require(array, requirements=["C", "W"])
        tensors[name] = torch.from_numpy(own)
    return tensors
