"""Turns the depth map of one frame into colored triangles that do not bridge depth edges."""

from dataclasses import dataclass, field

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8

from ...shared.clip import AnnotatedClip

MAX_DEPTH_IN_MEDIANS = 12.0
"""Points beyond this many median depths are drawn at that depth, so that 16 bits resolve the near ones."""
EDGE_THRESHOLD = 0.05
"""Neighboring pixels are on two surfaces if their inverse depths differ by this share of the larger one, or of the
clip's median if that is larger. The median keeps distant ground whole, where depth grows quickly from row to row."""
EDGE_FOCAL_PX = 300.0
"""The focal length, in vertices, below which the edge threshold grows, because slopes then make larger steps."""
MIN_PIXELS = 9
"""The size of the smallest connected region that is drawn, in pixels. Smaller ones are noise."""
COARSE_STRIDE = 3
"""The spacing of the vertices that the coarse triangles connect."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Mesh:
    """A triangle mesh with colored vertices in world coordinates."""

    p_world: Float32[np.ndarray, "N 3"] = field(default_factory=lambda: np.zeros((0, 3), np.float32))
    color: UInt8[np.ndarray, "N 3"] = field(default_factory=lambda: np.zeros((0, 3), np.uint8))
    triangles: Int32[np.ndarray, "M 3"] = field(default_factory=lambda: np.zeros((0, 3), np.int32))
    coarse: Int32[np.ndarray, "K 3"] = field(default_factory=lambda: np.zeros((0, 3), np.int32))
    """Fewer and larger triangles of the same vertices, for machines that draw slowly."""


def join(meshes: list[Mesh]) -> Mesh:
    """Concatenates meshes into one, and shifts their triangles' vertex indices accordingly."""
    meshes = [Mesh(), *meshes]
    offsets = np.cumsum([0, *(len(mesh.p_world) for mesh in meshes)]).tolist()
    return Mesh(
        p_world=np.concatenate([mesh.p_world for mesh in meshes]),
        color=np.concatenate([mesh.color for mesh in meshes]),
        triangles=np.concatenate([mesh.triangles + offset for mesh, offset in zip(meshes, offsets)]),
        coarse=np.concatenate([mesh.coarse + offset for mesh, offset in zip(meshes, offsets)]),
    )


@dataclass(frozen=True, kw_only=True, eq=False)
class View:
    """One frame's image, depth, masks and camera, from which the 3-D viewer's meshes are built."""

    rgb: UInt8[np.ndarray, "H W 3"]
    rays: Float32[np.ndarray, "H W 3"]
    """The camera-frame points at depth 1."""
    z: Float32[np.ndarray, "H W"]
    """Depth; 0 where there is none, as in the sky."""
    sky: Bool[np.ndarray, "H W"]
    moves: Bool[np.ndarray, "H W"]
    """True where a pixel is dynamic, or belongs to an instance that moves in any frame."""
    world_from_cam: Float32[np.ndarray, "4 4"]
    intrinsics: Float32[np.ndarray, "4"]
    median_depth: float
    """The median depth of the whole clip."""

    @classmethod
    def from_clip(cls, clip: AnnotatedClip, t: int, median_depth: float, dynamic_ids: list[int]) -> "View":
        """Extracts the colors, depth, rays, masks and camera of frame `t`, for meshing.

        The clip must have cameras, and depth or points. `dynamic_ids` are the instances that move in any frame.
        """
        assert clip.cameras is not None
        _, height, width = clip.shape
        fx, fy, cx, cy = intrinsics = clip.cameras.intrinsics[t].astype(np.float32)
        rays = np.ones((height, width, 3), np.float32)
        rays[..., 0] = (np.arange(width) + 0.5 - cx) / fx
        rays[..., 1] = (np.arange(height)[:, None] + 0.5 - cy) / fy

        if clip.points is not None:
            z = clip.points.p_cam[t, ..., 2]
            valid = clip.points.valid[t] & (z > 0)
            rays[valid] = clip.points.p_cam[t][valid] / z[valid][:, None]
        else:
            assert clip.depth is not None
            z = clip.depth.z[t]
            valid = clip.depth.valid[t]

        sky = moves = np.zeros_like(valid)
        if (motion := clip.motion) is not None:
            moves = motion.dynamic[t]
            if motion.instances is not None:
                moves = moves | np.isin(motion.instances[t], dynamic_ids)
            if motion.sky is not None:
                sky = motion.sky[t] & ~moves

        return cls(
            rgb=clip.rgb[t],
            rays=rays,
            z=np.where(valid & ~sky, np.minimum(z, np.float32(MAX_DEPTH_IN_MEDIANS * median_depth)), np.float32(0)),
            sky=sky,
            moves=moves,
            world_from_cam=clip.cameras.world_from_cam[t].astype(np.float32),
            intrinsics=intrinsics,
            median_depth=median_depth,
        )

    def to_world(self, p_cam: Float32[np.ndarray, "*batch 3"]) -> Float32[np.ndarray, "*batch 3"]:
        """Transforms camera-frame points into the world."""
        return p_cam @ self.world_from_cam[:3, :3].T + self.world_from_cam[:3, 3]


def triangulate(view: View, shown: Bool[np.ndarray, "H W"], stride: int = 1) -> Mesh:
    """Turns the `shown` pixels of a depth map into a colored mesh whose triangles do not bridge depth edges.

    Every `stride`-th pixel with a valid depth becomes a vertex, except in tiny isolated regions.
    """
    shown = shown & (view.z > 0)
    if not shown.any():
        return Mesh()

    left, top, width, height = cv2.boundingRect(shown.astype(np.uint8))
    grid = np.s_[top : top + height : stride, left : left + width : stride]
    shown = _without_islands(shown[grid])
    rays = view.rays[grid]
    rgb = view.rgb[grid]

    disparity = np.divide(view.median_depth, view.z[grid], out=np.zeros(shown.shape, np.float32), where=shown)
    threshold = EDGE_THRESHOLD * max(1.0, stride * EDGE_FOCAL_PX / float(view.intrinsics[0])) ** 0.5
    disparity = _sharpen_edges(disparity, shown, threshold)

    index = np.where(shown, np.cumsum(shown, dtype=np.int32).reshape(shown.shape) - 1, np.int32(-1))
    sparse = np.s_[::COARSE_STRIDE, ::COARSE_STRIDE]
    surfaces = Mesh(
        p_world=view.to_world(rays[shown] * (view.median_depth / disparity[shown])[:, None]),
        color=rgb[shown],
        triangles=_triangulate_grid(index, disparity, threshold),
        coarse=_triangulate_grid(index[sparse], disparity[sparse], COARSE_STRIDE * threshold),
    )
    return join([surfaces, _close_cracks(view, rays, rgb, disparity, threshold)])


def _without_islands(shown: Bool[np.ndarray, "H W"]) -> Bool[np.ndarray, "H W"]:
    _, label, stats, _ = cv2.connectedComponentsWithStats(shown.astype(np.uint8), connectivity=4)
    return shown & (stats[:, cv2.CC_STAT_AREA] >= MIN_PIXELS)[label.astype(np.intp)]


def _is_edge(low: np.ndarray, high: np.ndarray, threshold: float) -> np.ndarray:
    """Marks where two disparities differ enough to belong to different surfaces. The clip's median disparity is 1."""
    return high - low > threshold * np.maximum(high, 1)


def _sharpen_edges(
    disparity: Float32[np.ndarray, "H W"], shown: Bool[np.ndarray, "H W"], threshold: float
) -> Float32[np.ndarray, "H W"]:
    """Removes flying pixels by snapping each pixel of a blurred depth edge to the surface with the closer disparity."""

    def extremes(size: int) -> tuple[np.ndarray, np.ndarray]:
        window = np.ones((size, size), np.uint8)
        return cv2.erode(np.where(shown, disparity, np.float32(np.inf)), window), cv2.dilate(disparity, window)

    low, high = extremes(3)
    is_between = _is_edge(low, disparity, threshold / 2) & _is_edge(disparity, high, threshold / 2)
    is_blurred = shown & is_between & _is_edge(low, high, 1.5 * threshold)
    low, high = extremes(7)
    return np.where(is_blurred, np.where(disparity - low < high - disparity, low, high), disparity)


def _corners(grid: np.ndarray) -> list[np.ndarray]:
    """Returns the top left, top right, bottom left and bottom right values of every 2x2 block of pixels."""
    return [grid[:-1, :-1], grid[:-1, 1:], grid[1:, :-1], grid[1:, 1:]]


def _triangulate_grid(
    index: Int32[np.ndarray, "H W"], disparity: Float32[np.ndarray, "H W"], threshold: float
) -> Int32[np.ndarray, "M 3"]:
    """Connects each 2x2 block of pixels into up to two triangles, leaving out those that would cross a depth edge.

    `index` has each pixel's vertex index.
    """
    indices = _corners(index)
    disparities = _corners(disparity)

    def is_one_surface(corners: tuple[int, ...]) -> np.ndarray:
        values = [disparities[corner] for corner in corners]
        low, high = np.minimum.reduce(values), np.maximum.reduce(values)
        return (low > 0) & ~_is_edge(low, high, threshold)

    cells = {corners: is_one_surface(corners) for corners in ((0, 1, 2), (1, 3, 2))}
    is_empty = ~np.logical_or(*cells.values())
    cells |= {corners: is_one_surface(corners) & is_empty for corners in ((0, 1, 3), (0, 3, 2))}  # the other diagonal
    return np.concatenate(
        [np.stack([indices[corner][mask] for corner in corners], axis=1) for corners, mask in cells.items()]
    )


def _close_cracks(
    view: View,
    rays: Float32[np.ndarray, "H W 3"],
    rgb: UInt8[np.ndarray, "H W 3"],
    disparity: Float32[np.ndarray, "H W"],
    threshold: float,
) -> Mesh:
    """Builds quads that fill the mesh's gaps along depth edges, by extending the farther surface across each edge."""
    disparities = _corners(disparity)
    low, high = np.minimum.reduce(disparities), np.maximum.reduce(disparities)
    crossed = (low > 0) & _is_edge(low, high, threshold)

    def gather(grid: np.ndarray) -> np.ndarray:
        return np.stack([corner[crossed] for corner in _corners(grid)])

    count = int(crossed.sum())
    cell = np.arange(count, dtype=np.int32)[:, None]
    color = gather(rgb)[gather(disparity).argmin(0), cell[:, 0]]
    return Mesh(
        p_world=view.to_world((gather(rays) * (view.median_depth / low[crossed])[:, None]).reshape(-1, 3)),
        color=np.tile(color, (4, 1)),
        triangles=np.concatenate([cell + count * np.array(half, np.int32) for half in ((0, 1, 2), (1, 3, 2))]),
    )
