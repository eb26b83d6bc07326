"""Tests whether the instances that motion alone suggested could be static after all.

Flow fails on plain surfaces and at near edges, which does not show that something moves. So an instance moves if reliable
flow says so, or if no static depth explains its colors in the frames around. Colors alone cannot refute reliable flow: they
miss a motion of less than a pixel.
"""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32

from ...shared.clip import AnnotatedClip, Flow
from ..cameras.flags import UNRELIABLE
from ..depth.views import Map, PosedFrames
from ..flow import warping
from .cues import MAX_DIFFERENCE, WINDOW
from .neighbors import Neighbors, Tracks, length

GAPS = (1, 3)
"""The distances in frames to the earlier and later frames with which a frame is compared."""
PLANES = np.array((0.01, 0.15, 0.3, 0.5, 0.7, 0.9, 1.1, 1.4, 1.8, 2.3, 3))
"""The inverse depths that are tried besides the triangulated one, as multiples of the frame's median."""
NOISE, NOISE_OF_CONTRAST = 1.5, 0.05
"""The tolerance on a static instance's photometric error over that of its flow: gray levels, plus a share of the local contrast."""
MISMATCH, EXPOSURE = 0.3, 6.0
"""The cap on the photometric error that poor flow can excuse: a share of the local contrast, plus gray levels for exposure."""
MAX_FLOW = 0.08
"""The largest flow to the farther frames, as a share of the long side. Beyond it, appearance changes too much to compare."""
MIN_CONTRAST, FLOW_ERROR_PX = 8.0, 0.2
"""The least contrast (gray levels across three pixels) and the largest forward-backward error (pixels) of reliable flow."""
MIN_SHARE = 0.25
"""The share of an instance's area, summed over its frames, that must contradict a static instance for it to move."""


def find_static(
    clip: AnnotatedClip,
    flow: Flow,
    frames: Sequence[int],
    ids: Int32[np.ndarray, "T h w"],
    by_flow: Bool[np.ndarray, "T h w"],
) -> list[int]:
    """The IDs of the instances that may be static. `by_flow` marks the pixels that seem to move."""
    assert clip.cameras is not None
    views = PosedFrames.of(clip).resize(ids.shape[1:])
    tracks = Tracks(flow, clip.cameras, clip.shape[1:])
    count = int(ids.max()) + 1
    has_cameras = UNRELIABLE.isdisjoint(clip.cameras.flags)
    shown, contradicted = np.zeros((2, count))
    for t in (t for t in frames if ids[t].any()):
        others = tracks.neighbors([t], GAPS)
        gray = cv2.cvtColor(views.rgb[t], cv2.COLOR_RGB2GRAY)
        contrast = cv2.morphologyEx(gray, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).astype(np.float32)
        is_plain = has_cameras & by_flow[t] & _rules_out_static(tracks, others, t, contrast)
        against = is_plain - 0.5, *_excess(views, tracks, others, t, contrast)
        areas, *sums = (np.bincount(ids[t].ravel(), one, count) for one in (None, *map(np.ravel, against)))
        shown += areas
        contradicted += areas * (np.max(sums, 0) > 0)
    return [k for k in range(1, count) if contradicted[k] < MIN_SHARE * shown[k]]


def _rules_out_static(tracks: Tracks, others: Neighbors, t: int, contrast: Map) -> Bool[np.ndarray, "h w"]:
    """True where flow is reliable, and misses a static point of any depth by more than its error."""
    cycle_px = tracks.cycle_error([t], others)[0].amax(0).numpy()
    miss_px = length(others.ends - others.project(others.triangulated().clamp(min=0)))[0].amax((0, 1)).numpy()
    return (
        (cv2.blur(contrast, (WINDOW, WINDOW)) > MIN_CONTRAST) & (cycle_px < FLOW_ERROR_PX) & (miss_px > FLOW_ERROR_PX)
    )


def _excess(
    views: PosedFrames, tracks: Tracks, others: Neighbors, t: int, contrast: Map
) -> Float32[np.ndarray, "G h w"]:
    """For each gap, the photometric error of the best static depth beyond that of the flow and the noise, in gray levels."""
    by_flow = others.triangulated()[0].numpy().clip(1e-6)
    depths = [by_flow]
    if np.ptp(views.world_from_cam[:, :3, 3], axis=0).any():
        depths += [np.full_like(by_flow, share * np.median(by_flow)) for share in PLANES]

    def cost(other: int, at: warping.Coordinates) -> Map:
        return cv2.blur(np.minimum(views.compare_colors(t, other, at), MAX_DIFFERENCE), (WINDOW, WINDOW))

    def static_cost(other: int, inverse_depth: Map) -> Map:
        at, there = views.project(-np.log(inverse_depth), t, other)
        return np.where(np.isnan(there), MAX_DIFFERENCE, cost(other, at))

    excess = []
    for frames, ends in zip(others.frames[0].T.tolist(), others.ends[0].numpy().swapaxes(0, 1)):
        # The better side counts: what is occluded on one side shows on the other.
        flowing = np.min([cost(other, (u, v)) for other, (u, v) in zip(frames, ends)], 0)
        static = np.min([static_cost(other, one) for other in frames for one in depths], 0)
        allowed = np.minimum(flowing, MISMATCH * cv2.blur(contrast, (WINDOW, WINDOW)) + EXPOSURE)
        excess.append(np.where(static < MAX_DIFFERENCE, static - allowed - NOISE - NOISE_OF_CONTRAST * contrast, 0))
    excess[-1] *= length(others.ends[0, :, -1] - tracks.pixels).amax(0).numpy() < MAX_FLOW * max(views.size)
    return np.stack(excess).astype(np.float32)
