"""Moves the depth of a static scene from one camera of a clip to another.

Depth is ln z, NaN where it is not known. Coordinates are array indices, as in `annotate.flow.warping`.
"""

from dataclasses import dataclass, field
from functools import cached_property

import cv2
import numpy as np
from jaxtyping import Float32, Float64, UInt8

from ...shared import camera
from ...shared.clip import AnnotatedClip
from ...shared.geometry.flow import read
from ..cameras.inputs.rough_depth import to_log
from ..flow import warping

NEAR_Z = 0.05
"""The near plane, as a share of a point's depth in its own camera. Nearer points count as not visible."""
CRACK_RATIO = 1.05
"""The depth ratio of a pixel to its neighbors on both sides above which it lies in a crack between warped pixels."""
_CACHED_FRAMES = 64
"""The number of frames whose homographies are kept. Those of all would grow with the square of a long clip."""

Map = Float32[np.ndarray, "h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class PosedFrames:
    """The frames of a clip with their cameras, at one resolution. It projects pixels and warps depth between frames."""

    rgb: UInt8[np.ndarray, "T h w 3"]
    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]
    _known_homographies: dict[int, np.ndarray] = field(default_factory=dict, init=False)

    @classmethod
    def from_clip(cls, clip: AnnotatedClip) -> "PosedFrames":
        assert clip.cameras is not None
        return cls(rgb=clip.rgb, world_from_cam=clip.cameras.world_from_cam, intrinsics=clip.cameras.intrinsics)

    @property
    def size(self) -> tuple[int, int]:
        return self.rgb.shape[1], self.rgb.shape[2]

    @cached_property
    def _pixels(self) -> Float32[np.ndarray, "3 N"]:
        u, v = warping.pixel_grid(self.size)
        return np.stack((u, v, np.ones_like(u))).reshape(3, -1)

    def _homographies(self, t: int, other: int) -> Float32[np.ndarray, "2 3 3"]:
        """Returns (A, B), such that A + d B maps the pixels of frame t at inverse depth d into frame `other`."""
        if t not in self._known_homographies:  # those of all other frames cost little more than one
            if len(self._known_homographies) == _CACHED_FRAMES:
                self._known_homographies.clear()
            intrinsics = self.intrinsics - (0, 0, camera.CENTER, camera.CENTER)
            others_from_t = camera.invert(self.world_from_cam) @ self.world_from_cam[t]
            homographies = camera.plane_homographies(others_from_t, intrinsics[t], intrinsics)
            self._known_homographies[t] = homographies.astype(np.float32)
        return self._known_homographies[t][other]

    def resize(self, size: tuple[int, int]) -> "PosedFrames":
        intrinsics = camera.resized(self.intrinsics, self.size, size)
        return PosedFrames(
            rgb=warping.resized_frames(self.rgb, size), world_from_cam=self.world_from_cam, intrinsics=intrinsics
        )

    def project(self, log_z: Map, t: int, other: int) -> tuple[warping.Coordinates, Map]:
        """Projects the pixels of frame t, whose log depth is `log_z`, into frame `other`.

        Returns their coordinates and their log depth in that camera. Points out of view get (0, 0) and NaN.
        """
        far, by_depth = self._homographies(t, other)
        projected = far @ self._pixels
        projected += by_depth[:, 2:] * np.exp(-log_z).ravel()
        u, v, z_ratio = projected.reshape(3, *self.size)
        z_ratio[~(z_ratio > NEAR_Z)] = np.nan
        u /= z_ratio
        v /= z_ratio
        outside = ~((u > -0.5) & (u < self.size[1] - 0.5) & (v > -0.5) & (v < self.size[0] - 0.5))
        u[outside] = v[outside] = 0
        z_ratio[outside] = np.nan
        return (u, v), log_z + np.log(z_ratio)

    def warp(self, log_z: Map, t: int, other: int) -> Map:
        """Forward-warps the log depth map of frame t into the camera of frame `other`, with a z-buffer."""
        (u, v), projected_log_z = self.project(log_z, t, other)
        inverse = np.zeros(self.size, np.float32)
        index = np.rint(v).astype(np.intp) * self.size[1] + np.rint(u).astype(np.intp)
        np.maximum.at(inverse.ravel(), index.ravel(), np.fmax(np.exp(-projected_log_z), 0).ravel())

        # Close the cracks between the splatted pixels.
        closed = cv2.morphologyEx(inverse, cv2.MORPH_CLOSE, np.ones((3, 3), np.uint8))
        warped = -to_log(np.where(closed > CRACK_RATIO * inverse, closed, inverse))

        at, back = self.project(warped, other, t)
        # Each point went to the nearest pixel, which leaves steps on slanted surfaces.
        rounding = read(log_z, *at) - back
        return warped + np.where(np.abs(rounding) < np.log(CRACK_RATIO), rounding, 0)

    def compare_colors(self, t: int, other: int, at: warping.Coordinates) -> Map:
        """Returns the photometric error, in gray levels, between frame t and frame `other` sampled at `at`."""
        difference = cv2.absdiff(self.rgb[t], read(self.rgb[other], *at))
        return cv2.cvtColor(difference, cv2.COLOR_RGB2GRAY).astype(np.float32)


def resize_depth(log_z: Map, size: tuple[int, int]) -> Float32[np.ndarray, "H W"]:
    """Resizes a log depth map without blurring its edges: bilinearly within surfaces, by the nearest pixel at edges."""
    if log_z.shape == size:
        return log_z
    linear, nearest = (
        cv2.resize(log_z, size[::-1], interpolation=mode) for mode in (cv2.INTER_LINEAR, cv2.INTER_NEAREST_EXACT)
    )
    return np.where(np.abs(linear - nearest) < np.log(CRACK_RATIO) / 2, linear, nearest)
