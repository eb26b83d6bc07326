"""Compares the patch around a tracked point with its patch in the query frame, to undo the drift of chained flow."""

from dataclasses import dataclass
from functools import cached_property, lru_cache

import cv2
import numpy as np
from jaxtyping import Float32, Int

from ... import camera
from .surfaces import Mask, Owners, Pixels, Points, Surfaces, Values

Patches = Float32[np.ndarray, "N V"]
"""The colors of each point's patch, in one row."""

_SIDE = 5
_SPACING_PX = 2.5
"""The distance between the samples of a patch, which is a square grid of `_SIDE` by `_SIDE` samples."""
_OFFSETS = _SPACING_PX * (np.indices((_SIDE, _SIDE), np.float32)[::-1].reshape(2, -1).T - _SIDE // 2)
_INDEPENDENT_SAMPLES = 4.0
"""The number of independent measurements that a patch counts as, because its samples share their errors."""
_NOISE = 2.0
"""The noise floor of a color channel, in 8-bit levels."""
_MAX_DIFFERENCE = 40.0
"""The mean difference of color, in levels, above which a patch shows something else."""
_MAX_ROWS = 30_000
"""OpenCV samples fewer than 2 ** 15 rows in one call."""


@dataclass(frozen=True, kw_only=True, eq=False)
class PatchComparison:
    """Compares the color patches of tracked points in one frame (`found`) with those in their query frames (`wanted`).

    It tells whether a point still looks the same, and by how much its track has drifted.
    """

    wanted: Patches
    found: Patches
    weights: Patches
    zoom: Values
    """How much larger each patch is than in its query frame."""

    @cached_property
    def _errors(self) -> Patches:
        """The differences of color without their mean, which changes with the light."""
        errors = self.wanted - self.found
        return errors - np.vecdot(self.weights, errors)[:, None]

    @cached_property
    def is_alike(self) -> Mask:
        return np.vecdot(self.weights, np.abs(self._errors)) < _MAX_DIFFERENCE

    def align(self, variance: Values) -> tuple[Pixels, Values]:
        """Corrects the drift of tracked points with one Kalman update that aligns their patches with the query frame's.

        Returns each point's shift in pixels, and the new variance of its position. A patch whose look has changed
        counts for little, and a point with a variance of 0 stays where it is.
        """
        gradients = ((self.wanted + self.found) @ _GRADIENTS).reshape(len(variance), 2, -1)
        gradients -= gradients @ self.weights[..., None]
        scale = 1 / (2 * self.zoom[:, None, None])
        weighted = gradients * self.weights[:, None]

        noise = np.vecdot(self.weights, self._errors**2) + _NOISE**2
        gain = (_INDEPENDENT_SAMPLES * variance / noise)[:, None, None]
        remaining = np.linalg.inv(gain * scale**2 * (weighted @ gradients.mT) + np.eye(2, dtype=np.float32))
        shift = remaining @ (gain * scale * (weighted @ self._errors[..., None]))
        return shift[..., 0], variance * np.trace(remaining, axis1=1, axis2=2) / 2


class PatchTemplates:
    """Stores the color patch around each tracked point in its query frame, as a template to match in other frames.

    Only the pixels of a patch that show the same object as the point get a weight.
    """

    def __init__(self, surfaces: Surfaces, num_points: int) -> None:
        self._surfaces = surfaces
        self._blurred = lru_cache(1)(lambda t: cv2.blur(np.ascontiguousarray(surfaces.rgb[t]), (3, 3)))
        self._patches = np.zeros((num_points, 3 * len(_OFFSETS)), np.float32)
        self._weights = np.zeros_like(self._patches)
        self._pixel_sizes = np.ones(num_points, np.float32)

    def remember(self, t: int, points: Int[np.ndarray, " N"], p_world: Points, owners: Owners) -> None:
        """Stores the color patches around these points in their query frame `t`, masked to each point's object."""
        uv, z = self._surfaces.project(t, p_world)
        pixels = self._surfaces.pixel_index((uv[:, None] + _OFFSETS).reshape(-1, 2)).reshape(len(uv), -1)
        is_same_object = (self._surfaces.owners[t].take(pixels) == owners[:, None]).repeat(3, axis=1)
        self._patches[points] = self._sample(t, uv, np.ones_like(z))
        self._weights[points] = is_same_object / is_same_object.sum(1, keepdims=True).clip(min=1)
        self._pixel_sizes[points] = z / self._surfaces.intrinsics[t, 0]

    def compare(self, t: int, points: Int[np.ndarray, " N"], uv: Pixels, z: Values) -> PatchComparison:
        """Pairs the templates of these points with the patches at `uv` in frame `t`, scaled for the depths `z`."""
        zoom = self._pixel_sizes[points] * self._surfaces.intrinsics[t, 0] / z
        patches = self._sample(t, uv, zoom)
        return PatchComparison(wanted=self._patches[points], found=patches, weights=self._weights[points], zoom=zoom)

    def _sample(self, t: int, uv: Pixels, zoom: Values) -> Patches:
        """Samples a color patch around each position in the blurred frame `t`, with its size scaled by `zoom`."""
        x, y = (uv[:, axis, None] - camera.CENTER + zoom[:, None] * _OFFSETS[:, axis] for axis in (0, 1))
        samples = []
        for start in range(0, len(uv), _MAX_ROWS):
            rows = slice(start, start + _MAX_ROWS)
            samples.append(cv2.remap(self._blurred(t), x[rows], y[rows], cv2.INTER_LINEAR, None, cv2.BORDER_REPLICATE))
        return np.concatenate(samples, dtype=np.float32).reshape(len(uv), -1)


def _gradient_matrix() -> Float32[np.ndarray, "V D"]:
    """Builds the matrix that maps a flattened patch to its image gradients along u and v."""
    units = np.eye(_SIDE * _SIDE * 3, dtype=np.float32).reshape(-1, _SIDE, _SIDE, 3)
    return np.stack(np.gradient(units, _SPACING_PX, axis=(2, 1)), 1).reshape(len(units), -1)


_GRADIENTS = _gradient_matrix()
