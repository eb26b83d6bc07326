"""Tests whether the regions that motion alone suggested move like solid bodies.

The tests look at a region's outline, so that a body may bend and turn. A body takes its outline along, whereas the
image on a screen moves within a fixed frame, and smoke drifts over the edges of what is behind it. And a body's motion
ends at its outline, whereas a patch of water, or of ground under a wrong camera pose, seems to move with its
surroundings.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float32, Int32

from ...shared.clip import AnnotatedClip
from ...shared.geometry.flow import read
from ...shared.geometry.nearest import Mask, nearest
from ..flow.grid import FlowGrid
from .cues import WINDOW
from .evidence import CONFIDENT_LOGIT, MotionLogits
from .neighbors import FlowTracker, NeighborFrames
from .verify import GAPS, MIN_CONTRAST, measure_contrast

MAX_ERROR_RATIO = 0.8
"""The largest error of a body's outline if it moves with the interior, as a share of its error if it stays in place.

It is below 1, because optical flow is fitted to the frames, and so explains a little of any change. Where the
motion network is confident, no such margin is required.
"""
MAX_STATIC_ERROR = 0.5
"""The error in the adjacent frames above which an outline has left its place. Unrelated edges have an error of 0.7."""
MIN_SHIFT_PX = 0.5
"""An outline that moves less than this, as that of a waving cloth may, stays in the same pixels."""
SMEAR_PX = 4
"""How far optical flow and the motion logits smear across an outline, in pixels of their grid."""


class _Sighting(NamedTuple):
    """The measurements of one region in one frame."""

    area: int
    errors: Float[np.ndarray, "3 G"]
    """The outline's photometric errors if it stays in place, and if it moves with the interior in either way."""
    shift_px: float
    """How far the interior's motion would take the outline from its place by the farthest frames."""
    logit: float
    logit_around: float
    contrast: float
    border_px: int
    """The distance to the border of the image."""


def find_non_solid_instances(
    clip: AnnotatedClip,
    flow: FlowGrid,
    frames: Sequence[int],
    ids: Int32[np.ndarray, "T h w"],
    is_moving: Bool[np.ndarray, "T h w"],
    logits: MotionLogits,
) -> list[int]:
    """Returns the IDs in `ids` whose regions do not move like solid bodies, such as smoke or a screen.

    A region is tested in those of `frames` in which it moves. `is_moving` marks all moving instances, including those
    that are not in `ids`. A region within other moving instances has no outline of its own, and passes.
    """
    if not ids[is_moving].any():
        return []

    assert clip.cameras is not None
    tracks = FlowTracker(flow.flow, clip.cameras, clip.shape[1:])
    rgb = flow.frames.at(ids.shape[1:])
    edges = np.stack([frame - cv2.blur(frame, (WINDOW, WINDOW)) for frame in rgb.astype(np.float32)])

    sightings = defaultdict[int, list[_Sighting]](list)
    for t in frames:
        moving_ids = ids[t] * is_moving[t]
        if not moving_ids.any():
            continue
        neighbors = tracks.neighbors([t], GAPS)
        inverse_depth = neighbors.triangulate()[0].clamp(min=0)
        contrast = measure_contrast(rgb[t])
        background = ~_dilate(is_moving[t], SMEAR_PX)

        for k in np.unique(moving_ids[moving_ids > 0]).tolist():
            mask = ids[t] == k
            outline = mask & _dilate(~mask, 1) & ~_dilate(is_moving[t] & ~mask, WINDOW // 2)
            surroundings = background & _dilate(mask, 2 * SMEAR_PX)
            if not outline.any() or not surroundings.any():
                continue

            inverse_depth_around = inverse_depth[torch.from_numpy(surroundings)].median().view(1, 1, 1)
            in_place = neighbors.project(inverse_depth_around)[0].numpy()[..., outline]
            affine, bending = _move_with_interior(neighbors, mask, outline)
            positions = in_place, affine, bending
            sighting = _Sighting(
                area=int(mask.sum()),
                errors=np.stack([_compare_edges(edges[t][outline], edges, neighbors, uv) for uv in positions]),
                shift_px=float(np.linalg.norm((bending - in_place)[:, -1], axis=1).mean()),
                logit=float(logits[t][mask].mean()),
                logit_around=float(logits[t][surroundings].mean()),
                contrast=float(np.median(contrast[mask])),
                border_px=_distance_to_border(mask),
            )
            sightings[k].append(sighting)
    return [k for k, seen in sightings.items() if not _is_solid(seen, (ids[frames] == k).any((1, 2)).mean())]


def _is_solid(sightings: list[_Sighting], visible_share: float) -> bool:
    """Decides whether a region moves like a solid body, from its sightings and the share of frames that show it."""
    areas = [sighting.area for sighting in sightings]
    mean = _Sighting._make(np.average(values, 0, areas) for values in zip(*sightings))

    # The flow of a plain region is filled in from its outline, so the two always agree. But unlike a puff of smoke,
    # a body lasts, unless it enters or leaves the image.
    crosses_border = any(sighting.border_px < sighting.shift_px for sighting in sightings)
    if mean.contrast < MIN_CONTRAST and visible_share < 0.5 and not crosses_border:
        return False

    # Flow loses a very fast body, so it is enough that the outline has left its place.
    static_error = mean.errors[0]
    if static_error[0] > MAX_STATIC_ERROR:
        return True

    # Confident motion need not end at the outline, because a hand may be surrounded by a body that SAM has missed.
    is_confident = mean.logit > CONFIDENT_LOGIT
    if mean.logit_around > 0 and not is_confident:
        return False

    # Colors cannot refute a motion within a pixel.
    if mean.shift_px < MIN_SHIFT_PX:
        return True

    # Any distance counts: slow motion shows only in the farther frames, and fast motion is tracked only to the nearer.
    max_ratio = 1 if is_confident else MAX_ERROR_RATIO
    return bool((mean.errors[1:] < max_ratio * static_error).any())


def _move_with_interior(neighbors: NeighborFrames, mask: Mask, outline: Mask) -> list[Float[np.ndarray, "S G 2 N"]]:
    """Predicts in two ways where a region's outline is in the neighboring frames, if it moves with the interior.

    One affine motion suits a body that turns or approaches. The flow of the nearest interior pixel suits one that
    bends. The outline's own flow would prove nothing, because it follows the outline whatever the interior does.
    """
    ends = neighbors.ends[0].numpy()

    # The interior begins `SMEAR_PX` within the outline, and in a thinner limb halfway to its middle.
    distance = cv2.distanceTransform(mask.view(np.uint8), cv2.DIST_L2, 3)
    deepest_nearby = cv2.dilate(distance, np.ones((2 * SMEAR_PX + 1,) * 2, np.uint8))
    pixels, sources = nearest(mask & (distance >= deepest_nearby / 2), outline)
    bending = ends[..., *sources] + np.subtract(pixels, sources)[::-1]
    affine = ends[..., mask] @ np.linalg.pinv(_homogeneous(mask)) @ _homogeneous(outline)
    return [affine, bending]


def _compare_edges(
    expected: Float32[np.ndarray, "N 3"],
    edges: Float32[np.ndarray, "T h w 3"],
    neighbors: NeighborFrames,
    uv: Float[np.ndarray, "S G 2 N"],
) -> Float[np.ndarray, " G"]:
    """Compares the high-pass filtered colors of some pixels with those at `uv` in the neighboring frames.

    Returns a relative error from 0 to 1 for each frame distance in `GAPS`.
    """
    errors = np.zeros(uv.shape[:2])
    for index, other in np.ndenumerate(neighbors.frames[0]):
        found = read(edges[other], *np.ascontiguousarray(uv[index][:, None], np.float32))[0]
        errors[index] = np.abs(found - expected).sum() / (np.abs(found).sum() + np.abs(expected).sum() + 1e-6)
    return errors.mean(0)


def _distance_to_border(mask: Mask) -> int:
    pixels = np.argwhere(mask)
    return int(np.minimum(pixels, np.subtract(mask.shape, 1) - pixels).min())


def _homogeneous(mask: Mask) -> Float[np.ndarray, "3 N"]:
    """Returns the homogeneous coordinates of a mask's pixels."""
    rows, columns = np.nonzero(mask)
    return np.stack((columns, rows, np.ones(len(rows))))


def _dilate(mask: Mask, radius_px: int) -> Mask:
    return cv2.dilate(mask.view(np.uint8), np.ones((2 * radius_px + 1,) * 2, np.uint8)) > 0
