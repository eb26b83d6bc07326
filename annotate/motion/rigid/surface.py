"""The depth of an instance in each frame: its initial shape, corrected on a coarse grid over its bounding box."""

import cv2
import numpy as np
from jaxtyping import Float, Float32, Float64

from annotate.motion.rigid.banded import Residuals
from annotate.motion.rigid.crops import Crops, sample
from annotate.motion.rigid.poses import POSE
from shared import camera

GRID = 7
"""Grid points along each side of the box. In the unknowns of a frame they follow the pose."""
CURVATURE = 2.0
"""The standard deviation of the change of a correction's gradient from one grid point to the next."""


class Surface:
    def __init__(self, crops: Crops) -> None:
        self.log_z = crops.log_z.copy()
        boxes = np.array([cv2.boundingRect(mask.view(np.uint8)) for mask in crops.mask])
        self._corner, self._size = boxes[:, None, :2], boxes[:, None, 2:].clip(1)
        self._variance = (CURVATURE * self._size.mean(-1) / (GRID - 1) / crops.intrinsics[:, :1]) ** 2
        centers = np.arange(max(self.log_z.shape[1:]))[None, :, None] + camera.CENTER
        columns, rows = self._weights(centers, slice(None)).astype(np.float32)
        self._rows, self._columns = rows[:, : self.log_z.shape[1]], columns[:, : self.log_z.shape[2]].swapaxes(1, 2)

    def at(self, uv: Float[np.ndarray, "F n m 2"], frames: slice = slice(None)) -> Float32[np.ndarray, "F n m"]:
        """ln z at these pixel coordinates."""
        return sample(self.log_z[frames], uv, cv2.INTER_LINEAR)

    def jacobian(self, uv: Float[np.ndarray, "F N 2"], frames: slice = slice(None)) -> Float64[np.ndarray, "F N K"]:
        """Of ln z by the grid points."""
        columns, rows = self._weights(uv, frames)
        return (rows[..., None] * columns[..., None, :]).reshape(*uv.shape[:2], -1)

    def update(self, step: Float64[np.ndarray, "F K"]) -> None:
        self.log_z += self._rows @ step.reshape(-1, GRID, GRID).astype(np.float32) @ self._columns

    def prior(self) -> tuple[Residuals, Float64[np.ndarray, "F 1"]]:
        """The curvature of the next correction and its variance: grid points without patches follow their neighbors."""
        eye = np.eye(GRID)
        second = np.concatenate([np.kron(np.diff(eye, 2 - n, axis=0), np.diff(eye, n, axis=0)) for n in range(3)])
        jacobian = np.tile(np.pad(second, ((0, 0), (POSE, 0))), (len(self.log_z), 1, 1))
        return Residuals(np.zeros(jacobian.shape[:2]), {0: jacobian}), self._variance

    def _weights(self, uv: Float[np.ndarray, "#F N #2"], frames: slice) -> Float64[np.ndarray, "2 F N G"]:
        """Of linear interpolation between the grid's columns, and between its rows."""
        position = np.moveaxis((uv - self._corner[frames]) / self._size[frames], -1, 0).clip(0, 1) * (GRID - 1)
        return (1 - np.abs(position[..., None] - np.arange(GRID))).clip(0)
