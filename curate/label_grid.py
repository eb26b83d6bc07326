"""A clip's labels on a sparse grid of pixels, and the geometry that checks share.

A few thousand pixels a frame are enough for statistics. Labels are looked up where those pixels lead, so images are never resized.
"""

import math
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from jaxtyping import Bool, Float64
from torch import Tensor

from ..shared import camera
from ..shared.clip import AnnotatedClip, Flow
from ..shared.geometry import warp
from ..shared.labels.pixel_filter import REFERENCE_SIDE_PX

NUM_POINTS = 4096
"""The approximate number of grid points per frame."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Landing:
    """The reprojection of frame t's grid points into frame t + stride, as if the scene were static."""

    uv: Float64[Tensor, "P N 2"]
    """Pixel coordinates in the later frame; meaningless where `z` is not above 0."""
    z: Float64[Tensor, "P N"]
    """Depth in the later camera; at most 0 if the point is behind it, or has no depth."""
    usable: Bool[Tensor, "P N"]
    """True where depth is valid, nothing moves, and the point lands in the image."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Cycle:
    """Flow of the grid points, and how well the backward flow agrees with it."""

    forward: Float64[Tensor, "P N 2"]
    error_px: Float64[Tensor, "P N"]
    """The forward-backward error; inf where the flow leaves the image or starts under an overlay."""
    agrees: Bool[Tensor, "P N"]


class View:
    """A clip as checks see it. What the clip lacks is None here."""

    def __init__(self, clip: AnnotatedClip) -> None:
        self.clip = clip
        self.num_frames, self.height, self.width = clip.shape
        self.to_reference = REFERENCE_SIDE_PX / max(self.height, self.width)
        """The factor from pixels of the labels to pixels at 720 wide, the unit of scores."""
        step = max(1, math.ceil(math.sqrt(self.height * self.width / NUM_POINTS)))
        self._sparse = slice(step // 2, None, step)
        grid = camera.pixel_centers(self.height, self.width)[self._sparse, self._sparse]
        self.grid_shape = grid.shape[:2]
        self.uv: Float64[Tensor, "N 2"] = grid.reshape(-1, 2)

    def grid(self, images: np.ndarray) -> Tensor:
        """T N ...: the grid points of T images."""
        points = images[:, self._sparse, self._sparse]
        return torch.tensor(points.reshape(len(images), len(self.uv), *images.shape[3:]))

    @cached_property
    def world_from_cam(self) -> Float64[Tensor, "T 4 4"] | None:
        return torch.tensor(self.clip.cameras.world_from_cam) if self.clip.cameras else None

    @cached_property
    def intrinsics(self) -> Float64[Tensor, "T 4"] | None:
        return torch.tensor(self.clip.cameras.intrinsics) if self.clip.cameras else None

    @property
    def camera_flags(self) -> list[str]:
        """The reasons why the cameras may be wrong, such as `rotation_only`."""
        return ((self.clip.cameras and self.clip.cameras.degenerate) or "").split(",")

    @property
    def is_depth_estimated(self) -> bool:
        """Whether the depth states a confidence, as that of our annotators does. Ground truth states none."""
        return self.clip.depth is not None and self.clip.depth.confidence is not None

    @cached_property
    def depth(self) -> tuple[np.ndarray, np.ndarray] | None:
        """(z, valid) of every pixel, from depth or from points."""
        if self.clip.depth is not None:
            return self.clip.depth.z, self.clip.depth.valid
        if self.clip.points is not None:
            z = self.clip.points.p_cam[..., 2]
            return z, self.clip.points.valid & (z > 0)
        return None

    @cached_property
    def z(self) -> Float64[Tensor, "T N"] | None:
        """The depth of the grid points; 0 where not valid."""
        if self.depth is None:
            return None
        z, valid = (self.grid(images) for images in self.depth)
        return torch.where(valid, z.double(), 0)

    @cached_property
    def scene(self) -> Bool[Tensor, "T N"]:
        """True where a grid point shows the scene, and not an overlay such as a logo or subtitles."""
        if self.clip.overlay is None:
            return torch.ones(self.num_frames, len(self.uv), dtype=torch.bool)
        return ~self.grid(self.clip.overlay)

    @cached_property
    def static(self) -> Bool[Tensor, "T N"]:
        """True where nothing moves and there is neither sky nor an overlay."""
        motion = self.clip.motion
        if motion is None:
            return self.scene
        return self.scene & ~self.grid(motion.dynamic if motion.sky is None else motion.dynamic | motion.sky)

    @cached_property
    def median_depth(self) -> float | None:
        """The median depth of valid static pixels; of all valid ones if none is static."""
        if self.z is None:
            return None
        static = self.z[(self.z > 0) & self.static]
        return median(static if len(static) else self.z[self.z > 0])

    @cached_property
    def near_depth(self) -> float | None:
        """The 2nd percentile of valid depth."""
        if self.z is None or not (self.z > 0).any():
            return None
        return float(torch.quantile(self.z[self.z > 0], 0.02))

    @cached_property
    def cycle(self) -> dict[int, Cycle]:
        """The clip's flows by stride: 1 from frame to frame, 4 between latent frames."""
        return {flow.stride: self._cycle(flow) for flow in (self.clip.flow, self.clip.key_flow) if flow is not None}

    def _cycle(self, flow: Flow) -> Cycle:
        forward = self.grid(flow.forward)
        backward = torch.from_numpy(np.require(flow.backward, requirements="W"))  # torch warns of read-only arrays
        error, agrees = warp.cycle(forward, backward, self.uv.float())
        scene = self.scene[:: flow.stride][: len(forward)]
        return Cycle(forward=forward.double(), error_px=error.double().where(scene, math.inf), agrees=agrees & scene)

    def landing(self, stride: int, every: int = 1, *, translates: bool = True) -> Landing | None:
        """Reprojects frames 0, every, 2 every, ... into the frames `stride` later; None without depth or cameras.

        Without `translates`, the cameras only rotate.
        """
        if self.z is None or self.world_from_cam is None or self.intrinsics is None:
            return None
        start = torch.arange(0, max(0, self.num_frames - stride), every)
        then_from_now = camera.invert(self.world_from_cam[start + stride]) @ self.world_from_cam[start]
        if not translates:
            then_from_now[:, :3, 3] = 0
        p_cam = camera.unproject(self.uv, self.z[start], self.intrinsics[start, None])
        p_then = camera.transform(then_from_now[:, None], p_cam)
        uv = camera.project(p_then, self.intrinsics[start + stride, None])
        z = p_then[..., 2]
        usable = (self.z[start] > 0) & self.static[start] & (z > 0) & warp.in_bounds(uv, self.height, self.width)
        return Landing(uv=uv, z=z, usable=usable)

    def depth_at(self, frames: Tensor, uv: Float64[Tensor, "P N 2"]) -> Float64[Tensor, "P N"]:
        """The labeled depth at these positions, interpolated in 1/z (exact on planes); 0 where a neighbor is not valid."""
        assert self.depth is not None
        pixels, weights = self.around(frames, uv)
        z, valid = (torch.from_numpy(images[pixels]) for images in self.depth)
        inverse = (weights * torch.where(valid, 1 / z, 0)).sum(0)
        return torch.where((weights * valid).sum(0) > 0.999, 1 / inverse.clamp(min=1e-12), 0)

    def around(
        self, frames: Tensor, uv: Float64[Tensor, "P N 2"]
    ) -> tuple[tuple[np.ndarray, ...], Float64[Tensor, "4 P N"]]:
        """The indices of the four pixels around these positions, and their weights in a bilinear interpolation."""
        u, v = (uv.nan_to_num() - camera.CENTER).unbind(-1)
        u, v = u.clamp(0, self.width - 1), v.clamp(0, self.height - 1)
        columns, rows = torch.stack((u, u.ceil()) * 2), torch.stack((v, v, v.ceil(), v.ceil()))
        weights = torch.stack([row * column for row in (1 - v.frac(), v.frac()) for column in (1 - u.frac(), u.frac())])
        return (frames[:, None].numpy(), rows.long().numpy(), columns.long().numpy()), weights


def median(values: Tensor) -> float | None:
    return float(values.median()) if values.numel() else None


def quantile(values: Tensor, share: float) -> float | None:
    """The smallest value that this share of all does not exceed; None without values."""
    return (
        float(values.flatten().kthvalue(max(1, math.ceil(share * values.numel()))).values) if values.numel() else None
    )


def frame_medians(values: Tensor, usable: Tensor) -> Float64[np.ndarray, " P"]:
    """The median of each frame; NaN where fewer than 50 pixels are usable."""
    return np.array([float(v[u].median()) if int(u.sum()) >= 50 else math.nan for v, u in zip(values, usable)])
