"""Applies and removes lens distortion, in OpenCV's two models and in nerfstudio's.

Points are in normalized coordinates: x / z and y / z in the camera frame. `distort` takes NumPy or torch, and is
differentiable in the points and the coefficients, so a solver can estimate them.
"""

import importlib
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
from jaxtyping import Float64

Model = Literal["radial_tangential", "fisheye", "nerfstudio"]

COEFFICIENTS: dict[Model, tuple[str, ...]] = {
    "radial_tangential": ("k1", "k2", "p1", "p2", "k3", "k4", "k5", "k6"),
    "fisheye": ("k1", "k2", "k3", "k4"),
    "nerfstudio": ("k1", "k2", "k3", "k4", "p1", "p2"),
}
"""The names of each model's coefficients, in its authors' order.

Omitted trailing coefficients are 0. A fisheye lens whose coefficients are all 0 is equidistant.
"""

_NEWTON_STEPS = 20
_DELTA = 1e-6


def distort(xy: Any, model: Model, coefficients: Sequence[Any] | Any) -> Any:
    """Applies lens distortion to normalized pinhole coordinates of the shape (..., 2), in NumPy or torch."""
    library: Any = np if isinstance(xy, np.ndarray) else importlib.import_module("torch")  # shards are read without it
    padded = [*coefficients, *[0.0] * (len(COEFFICIENTS[model]) - len(coefficients))]
    x, y = xy[..., 0], xy[..., 1]
    r2 = x * x + y * y

    if model == "fisheye":
        k1, k2, k3, k4 = padded
        radius = (r2 + 1e-18) ** 0.5
        angle = library.arctan(radius)
        a2 = angle * angle
        return xy * (angle * (1 + a2 * (k1 + a2 * (k2 + a2 * (k3 + a2 * k4)))) / radius)[..., None]

    if model == "nerfstudio":  # nerfstudio's k4 continues the polynomial, where OpenCV's divides
        k1, k2, k3, k4, p1, p2 = padded
        radial = 1 + r2 * (k1 + r2 * (k2 + r2 * (k3 + r2 * k4)))
    else:
        k1, k2, p1, p2, k3, k4, k5, k6 = padded
        radial = (1 + r2 * (k1 + r2 * (k2 + r2 * k3))) / (1 + r2 * (k4 + r2 * (k5 + r2 * k6)))
    moved_x = x * radial + 2 * p1 * x * y + p2 * (r2 + 2 * x * x)
    moved_y = y * radial + p1 * (r2 + 2 * y * y) + 2 * p2 * x * y
    return library.stack((moved_x, moved_y), -1)


def undistort(
    xy: Float64[np.ndarray, "*batch 2"], model: Model, coefficients: Sequence[float]
) -> Float64[np.ndarray, "*batch 2"]:
    """Removes lens distortion from normalized image coordinates, by Newton's method.

    The result is NaN where the method finds no point in front of the camera that maps to `xy`.
    """
    guess = xy.copy()
    with np.errstate(all="ignore"):
        for _ in range(_NEWTON_STEPS):
            distorted = distort(guess, model, coefficients)

            # Estimate the Jacobian's columns by finite differences, and solve for the step by Cramer's rule.
            by_x, by_y = (
                (distort(guess + step, model, coefficients) - distorted) / _DELTA for step in np.eye(2) * _DELTA
            )
            error = xy - distorted
            step = np.stack((_cross(error, by_y), _cross(by_x, error)), -1)
            guess = guess + step / _cross(by_x, by_y)[..., None]

        has_converged = np.abs(distort(guess, model, coefficients) - xy).max(-1, keepdims=True) < _DELTA
        # The polynomial also has false solutions on the opposite side of the principal point.
        has_converged &= (guess * xy).sum(-1, keepdims=True) >= 0
    return np.where(has_converged, guess, np.nan)


def _cross(a: np.ndarray, b: np.ndarray) -> Any:
    return a[..., 0] * b[..., 1] - a[..., 1] * b[..., 0]
