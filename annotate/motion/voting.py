"""Decides over its whole track whether an instance moves: enough of its pixels must seem to, and at some time really travel."""

from itertools import pairwise

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32
from scipy import ndimage

from ...shared import camera
from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ..cameras.triangulate import median_depth
from ..depth.views import NEAR_Z
from ..flow import warping
from ..flow.pairs import PairFlows

MOVING_SHARE = 0.35
"""The share of an instance's pixels that must seem to move for the instance to move."""
WINDOW = 8
"""The radius, in frames, of the window over which an instance is judged. It stays dynamic through a pause twice as long."""
MAX_DRIFT = 0.25
"""An instance follows the camera if its offset from it changes by less than this share of its distance and of the camera's travel.
A static object does so only if it is four times as far as the depth network says."""
NUM_PIXELS = 60 * 80
"""The approximate size of the grid on which speed is measured."""

Ids = Int32[np.ndarray, "T h w"]
Maps = Float32[np.ndarray, "T h w"]


class Vote:
    """Decides for the instances of one clip, on the grid of `flow`.

    `still_px` is per `KEY_STRIDE` frames, at the size of `pairs`. `nearness` is a network's inverse depth with a median of 1;
    it is 0 where it is not known, or cannot be compared with the cameras.
    """

    def __init__(self, clip: AnnotatedClip, pairs: PairFlows, flow: Flow, nearness: Maps, still_px: float) -> None:
        assert clip.cameras is not None
        self._poses = clip.cameras.world_from_cam
        self._intrinsics = clip.cameras.intrinsics
        self._size = clip.shape[1:]
        self._pairs = pairs
        self._flow = flow
        self._nearness = nearness
        self._still_px = still_px

    def __call__(self, ids: Ids, count: int, probability: Maps) -> Bool[np.ndarray, "T N"]:
        """For each frame and each ID from 0 to `count`, whether that instance moves."""
        if not count:
            return np.zeros((len(ids), 1), bool)
        unit = median_depth(self._pairs, self._poses, self._intrinsics_at(self._pairs.size))
        is_fast = warping.resized_mask(self._speed(unit) > self._still_px, probability.shape[1:])
        seems, travels = (
            ndimage.convolve1d(_margins(ids, count, votes), np.ones(2 * WINDOW + 1), 0, mode="constant") > 0
            for votes in (probability, probability * is_fast)
        )
        moves = seems & travels.any(0)
        moves[:, 0] = False
        for k, of_instance in enumerate(moves.T[1:], 1):
            of_instance |= self._follows_camera(ids == k, unit)
            for last, following in pairwise(np.flatnonzero(of_instance)):
                of_instance[last:following] |= following - last <= 2 * WINDOW
        return moves

    def _follows_camera(self, masks: Bool[np.ndarray, "T h w"], unit: float) -> bool:
        """Whether an instance keeps its size and direction while the camera travels. To flow it looks infinitely far."""
        if not masks.any() or not (nearness := np.median(self._nearness[masks])):
            return False
        frames = np.flatnonzero(masks.any((1, 2)))
        distance = unit / nearness
        poses = self._poses[frames]
        intrinsics = self._intrinsics_at(masks.shape[1:])[frames]
        sizes = np.sqrt(masks.sum((1, 2))[frames]) / intrinsics[:, 0]
        centers = np.array([np.argwhere(masks[t]).mean(0)[::-1] for t in frames]) + camera.CENTER
        offsets = np.einsum(
            "fab,fb,f->fa", poses[:, :3, :3], camera.rays(centers, intrinsics), np.median(sizes) / sizes
        )
        drift, travel = (np.linalg.norm(np.ptp(path, axis=0)) for path in (offsets, poses[:, :3, 3] / distance))
        return bool(travel > MAX_DRIFT and drift < MAX_DRIFT * min(travel, 1))

    def _speed(self, unit: float) -> Maps:
        """The residual flow of each pixel over `WINDOW` frames, in the unit of `still_px`.

        It is the larger of the residuals at infinity and at the depth `unit`: small only if camera and pixel stay in place.
        """
        size = warping.divided(self._flow.forward.shape[1:3], NUM_PIXELS)
        poses = self._poses
        flow = warping.reduced(self._flow, size)
        intrinsics = self._intrinsics_at(size).astype(np.float32)
        grid = warping.pixel_grid(size)
        speed = np.zeros((len(poses), *size), np.float32)
        for t in range(len(poses)):
            sign = 1 if 2 * t < len(poses) - 1 else -1
            at = grid
            other = int(np.clip(t + sign * WINDOW, 0, len(poses) - 1))
            for here in range(t, other, sign):
                at = warping.moved(flow, here, sign, at)
            other_from_t = (camera.invert(poses[other]) @ poses[t]).astype(np.float32)
            rotated = camera.rays(np.dstack(grid) + camera.CENTER, intrinsics[t]) @ other_from_t[:3, :3].T
            for p_cam in (rotated, rotated + other_from_t[:3, 3] / unit):
                miss = camera.project(p_cam, intrinsics[other], NEAR_Z) - camera.CENTER - np.dstack(at)
                speed[t] = np.maximum(speed[t], np.hypot(miss[..., 0], miss[..., 1]) / abs(other - t))
        return speed * (KEY_STRIDE * max(self._pairs.size) / max(size))

    def _intrinsics_at(self, size: tuple[int, ...]) -> Float64[np.ndarray, "T 4"]:
        return camera.resized(self._intrinsics, self._size, size)


def seem_to_move(ids: Ids, count: int, probability: Maps) -> Bool[np.ndarray, " N"]:
    """For each ID from 0 to `count`, whether enough pixels of its whole track seem to move, however short the distance."""
    return np.r_[False, _margins(ids, count, probability).sum(0)[1:] > 0]


def _margins(ids: Ids, count: int, votes: Maps) -> Float64[np.ndarray, "T N"]:
    """By how many pixels the votes of each instance exceed `MOVING_SHARE` of its area, in each frame."""
    return np.stack([np.bincount(one.ravel(), vote.ravel() - MOVING_SHARE, count + 1) for one, vote in zip(ids, votes)])
