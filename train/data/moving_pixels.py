"""Counts the moving pixels of a clip that reach each loss, and what becomes of the others.

Counting reads the clip, and depends on no verdict except that of the check `occlusion`. So a caller can keep the
counts, and try other thresholds without a shard.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from ...shared import shards
from ...shared.clip import KEY_STRIDE
from ...shared.config import digest
from ...shared.labels import weights
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.labels.weights import ACROSS, LabelWeights, WindowExclusions
from ...shared.shards.exclusion_columns import excludes_behind_scene, name_behind_scene
from ...shared.shards.kept import kept_exclusions, mark_behind_scene, pixel_filter_of
from ...shared.shards.row_types import SelectionRow
from ...shared.shards.selection import Frames
from . import targets

MIN_WEIGHT = 0.25
"""A pixel with a lower weight does not count as supervised."""
REACHED = "reached"
ALONG = "scene_flow along the ray"


class Target(NamedTuple):
    """A predicted quantity, such as depth, with its loss and pixel weights. Used to count supervised moving pixels."""

    loss: str
    weigh: Callable[[LabelWeights], np.ndarray]
    """Returns its weights in the latent frames."""
    labels: tuple[str, ...] = ()
    """The labels that moving pixels need beside those of the loss."""


TARGETS = {
    "diffusion_rgb": Target("diffusion_rgb", lambda all_weights: all_weights.video(KEY_STRIDE)),
    "diffusion_geometry": Target("diffusion_geometry", lambda all_weights: all_weights.geometry()[::KEY_STRIDE]),
    "depth": Target("depth", lambda all_weights: all_weights.depth(KEY_STRIDE)),
    "points": Target("points", lambda all_weights: all_weights.points(KEY_STRIDE)),
    "mask": Target("mask", lambda all_weights: all_weights.dynamic(KEY_STRIDE)),
    "scene_flow": Target("scene_flow", lambda all_weights: all_weights.scene_flow(KEY_STRIDE).across, (ACROSS,)),
    ALONG: Target("scene_flow", lambda all_weights: all_weights.scene_flow(KEY_STRIDE).along, ("scene_flow",)),
}


class Count(NamedTuple):
    """The number of moving pixels of one object in one frame, and how many of them pass each filter before the loss."""

    frame: int
    instance: int
    moving: int
    weighted: int
    """The moving pixels whose loss weight is at least `MIN_WEIGHT` before the user's pixel filter."""
    filtered: int
    """The moving pixels whose loss weight is at least `MIN_WEIGHT` after that filter."""
    behind_scene: int = 0
    """Those of `filtered` that lose their weight because they lie behind the static scene."""


ClipCounts = dict[str, list[Count]]
"""The counts of a clip for each of `TARGETS`."""


def fingerprint(row: SelectionRow, pixels: PixelFilter) -> str:
    """Hashes everything on which a clip's counts depend, so that they can be cached."""
    inputs = [targets.VERSION, repr(pixels), *(row[name] for name in ("clip_id", "shard", "work_key", "parts"))]
    if excludes_behind_scene(row):
        inputs.append(name_behind_scene())
    if (untested_weight := row.get("untested_weight")) is not None:
        inputs.append(untested_weight)
    return digest(inputs)


def count(dataset_folder: str, row: SelectionRow, pixels: PixelFilter) -> ClipCounts:
    """Reads a clip, and counts how many of its moving pixels are supervised by each loss.

    There is one count for each moving object in each latent frame (every fourth frame) except the last.
    """
    clip = shards.read_clip(
        dataset_folder, row, {*weights.PARTS, *pixels.parts, "motion.key_scene_flow_valid", "motion.instances"}
    )
    counts: ClipCounts = {name: [] for name in TARGETS}
    motion = clip.motion
    if motion is None or not motion.dynamic.any():
        return counts

    only_pixels = partial(WindowExclusions, untested_weight=row.get("untested_weight"))
    without_filter = LabelWeights(clip, only_pixels(pixels=PixelFilter(soft_weights=pixels.soft_weights)))
    with_filter = LabelWeights(clip, only_pixels(pixels=pixels))
    with_occlusion = LabelWeights(mark_behind_scene(clip, row), only_pixels(pixels=pixel_filter_of(row, pixels)))
    for name, target in TARGETS.items():
        weighted = target.weigh(without_filter) >= MIN_WEIGHT
        filtered = target.weigh(with_filter) >= MIN_WEIGHT if pixels.parts else weighted
        remaining = target.weigh(with_occlusion) >= MIN_WEIGHT if excludes_behind_scene(row) else filtered

        for latent_frame, frame in enumerate(range(0, len(clip.rgb) - KEY_STRIDE, KEY_STRIDE)):
            moving = motion.dynamic[frame]
            ids = np.zeros(moving.sum(), int) if motion.instances is None else motion.instances[frame][moving]
            instances, index = np.unique(ids, return_inverse=True)
            masks = (
                moving,
                weighted[latent_frame],
                filtered[latent_frame],
                filtered[latent_frame] & ~remaining[latent_frame],
            )
            sums = (np.bincount(index, mask[moving]).astype(int).tolist() for mask in masks)
            counts[name] += [Count(frame, *numbers) for numbers in zip(instances.tolist(), *sums)]
    return counts


def count_outcomes(name: str, counts: ClipCounts, row: SelectionRow, windows: list[Frames]) -> Counter[str]:
    """Counts the moving pixels of a clip that contribute to a loss, and groups the others by why they are left out.

    Args:
        name: The predicted quantity, such as "depth".
        counts: The clip's numbers of moving pixels, by frame and object.
        windows: The frame ranges in which the quantity is trained.

    Returns:
        {reason: number of pixels}. The pixels that contribute have the key `REACHED`.
    """
    exclusions = kept_exclusions(row)
    check = (row["reasons"] or ["the selection"])[0].partition(":")[0]
    if not row["keep"]:
        unsampled_reason = f"their clips were rejected by the check {check}"
    elif TARGETS[name].loss == "scene_flow" and exclusions.excludes_all_object_motion:
        unsampled_reason = "curate excluded the motion of their objects"
    else:
        unsampled_reason = "their frames are not sampled, or lack a label"

    outcomes = Counter[str]()
    for pixels in counts[name]:
        if not any(window.first <= pixels.frame < window.last for window in windows):
            outcomes[unsampled_reason] += pixels.moving
        elif name == ALONG and pixels.instance in exclusions.instances:
            outcomes["curate excluded the motion of their objects"] += pixels.moving
        else:
            outcomes["their labels are missing or have low confidence"] += pixels.moving - pixels.weighted
            outcomes["the pixel filter removes them"] += pixels.weighted - pixels.filtered
            outcomes["they lie behind the background"] += pixels.behind_scene
            outcomes[REACHED] += pixels.filtered - pixels.behind_scene
    return outcomes
