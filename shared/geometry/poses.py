"""Rotations, poses and points in float64, for converting the conventions of other people's files."""

import numpy as np
from jaxtyping import Float32, Float64, Real

from ..errors import InputError

BLENDER_FROM_OPENCV = np.diag([1.0, -1.0, -1.0, 1.0])
"""Converts camera axes from OpenCV's to those of OpenGL and Blender, which look along -z with y up."""
MAX_LENGTH = 1e12
"""The largest plausible coordinate or depth in any unit. The radius of the Earth is 6.4e9 millimeters."""
_POSES_AT_ONCE = 10_000


def rotation(quaternion_wxyz: Float64[np.ndarray, "*batch 4"]) -> Float64[np.ndarray, "*batch 3 3"]:
    """Normalizes quaternions (w, x, y, z), and converts them to rotation matrices.

    The caller must reject quaternions that are far from unit length.
    """
    w, x, y, z = np.moveaxis(quaternion_wxyz / np.linalg.norm(quaternion_wxyz, axis=-1, keepdims=True), -1, 0)
    rows = (
        (1 - 2 * (y * y + z * z), 2 * (x * y - w * z), 2 * (x * z + w * y)),
        (2 * (x * y + w * z), 1 - 2 * (x * x + z * z), 2 * (y * z - w * x)),
        (2 * (x * z - w * y), 2 * (y * z + w * x), 1 - 2 * (x * x + y * y)),
    )
    return np.stack([np.stack(row, axis=-1) for row in rows], axis=-2)


def pose(
    rotation: Float64[np.ndarray, "*batch 3 3"], translation: Float64[np.ndarray, "*batch 3"]
) -> Float64[np.ndarray, "*batch 4 4"]:
    """Assembles 4x4 rigid transforms from rotation matrices and translations."""
    matrices = np.zeros((*rotation.shape[:-2], 4, 4))
    matrices[..., :3, :3] = rotation
    matrices[..., :3, 3] = translation
    matrices[..., 3, 3] = 1
    return matrices


def from_quaternions(
    uri: str, quaternion_wxyz: Float64[np.ndarray, "*batch 4"], translation: Float64[np.ndarray, "*batch 3"]
) -> Float64[np.ndarray, "*batch 4 4"]:
    """Builds poses from quaternions and positions. Raises InputError if a quaternion is far from unit length."""
    if (np.abs(np.linalg.norm(quaternion_wxyz, axis=-1) - 1) > 0.01).any():
        raise InputError(f"{uri}: a quaternion is not of unit length")
    check_positions(uri, translation)
    return pose(rotation(quaternion_wxyz), translation)


def inverse(target_from_source: Float64[np.ndarray, "*batch 4 4"]) -> Float64[np.ndarray, "*batch 4 4"]:
    """Inverts rigid transforms."""
    transposed = np.swapaxes(target_from_source[..., :3, :3], -1, -2)
    return pose(transposed, -(transposed @ target_from_source[..., :3, 3:])[..., 0])


def relative_to_first(world_from_cam: Float64[np.ndarray, "T 4 4"]) -> Float64[np.ndarray, "T 4 4"]:
    """Expresses the poses relative to the first camera, whose pose becomes exactly the identity."""
    first_from_cam = inverse(world_from_cam[0]) @ world_from_cam
    first_from_cam[0] = np.eye(4)
    first_from_cam[:, 3] = (0, 0, 0, 1)
    return first_from_cam


def validate(uri: str, poses: np.ndarray) -> Float64[np.ndarray, "*batch 4 4"]:
    """Validates 3x4 or 4x4 poses from the file `uri`, and returns them as 4x4 with exactly orthogonal rotations.

    Raises InputError if R Rᵀ differs from the identity by more than 1e-3, if R is a reflection, if a last row is not
    (0, 0, 0, 1), or if a position is absurd.
    """
    poses = np.asarray(poses)
    matrices = poses.reshape(-1, *poses.shape[-2:])
    blocks = np.array_split(matrices, len(matrices) // _POSES_AT_ONCE + 1)
    rigid = np.concatenate([_make_rigid(uri, block.astype(np.float64)) for block in blocks])
    check_positions(uri, rigid[:, :3, 3])
    return rigid.reshape(*poses.shape[:-2], 4, 4)


def check_positions(uri: str, positions: Float64[np.ndarray, "*batch 3"]) -> None:
    """Raises InputError if a camera is so far from the origin that later computations would overflow."""
    distances = np.abs(positions).reshape(-1, 3).max(axis=1)
    too_far = np.flatnonzero(distances > MAX_LENGTH)
    if len(too_far):
        index = too_far[0]
        raise InputError(
            f"{uri}: pose {index + 1} of {len(distances)} (index {index}) has a position {distances[index]:.3g} units "
            f"from the origin, expected {MAX_LENGTH:g} at most. Correct the pose, or estimate the cameras again."
        )


def _make_rigid(uri: str, poses: np.ndarray) -> Float64[np.ndarray, "N 4 4"]:
    """Returns the nearest rigid transforms. Raises InputError unless the matrices are nearly rigid already."""
    if not np.isfinite(poses).all():
        raise InputError(f"{uri}: a pose is not finite")
    rotations = poses[..., :3, :3].clip(-MAX_LENGTH, MAX_LENGTH)  # an overflow could give NaN, which passes the test
    error = np.abs(rotations @ np.swapaxes(rotations, -1, -2) - np.eye(3)).max(initial=0)
    if error > 1e-3 or (np.linalg.det(rotations) < 0).any():
        raise InputError(
            f"{uri}: a pose is not a rotation: R Rᵀ is {error:.2g} from the identity, or R is a reflection"
        )
    if np.abs(poses[..., 3:, :] - (0, 0, 0, 1)).max(initial=0) > 1e-6:
        raise InputError(f"{uri}: the last row of a pose is not (0, 0, 0, 1)")

    u, _, vt = np.linalg.svd(rotations)
    return pose(u @ vt, poses[..., :3, 3])


def unproject(z: Float32[np.ndarray, "H W"], intrinsics: Float64[np.ndarray, " 4"]) -> Float64[np.ndarray, "H W 3"]:
    """Unprojects a depth map into points in camera coordinates."""
    fx, fy, cx, cy = intrinsics
    u, v = np.meshgrid(np.arange(z.shape[1]) + 0.5, np.arange(z.shape[0]) + 0.5)
    return np.stack(((u - cx) / fx, (v - cy) / fy, np.ones(z.shape)), axis=-1) * z[..., None]


def transform(
    target_from_source: Float64[np.ndarray, "4 4"], p_source: Float64[np.ndarray, "*batch 3"]
) -> Float64[np.ndarray, "*batch 3"]:
    return p_source @ target_from_source[:3, :3].T + target_from_source[:3, 3]


def interpolate(
    known: Real[np.ndarray, " N"], world_from_cam: Float64[np.ndarray, "N 4 4"], wanted: Real[np.ndarray, " T"]
) -> Float64[np.ndarray, "T 4 4"]:
    """Interpolates poses from the times `known` to the times `wanted`: positions linearly, and rotations by slerp."""
    from scipy.spatial.transform import Rotation, Slerp

    interpolated = np.repeat(world_from_cam[:1], len(wanted), axis=0)
    if len(known) > 1:
        interpolated[:, :3, :3] = Slerp(known, Rotation.from_matrix(world_from_cam[:, :3, :3]))(wanted).as_matrix()
        interpolated[:, :3, 3] = np.stack(
            [np.interp(wanted, known, axis) for axis in world_from_cam[:, :3, 3].T], axis=1
        )
    return interpolated
