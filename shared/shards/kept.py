"""What "kept" means: which clips, frames and labels of a selection its consumers get.

A consumer gets all frames of a kept clip, and the `kept_frames` of a clip that is usable in part. The trainer draws windows from
them. All others need one sequence of each clip, and take the longest stretch. The pixel filter applies to all.
With `partial_clips`, the trainer takes the frames that have the labels which its stage needs.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Float32, Int32

from .. import shards
from ..clip import KEY_STRIDE, AnnotatedClip
from ..labels import pixel_filter, weights
from ..labels.pixel_filter import EVERY_INSTANCE, LOW_CONFIDENCE, PixelFilter
from ..labels.weights import ACROSS, Doubts, Weights
from .selection import LABELS, Frames

WEIGHTING = ("keep", "weight", "partial_weight", "trusted", "num_frames", "kept_frames")
"""The columns that decide whether a clip is used, and how often it is drawn."""
DOUBTING = ("trusted_frames", "across_frames", "doubted_instances", "doubted_depth")
"""The further columns that say what is doubted within the frames that are used."""
NAMED_CLIPS = 3
"""The number of clips that a message about unusable clips names."""

Needs = tuple[tuple[str, ...], ...]
"""The sets of labels with which frames are of use to a consumer, the best first. The empty set takes any frames."""
GEOMETRY_IF_POSSIBLE: Needs = (("depth", "flow"), ())


def kept_lengths(rows: pa.Table | pa.RecordBatch) -> Int32[np.ndarray, " N"]:
    """The most consecutive kept frames of each clip: all of a kept clip, otherwise its longest stretch of `kept_frames`."""
    keep, num_frames = (rows[name].to_numpy(zero_copy_only=False) for name in ("keep", "num_frames"))
    lengths = np.where(keep, num_frames, 0).astype(np.int32)
    if "kept_frames" in rows.schema.names:
        lists: Any = rows["kept_frames"]
        lists = lists.combine_chunks() if isinstance(lists, pa.ChunkedArray) else lists
        first, last = (lists.flatten().field(end).to_numpy() for end in Frames._fields)
        np.maximum.at(lengths, lists.value_parent_indices().to_numpy(), last - first + 1)
    return lengths


def untrusted(trusted: Collection[str] | None) -> frozenset[str]:
    """The labels that a value of the column `trusted` leaves out. A selection without the column trusts all."""
    return frozenset() if trusted is None else frozenset(LABELS).difference(trusted)


def untrusted_in(row: Mapping[str, Any], window: Frames) -> frozenset[str]:
    """The labels of a row of the selection that are not trusted in all of these frames, with `ACROSS` if that is not either."""
    stretches = row.get("trusted_frames") or {}
    labels = {label for label in untrusted(row.get("trusted")) if not _covers(stretches.get(label), window)}
    if "scene_flow" in labels and not _covers(row.get("across_frames"), window):
        labels.add(ACROSS)
    return frozenset(labels)


def _covers(stretches: Sequence[Mapping[str, int]] | None, window: Frames) -> bool:
    return any(one["first"] <= window.first and window.last <= one["last"] for one in stretches or ())


def doubts_in(row: Mapping[str, Any], window: Frames, pixels: PixelFilter) -> Doubts:
    """All that a row of the selection says against these frames."""
    return Doubts(labels=untrusted_in(row, window), instances=tuple(row.get("doubted_instances") or ()), pixels=pixels)


def usable_stretches(row: Mapping[str, Any], needs: Needs, min_frames: int, *, partial_clips: bool) -> list[Frames]:
    """The stretches of at least `min_frames` that have the best possible set of `needs`; none if no set is possible.

    Without `partial_clips`, they lie within the kept frames.
    """
    for labels in needs:
        stretches = [Frames(0, row["num_frames"] - 1)]
        if not partial_clips and not row["keep"]:
            stretches = _intersect(stretches, row.get("kept_frames"))
        for label in untrusted(row.get("trusted")).intersection(labels):
            stretches = _intersect(stretches, (row.get("trusted_frames") or {}).get(label))
        long_enough = [stretch for stretch in stretches if stretch.length >= min_frames]
        if long_enough:
            return long_enough
    return []


def _intersect(stretches: Sequence[Frames], others: Sequence[Mapping[str, int]] | None) -> list[Frames]:
    common = (
        Frames(max(one.first, other["first"]), min(one.last, other["last"]))
        for one in stretches
        for other in others or ()
    )
    return [stretch for stretch in common if stretch.length > 0]


def windows(row: Mapping[str, Any], needs: Needs, frames: int, *, partial_clips: bool) -> list[Frames]:
    """The windows of this length that begin at a latent frame, are usable, and lack the fewest labels."""
    found = [
        Frames(start, start + frames - 1)
        for stretch in usable_stretches(row, needs, frames, partial_clips=partial_clips)
        for start in range(stretch.first, stretch.last - frames + 2, KEY_STRIDE)
    ]
    num_untrusted = [len(untrusted_in(row, window)) for window in found]
    fewest = min(num_untrusted, default=0)
    return [window for window, count in zip(found, num_untrusted) if count == fewest]


def sampling_weights(
    batch: pa.RecordBatch, partial_clips: bool = False, min_frames: int = 1
) -> Float32[np.ndarray, " n"]:
    """How often each row is drawn: `weight` if it is kept, otherwise `partial_weight` or 0. A clip needs a trusted video.

    Without `partial_clips`, a clip that is not kept is drawn only if `min_frames` consecutive frames of it are.
    """
    keep, weight = (batch[name].to_numpy(zero_copy_only=False) for name in ("keep", "weight"))
    otherwise = batch["partial_weight"].fill_null(0.0).to_numpy() if "partial_weight" in batch.schema.names else 0.0
    if not partial_clips:
        otherwise = np.where(kept_lengths(batch) >= min_frames, otherwise, 0.0)
    drawn = np.where(keep, weight, otherwise).astype(np.float32)
    if "trusted" in batch.schema.names:
        drawn *= per_trusted(batch, lambda trusted: trusted is None or "video" in trusted).astype(bool)
    return drawn


def per_trusted(batch: pa.RecordBatch, function: Callable[[list[str] | None], Any]) -> np.ndarray:
    """A function of each row's `trusted`. Millions of rows have only a few distinct values, so it is called once for each."""
    joined = pc.binary_join(batch["trusted"], ",").dictionary_encode(null_encoding="encode")  # pyright: ignore
    values = [function(None if names is None else names.split(",")) for names in joined.dictionary.to_pylist()]
    return np.array(values, object)[joined.indices.to_numpy()]


def longest_stretch(row: Mapping[str, Any]) -> Frames | None:
    """The longest stretch of kept frames of a clip that is usable in part; None for any other row."""
    stretches = () if row.get("keep", True) else row.get("kept_frames") or ()
    return max((Frames(**one) for one in stretches), key=lambda one: one.length, default=None)


def withholds_motion(row: Mapping[str, Any]) -> bool:
    """Whether the kept frames have trusted masks, but the scene flow of their objects is not trusted."""
    labels = untrusted_in(row, _kept_frames(row))
    return "scene_flow" in labels and "dynamic" not in labels


def _kept_frames(row: Mapping[str, Any]) -> Frames:
    return longest_stretch(row) or Frames(0, row["num_frames"] - 1)


def _kept_doubts(row: Mapping[str, Any]) -> Doubts:
    """All that is said against a row's longest stretch of kept frames. The row's `pixels` is the pixel filter."""
    return doubts_in(row, _kept_frames(row), PixelFilter.model_validate(row.get("pixels", {})))


def instance_parts(doubted: Sequence[int] | None, parts: Collection[str]) -> set[str]:
    """What must be read beside these parts to take the doubted instances out of their scene flow."""
    is_needed = doubted and any(part == "motion" or part.endswith("scene_flow_valid") for part in parts)
    return {"motion.dynamic", "motion.instances"} if is_needed else set()


def read_kept(root: str, row: Mapping[str, Any], parts: Collection[str] | None = None) -> AnnotatedClip:
    """Reads a row's longest stretch of kept frames, as `shards.read_clip` reads a clip. What is doubted is marked as not valid."""
    stretch = longest_stretch(row)
    doubts = _kept_doubts(row)
    instances = (EVERY_INSTANCE,) if withholds_motion(row) else doubts.instances
    pixels = doubts.pixels
    if row.get("doubted_depth"):
        pixels = pixels.changed(min_confidence=max(pixels.min_confidence, LOW_CONFIDENCE))
    needed = pixels.parts | ({"cameras"} if stretch else set()) | instance_parts(instances, parts or ())
    clip = shards.read_clip(root, row, None if parts is None else {*parts, *needed})
    clip = pixel_filter.apply(clip, pixels, instances)
    clip = start_at_origin(clip.cut(*stretch)) if stretch else clip
    if parts is None:
        return clip
    unwanted = {part.partition(".")[0] for part in needed} - {part.partition(".")[0] for part in parts}
    return clip.with_(**dict.fromkeys(unwanted))


def read_weighted(root: str, row: Mapping[str, Any], parts: Collection[str]) -> Weights:
    """Reads the same frames as `read_kept`, for a consumer that takes weights. No doubt changes a value of their `clip`."""
    stretch = longest_stretch(row)
    doubts = _kept_doubts(row)
    needed = weights.PARTS | doubts.pixels.parts | instance_parts(doubts.instances, weights.PARTS)
    clip = shards.read_clip(root, row, {*parts, *needed})
    clip = start_at_origin(clip.cut(*stretch)) if stretch else clip
    return Weights(clip, doubts)


def start_at_origin(clip: AnnotatedClip) -> AnnotatedClip:
    """Makes the first camera the world frame, as it is in every stored clip."""
    if (cameras := clip.cameras) is None:
        return clip
    first_from_world = np.linalg.inv(cameras.world_from_cam[0])
    first_from_world[3] = (0, 0, 0, 1)
    rotation = first_from_world[:3, :3].T.astype(np.float32)
    translation = first_from_world[:3, 3].astype(np.float32)
    if (motion := clip.motion) is not None:
        key_scene_flow = None if motion.key_scene_flow is None else motion.key_scene_flow @ rotation
        motion = replace(motion, scene_flow=motion.scene_flow @ rotation, key_scene_flow=key_scene_flow)
    if (tracks := clip.tracks) is not None:
        tracks = replace(tracks, p_world=(tracks.p_world @ rotation + translation) * tracks.valid[..., None])
    cameras = replace(cameras, world_from_cam=first_from_world @ cameras.world_from_cam)
    return clip.with_(cameras=cameras, motion=motion, tracks=tracks)
