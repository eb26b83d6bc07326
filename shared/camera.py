"""The camera model: projection, unprojection and their Jacobians, for any batch shape. Conventions: see `shared`.

Intrinsics broadcast like the points, so each frame may have its own. Functions of an `Array` take numpy or torch, and
return the same kind. torch is imported only by the functions that need it, because most exports use only numpy.
"""

from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

import numpy as np
from jaxtyping import Float, Float64

if TYPE_CHECKING:
    from torch import Tensor
else:
    Tensor = Any


CENTER = 0.5
"""The u and v of the first pixel's center. Subtract it to get array indices or OpenCV's pixel coordinates."""


def pixel_centers(height: int, width: int, like: Tensor | None = None) -> Float[Tensor, "H W 2"]:
    """Returns the coordinates (u, v) of every pixel's center. The top left pixel is at (0.5, 0.5).

    The grid has the dtype and device of `like`. By default, it is float64 on the CPU.
    """
    import torch

    dtype = like.dtype if like is not None else torch.float64
    device = like.device if like is not None else None
    v, u = torch.meshgrid(
        torch.arange(height, dtype=dtype, device=device) + 0.5,
        torch.arange(width, dtype=dtype, device=device) + 0.5,
        indexing="ij",
    )
    return torch.stack((u, v), dim=-1)


def margin[Array: (np.ndarray, Tensor)](
    u: Float[Array, "*batch"], v: Float[Array, "*batch"], size: Sequence[int]
) -> Float[Array, "*batch"]:
    """Returns how far pixel coordinates lie inside an image of this height and width. It is negative outside."""
    minimum = library(u).minimum
    return minimum(minimum(u, size[1] - u), minimum(v, size[0] - v))


def squared_length[Array: (np.ndarray, Tensor)](vectors: Float[Array, "*batch 2"]) -> Float[Array, " *batch"]:
    """Returns the squared lengths of 2-D vectors. A sum over so short an axis would take four times as long."""
    squares = vectors * vectors
    return squares[..., 0] + squares[..., 1]


def length[Array: (np.ndarray, Tensor)](vectors: Float[Array, "*batch 2"]) -> Float[Array, " *batch"]:
    return library(vectors).sqrt(squared_length(vectors))


def project[Array: (np.ndarray, Tensor)](
    p_cam: Float[Array, "*#batch 3"], intrinsics: Float[Array, "*#batch 4"], near: float | None = None
) -> Float[Array, "*batch 2"]:
    """Projects camera-frame points to pixel coordinates, with pinhole intrinsics (fx, fy, cx, cy).

    Points with z below `near` are projected as if they were at `near`. Without `near`, the caller must mask the points
    behind the camera.
    """
    z = p_cam[..., 2:] if near is None else p_cam[..., 2:].clip(min=near)
    return p_cam[..., :2] * intrinsics[..., :2] / z + intrinsics[..., 2:]


def projected_motion[Array: (np.ndarray, Tensor)](
    p_cam: Float[Array, "*#batch 3"],
    motion: Float[Array, "*#batch 3"],
    intrinsics: Float[Array, "*#batch 4"],
    near: float,
) -> Float[Array, "*batch 2"]:
    """Converts a small 3-D motion of camera-frame points to their motion in pixels, to first order.

    This is the Jacobian of `project` times `motion`, computed without building the Jacobian. The depth of the points is
    clamped to at least `near`.
    """
    z = p_cam[..., 2:].clip(min=near)
    return (motion[..., :2] - p_cam[..., :2] * (motion[..., 2:] / z)) * intrinsics[..., :2] / z


def rays[Array: (np.ndarray, Tensor)](
    uv: Float[Array, "*#batch 2"], intrinsics: Float[Array, "*#batch 4"]
) -> Float[Array, "*batch 3"]:
    """Returns the camera-frame ray through each pixel coordinate, scaled to z = 1."""
    xy = (uv - intrinsics[..., 2:]) / intrinsics[..., :2]
    return library(xy).concatenate((xy, library(xy).ones_like(xy[..., :1])), -1)


def unproject[Array: (np.ndarray, Tensor)](
    uv: Float[Array, "*#batch 2"], z: Float[Array, "*#batch"], intrinsics: Float[Array, "*#batch 4"]
) -> Float[Array, "*batch 3"]:
    """Lifts pixels to camera-frame points. The depth `z` is measured along the optical axis, not along the ray."""
    return rays(uv, intrinsics) * z[..., None]


def resized(
    intrinsics: Float[np.ndarray, "*batch 4"], size: tuple[int, ...], new_size: tuple[int, ...]
) -> Float[np.ndarray, "*batch 4"]:
    """Scales intrinsics for frames that were resized from `size` to `new_size`, both (height, width)."""
    return intrinsics * np.tile((new_size[1] / size[1], new_size[0] / size[0]), 2)


def plane_homographies(
    target_from_source: Float[np.ndarray, "*#batch 4 4"],
    source: Float[np.ndarray, "*#batch 4"],
    target: Float[np.ndarray, "*#batch 4"],
) -> Float[np.ndarray, "*batch 2 3 3"]:
    """Computes the homographies of a plane sweep between two cameras, as two stacked matrices A and B.

    For the fronto-parallel plane at inverse depth d, the homography A + d B maps source pixels to target pixels.
    `source` and `target` are the intrinsics of the two cameras.
    """
    motions = np.stack((target_from_source[..., :3, :3], target_from_source[..., :3, 3:] * (0, 0, 1)), -3)
    return (
        intrinsics_matrix(target)[..., None, :, :] @ motions @ np.linalg.inv(intrinsics_matrix(source))[..., None, :, :]
    )


def intrinsics_matrix(intrinsics: Float[np.ndarray, "*batch 4"]) -> Float[np.ndarray, "*batch 3 3"]:
    """Converts (fx, fy, cx, cy) to the matrix K."""
    matrix = np.tile(np.eye(3), (*intrinsics.shape[:-1], 1, 1))
    matrix[..., (0, 1, 0, 1), (0, 1, 2, 2)] = intrinsics
    return matrix


def transform[Array: (np.ndarray, Tensor)](
    target_from_source: Float[Array, "*#batch 4 4"], p_source: Float[Array, "*#batch 3"]
) -> Float[Array, "*batch 3"]:
    """Applies rigid 4x4 transforms to 3-D points."""
    rotation = target_from_source[..., :3, :3]
    translation = target_from_source[..., :3, 3]
    if rotation.ndim == 2:  # one product for all points is many times faster
        return p_source @ rotation.T + translation
    return _multiply(rotation, p_source[..., None])[..., 0] + translation


def invert[Array: (np.ndarray, Tensor)](target_from_source: Float[Array, "*batch 4 4"]) -> Float[Array, "*batch 4 4"]:
    """Inverts rigid 4x4 transforms."""
    rotation = target_from_source[..., :3, :3].swapaxes(-1, -2)
    join = library(target_from_source).concatenate
    top = join((rotation, _multiply(-rotation, target_from_source[..., :3, 3:])), -1)
    return join((top, target_from_source[..., 3:, :]), -2)


def _multiply(matrix: Any, column: Any) -> Any:
    """Returns `matrix @ column`. If the matrix is being trained, its gradient needs no compiler; see `products`."""
    if isinstance(matrix, np.ndarray) or not matrix.requires_grad:
        return matrix @ column
    from . import products

    return products.multiply(matrix, column)


def library(array: np.ndarray | Tensor) -> Any:
    """Returns the module of an array: numpy or torch."""
    return np if isinstance(array, np.ndarray) else import_module("torch")


def pointmap(
    z: Float[Tensor, "T H W"], world_from_cam: Float[Tensor, "T 4 4"], intrinsics: Float[Tensor, "T 4"]
) -> Float[Tensor, "T H W 3"]:
    """Unprojects depth maps to the world position of every pixel: z R K⁻¹ (u, v, 1) + t."""
    uv = pixel_centers(z.shape[1], z.shape[2], like=z)
    fx, fy, cx, cy = intrinsics[..., None].unbind(1)
    x, y = (uv[0, :, 0] - cx) / fx, (uv[:, 0, 1] - cy) / fy

    # A rotated ray is the sum of a term of its column and a term of its row, which saves a product per pixel.
    rotation = world_from_cam[:, :3, :3, None]
    translation = world_from_cam[:, :3, 3, None, None]
    column = rotation[:, :, 0] * x[:, None]
    row = rotation[:, :, 1] * y[:, None] + rotation[:, :, 2]
    axes = [(column[:, i, None] + row[:, i, :, None]) * z + translation[:, i] for i in range(3)]
    return library(z).stack(axes, -1)


def rigid_flow(
    z: Float[Tensor, "P H W"],
    next_from_this: Float[Tensor, "P 4 4"],
    intrinsics: Float[Tensor, "P 4"],
    next_intrinsics: Float[Tensor, "P 4"],
) -> tuple[Float[Tensor, "P H W 2"], Float[Tensor, "P H W"]]:
    """Computes the optical flow that the camera's motion alone would cause in a static scene.

    Returns the flow in pixels, and each point's depth in the next camera, which is <= 0 for points behind that camera.
    """
    uv = pixel_centers(z.shape[1], z.shape[2], like=z)
    p_next = transform(next_from_this[:, None, None], unproject(uv, z, intrinsics[:, None, None]))
    return project(p_next, next_intrinsics[:, None, None]) - uv, p_next[..., 2]


def world_from_cam(cam_from_world: Float64[np.ndarray, "T 4 4"]) -> Float64[np.ndarray, "T 4 4"]:
    """Converts world-to-camera matrices to camera-to-world poses relative to the first camera.

    The rotations are made orthonormal, and the first pose is exactly the identity.
    """
    u, _, vt = np.linalg.svd(cam_from_world[:, :3, :3])
    poses = np.tile(np.eye(4), (len(cam_from_world), 1, 1))
    poses[:, :3, :3] = u @ vt
    poses[:, :3, 3] = cam_from_world[:, :3, 3]

    relative_poses = poses[0] @ np.linalg.inv(poses)
    relative_poses[:, 3] = (0, 0, 0, 1)
    relative_poses[0] = np.eye(4)
    return relative_poses
