"""Lists common mistakes in the conventions of depth maps and cameras, each with its correction.

The importer's self-check and `worldreel evaluate audit` both try these corrections: the one that fits names the error.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from jaxtyping import Bool, Float, Float64
from torch import Tensor

from ....shared import camera
from ....shared.geometry import poses, warp
from .dynamics import project_in_front


@dataclass(frozen=True, kw_only=True, eq=False)
class Geometry:
    """The depth maps and cameras of a few frames, for checking by reprojection that they agree. Unknown depth is 0."""

    z: Float[np.ndarray, "T H W"]
    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]

    def reproject(
        self, first: int, second: int, pixels: Bool[np.ndarray, "H W"]
    ) -> tuple[Float[Tensor, "N 2"], Float[Tensor, " N"]]:
        """Reprojects the masked pixels of frame `first` into frame `second`, assuming a static scene.

        Returns their pixel coordinates and their depth in the second camera. The depth is 0 for points behind it.
        """
        rows, columns = np.nonzero(pixels)
        uv = np.stack((columns, rows), -1) + camera.CENTER
        z = self.z[first, rows, columns].astype(np.float64)
        points = camera.unproject(torch.from_numpy(uv), torch.from_numpy(z), torch.tensor(self.intrinsics[first]))

        second_from_first = poses.inverse(self.world_from_cam[second]) @ self.world_from_cam[first]
        points = camera.transform(torch.from_numpy(second_from_first), points)
        uv_second, in_front = project_in_front(points, torch.tensor(self.intrinsics[second]))
        return uv_second, points[:, 2] * in_front

    def depth_ratios(self, frame: int, uv: Float[Tensor, "N 2"], z: Float[Tensor, " N"]) -> Float[Tensor, " M"]:
        """Samples a frame's depth map at the points `uv`, and divides it by their expected depth `z`.

        Points that are out of view or land on unknown depth are left out.
        """
        depth_map = torch.tensor(self.z[frame], dtype=torch.float64)
        in_view = (z > 0) & warp.in_bounds(uv, *depth_map.shape)
        maps = torch.stack((torch.where(depth_map > 0, 1 / depth_map, 0.0), (depth_map > 0).double()), -1)
        inverse, valid_weight = warp.sample(maps, uv[in_view].double()).unbind(-1)  # inverse depth is linear on planes
        return (1 / inverse / z[in_view])[valid_weight > 0.999]


Correction = Callable[[Geometry], Geometry]


def scale_depth(geometry: Geometry, factor: float | np.ndarray) -> Geometry:
    """Multiplies depth by one factor, by one for each frame (T), or by one for each pixel (T H W)."""
    factors = np.asarray(factor if np.ndim(factor) == 3 else np.reshape(factor, (-1, 1, 1)), geometry.z.dtype)
    return replace(geometry, z=geometry.z * factors)


def scale_focal(geometry: Geometry, factor: float | np.ndarray) -> Geometry:
    """Multiplies the focal length by one factor, or by one for each frame (T)."""
    return replace(geometry, intrinsics=geometry.intrinsics * np.reshape(factor, (-1, 1)) ** (1, 1, 0, 0))


def invert_poses(geometry: Geometry) -> Geometry:
    return replace(geometry, world_from_cam=poses.relative_to_first(poses.inverse(geometry.world_from_cam)))


def flip_axes(geometry: Geometry) -> Geometry:
    """Converts the cameras' axes from OpenGL's to OpenCV's, or back."""
    flipped = geometry.world_from_cam @ poses.BLENDER_FROM_OPENCV
    return replace(geometry, world_from_cam=poses.relative_to_first(flipped))


def scale_by_ray_length(geometry: Geometry, power: int) -> Geometry:
    """Converts depth maps from distance along the ray to z-depth (`power` = -1), or the reverse (`power` = 1)."""
    ones = np.ones(geometry.z.shape[1:], np.float32)
    lengths = np.stack(
        [np.linalg.norm(poses.unproject(ones, intrinsics), axis=-1) for intrinsics in geometry.intrinsics]
    )
    return scale_depth(geometry, lengths**power)


CORRECTIONS: dict[tuple[str, str], Correction] = {
    ("inverted poses", "its poses are inverted"): invert_poses,
    ("OpenGL axes", "its cameras have y up and z backward"): flip_axes,
    ("inverted poses with OpenGL axes", "its poses are inverted, and have y up and z backward"): (
        lambda geometry: flip_axes(invert_poses(geometry))
    ),
    ("ray lengths", "its depth is the length of rays"): partial(scale_by_ray_length, power=-1),
    ("ray lengths", "its depth was taken for the length of rays"): partial(scale_by_ray_length, power=1),
    **{
        ("unit of depth", f"its depth is {word} times too {how} for its poses"): partial(
            scale_depth, factor=base**power
        )
        for word, base in (("ten", 10.0), ("a hundred", 100.0), ("a thousand", 1000.0))
        for how, power in (("large", -1), ("small", 1))
    },
}
"""The correction of each mistake, by the mistake's name and its description."""
