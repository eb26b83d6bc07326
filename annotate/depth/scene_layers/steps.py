"""Measures a moving object's change of distance between adjacent frames, by fitting a rigid motion to its flow.

Its image grows as it approaches. Flow shows that far more precisely than a network's depth does.
"""

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, Int32

from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry.flow import Coordinates, nearest_values, track_points
from ....shared.geometry.solver import cauchy_weight
from .trust import sample_pixels

MARGIN = 0.2
"""The share of a mask's radius along its boundary in which flow mixes the body with the background."""
INDEPENDENT_POINTS = 16
"""The effective sample size of a moving object's flow. It is small because neighbors share their errors."""
MIN_NOISE_PX = 0.02
RIGID_SHARE = 0.95
"""The quantile of the residuals that is taken as the noise.

It is high, so that a partly rigid body gets a large noise.
"""
ROTATION_SIGMA = 0.05
"""The standard deviation of a body's rotation in one step, in radians.

It decides where a rotation and a translation look alike.
"""
RELIEF_BIAS = 7.0
"""The relative error of a step per unit of spread in the body's ln z, if the frame's border cuts the body.

Parts of it then enter and leave the view, so its median does not follow its points.
"""


def measure_distance_change(
    clip: AnnotatedClip, ids: Int32[np.ndarray, "T H W"], t: int, object_id: int, shape: Float32[np.ndarray, "H W"]
) -> tuple[float, float]:
    """Measures how an object's log distance changes from frame t to t + 1, by fitting a rigid motion to its flow.

    `shape` is the object's log depth relative to its distance. Returns the change and its standard deviation, or NaN
    for both if flow tracks too few of the object's points.
    """
    assert clip.flow is not None
    assert clip.cameras is not None
    mask = ids[t] == object_id
    start = _sample_interior(mask)
    is_cut = np.count_nonzero(mask[2:-2, 2:-2]) < np.count_nonzero(mask)

    end, trust = track_points(clip.flow, t, 1, start)
    is_followed = (trust > 0.5) & (nearest_values(ids[t + 1], end) == object_id)
    if is_followed.sum() < INDEPENDENT_POINTS:
        return np.nan, np.nan

    before, after = (
        camera.rays(np.stack(at, -1)[is_followed].astype(float), intrinsics)
        for at, intrinsics in zip((start, end), clip.cameras.intrinsics[t:])
    )
    log_z = nearest_values(shape, start)[is_followed]
    moved, sigma = _fit_rigid_motion(
        before * np.exp(log_z)[:, None], after[:, :2], float(clip.cameras.intrinsics[t, 0])
    )
    step = float(np.median(np.log(moved[:, 2]) - log_z))
    return step, float(np.hypot(sigma, is_cut * RELIEF_BIAS * step * log_z.std()))


def _sample_interior(mask: Bool[np.ndarray, "H W"]) -> Coordinates:
    """Samples pixel coordinates within a mask, away from its boundary."""
    left, top, width, height = cv2.boundingRect(mask.view(np.uint8))
    padded = np.pad(mask[top : top + height, left : left + width], 1)
    inside = cv2.distanceTransform(padded.view(np.uint8), cv2.DIST_L2, 3)
    u, v = sample_pixels(inside > MARGIN * inside.max())
    return u + (left - 1), v + (top - 1)


def _fit_rigid_motion(
    points: Float64[np.ndarray, "N 3"], target: Float64[np.ndarray, "N 2"], focal_px: float
) -> tuple[Float64[np.ndarray, "N 3"], float]:
    """Fits a rigid motion by robust Gauss-Newton, so that 3-D points project to the normalized coordinates `target`.

    Returns the moved points, and the standard deviation of their change in log depth.
    """
    prior = np.diag([ROTATION_SIGMA**-2] * 3 + [1e-6] * 3)
    total_update = np.zeros(6)
    hessian = prior
    for iteration in range(4):
        centered = points - points.mean(0)
        projected = points[:, :2] / points[:, 2:]
        residual = target - projected
        squared = np.sum(residual**2, 1)
        noise = np.sqrt(np.quantile(squared, RIGID_SHARE)) + MIN_NOISE_PX / focal_px
        weight = cauchy_weight(squared, noise if iteration else np.inf)

        jacobian = _differentiate_projection(centered, projected, points[:, 2])
        weighted = (jacobian * (INDEPENDENT_POINTS / noise**2 * weight / weight.sum())[:, None, None]).reshape(-1, 6).T
        hessian = weighted @ jacobian.reshape(-1, 6) + prior
        update = np.linalg.solve(hessian, weighted @ residual.ravel() - prior @ total_update)

        points = points + np.cross(update[:3], centered) + update[3:]
        total_update = total_update + update
        points[:, 2] = points[:, 2].clip(min=1e-3)
    return points, float(np.sqrt(np.linalg.inv(hessian)[5, 5]) / points[:, 2].mean())


def _differentiate_projection(
    centered: Float64[np.ndarray, "N 3"], projected: Float64[np.ndarray, "N 2"], z: Float64[np.ndarray, " N"]
) -> Float64[np.ndarray, "N 2 6"]:
    """Returns the Jacobian of the projected points by a rotation about their center, and by a translation.

    Its first half is the cross product of `centered` with the second, written out to skip the zeros.
    """
    right, down, ahead = centered.T
    across, (u_by_z, v_by_z), zero = 1 / z, -projected.T / z, np.zeros_like(z)
    of_u = (down * u_by_z, ahead * across - right * u_by_z, -down * across, across, zero, u_by_z)
    of_v = (down * v_by_z - ahead * across, -right * v_by_z, right * across, zero, across, v_by_z)
    return np.stack((*of_u, *of_v), -1).reshape(-1, 2, 6)
