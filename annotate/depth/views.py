"""Moves the depth of a static scene from one camera of a clip to another.

Depth is ln z, NaN where it is not known.
"""

import math
from dataclasses import dataclass, replace
from functools import cached_property

import cv2
import numpy as np
import torch
from jaxtyping import Float32, Float64, UInt8
from torch import Tensor

from ...shared import camera
from ...shared.clip import Cameras
from ...shared.geometry import filters
from ...shared.geometry.views import Reprojection, relative_poses
from ..flow import photometric
from ..flow.frames import ClipFrames
from ..flow.photometric import Indices

NEAR_Z = 0.05
"""The near plane, as a share of a point's depth in its own camera. Nearer points count as not visible."""
CRACK_RATIO = 1.05
"""The depth ratio of a pixel to its neighbors on both sides above which it lies in a crack between warped pixels."""

Map = Float32[np.ndarray, "h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class PosedFrames:
    """The frames of a clip with their cameras, at one size. It projects pixels and warps depth between frames.

    It takes batches of depth maps, on the device of the frames.
    """

    frames: ClipFrames
    size: tuple[int, int]
    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]

    @classmethod
    def of(cls, frames: ClipFrames, cameras: Cameras | None) -> "PosedFrames":
        """Returns the frames at their full size. The cameras must exist."""
        assert cameras is not None
        return cls(
            frames=frames, size=frames.size, world_from_cam=cameras.world_from_cam, intrinsics=cameras.intrinsics
        )

    def resize(self, size: tuple[int, int]) -> "PosedFrames":
        return replace(self, size=size, intrinsics=camera.resized(self.intrinsics, self.size, size))

    @property
    def rgb(self) -> UInt8[np.ndarray, "T h w 3"]:
        return self.frames.at(self.size)

    def upload(self, array: np.ndarray) -> Tensor:
        return filters.upload(np.asarray(array, np.float32), self.frames.device)

    def project(
        self, log_z: Float32[Tensor, "*#batch h w"], frames: Indices, others: Indices
    ) -> tuple[Float32[Tensor, "... 2 h w"], Float32[Tensor, "... h w"]]:
        """Projects the pixels of `frames`, whose log depth is `log_z`, into the frames `others`.

        Returns their coordinates and their log depth in those cameras. Points out of view get (0, 0) and NaN.
        """
        others_from_pixels = relative_poses(self.world_from_cam, frames, others)
        others_from_pixels[..., :3, :3] @= np.linalg.inv(camera.intrinsics_matrix(self.intrinsics[frames]))
        pixels = Reprojection.of(self._pixels, self.upload(others_from_pixels), self.upload(self.intrinsics[others]))
        uv, z_ratio = pixels.project(log_z.flatten(-2).neg().exp_())

        # NaN marks what is out of view, because on a CPU masks would take several times as long.
        margin = camera.margin(uv[..., 0], uv[..., 1], self.size)
        nan_if_unseen = _zero_if_positive(margin.minimum(z_ratio - NEAR_Z))
        uv = (uv.mT + nan_if_unseen[..., None, :]).nan_to_num_(0).unflatten(-1, self.size)
        return uv, z_ratio.clamp(min=NEAR_Z).log_().add_(nan_if_unseen).unflatten(-1, self.size).add_(log_z)

    def warp(self, log_z: Float32[Tensor, "B h w"], frames: Indices, others: Indices) -> Float32[Tensor, "B h w"]:
        """Forward-warps the log depth maps of `frames` into the cameras of the frames `others`, with a z-buffer."""
        uv, projected_log_z = self.project(log_z, frames, others)
        u, v = uv.floor_().flatten(-2).unbind(1)
        inverse = log_z.new_zeros(len(log_z), math.prod(self.size))
        nearness = projected_log_z.flatten(1).neg_().exp_().nan_to_num_(0)
        inverse = inverse.scatter_reduce_(1, u.add(v, alpha=self.size[1]).long(), nearness, "amax").view(log_z.shape)

        # Close the cracks between the splatted pixels.
        closed = filters.close(inverse)
        inverse = closed.where(closed > CRACK_RATIO * inverse, inverse)
        warped = _zero_if_positive(inverse) - inverse.clamp(min=1e-30).log_()

        # Each point went to the nearest pixel, which leaves steps on slanted surfaces.
        at, back = self.project(warped, others, frames)
        rounding = filters.sample(log_z[..., None], np.arange(len(log_z)), at)[..., 0].sub_(back)
        return warped.add_(rounding.where(rounding.abs() < math.log(CRACK_RATIO), 0))

    def compare_colors(
        self, frames: Indices, others: Indices, uv: Float32[Tensor, "*batch 2 h w"]
    ) -> Float32[Tensor, "*batch h w"]:
        """Returns the photometric error, in gray levels, between `frames` and the frames `others` sampled at `uv`."""
        return photometric.color_error(self.frames.on_device(self.size), frames, others, uv)

    @cached_property
    def _pixels(self) -> Float32[Tensor, "N 3"]:
        """The homogeneous coordinates of all pixels."""
        grid = filters.pixel_grid(*self.size, self.frames.device).flatten(0, 1).T
        return torch.cat((grid, torch.ones_like(grid[:1]))).T


def _zero_if_positive(values: Tensor) -> Tensor:
    """Returns 0 for positive values, and NaN for all others."""
    return 0 / values.clamp(min=0)


def resize_depth(log_z: Map, size: tuple[int, int]) -> Float32[np.ndarray, "H W"]:
    """Resizes a log depth map without blurring its edges: bilinearly within surfaces, by the nearest pixel at edges."""
    if log_z.shape == size:
        return log_z
    linear, nearest = (
        cv2.resize(log_z, size[::-1], interpolation=mode) for mode in (cv2.INTER_LINEAR, cv2.INTER_NEAREST_EXACT)
    )
    return np.where(np.abs(linear - nearest) < np.log(CRACK_RATIO) / 2, linear, nearest)
