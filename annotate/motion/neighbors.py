"""Locates a frame's pixels in the frames before and after it: by optical flow, and as static points at some depth.

Everything is on the grid of the flow, for a batch of B frames, with S = 2 sides in time and G frames on each side.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Bool, Float32, Int64
from torch import Tensor

from ...shared import camera
from ...shared.clip import Cameras, Flow
from ...shared.geometry import filters
from ...shared.geometry.round_trip import RoundTrip
from ...shared.geometry.views import Reprojection, relative_poses

NEAR_Z = 0.05
"""The near plane, as a share of a point's depth in its own camera. Nearer points are projected as if they lay on it."""

Maps = Float32[Tensor, "B h w"]
Coordinates = Float32[Tensor, "B S G 2 h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class NeighborFrames:
    """The relative cameras and the flow correspondences from a batch of frames to their earlier and later neighbors.

    The axes are B frames, S = 2 directions in time, and G neighbors in each direction.
    """

    frames: Int64[np.ndarray, "B S G"]
    rays: Reprojection[Tensor]
    """The rays of all pixels, row by row."""
    homographies: Float32[Tensor, "B S G 2 3 3"]
    """A pair (A, B) for each neighbor: A + d B is the homography of the fronto-parallel plane at inverse depth d."""
    ends: Coordinates
    """The flow target of each pixel in each neighbor."""

    def __getitem__(self, gaps: slice) -> "NeighborFrames":
        return NeighborFrames(**{name: value[:, :, gaps] for name, value in vars(self).items()})

    def later(self) -> "NeighborFrames":
        """Returns only the side of the later frames."""
        return NeighborFrames(**{name: value[:, 1:] for name, value in vars(self).items()})

    def project(self, d: Float32[Tensor, " B #h #w"]) -> Coordinates:
        """Projects static pixels of inverse depth d into each neighbor."""
        uv, _ = self.rays.project(d.flatten(1)[:, None, None], NEAR_Z)
        return uv.mT.unflatten(-1, self.ends.shape[-2:])

    def linear(self) -> tuple[Coordinates, Coordinates]:
        """Returns (a, b) of the equations a * d = b, in pixels, for the inverse depth d that explains the flow."""
        focal, center = self.rays.intrinsics.mT[..., None].split(2, -3)
        offset = self.ends - center
        shift_xy, shift_z = self.rays.shift.mT[..., None].split(2, -3)
        far_xy, far_z = self.rays.rotated.mT.unflatten(-1, self.ends.shape[-2:]).split(2, -3)
        return focal * shift_xy - offset * shift_z, offset * far_z - focal * far_xy

    def triangulate(self) -> Maps:
        """Returns the inverse depth that explains the flow best. It is 0 without parallax."""
        a, b = self.linear()
        weight = (is_in_bounds(self.ends) + 0.05)[:, :, :, None]
        weighted = a * weight
        return (weighted * b).sum((1, 2, 3)) / ((weighted * a).sum((1, 2, 3)) + 1e-12)


class FlowTracker:
    """Tracks the pixels of a clip into neighboring frames by chaining optical flow, on any device.

    The clip must have two frames or more. `size` is the resolution to which the intrinsics refer.
    """

    def __init__(self, flow: Flow, cameras: Cameras, size: tuple[int, ...], device: str = "cpu") -> None:
        grid = flow.forward.shape[1:3]
        self._world_from_cam = cameras.world_from_cam
        self._last = len(flow.forward)
        self._intrinsics = camera.resized(cameras.intrinsics, size, grid)
        self._steps = torch.from_numpy(np.concatenate((flow.forward, flow.backward))).to(device)
        self.pixels = filters.pixel_grid(*grid, device).movedim(-1, 0).contiguous()

    def neighbors(self, frames: Sequence[int], gaps: Sequence[int]) -> NeighborFrames:
        """Tracks the pixels of `frames` into nearby frames, and computes the relative camera poses of those frames.

        With `gaps=(1, 3)`, the neighbors of frame 10 are 9, 7, 11 and 13. The clip's first and last frame have
        neighbors on only one side, so these are used twice.
        """
        first = np.array(frames)[:, None]
        signs = self._signs(frames)
        at = self.pixels.expand(*signs.shape, -1, -1, -1)
        ends = []
        for gap in range(max(gaps)):
            at = at + self._sample_flow(at, first + gap * signs, signs)
            if gap + 1 in gaps:
                ends.append(at)

        others = (first[..., None] + signs[..., None] * gaps).clip(0, self._last)
        # The poses are rounded, so that a camera that stands still has no parallax at all.
        poses = relative_poses(self._world_from_cam, first[..., None], others).round(9)
        homographies = camera.plane_homographies(poses, self._intrinsics[first, None], self._intrinsics[others])
        rays = camera.rays(self.pixels.flatten(1).T, self.pixels.new_tensor(self._intrinsics[first]))

        return NeighborFrames(
            frames=others,
            rays=Reprojection.of(rays[:, None, None], *map(self.pixels.new_tensor, (poses, self._intrinsics[others]))),
            homographies=self.pixels.new_tensor(homographies),
            ends=torch.stack(ends, 2),
        )

    def cycle_error(self, frames: Sequence[int], adjacent: NeighborFrames) -> Float32[Tensor, "B S h w"]:
        """Returns the forward-backward error of the flow to the adjacent frames, in pixels."""
        ends = adjacent.ends[:, :, 0]
        back = self._sample_flow(ends, adjacent.frames[:, :, 0], -self._signs(frames))
        return RoundTrip((ends - self.pixels).movedim(-3, -1), back.movedim(-3, -1)).error_px

    def _signs(self, frames: Sequence[int]) -> Int64[np.ndarray, "B S"]:
        return np.array([(-1 if t else 1, 1 if t < self._last else -1) for t in frames])

    def _sample_flow(
        self, at: Float32[Tensor, "B S 2 h w"], frames: Int64[np.ndarray, "B S"], signs: Int64[np.ndarray, "B S"]
    ) -> Float32[Tensor, "B S 2 h w"]:
        """Returns the flow of the points `at` to the next or previous frame, by `signs`. It is 0 beyond the clip."""
        earlier = np.minimum(frames, frames + signs)
        exists = (earlier >= 0) & (earlier < self._last)
        step = filters.sample(self._steps, exists * (earlier + (signs < 0) * self._last), at).movedim(-1, -3)
        return step.mul_(at.new_tensor(exists[..., None, None, None]))


def is_in_bounds(uv: Float32[Tensor, "*batch 2 h w"]) -> Bool[Tensor, "*batch h w"]:
    u, v = uv.unbind(-3)
    return camera.margin(u, v, uv.shape[-2:]) > 0


def length(vectors: Float32[Tensor, "*batch 2 h w"]) -> Float32[Tensor, "*batch h w"]:
    return camera.length(vectors.movedim(-3, -1))
