"""Finds moving objects whose depth puts them behind the static scene that they hide.

Other frames show the background that an object covers. The object must be nearer than that background, or else it
would not be visible. This test needs no parallax, so it works for fixed cameras too. It cannot tell whether the object
or the background has the wrong depth, and so it corrects neither.

The background is taken from the latent frames. All frames must be decoded, because an object can start or stop in any.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int

from .. import camera
from ..clip import KEY_STRIDE, AnnotatedClip, Cameras, Depth, Motion
from ..geometry.views import Reprojection
from .pixel_filter import STEP_RATIO
from .weights import find_uncertain_sky

MAX_DEPTH_RATIO = 1.1
"""A pixel is behind the scene if its depth exceeds that of the background by more than this factor."""
SAME_SURFACE = 0.05
"""The relative difference of depth up to which two points on a ray may be the same surface."""
GRID_CELLS = 96
"""The background is sampled on a grid with about this many cells along the long side of the image."""
MAX_SOURCE_FRAMES = 13
"""The number of nearest latent frames whose background is used. It keeps the cost linear in the clip's length."""
MIN_OBJECT_CELLS = 8
"""An object is judged only in frames in which the background behind this many of its grid cells is known."""
SKY_DEPTH = 1e9
"""The depth that stands for the sky, behind which no object can be."""

Mask = Bool[np.ndarray, "H W"]
Points = Float32[np.ndarray, "N 3"]
_NEIGHBORS = np.ones((3, 3), np.uint8)


class Contradictions(NamedTuple):
    """The moving pixels of a clip that lie behind the static scene."""

    mask: Bool[np.ndarray, "T H W"]
    worst_shares: Float32[np.ndarray, " T"]
    """For each frame, the largest share of one object that is behind the scene. NaN if no object could be judged."""


def find_contradictions(clip: AnnotatedClip) -> Contradictions:
    """Finds the pixels of moving objects whose depth is impossible, because it lies behind the background they cover.

    The depth of the background comes from other frames. A clip without depth, cameras or motion masks has no such
    pixels.
    """
    mask = np.zeros(clip.shape, bool)
    worst_shares = np.full(len(mask), np.nan, np.float32)
    if clip.depth is None or clip.cameras is None or clip.motion is None or not clip.motion.dynamic.any():
        return Contradictions(mask, worst_shares)

    scene = _StaticScene(clip.depth, clip.cameras, clip.motion)
    min_pixels = MIN_OBJECT_CELLS * scene.cell_px**2
    unjudged = clip.motion.dynamic & clip.depth.valid
    wrong_objects: list[tuple[int, Mask]] = []
    for frame, z in enumerate(clip.depth.z):
        is_moving = clip.motion.dynamic[frame] & clip.depth.valid[frame]
        if np.count_nonzero(is_moving) < min_pixels:
            continue

        # Masks and depth edges rarely agree to the pixel, so an object's outline is not judged.
        is_interior = cv2.erode(is_moving.view(np.uint8), _NEIGHBORS) > 0
        hidden_points = scene.find_hidden_points(frame, is_interior)

        for is_object in _split_objects(clip.motion, frame, is_moving, min_pixels):
            # Each object has its own background: what a nearer object beside it hides may be in front of it.
            background_z = scene.render_depth(hidden_points, is_object)
            is_judged = is_interior[is_object] & (background_z > 0)
            num_judged = np.count_nonzero(is_judged)
            if num_judged < min_pixels:
                continue

            is_behind = is_judged & (z[is_object] > MAX_DEPTH_RATIO * background_z)
            share = np.count_nonzero(is_behind) / num_judged
            worst_shares[frame] = np.fmax(worst_shares[frame], share)
            if share > 0.5:  # the pixels that cannot be judged follow the majority of their object
                is_behind |= ~is_judged
                wrong_objects.append((frame, is_object))
            mask[frame][is_object] = is_behind
            unjudged[frame] &= ~is_object

    # In a frame in which an object could not be judged, it follows the frames around.
    for frame, is_object in wrong_objects:
        for other, is_same_object in _follow_unjudged(clip.motion, unjudged, frame, is_object):
            mask[other] |= is_same_object
    return Contradictions(mask, worst_shares)


def exclude_contradictions(clip: AnnotatedClip) -> AnnotatedClip:
    """Sets depth confidence to 0 and invalidates scene flow where a moving object lies behind the static background."""
    mask = find_contradictions(clip).mask
    depth = clip.depth
    motion = clip.motion
    if depth is None or motion is None or not mask.any():
        return clip

    confidence = depth.valid.astype(np.float32) if depth.confidence is None else depth.confidence
    return clip.with_(depth=replace(depth, confidence=confidence * ~mask), motion=_exclude_scene_flow(motion, mask))


def remove_contradictions(clip: AnnotatedClip) -> AnnotatedClip:
    """Deletes depth and invalidates scene flow where a moving object's depth puts it behind the static background."""
    if clip.depth is None or clip.motion is None:
        return clip

    mask = find_contradictions(clip).mask
    return clip.with_(
        depth=replace(clip.depth, z=clip.depth.z * ~mask, valid=clip.depth.valid & ~mask),
        points=clip.points and replace(clip.points, valid=clip.points.valid & ~mask),
        motion=_exclude_scene_flow(clip.motion, mask),
    )


def _follow_unjudged(
    motion: Motion, unjudged: Bool[np.ndarray, "T H W"], frame: int, is_object: Mask
) -> Iterator[tuple[int, Mask]]:
    """Follows an object from a frame into the adjacent frames in which it was not judged, and yields its masks there.

    It stops after `KEY_STRIDE` frames, because the object's depth may be right again by then. An object without an
    instance ID is recognized by its overlap with the frame before.
    """
    instance = _instance_ids(motion, frame)[is_object][0]
    for step in (-1, 1):
        previous = is_object
        for other in range(frame + step, frame + step * (KEY_STRIDE + 1), step):
            if not 0 <= other < len(unjudged):
                break
            current = unjudged[other] & (_instance_ids(motion, other) == instance)
            if instance == 0 and current.any():
                _, regions = cv2.connectedComponents(current.view(np.uint8))
                current = np.isin(regions, regions[current & previous])
            if not current.any():
                break
            yield other, current
            previous = current


def _exclude_scene_flow(motion: Motion, mask: Bool[np.ndarray, "T H W"]) -> Motion:
    """Returns the motion labels with scene flow marked as invalid where it depends on the wrong depth in `mask`."""
    valid = motion.scene_flow_valid & ~_find_affected_steps(mask, motion, stride=1)
    key_valid = motion.key_scene_flow_valid
    if key_valid is not None:
        key_valid = key_valid & ~_find_affected_steps(mask, motion, KEY_STRIDE)
    return replace(motion, scene_flow_valid=valid, key_scene_flow_valid=key_valid)


def _find_affected_steps(mask: Bool[np.ndarray, "T H W"], motion: Motion, stride: int) -> Bool[np.ndarray, "P H W"]:
    """Returns a mask of the scene flow vectors that start or end at a pixel with unreliable depth.

    `mask` marks those pixels, and each vector spans `stride` frames. End points are judged per object: if most of an
    object is unreliable in the later frame, all its vectors are marked.
    """
    affected = mask[:-stride:stride].copy()
    for step, end in enumerate(range(stride, len(mask), stride)):
        start = end - stride
        end_ids = _instance_ids(motion, end)
        for instance in np.unique(end_ids[mask[end]]):
            if mask[end][motion.dynamic[end] & (end_ids == instance)].mean() > 0.5:
                affected[step] |= motion.dynamic[start] & (_instance_ids(motion, start) == instance)
    return affected


def _split_objects(motion: Motion, frame: int, is_moving: Mask, min_pixels: int) -> Iterator[Mask]:
    """Yields a mask for each moving object of a frame that has at least `min_pixels` pixels.

    An object is an instance, or a connected moving region outside the instances.
    """
    ids = _instance_ids(motion, frame)
    for instance in _find_frequent(ids[is_moving], min_pixels):
        is_instance = is_moving & (ids == instance)
        if instance != 0:
            yield is_instance
            continue
        _, regions = cv2.connectedComponents(is_instance.view(np.uint8))
        for region in _find_frequent(regions[is_instance], min_pixels):
            yield regions == region


def _find_frequent(values: np.ndarray, min_count: int) -> np.ndarray:
    distinct, counts = np.unique(values, return_counts=True)
    return distinct[counts >= min_count]


class _Hits(NamedTuple):
    """The points that land in a region of a frame: their indices, their pixels, and their depths in that frame."""

    indices: Int[np.ndarray, " N"]
    rows: Int[np.ndarray, " N"]
    columns: Int[np.ndarray, " N"]
    z: Float32[np.ndarray, " N"]


class _StaticScene:
    """A point cloud of a clip's static background, which tells the depth of what a moving object covers."""

    def __init__(self, depth: Depth, cameras: Cameras, motion: Motion) -> None:
        """Builds the background's point cloud from every fourth frame, without the objects that move at any time."""
        self.cell_px = max(1, round(max(depth.z.shape[1:]) / GRID_CELLS))
        self._depth = depth
        self._motion = motion
        self._intrinsics = cameras.intrinsics.astype(np.float32)
        self._world_from_cam = cameras.world_from_cam.astype(np.float32)
        self._cam_from_world = camera.invert(self._world_from_cam)
        self._sources = range(0, len(depth.z), KEY_STRIDE)
        self._nearest_sources = [self._find_nearest_sources(frame) for frame in range(len(depth.z))]

        # An object may rest in some frames, but it is no background: a parked car can drive off into the distance.
        frames = range(len(depth.z))
        moving_ids = [np.unique(_instance_ids(motion, frame)[motion.dynamic[frame]]) for frame in frames]
        self._moving_ids = np.setdiff1d(np.concatenate(moving_ids), [0])
        self._points = {frame: self._sample_points(frame) for frame in self._sources}

        moves_without_id = motion.dynamic if motion.instances is None else motion.dynamic & (motion.instances == 0)
        if moves_without_id.any():
            moves_without_id = np.stack([_fill_holes(mask, z) for mask, z in zip(moves_without_id, depth.z)])
            for source in self._sources:
                self._remove_resting_objects(source, moves_without_id)

    def find_hidden_points(self, frame: int, region: Mask) -> _Hits:
        """Returns the static points that land in a region of a frame."""
        points = np.concatenate([self._points[source] for source in self._nearest_sources[frame]])
        return self._project(points, frame, region)

    def render_depth(self, points: _Hits, region: Mask) -> Float32[np.ndarray, " pixels"]:
        """Renders the depth of the background at each pixel of the mask `region`, from projected background points.

        Each cell of a coarse grid has the median depth of its points. A pixel takes the farthest of the 3x3 cells
        around it, which is 0 if they are all empty.
        """
        is_inside = region[points.rows, points.columns]
        hits = _Hits._make(values[is_inside] for values in points)

        grid = np.zeros_like(region[:: self.cell_px, :: self.cell_px], np.float32)
        cells = hits.rows // self.cell_px * grid.shape[1] + hits.columns // self.cell_px
        order = np.lexsort((hits.z, cells))
        filled_cells, starts, counts = np.unique(cells[order], return_index=True, return_counts=True)
        grid.flat[filled_cells] = hits.z[order[starts + counts // 2]]

        # Taking the farthest neighbor closes the gaps between points, and allows for slightly wrong cameras.
        farthest = np.asarray(cv2.dilate(grid, _NEIGHBORS), np.float32)
        rows, columns = np.divmod(np.flatnonzero(region), region.shape[1])
        return farthest[rows // self.cell_px, columns // self.cell_px]

    def _sample_points(self, frame: int) -> Points:
        """Unprojects a frame's static background into world points: at most one per grid cell, none at depth edges."""
        z = self._depth.z[frame] * self._depth.valid[frame]
        z *= ~find_uncertain_sky(self._depth, frame)
        if self._motion.sky is not None:
            z[self._motion.sky[frame]] = SKY_DEPTH
        z *= self._motion.static(frame) & ~np.isin(_instance_ids(self._motion, frame), self._moving_ids)

        # Only solid surfaces count, because an object can be seen through a fence, and its mask may cover the wires.
        window = np.ones((2 * self.cell_px + 1, 2 * self.cell_px + 1), np.uint8)
        is_solid = cv2.dilate(z, window) < STEP_RATIO * cv2.erode(z, window, borderValue=(0,))

        offset = self.cell_px // 2
        cells = np.argwhere(is_solid[offset :: self.cell_px, offset :: self.cell_px])
        rows, columns = (cells * self.cell_px + offset).T
        uv = np.column_stack((columns, rows)).astype(np.float32) + camera.CENTER
        p_cam = camera.unproject(uv, z[rows, columns], self._intrinsics[frame])
        return camera.transform(self._world_from_cam[frame], p_cam)

    def _remove_resting_objects(self, source: int, moves_without_id: Bool[np.ndarray, "T H W"]) -> None:
        """Removes the background points of the frame `source` that lie on an object which moves in another frame.

        The object stood still in `source`, like a car before it drives off or after it has arrived. Only objects
        without an instance ID need this, because the others were left out from the start.
        """
        points = self._points[source]
        frames = [frame for frame, nearest in enumerate(self._nearest_sources) if source in nearest]

        # A gap says how far behind a point the object that covers it lies, as a share of the point's depth.
        gaps = np.full((len(frames), len(points)), np.nan, np.float32)
        for frame, frame_gaps in zip(frames, gaps):
            hits = self._project(points, frame, moves_without_id[frame])
            frame_gaps[hits.indices] = self._depth.z[frame, hits.rows, hits.columns] / hits.z - 1
        is_on_object = (np.abs(gaps) < SAME_SURFACE).any(axis=0)

        # In its last moving frame, an object is still one step from where it stops. A start is the same in reverse.
        for ordered in (gaps, gaps[::-1]):
            previous, last, following = ordered[:-2], ordered[1:-1], ordered[2:]
            is_within_a_step = (last > 0) & (last < previous - last + SAME_SURFACE)
            is_on_object |= (is_within_a_step & np.isnan(following)).any(axis=0)
        self._points[source] = points[~is_on_object]

    def _find_nearest_sources(self, frame: int) -> list[int]:
        return sorted(self._sources, key=lambda source: abs(source - frame))[:MAX_SOURCE_FRAMES]

    def _project(self, points: Points, frame: int, region: Mask) -> _Hits:
        """Projects world points into a frame, and returns those that land inside the mask `region`."""
        uv, z = Reprojection.of(points, self._cam_from_world[frame], self._intrinsics[frame]).project(near=1e-9)
        u, v = uv.T
        height, width = region.shape
        indices = np.flatnonzero((z > 0) & (u >= 0) & (u < width) & (v >= 0) & (v < height))
        indices = indices[region[v[indices].astype(int), u[indices].astype(int)]]
        return _Hits(indices, v[indices].astype(int), u[indices].astype(int), z[indices])


def _fill_holes(mask: Mask, z: Float32[np.ndarray, "H W"]) -> Mask:
    """Adds to each region of a motion mask the pixels inside its convex hull that have the region's depth.

    A mask that was derived from optical flow lacks the part of an object that moves along the line of sight.
    """
    filled = mask.copy()
    outlines, _ = cv2.findContours(mask.view(np.uint8), cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    for outline in outlines:
        if len(outline) < 3:
            continue  # a point or a line has no hole, and a noisy mask has thousands of them
        left, top, width, height = cv2.boundingRect(outline)
        box = np.s_[top : top + height, left : left + width]
        hull = np.zeros((height, width), np.uint8)
        cv2.drawContours(hull, [cv2.convexHull(outline)], 0, (1,), cv2.FILLED, offset=(-left, -top))

        region_z = np.median(z[box][mask[box] & (hull > 0)])
        filled[box] |= (hull > 0) & (np.abs(z[box] - region_z) < SAME_SURFACE * region_z)
    return filled


def _instance_ids(motion: Motion, frame: int) -> Int[np.ndarray, "H W"]:
    return np.zeros(motion.dynamic.shape[1:], np.int32) if motion.instances is None else motion.instances[frame]
