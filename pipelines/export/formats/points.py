"""A sparse point cloud of the static scene with the observations of each point, from which splatting can start."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Float32, Float64, Int64, UInt8

from ....annotate.joining.seams import sample_nearest, static_with_depth
from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry.resize import Resize
from ..shots.lens import distort_pixels, undistort_pixels

POINTS_PER_FRAME = 8000
MAX_ERROR_PX = 1.0
"""A track ends where optical flow and the projection of its point are further apart, in pixels of the stored frames."""


@dataclass(frozen=True, kw_only=True, eq=False)
class SparsePointCloud:
    """A sparse point cloud as in COLMAP: N colored 3-D points and their M 2-D observations.

    The observations are sorted by frame, and given in pixels of the exported images.
    """

    p_world: Float64[np.ndarray, "N 3"]
    color: UInt8[np.ndarray, "N 3"]
    point: Int64[np.ndarray, " M"]
    frame: Int64[np.ndarray, " M"]
    uv: Float64[np.ndarray, "M 2"]
    error_px: Float64[np.ndarray, " M"]


def build_sparse_cloud(clip: AnnotatedClip, view: Resize, k1: float = 0.0) -> SparsePointCloud:
    """Builds a sparse point cloud of a clip's static scene, with the 2-D observations of each point.

    Points are unprojected from depth on a grid, and followed by optical flow while their reprojection error is small.
    In a clip without flow, the observations are the projections. `k1` is the radial distortion of the clip's frames.
    """
    assert clip.cameras is not None
    num_frames, height, width = clip.shape
    cell = max(1, round((height * width / POINTS_PER_FRAME) ** 0.5))
    grid = np.mgrid[cell // 2 : height : cell, cell // 2 : width : cell][::-1].reshape(2, -1).T + camera.CENTER
    z = np.zeros(clip.shape, np.float32) if clip.depth is None else clip.depth.z

    p_world = np.zeros((0, 3))
    color = np.zeros((0, 3), np.uint8)
    observations = []
    alive = np.zeros(0, np.int64)
    uv = np.zeros((0, 2))
    for t, pose, intrinsics in zip(range(num_frames), clip.cameras.world_from_cam, clip.cameras.intrinsics):
        usable = static_with_depth(clip, t)

        # Follow the existing points, and end the tracks that drift from their projections.
        p_cam = camera.transform(camera.invert(pose), p_world[alive])
        projected = distort_pixels(camera.project(p_cam, intrinsics, near=1e-9), intrinsics, k1)
        uv = uv + _sample(clip.flow.forward[t - 1], uv) if t and clip.flow else projected
        is_consistent = np.linalg.norm(uv - projected, axis=1) < MAX_ERROR_PX
        seen = is_consistent & sample_nearest(usable, uv) & _is_inside(uv, view)
        alive = alive[seen]
        uv = uv[seen]
        projected = projected[seen]

        # Start a point in every grid cell that has none.
        occupied = np.zeros((height // cell + 1, width // cell + 1), bool)
        occupied[tuple((uv // cell).astype(int).T[::-1])] = True
        new_uv = grid[~sample_nearest(occupied, grid / cell) & sample_nearest(usable, grid) & _is_inside(grid, view)]
        alive = np.concatenate((alive, len(p_world) + np.arange(len(new_uv))))
        uv = np.concatenate((uv, new_uv))
        projected = np.concatenate((projected, new_uv))
        new_p_cam = camera.unproject(undistort_pixels(new_uv, intrinsics, k1), sample_nearest(z[t], new_uv), intrinsics)
        p_world = np.concatenate((p_world, camera.transform(pose, new_p_cam)))
        color = np.concatenate((color, sample_nearest(clip.rgb[t], new_uv)))

        error_px = np.linalg.norm(view.pixels(uv) - view.pixels(projected), axis=1)
        observations.append((alive, np.full(len(alive), t), view.pixels(uv), error_px))

    # Drop the points with only one observation.
    point, frame, uv, error_px = (np.concatenate(column) for column in zip(*observations))
    kept = np.bincount(point, minlength=len(p_world)) > 1
    is_kept_observation = kept[point]
    new_number = np.cumsum(kept) - 1
    return SparsePointCloud(
        p_world=p_world[kept],
        color=color[kept],
        point=new_number[point[is_kept_observation]],
        frame=frame[is_kept_observation],
        uv=uv[is_kept_observation],
        error_px=error_px[is_kept_observation],
    )


def _sample(flow: Float32[np.ndarray, "H W 2"], uv: Float64[np.ndarray, "N 2"]) -> Float32[np.ndarray, "N 2"]:
    import torch  # imported late: formats without a point cloud need no torch

    from ....shared.geometry import warp

    return warp.sample(torch.tensor(flow), torch.from_numpy(uv)).numpy()


def _is_inside(uv: Float64[np.ndarray, "N 2"], view: Resize) -> np.ndarray:
    """Returns which pixels lie inside both the stored and the exported frames. Either may show more than the other."""
    exported_uv = view.pixels(uv)
    return np.all((uv >= 0) & (uv < view.source[::-1]) & (exported_uv >= 0) & (exported_uv < view.size[::-1]), axis=1)
