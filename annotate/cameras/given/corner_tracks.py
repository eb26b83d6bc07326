"""Tracks corners between pairs of a clip's frames, and measures how well camera poses explain them.

A pair of poses explains a track if a static point in front of both cameras could have made it. The epipolar distance
would not do, because a straight path and its inverse share their epipolar lines.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, Int64

from ....shared import camera
from ....shared.clip import AnnotatedClip, Cameras
from ....shared.geometry import poses
from ....shared.geometry.round_trip import RoundTrip

DepthMaps = Float32[np.ndarray, "T H W"]
_GRID_SIDE = 10
_LONG_SIDE_PX = 384
"""Larger frames are reduced to this size, at which the thresholds in pixels hold."""
_FRAME_GAPS = (1, 2, 2, 4, 4, 8, 12, 16)
"""How far apart the frames of each pair are. A fast camera needs short gaps, and a slow one needs long gaps."""
_STEP_FRAMES = 4
_MAX_CORNERS = 200
_MAX_ROUND_TRIP_PX = 0.5
_STILL_PX, _STILL_SHARE = 0.3, 0.2
"""A pair of frames is ignored if the share `_STILL_SHARE` of its corners moves by less than `_STILL_PX`.

The camera may then be fixed, and the slightest drift of the poses could explain a passing object as a very near static
one.
"""


@dataclass(frozen=True, kw_only=True, eq=False)
class CornerTracks:
    """The viewing rays of some corners in two frames, as unit vectors in the coordinates of each frame's camera."""

    first: int
    second: int
    first_rays: Float64[np.ndarray, "N 3"]
    second_rays: Float64[np.ndarray, "N 3"]
    focal_px: float
    cells: Int64[np.ndarray, " N"]
    """The index of each corner's cell in a coarse grid over the first frame."""
    nearness: Float64[np.ndarray, " N"]
    """Each corner's inverse depth in the first frame, or 0 if it is unknown."""

    @property
    def motion_px(self) -> Float64[np.ndarray, " N"]:
        return self.focal_px * np.linalg.norm(self.second_rays - self.first_rays, axis=-1)

    @property
    def shows_camera_motion(self) -> bool:
        return bool(np.count_nonzero(self.motion_px < _STILL_PX) < _STILL_SHARE * len(self.first_rays))


def average_in_cells(pairs: Sequence[CornerTracks], values: np.ndarray) -> Float64[np.ndarray, "rows columns"]:
    """Takes one value for each corner of all pairs, and returns each cell's mean. A cell without corners gets 0."""
    cells = np.concatenate([tracks.cells for tracks in pairs])
    sums, counts = (np.bincount(cells, weights, _GRID_SIDE**2) for weights in (values, None))
    return (sums / counts.clip(min=1)).reshape(_GRID_SIDE, _GRID_SIDE)


def track_moving_pairs(
    clip: AnnotatedClip, cameras: Cameras, keys: np.ndarray | None, z: DepthMaps | None
) -> list[CornerTracks]:
    """Tracks corners in pairs of frames, and returns the pairs in which the camera clearly moves.

    With `keys`, only the frames at these indices are paired. They may be far apart, so corners are tracked in steps.
    """
    if keys is None:
        routes = _choose_pairs(len(clip.rgb))
    else:
        routes = [(*range(keys[a], keys[b], _STEP_FRAMES), int(keys[b])) for a, b in _choose_pairs(len(keys))]
    pairs = (_track_corners(clip, cameras, route, z) for route in routes)
    return [tracks for tracks in pairs if tracks.shows_camera_motion]


def _choose_pairs(num_frames: int) -> list[tuple[int, int]]:
    """Chooses frame pairs for tracking, spread over the clip, with short and long gaps in both of its halves."""
    gaps = [gap for gap in _FRAME_GAPS * 2 if gap < num_frames]
    pairs = set[tuple[int, int]]()
    for position, gap in zip(np.linspace(0, 1, len(gaps)), gaps):
        first = round(position * (num_frames - 1 - gap))
        pairs.add((first, first + gap))
    return sorted(pairs)


def _track_corners(clip: AnnotatedClip, cameras: Cameras, route: Sequence[int], z: DepthMaps | None) -> CornerTracks:
    """Tracks the background's corners through the frames `route`, and keeps those that can be tracked back."""
    first, second = route[0], route[-1]
    reduction = min(1.0, _LONG_SIDE_PX / max(clip.shape[1:]))
    height, width = (round(side * reduction) for side in clip.shape[1:])
    images = [
        cv2.resize(cv2.cvtColor(clip.rgb[t], cv2.COLOR_RGB2GRAY), (width, height), interpolation=cv2.INTER_AREA)
        for t in route
    ]
    background = cv2.resize(_find_background(clip, first).astype(np.uint8), (width, height))

    # The minimum distance keeps one richly textured object from getting most of the corners.
    corners = cv2.goodFeaturesToTrack(images[0], _MAX_CORNERS, 0.005, max(height, width) / 32, mask=background)
    start = end = np.zeros((0, 2))
    if corners is not None:
        moved = corners
        is_reliable = np.ones(len(corners), bool)
        for before, after in pairwise(images):
            previous = moved
            moved, is_found, _ = cv2.calcOpticalFlowPyrLK(before, after, previous, previous.copy())
            returned, is_found_again, _ = cv2.calcOpticalFlowPyrLK(after, before, moved, moved.copy())
            round_trip_px = RoundTrip(moved - previous, returned - moved).error_px.ravel()
            is_reliable &= (is_found.ravel() > 0) & (is_found_again.ravel() > 0) & (round_trip_px < _MAX_ROUND_TRIP_PX)
        start, end = (uv.reshape(-1, 2)[is_reliable].astype(np.float64) for uv in (corners, moved))

    fractions = (start[:, ::-1] + camera.CENTER) / (height, width)
    rows, columns = (fractions * clip.shape[1:]).astype(int).T
    corner_z = np.zeros(len(start)) if z is None else z[first, rows, columns].astype(np.float64)
    intrinsics = camera.resized(cameras.intrinsics, clip.shape[1:], (height, width))
    return CornerTracks(
        first=first,
        second=second,
        first_rays=_normalize(camera.rays(start + camera.CENTER, intrinsics[first])),
        second_rays=_normalize(camera.rays(end + camera.CENTER, intrinsics[second])),
        focal_px=float(intrinsics[second, 0]),
        cells=(fractions * _GRID_SIDE).astype(np.int64) @ (_GRID_SIDE, 1),
        nearness=1 / np.where(corner_z > 0, corner_z, np.inf),
    )


def _find_background(clip: AnnotatedClip, frame: int) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels of a frame that show neither an overlay nor an object that may move."""
    background = np.ones(clip.shape[1:], bool)
    if clip.overlay is not None:
        background &= ~clip.overlay[frame]
    if clip.instances is not None:
        background &= clip.instances.ids[frame] == 0
    if clip.motion is not None:
        background &= ~clip.motion.dynamic[frame]
    return background


def measure_errors(
    tracks: CornerTracks, world_from_cam: Float64[np.ndarray, "T 4 4"], *, with_depth: bool = False
) -> Float64[np.ndarray, " N"]:
    """Measures each corner's reprojection error in pixels, at the positive depth that minimizes it.

    With `with_depth`, corners keep their known depth instead. Its unit is fitted to the poses in each pair of frames.
    """
    second_from_first = poses.inverse(world_from_cam[tracks.second]) @ world_from_cam[tracks.first]
    at_infinity = tracks.first_rays @ second_from_first[:3, :3].T
    epipole = _normalize(second_from_first[:3, 3])

    # As a point comes nearer, its ray in the second camera turns along an arc from `at_infinity` to the epipole.
    cos_arc = (at_infinity @ epipole).clip(-1, 1)
    tangent = _normalize(epipole - cos_arc[:, None] * at_infinity)
    angle = np.arctan2((tracks.second_rays * tangent).sum(-1), (tracks.second_rays * at_infinity).sum(-1))
    arc = np.arccos(cos_arc)
    angle = angle.clip(0, arc)
    if with_depth and (is_known := tracks.nearness > 0).any():
        inverse_distance = tracks.nearness * tracks.first_rays[:, 2]
        parallax = np.sin(angle) / np.sin(arc - angle).clip(min=1e-9)  # the baseline over the distance
        parallax = inverse_distance * np.median(parallax[is_known] / inverse_distance[is_known])
        angle = np.where(is_known, np.arctan2(parallax * np.sin(arc), 1 + parallax * cos_arc), angle)
    nearest_rays = np.cos(angle)[:, None] * at_infinity + np.sin(angle)[:, None] * tangent
    return tracks.focal_px * np.linalg.norm(tracks.second_rays - nearest_rays, axis=-1)


def _normalize(vectors: Float64[np.ndarray, "*batch 3"]) -> Float64[np.ndarray, "*batch 3"]:
    return vectors / np.linalg.norm(vectors, axis=-1, keepdims=True).clip(min=1e-12)
