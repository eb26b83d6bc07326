"""Follows pixels from one frame into a later one, and compares what it finds there."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from jaxtyping import Bool, Float, Float32, Int

from ....shared import camera
from ....shared.clip import Cameras
from ....shared.geometry import warp
from ....shared.geometry.views import Reprojection, relative_poses

Pixels = tuple[Int[np.ndarray, " N"], Int[np.ndarray, " N"]]
"""The rows and the columns of some pixels, as `np.nonzero` returns them."""
Positions = Float[np.ndarray, "N 2"]
_NEAR = 1e-6


def centers(pixels: Pixels) -> Float[np.ndarray, "N 2"]:
    return np.stack(pixels[::-1], -1) + camera.CENTER


def pixels_of(mask: Bool[np.ndarray, "H W"]) -> Pixels:
    rows, columns = np.nonzero(mask)
    return rows, columns


def sparse_grid(size: tuple[int, ...]) -> Bool[np.ndarray, "H W"]:
    """Marks a regular grid of pixels, which is enough for statistics of the static scene."""
    spacing = max(1, max(size) // 32)
    on_grid = np.zeros(size, bool)
    on_grid[::spacing, ::spacing] = True
    return on_grid


@dataclass(frozen=True, kw_only=True, eq=False)
class FramePair:
    """Two frames of a clip. Points and vectors are along the axes of the camera of the frame `start`."""

    rgb: np.ndarray
    z: Float32[np.ndarray, "T H W"]
    """The depth of all frames, in the unit of the cameras. It is 0 where it is unknown."""
    cameras: Cameras
    start: int
    end: int

    @cached_property
    def end_from_start(self) -> Float[np.ndarray, "4 4"]:
        return relative_poses(self.cameras.world_from_cam, self.start, self.end)

    def unproject(self, pixels: Pixels) -> Float[np.ndarray, "N 3"]:
        """Returns the points that these pixels of the first frame show."""
        return camera.unproject(centers(pixels), self.z[self.start][pixels], self.cameras.intrinsics[self.start])

    def project(self, points: Float[np.ndarray, "N 3"]) -> tuple[Float[np.ndarray, "N 2"], Float[np.ndarray, " N"]]:
        """Returns the position and the depth of points in the later frame."""
        return Reprojection.of(points, self.end_from_start, self.cameras.intrinsics[self.end]).project(near=_NEAR)

    def is_inside(self, uv: Float[np.ndarray, "N 2"]) -> Bool[np.ndarray, " N"]:
        height, width = self.z.shape[1:]
        u, v = uv.T
        return (u >= 0) & (u < width) & (v >= 0) & (v < height)

    def nearest_pixels(self, uv: Float[np.ndarray, "N 2"]) -> Pixels:
        """Returns the pixel at each position. Positions outside the image get the nearest pixel of its border."""
        height, width = self.z.shape[1:]
        columns, rows = uv.clip(0, (width - 1, height - 1)).astype(int).T
        return rows, columns

    def color_errors(self, pixels: Pixels, uv: Float[np.ndarray, "N 2"]) -> Float[np.ndarray, " N"]:
        """Returns the mean squared difference between the pixels' colors and those at `uv` in the later frame."""
        later_colors = warp.sample(self._later_image, torch.tensor(uv, dtype=torch.float32)).numpy()
        return np.square(later_colors - self.rgb[self.start][pixels]).mean(-1)

    @cached_property
    def _later_image(self) -> torch.Tensor:
        return torch.tensor(self.rgb[self.end]).float()
