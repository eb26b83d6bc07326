"""Finds keyframes that show the same place after the camera has been elsewhere, and measures edges between them.

The current poses propose pairs, and features give their relative pose. One frame is then warped into the other by that
pose, and Lucas-Kanade tracking measures what remains at the grid points.
"""

import cv2
import numpy as np
import torch
from jaxtyping import Float, UInt8

from ...shared import camera
from ...shared.geometry import metrics, warp
from ...shared.geometry.flow import read, read_along
from ..cameras.geometry.keyframes import pick_evenly
from .features import FeatureMatcher
from .graph import KeyframeGraph, ShotEstimate
from .seams import sample_nearest
from .tracking import Edge

MIN_SPAN = 8
"""The two ends of a loop are at least this many keyframes apart."""
MAX_CANDIDATES, MAX_LOOPS = 5, 2
"""How many earlier keyframes are tried for one keyframe, and how many of them are connected with it."""
MIN_OVERLAP = 0.1
MAX_ANGLE_DEG = 70.0
"""The largest rotation between the two ends of a loop. Features hardly match beyond it."""
MIN_INLIERS, INLIER_PX = 15, 4.0
MIN_TRACKED_POINTS = 10
MAX_DRIFT = 0.15
"""The largest correction that a loop closure may demand, as a share of the distance or rotation along the loop.

Repeated architecture demands more, because it suggests that the camera has not moved at all.
"""
RELOCALIZED_KEYFRAMES, MAX_SEARCHED = 24, 50
"""The number of keyframes that are relocalized after tracking is lost, and of earlier ones searched for each."""
WINDOW_PX = 15
MIN_CORRELATION = 0.7

Loop = tuple[Edge, Edge]
"""The edges in both directions between two keyframes."""


class LoopFinder:
    """Detects loop closures among the keyframes of a shot, given camera poses that may have drifted."""

    def __init__(self, graph: KeyframeGraph, estimate: ShotEstimate, matcher: FeatureMatcher) -> None:
        """Prepares loop closure detection, and sums the distance and rotation along the path to bound its drift."""
        self._graph = graph
        self._matcher = matcher
        self._lens = estimate.lens
        height, width = estimate.lens.size
        self._intrinsics = np.array([estimate.state.focal, estimate.state.focal, width / 2, height / 2])
        self._world_from_cam = camera.invert(estimate.state.cam_from_world().numpy())
        self._cam_from_world = camera.invert(self._world_from_cam)
        self._inverse_depth = estimate.state.inverse_depth.numpy().reshape(-1, *graph.problem.grid)

        steps = self._cam_from_world[:-1] @ self._world_from_cam[1:]
        self._distance = np.append(0, np.linalg.norm(steps[:, :3, 3], axis=1).cumsum())
        self._rotation_deg = np.append(0, _angle_deg(steps).cumsum())

    def find(self) -> list[Loop]:
        """Detects loop closures, by matching every second keyframe with earlier ones that may show the same place."""
        loops = []
        for later in range(MIN_SPAN, len(self._graph.keyframes), 2):
            keyframe_loops = []
            for earlier in self._similar_before_loss(later) or self._find_overlapping(later):
                forward = self._measure_edge(earlier, later)
                if forward is None:
                    continue
                backward = self._measure_edge(later, earlier)
                if backward is not None:
                    keyframe_loops.append((forward, backward))
                if len(keyframe_loops) == MAX_LOOPS:
                    break
            loops += keyframe_loops
        return loops

    def _similar_before_loss(self, later: int) -> list[int]:
        """Finds candidates for relocalization, if tracking was lost shortly before the keyframe `later`.

        Returns the keyframes from before the loss that have the most feature matches with it.
        """
        losses = np.flatnonzero(self._graph.is_lost[:later])
        if not len(losses) or later - losses[-1] > RELOCALIZED_KEYFRAMES:
            return []
        searched = pick_evenly(list(range(0, min(losses[-1], later - MIN_SPAN) + 1, 2)), MAX_SEARCHED)
        return sorted(searched, key=lambda earlier: -len(self._matcher.match(earlier, later)[0]))[:MAX_CANDIDATES]

    def _find_overlapping(self, later: int) -> list[int]:
        """Proposes loop closure candidates: the earlier keyframes that overlap most with `later`, oldest first."""
        earlier = np.arange(0, later - MIN_SPAN + 1, 2)
        earlier_from_later = self._cam_from_world[earlier] @ self._world_from_cam[later]
        p_later = self._unproject(later, self._graph.problem.points[::7])
        p_earlier = p_later @ earlier_from_later[:, :3, :3].swapaxes(1, 2) + earlier_from_later[:, None, :3, 3]
        uv = camera.project(p_earlier, self._intrinsics, near=1e-9)

        depth_ratio = p_earlier[..., 2] / p_later[:, 2]
        is_seen = ((uv > 0) & (uv < self._lens.size[::-1])).all(-1) & (depth_ratio > 0.5) & (depth_ratio < 2)
        overlap = is_seen.mean(1) * (_angle_deg(earlier_from_later) < MAX_ANGLE_DEG)

        candidates = []
        while len(candidates) < MAX_CANDIDATES and overlap.max() >= MIN_OVERLAP:
            best = int(earlier[overlap.argmax()])
            candidates.append(best)
            overlap[np.abs(earlier - best) < MIN_SPAN / 2] = 0  # its neighbors would add nothing new
        return sorted(candidates)

    def _measure_edge(self, source: int, target: int) -> Edge | None:
        """Verifies a loop closure candidate, and tracks the source keyframe's grid points into the target keyframe.

        Returns the tracked points as a graph edge. Returns None if too few points match, or if their relative pose
        implies more drift than is plausible.
        """
        target_from_source = self._relative_pose(source, target)
        if target_from_source is None or not self._is_within_drift(source, target, target_from_source):
            return None

        # Warp the target into the source's view, so that only a small shift remains.
        points = self._graph.problem.points
        p_target = camera.transform(target_from_source, self._unproject(source, points))
        projected = self._lens.from_pinhole(torch.from_numpy(camera.project(p_target, self._intrinsics, near=1e-6)))
        grid_flow = (projected - points).float().numpy().reshape(*self._graph.problem.grid, 2)
        flow = np.asarray(cv2.resize(grid_flow, self._lens.size[::-1]), np.float32)
        first, second = self._graph.keyframes[source], self._graph.keyframes[target]
        tracked, is_tracked = _track(first.gray, read_along(second.gray, flow), points.numpy())

        uv = torch.from_numpy(tracked + read(flow, *tracked.T[:, None])[0])
        is_tracked &= sample_nearest(second.is_static, uv.numpy())
        weight = first.weight * torch.from_numpy(is_tracked) * warp.in_bounds(uv, *self._lens.size)
        if weight.sum() < MIN_TRACKED_POINTS:
            return None
        return Edge(first.frame, second.frame, torch.where(weight[:, None] > 0, uv, points), weight)

    def _relative_pose(self, source: int, target: int) -> Float[np.ndarray, "4 4"] | None:
        """Estimates the transform from one keyframe's camera to another's by PnP. Returns None with too few inliers."""
        in_source, in_target = self._matcher.match(source, target)
        if len(in_source) < MIN_INLIERS:
            return None
        p_source = self._unproject(source, self._matcher.positions(source)[in_source])
        uv = self._lens.to_pinhole(self._matcher.positions(target)[in_target]).double().numpy()
        fx, fy, cx, cy = self._intrinsics
        matrix = np.array([(fx, 0, cx), (0, fy, cy), (0, 0, 1)])
        is_found, rotation, translation, inliers = cv2.solvePnPRansac(
            p_source, uv, matrix, np.zeros(4), iterationsCount=200, reprojectionError=INLIER_PX, flags=cv2.SOLVEPNP_AP3P
        )
        if not is_found or len(inliers) < MIN_INLIERS:
            return None

        inliers = inliers.ravel().astype(np.intp)
        cv2.solvePnPRefineLM(p_source[inliers], uv[inliers], matrix, np.zeros(4), rotation, translation)
        return np.block([[cv2.Rodrigues(rotation)[0], translation.reshape(3, 1)], [np.eye(4)[3:]]])

    def _is_within_drift(self, source: int, target: int, target_from_source: Float[np.ndarray, "4 4"]) -> bool:
        """Returns whether a loop closure's relative pose is plausible, given how far the path can have drifted."""
        if self._graph.is_lost[min(source, target) : max(source, target)].any():
            return True
        correction = self._cam_from_world[source] @ self._world_from_cam[target] @ target_from_source
        distance = abs(self._distance[target] - self._distance[source])
        rotation_deg = abs(self._rotation_deg[target] - self._rotation_deg[source])

        # PnP itself is only accurate to about 3 degrees, or to the sideways shift that looks the same.
        max_shift = MAX_DRIFT * distance + 0.05 / np.median(self._inverse_depth[source])
        max_angle_deg = MAX_DRIFT * rotation_deg + 3
        return bool(np.linalg.norm(correction[:3, 3]) < max_shift and _angle_deg(correction) < max_angle_deg)

    def _unproject(self, keyframe: int, uv: Float[torch.Tensor, "M 2"]) -> Float[np.ndarray, "M 3"]:
        """Returns the points at these pixels in the keyframe's camera, with depth interpolated from its grid."""
        cells_per_px = np.divide(self._graph.problem.grid, self._lens.size, dtype=np.float32)[::-1]
        in_grid = uv.numpy() * cells_per_px
        (inverse_depth,) = read(self._inverse_depth[keyframe], *in_grid.T[:, None])
        return camera.unproject(self._lens.to_pinhole(uv).double().numpy(), 1 / inverse_depth, self._intrinsics)


def _angle_deg(poses: Float[np.ndarray, "*batch 4 4"]) -> Float[np.ndarray, "*batch"]:
    return metrics.angle_deg(torch.from_numpy(poses[..., :3, :3])).numpy()


def _track(
    first: UInt8[np.ndarray, "H W"], second: UInt8[np.ndarray, "H W"], points: Float[np.ndarray, "N 2"]
) -> tuple[Float[np.ndarray, "N 2"], np.ndarray]:
    """Tracks points between two nearly aligned images by Lucas-Kanade.

    Returns their new positions, and a mask of the points that moved little and whose patches correlate.
    """
    first, second = _normalize_contrast(first), _normalize_contrast(second)
    start = points - np.float32(camera.CENTER)
    end, is_found, _ = cv2.calcOpticalFlowPyrLK(
        first,
        second,
        start,
        start.copy(),
        winSize=(WINDOW_PX, WINDOW_PX),
        maxLevel=1,
        criteria=(cv2.TERM_CRITERIA_COUNT | cv2.TERM_CRITERIA_EPS, 10, 0.03),
        minEigThreshold=1e-3,
    )

    tracked = end + np.float32(camera.CENTER)
    correlation = (_unit_patches(first, points) * _unit_patches(second, tracked)).sum(1)
    is_near = np.linalg.norm(end - start, axis=1) < 2 * INLIER_PX
    return tracked, (is_found.ravel() > 0) & is_near & (correlation > MIN_CORRELATION)


def _normalize_contrast(gray: UInt8[np.ndarray, "H W"]) -> UInt8[np.ndarray, "H W"]:
    """Removes local brightness and contrast, because the exposure may have changed since the first visit."""
    detail = gray - cv2.blur(gray.astype(np.float32), (WINDOW_PX, WINDOW_PX))
    contrast = cv2.blur(np.abs(detail), (WINDOW_PX, WINDOW_PX))
    return (128 + 40 * detail / (contrast + 3)).clip(0, 255).astype(np.uint8)


def _unit_patches(image: UInt8[np.ndarray, "H W"], centers: Float[np.ndarray, "N 2"]) -> Float[np.ndarray, "N P"]:
    """Returns the window around each point as a vector of mean 0 and length 1."""
    rows, columns = np.indices((WINDOW_PX, WINDOW_PX), np.float32).reshape(2, -1) - WINDOW_PX // 2
    patches = read(image, centers[:, :1] + columns, centers[:, 1:] + rows).astype(np.float32)
    patches -= patches.mean(1, keepdims=True)
    return patches / (np.linalg.norm(patches, axis=1, keepdims=True) + 1e-6)
