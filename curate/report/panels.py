"""Draws a clip's labels and their loss weights as the panels of one video, which keeps them in sync."""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import UInt8

from ...shared.clip import AnnotatedClip
from ...shared.labels import visualize
from ...shared.labels.exclusions import Frames
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.labels.weights import LabelWeights, Weight
from ...shared.shards import exclusion_columns, kept
from ...shared.shards.row_types import SelectionRow
from ..verdicts import explain

Video = UInt8[np.ndarray, "T H W 3"]


class WeightedClip(NamedTuple):
    """A clip to show, with the loss weight of each pixel's depth."""

    clip: AnnotatedClip
    weight: Weight
    lacks_object_motion: bool = False
    """Whether `curate` has excluded the scene flow of all objects."""


def find_frames_with_depth(selected: SelectionRow) -> list[Frames]:
    """Returns the frame ranges of a curated clip whose depth is used by the recipes that fine-tune."""
    if explain.verdict_of(selected) == explain.DROPPED:
        return []
    return kept.usable_ranges(selected, (("depth",),), min_frames=1, partial_clips=True)


def hides_object_motion(selected: SelectionRow | None) -> bool:
    """Returns whether a clip is used without the scene flow of its objects, so that the viewer must not draw that."""
    if selected is None or explain.verdict_of(selected) == explain.DROPPED:
        return False
    frames = selected.get("trusted_frames")
    if frames is None or exclusion_columns.lacks_label(selected, "scene_flow"):
        return explain.lacks_object_motion(selected)
    return not (frames["scene_flow"] or selected.get("across_frames"))


def weigh_depth(clip: AnnotatedClip, selected: SelectionRow | None, pixels: PixelFilter) -> Weight:
    """Returns the weights that training gives to a clip's depth. `selected` is its curation result, if it has one."""
    if selected is None:
        return LabelWeights(clip).depth()

    clip = kept.mark_behind_scene(clip, selected)
    weight = np.zeros(clip.shape, np.float32)
    for frames in find_frames_with_depth(selected):
        exclusions = kept.exclusions_in(selected, frames, pixels)
        weight[frames.first : frames.last + 1] = LabelWeights(clip.cut(*frames), exclusions).depth()
    return weight


def draw_panels(clip: AnnotatedClip, weight: Weight, lacks_object_motion: bool = False) -> dict[str, Video]:
    """Draws a clip's frames, labels and weights as six videos, by title. The panel of a missing label is blank."""
    depth = clip.depth if clip.depth and clip.depth.valid.any() else None
    flow = clip.flow if clip.flow and len(clip.flow.forward) else None
    motion = clip.motion
    panels = {"Video": clip.rgb}

    def add(label: str, legend: str, video: Video | None) -> None:
        if video is None:
            panels[f"No {label}"] = np.broadcast_to(np.full_like(clip.rgb[0], visualize.UNKNOWN), clip.rgb.shape)
        else:  # flow has one frame less than the clip
            is_short = len(video) < len(clip.rgb)
            panels[label.capitalize() + legend] = np.concatenate((video, video[-1:])) if is_short else video

    add("depth", ": red is near", depth and visualize.depth(depth.z, depth.valid))
    add("optical flow", "", flow and visualize.flow(flow.forward))
    add("motion masks", "", motion and visualize.masks(clip.rgb, motion, clip.overlay))
    if lacks_object_motion:
        add("usable scene flow", "", None)
    else:
        add("scene flow", "", visualize.scene_flow(motion) if motion and motion.scene_flow_valid.any() else None)
    add("weights", ": red counts less", depth and visualize.weights(clip.rgb, weight, depth.valid))
    return panels


def mosaic(panels: Sequence[Video], columns: int, largest: int) -> UInt8[np.ndarray, "T height width 3"]:
    """Tiles videos row by row into one. `largest` limits the longer side of a panel, in pixels."""
    num_frames, *size = panels[0].shape[:3]
    scale = min(1.0, largest / max(size))
    height, width = (2 * round(scale * side / 2) for side in size)
    video = np.empty((num_frames, len(panels) // columns * height, columns * width, 3), np.uint8)
    for index, panel in enumerate(panels):
        top, left = index // columns * height, index % columns * width
        for frame, image in zip(video, panel):
            if image.shape[:2] != (height, width):
                image = cv2.resize(image, (width, height), interpolation=cv2.INTER_AREA)
            frame[top : top + height, left : left + width] = image
    return video
