"""Whether an instance moves: enough of its pixels must seem to, and they must get somewhere."""

from itertools import pairwise

import numpy as np
from jaxtyping import Bool, Float32, Int32

from annotate.depth.triangulate import median_depth
from annotate.flow import warping
from annotate.flow.pairs import PairFlows
from shared import camera
from shared.clip import KEY_STRIDE, AnnotatedClip, Flow

PART = 0.35
"""An instance moves if this share of it does."""
WINDOW = 8
"""Frames before and after over which it is judged."""
MAX_PAUSE = 2 * WINDOW
"""An instance stays dynamic through a pause of so many frames: evidence also fails for a while."""
NUM_PIXELS = 60 * 80
"""Of the grid on which speed is measured, roughly."""


class Vote:
    """Decides for the instances of one clip. `still_px`: per `KEY_STRIDE` frames, at the size of `pairs`."""

    def __init__(self, clip: AnnotatedClip, pairs: PairFlows, flow: Flow, still_px: float) -> None:
        self._clip, self._pairs, self._flow, self._still_px = clip, pairs, flow, still_px

    def __call__(
        self, ids: Int32[np.ndarray, "T h w"], count: int, probability: Float32[np.ndarray, "T h w"]
    ) -> Bool[np.ndarray, "T N"]:
        """For each frame and each ID from 0 to `count`, whether that instance moves."""
        if not count:
            return np.zeros((len(ids), 1), bool)
        flow = warping.reduced(self._flow, warping.divided(self._flow.forward.shape[1:3], NUM_PIXELS))
        to_pairs = max(self._pairs.size) / max(flow.forward.shape[1:3])
        is_fast = _speed(self._clip, self._pairs, flow) * KEY_STRIDE * to_pairs > self._still_px
        votes = probability * warping.resized_mask(is_fast, probability.shape[1:])
        margins = np.stack([np.bincount(one.ravel(), vote.ravel() - PART, count + 1) for one, vote in zip(ids, votes)])
        moves = np.stack([margins[max(t - WINDOW, 0) : t + WINDOW + 1].sum(0) > 0 for t in range(len(ids))])
        for of_instance in moves.T:
            for last, following in pairwise(np.flatnonzero(of_instance)):
                of_instance[last:following] |= following - last <= MAX_PAUSE
        moves[:, 0] = False
        return moves


def _speed(clip: AnnotatedClip, pairs: PairFlows, flow: Flow) -> Float32[np.ndarray, "T h w"]:
    """Pixels a frame, over `WINDOW` frames, beyond the motion of a static point at infinity or at the median depth.

    The larger of the two counts, so it is small only if the camera does not translate and the pixel really stays.
    """
    assert clip.cameras is not None
    poses, size = clip.cameras.world_from_cam, flow.forward.shape[1:3]
    intrinsics = camera.resized(clip.cameras.intrinsics, clip.shape[1:], size).astype(np.float32)
    unit = median_depth(pairs, poses, camera.resized(clip.cameras.intrinsics, clip.shape[1:], pairs.size))
    grid, speed = warping.pixel_grid(size), np.zeros((len(poses), *size), np.float32)
    for t in range(len(poses)):
        sign = 1 if 2 * t < len(poses) - 1 else -1
        at, other = grid, int(np.clip(t + sign * WINDOW, 0, len(poses) - 1))
        for here in range(t, other, sign):
            at = warping.moved(flow, here, sign, at)
        other_from_t = (camera.invert(poses[other]) @ poses[t]).astype(np.float32)
        rotated = camera.rays(np.dstack(grid) + camera.CENTER, intrinsics[t]) @ other_from_t[:3, :3].T
        for p_cam in (rotated, rotated + other_from_t[:3, 3] / unit):
            miss = camera.project(p_cam, intrinsics[other], near=0.05) - camera.CENTER - np.dstack(at)
            speed[t] = np.maximum(speed[t], np.hypot(miss[..., 0], miss[..., 1]) / abs(other - t))
    return speed
