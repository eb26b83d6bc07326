"""Tests whether the instances that motion alone suggested could be static after all.

Flow fails on plain surfaces and at near edges, which does not show that something moves. So an instance moves if
reliable flow says so, or if no static depth explains its colors in the frames around. Colors alone cannot refute
reliable flow: they miss a motion of less than a pixel.
"""

from collections.abc import Sequence
from dataclasses import replace

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8
from torch import Tensor

from ...shared.clip import AnnotatedClip
from ...shared.geometry import filters
from ..depth.views import Map, PosedFrames
from ..flow.frames import ClipFrames
from ..flow.grid import FlowGrid
from .cues import MAX_DIFFERENCE, WINDOW
from .neighbors import FlowTracker, NeighborFrames, length

GAPS = (1, 3)
"""The distances in frames to the earlier and later frames with which a frame is compared."""
PLANES = np.array((0.01, 0.15, 0.3, 0.5, 0.7, 0.9, 1.1, 1.4, 1.8, 2.3, 3))
"""The inverse depths that are tried besides the triangulated one, as multiples of the frame's median."""
NOISE, NOISE_OF_CONTRAST = 1.5, 0.05
"""The margin by which a static object's photometric error may exceed the error along its optical flow.

It is `NOISE` gray levels, plus the share `NOISE_OF_CONTRAST` of the local contrast.
"""
MISMATCH, EXPOSURE = 0.3, 6.0
"""The largest photometric error that poor flow can excuse.

It is the share `MISMATCH` of the local contrast, plus `EXPOSURE` gray levels for changes of exposure.
"""
MAX_FLOW = 0.08
"""The largest flow to the farther frames, as a share of the long side.

Beyond it, appearance changes too much to compare.
"""
MIN_CONTRAST, FLOW_ERROR_PX = 8.0, 0.2
"""Reliable flow has at least this contrast (gray levels across 3 px), and at most this forward-backward error."""
MIN_SHARE = 0.25
"""The share of an instance's area, summed over its frames, that must contradict a static instance for it to move."""
MIN_TRACKED_SHARE = 0.4
"""If this share of an instance has texture and consistent flow, its motion does not come from a failure of the flow."""


def find_static_instances(
    clip: AnnotatedClip,
    flow: FlowGrid,
    frames: Sequence[int],
    ids: Int32[np.ndarray, "T h w"],
    by_flow: Bool[np.ndarray, "T h w"],
    *,
    accepts_tracked: bool = False,
) -> list[int]:
    """Finds the false positives among the objects that were detected as moving, and returns their instance IDs.

    An object really moves if camera motion alone cannot explain its optical flow or its colors in nearby frames. Only
    `frames` are tested. `by_flow` marks the pixels that the motion network considers moving.

    With `accepts_tracked`, it is enough that the flow tracks the object well. An object that the camera follows needs
    this, because a distant static surface would have the same flow.
    """
    assert clip.cameras is not None
    views = PosedFrames.of(flow.frames, clip.cameras).resize(ids.shape[1:])
    views = replace(views, frames=ClipFrames(_keep_texture(views.rgb)))
    tracks = FlowTracker(flow.flow, clip.cameras, clip.shape[1:])
    count = int(ids.max()) + 1
    total_area, moving_area = np.zeros((2, count))

    for t in frames:
        if not ids[t].any():
            continue
        neighbors = tracks.neighbors([t], GAPS)
        contrast = measure_contrast(views.rgb[t])
        is_textured = cv2.blur(contrast, (WINDOW, WINDOW)) > MIN_CONTRAST
        cycle_px, miss_px = _measure_flow_errors(tracks, neighbors, t)

        # Only pixels with texture vote by their flow. On a plain surface, flow says nothing either way.
        flow_shows_motion = by_flow[t] & (cycle_px < FLOW_ERROR_PX) & (miss_px > FLOW_ERROR_PX)
        evidence = [is_textured * (flow_shows_motion - 0.5)]
        evidence.extend(_excess_photometric_error(views, tracks, neighbors, t, contrast))
        if accepts_tracked:
            is_tracked = is_textured & (cycle_px < FLOW_ERROR_PX * miss_px.clip(min=1))  # fast flow is less precise
            evidence.append(is_tracked - MIN_TRACKED_SHARE)

        # A frame shows motion if any kind of evidence is positive in sum over the instance.
        areas = np.bincount(ids[t].ravel(), minlength=count)
        sums = [np.bincount(ids[t].ravel(), values.ravel(), count) for values in evidence]
        total_area += areas
        moving_area += areas * (np.max(sums, 0) > 0)
    return [k for k in range(1, count) if moving_area[k] < MIN_SHARE * total_area[k]]


def _keep_texture(rgb: UInt8[np.ndarray, "T h w 3"]) -> UInt8[np.ndarray, "T h w 3"]:
    """Brings frames to a usual exposure, and subtracts their smooth shading.

    The dark corners of a lens stay in place while the scene moves, so no static surface would match their colors.
    """
    gain = 255 / max(float(np.quantile(rgb[:, ::4, ::4], 0.99)), MAX_DIFFERENCE)
    window = (2 * WINDOW - 1,) * 2
    return np.stack([cv2.addWeighted(frame, gain, cv2.blur(frame, window), -gain, 128) for frame in rgb])


def measure_contrast(rgb: UInt8[np.ndarray, "h w 3"]) -> Map:
    """Returns the range of the gray levels in the 3x3 window around each pixel."""
    gray = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)
    return cv2.morphologyEx(gray, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).astype(np.float32)


def _measure_flow_errors(tracks: FlowTracker, neighbors: NeighborFrames, t: int) -> tuple[Map, Map]:
    """Returns the flow's forward-backward error, and by how much it misses the best static point, both in pixels."""
    cycle_px = tracks.cycle_error([t], neighbors)[0].amax(0)
    static_ends = neighbors.project(neighbors.triangulate().clamp(min=0))
    miss_px = length(neighbors.ends - static_ends)[0].amax((0, 1))
    return cycle_px.numpy(), miss_px.numpy()


def _excess_photometric_error(
    views: PosedFrames, tracks: FlowTracker, neighbors: NeighborFrames, t: int, contrast: Map
) -> Float32[np.ndarray, "G h w"]:
    """Measures per-pixel evidence of object motion in frame `t`, by warping nearby frames onto it in two ways.

    One warp assumes a static scene at the best-fitting depth, and the other follows the optical flow. Returns the extra
    color error of the static warp, in gray levels beyond the noise, so positive values indicate motion. There is one
    map for each frame distance in `GAPS`.
    """
    by_flow = neighbors.triangulate()[0].numpy().clip(1e-6)
    inverse_depths = [by_flow]
    if np.ptp(views.world_from_cam[:, :3, 3], axis=0).any():
        inverse_depths += [np.full_like(by_flow, share * np.median(by_flow)) for share in PLANES]

    log_z = views.upload(-np.log(inverse_depths))[:, None]

    def cost(others: np.ndarray, uv: Tensor) -> Tensor:
        return filters.mean(views.compare_colors(t, others, uv).clamp_(max=MAX_DIFFERENCE), WINDOW)

    excess = []
    for others, ends in zip(neighbors.frames[0].T, neighbors.ends[0].unbind(1)):
        # The better side counts: what is occluded on one side shows on the other.
        flow_error = cost(others, ends).amin(0).numpy()
        uv, projected_log_z = views.project(log_z, t, others)
        static_error = cost(others, uv).masked_fill_(projected_log_z.isnan(), MAX_DIFFERENCE).amin((0, 1)).numpy()
        allowed = np.minimum(flow_error, MISMATCH * cv2.blur(contrast, (WINDOW, WINDOW)) + EXPOSURE)
        excess.append(
            np.where(static_error < MAX_DIFFERENCE, static_error - allowed - NOISE - NOISE_OF_CONTRAST * contrast, 0)
        )

    # Ignore the farthest frames where the flow is so large that the appearance changes.
    excess[-1] *= length(neighbors.ends[0, :, -1] - tracks.pixels).amax(0).numpy() < MAX_FLOW * max(views.size)
    return np.stack(excess).astype(np.float32)
