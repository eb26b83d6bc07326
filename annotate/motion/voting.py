"""Decides whether an instance moves: enough of its pixels must seem to, and at some time it must really travel."""

from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32
from scipy import ndimage

from ...shared import camera
from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ...shared.geometry import stacks
from ...shared.geometry.flow import move_points, pixel_grid
from ...shared.geometry.views import Reprojection, relative_poses
from ..cameras.geometry.triangulate import median_depth
from ..depth.views import NEAR_Z
from ..flow.grid import FlowGrid
from ..flow.pairs import PairFlows

MOVING_SHARE = 0.35
"""The share of an instance's pixels that must seem to move for the instance to move."""
WINDOW = 8
"""The radius, in frames, of the window over which an instance is judged.

It stays dynamic through a pause twice as long.
"""
MAX_DRIFT = 0.25
"""The largest change of an object's offset from the camera at which it counts as following the camera.

It is a share of both the object's distance and the camera's travel. A static object stays below it only if it is four
times as far as the depth network says.
"""
NUM_PIXELS = 60 * 80
"""The approximate size of the grid on which speed is measured."""

Ids = Int32[np.ndarray, "T h w"]
Maps = Float32[np.ndarray, "T h w"]
Masks = Bool[np.ndarray, "T h w"]


class InstanceMotionVote:
    """Classifies each segmented object as moving or static in every frame, by a vote of its pixels.

    Args:
        pairs: The optical flow between pairs of frames, from which the scene's median depth is triangulated.
        flow: The frame-to-frame optical flow. The vote has its resolution.
        nearness: Predicted inverse depth with a median of 1. It is 0 where unknown or not comparable with the cameras.
        plain_movers: The plain surfaces that move. They vote for motion, whatever the motion network says.
        still_px: The speed below which an object is static, in pixels of `pairs` per `KEY_STRIDE` frames.
    """

    def __init__(
        self,
        clip: AnnotatedClip,
        pairs: PairFlows,
        flow: FlowGrid,
        nearness: Maps,
        plain_movers: Masks,
        still_px: float,
    ) -> None:
        assert clip.cameras is not None
        self._poses = clip.cameras.world_from_cam
        self._intrinsics_at = partial(camera.resized, clip.cameras.intrinsics, clip.shape[1:])
        self._pairs = pairs
        self._flow = flow
        self._nearness = nearness
        self._plain_movers = plain_movers
        self._still_px = still_px

    def __call__(self, ids: Ids, count: int, probability: Maps) -> Bool[np.ndarray, "T N"]:
        """Decides, for each frame and each instance ID from 0 to `count`, whether that object moves.

        Enough of its pixels must have a high `probability` of motion in the nearby frames, and it must be fast enough
        at some time. An object that travels along with the camera moves in all frames.
        """
        if not count:
            return np.zeros((len(ids), 1), bool)

        probability = np.maximum(probability, stacks.resized_mask(self._plain_movers, probability.shape[1:]))
        scene_depth = median_depth(self._pairs, self._poses, self._intrinsics_at(self._pairs.size))
        is_fast = stacks.resized_mask(self._measure_residual_speed(scene_depth) > self._still_px, probability.shape[1:])
        seems_to_move, travels = (
            ndimage.convolve1d(_vote_margins(ids, count, votes), np.ones(2 * WINDOW + 1), 0, mode="constant") > 0
            for votes in (probability, probability * is_fast)
        )
        moves = seems_to_move & travels.any(0)
        moves[:, 0] = False

        # Add the instances that travel with the camera, and bridge short pauses.
        for k, is_moving in enumerate(moves.T[1:], 1):
            is_moving |= self._follows_camera(ids == k, scene_depth)
            for last, following in pairwise(np.flatnonzero(is_moving)):
                is_moving[last:following] |= following - last <= 2 * WINDOW
        return moves

    def _follows_camera(self, masks: Masks, scene_depth: float) -> bool:
        """Returns whether an instance travels along with the camera, as a car ahead does.

        Such an instance keeps its apparent size and direction, so by flow alone it looks static and infinitely far.
        """
        if not masks.any():
            return False
        nearness = np.median(self._nearness[masks])
        if not nearness:
            return False

        frames = np.flatnonzero(masks.any((1, 2)))
        distance = scene_depth / nearness
        poses = self._poses[frames]
        intrinsics = self._intrinsics_at(masks.shape[1:])[frames]
        sizes = np.sqrt(masks.sum((1, 2))[frames]) / intrinsics[:, 0]
        centers = np.array([np.argwhere(masks[t]).mean(0)[::-1] for t in frames]) + camera.CENTER

        # The instance's offset from the camera in each frame, relative to its usual distance.
        offsets = np.einsum(
            "fab,fb,f->fa", poses[:, :3, :3], camera.rays(centers, intrinsics), np.median(sizes) / sizes
        )
        drift, travel = (np.linalg.norm(np.ptp(path, axis=0)) for path in (offsets, poses[:, :3, 3] / distance))
        return bool(travel > MAX_DRIFT and drift < MAX_DRIFT * min(travel, 1))

    def _measure_residual_speed(self, scene_depth: float) -> Maps:
        """Measures each pixel's speed after subtracting the flow of the camera, in pixels per `KEY_STRIDE` frames.

        The camera's flow depends on depth, so both `scene_depth` and infinity are tried, and the larger speed is kept.
        It is thus small only if both the camera and the point stay in place.
        """
        size = stacks.shrink_by_integer(self._flow.size, NUM_PIXELS)
        poses = self._poses
        flow = self._flow.reduced(size).flow
        intrinsics = self._intrinsics_at(size).astype(np.float32)
        grid = pixel_grid(size)

        speed = np.zeros((len(poses), *size), np.float32)
        for t in range(len(poses)):
            sign = 1 if 2 * t < len(poses) - 1 else -1
            at = grid
            other = int(np.clip(t + sign * WINDOW, 0, len(poses) - 1))
            for frame in range(t, other, sign):
                at = move_points(flow, frame, sign, at)

            rays = camera.rays(np.dstack(grid), intrinsics[t])
            seen = Reprojection.of(rays, relative_poses(poses, t, other).astype(np.float32), intrinsics[other])
            for inverse_depth in (0, 1 / scene_depth):
                uv, _ = replace(seen, shift=seen.shift * inverse_depth).project(near=NEAR_Z)
                residual = uv - np.dstack(at)
                speed[t] = np.maximum(speed[t], np.hypot(residual[..., 0], residual[..., 1]) / abs(other - t))
        return speed * (KEY_STRIDE * max(self._pairs.size) / max(size))


def seem_to_move(ids: Ids, count: int, probability: Maps) -> Bool[np.ndarray, " N"]:
    """Returns, for each ID from 0 to `count`, whether enough pixels of its track seem to move, however little."""
    return np.r_[False, _vote_margins(ids, count, probability).sum(0)[1:] > 0]


def _vote_margins(ids: Ids, count: int, votes: Maps) -> Float64[np.ndarray, "T N"]:
    """Returns, by frame and ID, by how many pixels an instance's votes exceed `MOVING_SHARE` of its area."""
    return np.stack(
        [np.bincount(frame_ids.ravel(), vote.ravel() - MOVING_SHARE, count + 1) for frame_ids, vote in zip(ids, votes)]
    )
