"""Tests whether the instances that motion alone suggested could be static after all.

Flow fails on plain surfaces and at near edges, and a depth network misjudges what is far. Neither shows that something moves. An
instance moves only if no static depth explains its colors in the frames around, or if it is near and the network rules out
that depth.
"""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from annotate.depth.views import Map, PosedFrames
from annotate.flow import warping
from annotate.motion.cues import DIFFERENT, WINDOW
from annotate.motion.neighbors import Tracks, length
from shared.clip import AnnotatedClip, Flow, Instances

GAPS = (1, 3)
"""Frames to the views before and after."""
PLANES = np.array((0.01, 0.15, 0.3, 0.5, 0.7, 0.9, 1.1, 1.4, 1.8, 2.3, 3))
"""The inverse depths that are tried besides that of the flow, in medians of the frame."""
NOISE, NOISE_OF_CONTRAST = 1.5, 0.05
"""By how many gray levels a static instance may fit worse than its flow, and by which share of its local contrast besides."""
MISMATCH, EXPOSURE = 0.3, 6.0
"""A difference beyond this share of the local contrast and so many gray levels explains nothing, even if flow does no better."""
MAX_FLOW = 0.08
"""The share of the long side by which a pixel may move to the farther views. Beyond it, they show it too differently."""
MIN_SHARE = 0.25
"""Of the frames in which an instance seems to move, which must contradict a static one."""


def find_static(
    clip: AnnotatedClip, flow: Flow, instances: Instances, frames: Sequence[int], conflict: Bool[np.ndarray, "T h w"]
) -> Bool[np.ndarray, " N"]:
    """For each ID, whether a static instance explains these frames. `conflict` is on the grid of the flow."""
    assert clip.cameras is not None
    size, count = flow.forward.shape[1:3], instances.count + 1
    views, tracks = PosedFrames.of(clip).resize(size), Tracks(flow, clip.cameras, clip.shape[1:])
    shown, contradicted = np.zeros((2, count))
    for t, ids in zip(frames, warping.resized_mask(instances.ids[list(frames)], size)):
        if ids.any():
            areas = np.bincount(ids.ravel(), minlength=count)
            excess, conflicts = _excess(views, tracks, t), conflict[t] - 0.5
            sums = [np.bincount(ids.ravel(), one.ravel(), count) for one in (*excess, conflicts)]
            shown += areas
            contradicted += areas * (np.max(sums, 0) > 0)
    shown[0] = 0
    return contradicted < MIN_SHARE * shown


def _excess(views: PosedFrames, tracks: Tracks, t: int) -> Float32[np.ndarray, "G h w"]:
    """For each gap, by how many gray levels more than noise the best static depth fits each pixel worse than its flow."""
    others = tracks.neighbors([t], GAPS)
    by_flow = others.triangulated()[0].numpy().clip(1e-6)
    depths = [by_flow]
    if np.ptp(views.world_from_cam[:, :3, 3], axis=0).any():
        depths += [np.full_like(by_flow, share * np.median(by_flow)) for share in PLANES]
    gray = cv2.cvtColor(views.rgb[t], cv2.COLOR_RGB2GRAY)
    contrast = cv2.morphologyEx(gray, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).astype(np.float32)

    def cost(other: int, at: warping.Coordinates) -> Map:
        return cv2.blur(np.minimum(views.compare_colors(t, other, at), DIFFERENT), (WINDOW, WINDOW))

    def static_cost(other: int, inverse_depth: Map) -> Map:
        at, there = views.project(-np.log(inverse_depth), t, other)
        return np.where(np.isnan(there), DIFFERENT, cost(other, at))

    excess = []
    for frames, ends in zip(others.frames[0].T.tolist(), others.ends[0].numpy().swapaxes(0, 1)):
        # The better side counts: what is occluded on one side shows on the other.
        flowing = np.min([cost(other, (u, v)) for other, (u, v) in zip(frames, ends)], 0)
        static = np.min([static_cost(other, one) for other in frames for one in depths], 0)
        allowed = np.minimum(flowing, MISMATCH * cv2.blur(contrast, (WINDOW, WINDOW)) + EXPOSURE)
        excess.append(np.where(static < DIFFERENT, static - allowed - NOISE - NOISE_OF_CONTRAST * contrast, 0))
    excess[-1] *= length(others.ends[0, :, -1] - tracks.pixels).amax(0).numpy() < MAX_FLOW * max(views.size)
    return np.stack(excess).astype(np.float32)
