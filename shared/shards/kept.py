"""Applies the results of curation: decides which clips, frames and labels a reader of a curated dataset gets.

A reader gets all frames of a kept clip, and the `kept_frames` of a clip that is partly usable. The trainer samples
windows from these frames. Other readers need one sequence of each clip, and by default take the longest frame range.
The pixel filter applies to every reader. With `partial_clips`, the trainer takes all frames with the labels that its
stage needs. No frame range spans a jump in time.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
from jaxtyping import Float32, Int32

from .. import shards
from ..clip import KEY_STRIDE, AnnotatedClip
from ..labels import similarity, weights
from ..labels.exclusions import Exclusion, Frames, frames_with, other_frames
from ..labels.pixel_filter import PixelFilter
from ..labels.weights import NO_EXCLUSIONS, LabelWeights, WindowExclusions
from ..scale import stored_per_imported_length
from . import exclusion_columns
from .row_types import ClipRow, SelectionRow

WEIGHTING = ("keep", "weight", "partial_weight", "num_frames", "kept_frames", exclusion_columns.SUMMARY)
"""The columns that decide whether a clip is used, and how often it is sampled."""
EXCLUSION_COLUMNS = tuple(name for name in exclusion_columns.NAMES if name not in WEIGHTING)
"""The further columns that hold a clip's exclusions."""
RANGE_COLUMNS = ("keep", "num_frames", "kept_frames", "jumps", *exclusion_columns.NAMES)
"""The columns that `usable_ranges` reads."""
NAMED_CLIPS = 3
"""The number of clips that a message about unusable clips names."""
_OCCLUSION_PARTS = frozenset(
    {"depth.z", "depth.confidence", "cameras", "motion.dynamic", "motion.instances", "motion.sky"}
)
"""The label arrays that `mark_behind_scene` needs."""
_ANY_CONFIDENCE = 1e-6
"""A `min_confidence` that removes only the depth with a confidence of 0."""

Needs = tuple[tuple[str, ...], ...]
"""Alternative sets of labels that a reader requires, in order of preference. The empty set accepts any frames."""
GEOMETRY_IF_POSSIBLE: Needs = (("depth", "flow"), ())


def kept_lengths(rows: pa.Table | pa.RecordBatch) -> Int32[np.ndarray, " N"]:
    """Returns for each clip the length of the longest run of consecutive frames that passed curation."""
    keep, num_frames = (rows[name].to_numpy(zero_copy_only=False) for name in ("keep", "num_frames"))
    lengths = np.where(keep, num_frames, 0).astype(np.int32)
    if "kept_frames" in rows.schema.names:
        ranges: Any = rows["kept_frames"]
        ranges = ranges.combine_chunks() if isinstance(ranges, pa.ChunkedArray) else ranges
        first, last = (ranges.flatten().field(end).to_numpy() for end in Frames._fields)
        np.maximum.at(lengths, ranges.value_parent_indices().to_numpy(), last - first + 1)
    return lengths


def exclusions_in(row: ClipRow, window: Frames, pixels: PixelFilter = NO_EXCLUSIONS.pixels) -> WindowExclusions:
    """Collects the labels, objects and pixels that curation has excluded anywhere in a frame range of a clip."""
    exclusions = [exclusion for exclusion in exclusion_columns.decode(row) if exclusion.touches(window)]
    grouped = WindowExclusions.of(exclusions, pixel_filter_of(row, pixels))
    return replace(grouped, untested_weight=row.get("untested_weight"))


def pixel_filter_of(row: ClipRow, pixels: PixelFilter) -> PixelFilter:
    """Tightens a pixel filter to also drop moving pixels behind the static scene, if the clip's row excludes them."""
    if not exclusion_columns.excludes_behind_scene(row):
        return pixels
    # `mark_behind_scene` only sets a confidence, which masks and weights of 0 or 1 would otherwise ignore.
    return pixels.changed(min_confidence=max(pixels.min_confidence, _ANY_CONFIDENCE))


def usable_ranges(row: SelectionRow, needs: Needs, min_frames: int, *, partial_clips: bool) -> list[Frames]:
    """Returns the frame ranges of a curated clip in which the labels that training needs are reliable.

    Args:
        needs: Alternative sets of required labels. They are tried in order, until one gives a range.
        min_frames: The minimum length of a range.
        partial_clips: Whether to also use frames that curation rejected, as long as the required labels are reliable.
    """
    exclusions = exclusion_columns.decode(row)
    if not partial_clips and not row["keep"]:
        exclusions += [Exclusion("video", frames) for frames in other_frames(_kept_ranges(row), row["num_frames"])]
    if not row["keep"]:
        exclusions += [Exclusion("video", frames) for frames in breaks_at(row.get("jumps") or ())]

    for labels in needs:
        ranges = frames_with(exclusions, ("video", *labels), row["num_frames"])
        if long_enough := [frame_range for frame_range in ranges if frame_range.length >= min_frames]:
            return long_enough
    return []


def breaks_at(jumps: Sequence[int]) -> list[Frames]:
    """Returns the frames to leave out so that a clip is split before each of the frames `jumps`.

    Every part must begin at a latent frame. If a jump ends at one, its range is empty, and still splits the clip.
    """
    return [Frames(jump, jump + -jump % KEY_STRIDE - 1) for jump in jumps]


def windows(row: SelectionRow, needs: Needs, frames: int, *, partial_clips: bool) -> list[Frames]:
    """Lists the windows of `frames` consecutive frames that training may sample from a curated clip.

    Windows start at every fourth frame of the ranges in which the required labels are reliable; see `usable_ranges` for
    `needs` and `partial_clips`. Only the windows with the fewest excluded labels are returned.
    """
    candidates = [
        Frames(start, start + frames - 1)
        for frame_range in usable_ranges(row, needs, frames, partial_clips=partial_clips)
        for start in range(frame_range.first, frame_range.last - frames + 2, KEY_STRIDE)
    ]

    num_excluded = [len(exclusions_in(row, window).labels) for window in candidates]
    fewest = min(num_excluded, default=0)
    return [window for window, count in zip(candidates, num_excluded) if count == fewest]


def sampling_weights(
    batch: pa.RecordBatch, partial_clips: bool = False, min_frames: int = 1
) -> Float32[np.ndarray, " n"]:
    """Returns the weight with which training samples each clip of a curated dataset.

    Clips that passed curation get their `weight`. A rejected clip gets its `partial_weight` if it still has
    `min_frames` good frames in a row, or if `partial_clips` waives that requirement. All others get 0, as does any clip
    whose video is unusable.
    """
    keep, weight = (batch[name].to_numpy(zero_copy_only=False) for name in ("keep", "weight"))
    partial_weight = (
        batch["partial_weight"].fill_null(0.0).to_numpy() if "partial_weight" in batch.schema.names else 0.0
    )
    if not partial_clips:
        partial_weight = np.where(kept_lengths(batch) >= min_frames, partial_weight, 0.0)

    has_video = exclusion_columns.map_unusable_labels(batch, lambda labels: "video" not in labels)
    return np.where(keep, weight, partial_weight).astype(np.float32) * has_video


def longest_kept_range(row: ClipRow) -> Frames | None:
    """Returns the longest usable frame range of a partly usable clip, or None for any other clip."""
    return None if row.get("keep", True) else max(_kept_ranges(row), key=lambda frames: frames.length, default=None)


def _kept_ranges(row: ClipRow) -> list[Frames]:
    return [Frames(**bounds) for bounds in row.get("kept_frames") or ()]


def kept_exclusions(row: ClipRow) -> WindowExclusions:
    """Collects curation's exclusions for a clip's longest usable frame range, with the filter in `row["pixels"]`."""
    frames = longest_kept_range(row) or Frames(0, row["num_frames"] - 1)
    return exclusions_in(row, frames, PixelFilter.model_validate(row.get("pixels", {})))


def instance_parts(excluded: Sequence[int] | bool | None, parts: Collection[str]) -> set[str]:
    """Names the arrays that must be read in addition to `parts`, to remove excluded instances from the scene flow."""
    is_needed = excluded and any(part == "motion" or part.endswith("scene_flow_valid") for part in parts)
    return {"motion.dynamic", "motion.instances"} if is_needed else set()


def occlusion_parts(row: ClipRow, parts: Collection[str]) -> frozenset[str]:
    """Names the arrays that must be read in addition to `parts`, to find moving pixels behind the static scene."""
    if not exclusion_columns.excludes_behind_scene(row):
        return frozenset()
    is_needed = any(part == "motion" or "scene_flow" in part or part.startswith(("depth", "points")) for part in parts)
    return _OCCLUSION_PARTS if is_needed else frozenset()


def mark_behind_scene(clip: AnnotatedClip, row: ClipRow) -> AnnotatedClip:
    """Marks moving pixels as unreliable where their depth puts them behind the static scene, if curation asks for it.

    Call it before cutting a window from the clip, because the evidence may lie in frames outside the window.
    """
    if not exclusion_columns.excludes_behind_scene(row):
        return clip
    from ..labels import occlusion  # imported late: reading other clips needs no torch

    return occlusion.exclude_contradictions(clip)


def read_kept(root: str, row: ClipRow, parts: Collection[str] | None = None) -> AnnotatedClip:
    """Reads the longest frame range of a clip that passed curation, with the excluded pixels marked as invalid.

    `parts` names the labels to read, such as `depth` or `flow.forward`. None reads all of them. The first camera of the
    range becomes the world frame. If the clip's `row` names no range, all frames are read.
    """
    exclusions = kept_exclusions(row)
    excluded_instances = exclusions.instances or exclusions.excludes_all_object_motion
    extra_parts = exclusions.hard_filter.parts | instance_parts(excluded_instances, parts or ())
    if longest_kept_range(row):
        extra_parts |= {"cameras"}
    extra_parts |= occlusion_parts(row, parts or ())
    stored = shards.read_clip(root, row, None if parts is None else {*parts, *extra_parts}, _frames_to_decode(row))

    clip = apply_kept(stored, row)
    if parts is None:
        return clip

    # Drop the labels that were read only to apply the exclusions.
    unwanted = {part.partition(".")[0] for part in extra_parts} - {part.partition(".")[0] for part in parts}
    return clip.with_(**dict.fromkeys(unwanted))


def apply_kept(stored: AnnotatedClip, row: ClipRow) -> AnnotatedClip:
    """Cuts a decoded clip to the longest frame range that passed curation, and marks excluded pixels as invalid."""
    clip = weights.mark_invalid(mark_behind_scene(stored, row), kept_exclusions(row))
    if clip.depth and stored.depth and clip.depth.confidence is not stored.depth.confidence:
        # Ground truth must not gain a confidence, which would make it count as an estimate.
        clip = clip.with_(depth=replace(clip.depth, confidence=stored.depth.confidence))
    return _cut_to_kept(clip, row)


def read_weighted(root: str, row: ClipRow, parts: Collection[str]) -> LabelWeights:
    """Reads the longest frame range of a clip that passed curation, together with per-pixel loss weights.

    Excluded pixels keep their values, and lose weight instead.
    """
    exclusions = kept_exclusions(row)
    needed = weights.PARTS | exclusions.pixels.parts | instance_parts(exclusions.instances, weights.PARTS)
    clip = shards.read_clip(root, row, {*parts, *needed, *occlusion_parts(row, needed)}, _frames_to_decode(row))
    return LabelWeights(_cut_to_kept(mark_behind_scene(clip, row), row), exclusions)


def _frames_to_decode(row: ClipRow) -> range | None:
    """Returns a clip's longest usable frame range, or None if `mark_behind_scene` or the reader needs all frames."""
    frames = None if exclusion_columns.excludes_behind_scene(row) else longest_kept_range(row)
    return frames and range(frames.first, frames.last + 1)


def _cut_to_kept(clip: AnnotatedClip, row: ClipRow) -> AnnotatedClip:
    frame_range = longest_kept_range(row)
    return start_at_origin(clip.cut(*frame_range)) if frame_range else clip


def start_at_origin(clip: AnnotatedClip) -> AnnotatedClip:
    """Transforms a clip's labels so that its first camera is the world frame, as in a shard."""
    cameras = clip.cameras
    if cameras is None or np.array_equal(cameras.world_from_cam[0], np.eye(4)):
        return clip

    # Imported clips are joined by the pose that their origin has in the label file.
    if record := clip.provenance.get("import"):
        step = cameras.world_from_cam[0].copy()
        step[:3, 3] /= stored_per_imported_length(clip.provenance)
        first_pose = np.array(record["first_pose"]) @ step
        clip = replace(clip, provenance={**clip.provenance, "import": {**record, "first_pose": first_pose.tolist()}})

    first_from_world = np.linalg.inv(cameras.world_from_cam[0])
    first_from_world[3] = (0, 0, 0, 1)
    return similarity.transform(clip, first_from_world)
