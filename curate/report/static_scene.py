"""The static scene of a clip as one surface, its sky, and which way is up.

The middle frame gives all that it sees. Other frames add only what no frame before them saw: what is beyond its
borders, behind its surfaces, or behind its dynamic objects. Averaging the frames instead would blur wherever their
depths disagree. An added part is bent to meet its neighbors, so it can differ from its frame's depth by as much as the
frames disagree there.
"""

from dataclasses import replace

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from .mesh import Mesh, View, join, triangulate

MIN_VIEWS, MAX_VIEWS, FRAMES_PER_VIEW = 9, 32, 6
"""How many frames make up the static scene. A whole shot sees more than one clip does, so it gets more views."""
VIEW_VERTICES = 120_000
"""The most vertices of one view. Frames with more pixels are subsampled."""
OCCLUSION_RATIO = 1.2
"""A point is occluded in a frame if its depth exceeds that frame's depth map by this factor."""
MARGIN_PX = 3
"""Pixels this close to a dynamic object often have its color or depth, so another frame is preferred for them."""
SEAM_PIXELS = 9
"""The scale, in pixels, over which an added part is bent to the depth of its neighbors."""
MAX_TILT_DEG, GROUND_DEG, MIN_GROUND = 55.0, 12.0, 0.06
"""The ground's largest tilt against the cameras, the tolerance for its normals, and its least share of the pixels."""


def choose_frames(num_frames: int) -> list[int]:
    """Returns the frames that make up the static scene: the middle one, and then the others from the outside in."""
    num_views = min(max(num_frames // FRAMES_PER_VIEW, MIN_VIEWS), MAX_VIEWS)
    middle = num_frames // 2
    spread = set(np.linspace(0, num_frames - 1, num_views).round().astype(int).tolist()) - {middle}
    return [middle, *sorted(spread, key=lambda t: -abs(t - middle))][:num_views]


def build_static_mesh(views: list[View]) -> Mesh:
    """Fuses the frames into one mesh of the static scene. Each surface comes from the first frame that sees it."""
    away_from_motion = [
        replace(view, z=np.where(_dilate(view.moves, MARGIN_PX), np.float32(0), view.z)) for view in views
    ]
    static = replace(views[0], z=np.where(views[0].moves, np.float32(0), views[0].z))
    return _fuse_views([*away_from_motion, static], _stride(views[0]))


def build_sky_mesh(views: list[View], radius: float) -> Mesh:
    """Builds a mesh of the sky on a sphere around the origin. It is infinitely far away, so only rotations matter."""
    on_sphere = []
    for view in views:
        rotation = view.world_from_cam.copy()
        rotation[:3, 3] = 0
        z = np.where(view.sky, np.float32(radius) / np.linalg.norm(view.rays, axis=-1), np.float32(0))
        on_sphere.append(replace(view, z=z, world_from_cam=rotation, median_depth=radius))
    return _fuse_views(on_sphere, _stride(views[0]))


def find_up(views: list[View]) -> Float32[np.ndarray, "3"] | None:
    """Estimates the world's up direction as the ground's normal, or returns None if too little ground is visible.

    The ground's normal is the most common surface normal among those that point roughly up for the cameras.
    """
    cameras_up = -np.mean([view.world_from_cam[:3, 1] for view in views], axis=0)
    normals = np.concatenate([_normals(view) for view in views])
    upward = normals[normals @ cameras_up > np.cos(np.radians(MAX_TILT_DEG)) * np.linalg.norm(cameras_up)]
    if not len(upward):
        return None

    agree = upward[:: 1 + len(upward) // 100] @ upward.T > np.cos(np.radians(GROUND_DEG))
    ground = upward[agree[agree.sum(1).argmax()]]
    if len(ground) < MIN_GROUND * len(normals):
        return None
    return ground.mean(0) / np.linalg.norm(ground.mean(0))


def _normals(view: View) -> Float32[np.ndarray, "N 3"]:
    """Computes a frame's surface normals on a coarse grid, in world coordinates and facing the camera.

    They are 0 where there is no static surface.
    """
    step = max(1, min(view.z.shape) // 30)
    grid = np.s_[::step, ::step]
    p = view.to_world(view.rays[grid] * view.z[grid][..., None])
    is_static = (view.z[grid] > 0) & ~view.moves[grid]
    normals = np.cross(p[1:, :-1] - p[:-1, :-1], p[:-1, 1:] - p[:-1, :-1])
    normals[~(is_static[1:, :-1] & is_static[:-1, 1:] & is_static[:-1, :-1])] = 0
    return (normals / np.linalg.norm(normals, axis=-1, keepdims=True).clip(min=1e-30)).reshape(-1, 3)


def _stride(view: View) -> int:
    return int(np.ceil(np.sqrt(view.z.size / VIEW_VERTICES)))


def _dilate(mask: Bool[np.ndarray, "H W"], pixels: int) -> Bool[np.ndarray, "H W"]:
    return cv2.dilate(mask.astype(np.uint8), np.ones((2 * pixels + 1, 2 * pixels + 1), np.uint8)) > 0


def _fuse_views(views: list[View], stride: int) -> Mesh:
    """Fuses depth maps into one mesh, in which each frame adds only the surfaces that no earlier one has seen.

    The added surfaces are rescaled in depth near their borders, so that they meet the existing ones.
    """
    meshes = []
    placed = []
    for view in views:
        pixels = np.flatnonzero(view.z)
        p_world = view.to_world(view.rays.reshape(-1, 3)[pixels] * view.z.reshape(-1, 1)[pixels])
        ratio = np.zeros_like(view.z)
        for earlier in placed:
            depth_ratio = _depth_ratio(p_world, earlier)
            is_seen = depth_ratio > 1 / OCCLUSION_RATIO
            ratio.flat[pixels[is_seen]] = depth_ratio[is_seen]
            pixels = pixels[~is_seen]
            p_world = p_world[~is_seen]

        placed.append(replace(view, z=view.z * _smooth_depth_correction(ratio)))
        is_new = _dilate((view.z > 0) & (ratio == 0), 2 * stride)  # the parts overlap, to leave no seam
        meshes.append(triangulate(placed[-1], is_new, stride))
    return join(meshes)


def _smooth_depth_correction(ratio: Float32[np.ndarray, "H W"]) -> Float32[np.ndarray, "H W"]:
    """Turns the depth ratios measured where two frames overlap into a smooth scale factor for the whole depth map.

    The factor fades to 1 away from the overlap. Ratios of 0, or too large for one surface, are ignored.
    """
    weight = ((ratio > 0) & (ratio < OCCLUSION_RATIO)).astype(np.float32)

    def blur(image: np.ndarray) -> np.ndarray:
        near, wide = ((size, size) for size in (SEAM_PIXELS, 5 * SEAM_PIXELS))
        return cv2.blur(cv2.blur(image, near), near) + 0.05 * cv2.blur(cv2.blur(image, wide), wide)

    return 1 + blur(weight * (ratio - 1)) / (blur(weight) + 1e-3)


def _depth_ratio(p_world: Float32[np.ndarray, "N 3"], view: View) -> Float32[np.ndarray, " N"]:
    """Projects world points into a frame, and returns its depth map's value divided by each point's own depth.

    The ratio is 0 for points that land outside the image or on a pixel without depth.
    """
    height, width = view.z.shape
    p_cam = (p_world - view.world_from_cam[:3, 3]) @ view.world_from_cam[:3, :3]
    z = p_cam[:, 2].clip(min=1e-6 * view.median_depth)
    u, v = (p_cam[:, :2] / z[:, None] * view.intrinsics[:2] + view.intrinsics[2:]).T
    is_inside = (p_cam[:, 2] > 0) & (u >= 0) & (u < width) & (v >= 0) & (v < height)
    seen = view.z[v.clip(0, height - 1).astype(int), u.clip(0, width - 1).astype(int)]
    return np.where(is_inside, seen / z, np.float32(0))
