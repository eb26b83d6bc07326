"""A clip's labels on a sparse grid of pixels, and the geometry that checks share.

A few thousand pixels a frame are enough for statistics. Labels are looked up where those pixels lead, so images are
never resized.
"""

import math
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from jaxtyping import Bool, Float64
from torch import Tensor

from ..shared import camera
from ..shared.clip import AnnotatedClip, Flow, depth_maps
from ..shared.geometry import warp
from ..shared.geometry.views import Reprojection, relative_poses
from ..shared.labels.occlusion import SAME_SURFACE
from ..shared.labels.pixel_filter import REFERENCE_SIDE_PX
from ..shared.labels.weights import find_uncertain_sky
from ..shared.origin import Origin

NUM_POINTS = 4096
"""The approximate number of grid points per frame."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Landing:
    """The reprojection of a sparse grid of pixels into a later frame, as if the scene were static."""

    uv: Float64[Tensor, "P N 2"]
    """Pixel coordinates in the later frame; meaningless if the point has no depth, or is behind the later camera."""
    z: Float64[Tensor, "P N"]
    """Depth in the later camera; at most 0 if the point is behind it, and meaningless if the point has no depth."""
    usable: Bool[Tensor, "P N"]
    """True where the point has a depth, belongs to the static scene, and lands in the image."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Cycle:
    """The optical flow at a sparse grid of pixels, with the result of its forward-backward consistency test."""

    forward: Float64[Tensor, "P N 2"]
    error_px: Float64[Tensor, "P N"]
    """The forward-backward error; inf where the flow leaves the image or starts under an overlay."""
    agrees: Bool[Tensor, "P N"]
    is_accurate: Bool[Tensor, "P N"]
    """The result of the stricter test, at the reference size."""


class View:
    """The input of the quality checks: a clip's labels, such as depth and flow, sampled on a sparse grid of pixels.

    A label that the clip lacks is None.
    """

    def __init__(self, clip: AnnotatedClip) -> None:
        """Lays a regular grid of about `NUM_POINTS` pixels over the clip's frames, at which labels are sampled."""
        self.clip = clip
        self.num_frames, self.height, self.width = clip.shape
        self.to_reference = REFERENCE_SIDE_PX / max(self.height, self.width)
        """The factor from pixels of the labels to pixels at a longer side of 720, the unit of scores."""
        step = max(1, math.ceil(math.sqrt(self.height * self.width / NUM_POINTS)))
        self._sparse = slice(step // 2, None, step)
        grid = camera.pixel_centers(self.height, self.width)[self._sparse, self._sparse]
        self.grid_shape = grid.shape[:2]
        self.uv: Float64[Tensor, "N 2"] = grid.reshape(-1, 2)
        self.durations: Float64[Tensor, "P 1"] = torch.from_numpy(np.diff(clip.frame_times)[:, None])
        """How long each step to the next frame lasts, in units of `1 / fps`."""
        self._landings: dict[tuple[int, int, bool], Landing | None] = {}

    def grid(self, images: np.ndarray) -> Tensor:
        """Samples T images at the N grid points, and returns a tensor of shape (T, N, ...)."""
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
        """Whether the depth is judged as an estimate, ours or another tool's, and not as ground truth."""
        return self.clip.origins.depth in (Origin.ESTIMATED, Origin.IMPORTED)

    @property
    def has_model_vectors(self) -> bool:
        """Whether a 4-D model gave the scene flow, which then need not agree with the optical flow."""
        clip = self.clip
        return bool(clip.motion and clip.depth and clip.cameras and clip.motion.scene_flow_confidence is not None)

    @cached_property
    def depth(self) -> tuple[np.ndarray, np.ndarray] | None:
        """The clip's depth maps and their validity masks, taken from the pointmaps if it has no depth label."""
        return depth_maps(self.clip)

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
        """True where nothing moves and there is no overlay, no sky, and nothing that may be sky."""
        motion = self.clip.motion
        if motion is None:
            return self.scene

        is_static = self.scene & ~self.grid(motion.dynamic if motion.sky is None else motion.dynamic | motion.sky)
        if self.clip.depth is not None:
            is_static &= ~self.grid(find_uncertain_sky(self.clip.depth))
        return is_static

    @cached_property
    def median_depth(self) -> float | None:
        """The median depth of the valid static pixels, or of all valid pixels if none is static."""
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
        """The clip's optical flows with their forward-backward errors, by frame stride (1 or 4)."""
        return {flow.stride: self._cycle(flow) for flow in (self.clip.flow, self.clip.key_flow) if flow is not None}

    def _cycle(self, flow: Flow) -> Cycle:
        forward = self.grid(flow.forward)
        backward = torch.from_numpy(np.require(flow.backward, requirements="W"))  # torch warns of read-only arrays
        trip = warp.round_trip(forward, backward, self.uv.float())
        scene = self.scene[:: flow.stride][: len(forward)]
        return Cycle(
            forward=forward.double(),
            error_px=trip.error_px.double().where(scene, math.inf),
            agrees=trip.is_consistent() & scene,
            is_accurate=trip.is_accurate(self.to_reference) & scene,
        )

    def landing(self, stride: int, every: int = 1, *, translates: bool = True) -> Landing | None:
        """Reprojects the grid points into the frame `stride` frames later, as if the scene were static.

        Returns None if the clip lacks depth or cameras. All checks share the result, so do not change its tensors.

        Args:
            stride: The number of frames between a source frame and its target frame.
            every: The spacing of the source frames, which begin at frame 0.
            translates: If False, only the rotation between the cameras is applied.
        """
        key = (stride, every, translates)
        if key not in self._landings:
            self._landings[key] = self._reproject(stride, every, translates=translates)
        return self._landings[key]

    def _reproject(self, stride: int, every: int, *, translates: bool) -> Landing | None:
        if self.z is None or self.world_from_cam is None or self.intrinsics is None:
            return None

        start = torch.arange(0, max(0, self.num_frames - stride), every)
        target_from_source = relative_poses(self.world_from_cam, start, start + stride)
        if not translates:
            target_from_source[:, :3, 3] = 0

        p_cam = camera.unproject(self.uv, self.z[start], self.intrinsics[start, None])
        uv, z = Reprojection.of(p_cam, target_from_source, self.intrinsics[start + stride]).project()
        usable = (self.z[start] > 0) & self.static[start] & (z > 0) & warp.in_bounds(uv, self.height, self.width)
        if stride > 1 and not self.is_depth_estimated:  # estimated masks flicker, which would look like a start
            is_resting = self._rests_until_next_frame[start]
            for step in range(1, stride):
                usable &= ~(is_resting & self._starts_moving(p_cam, start, start + step))
        return Landing(uv=uv, z=z, usable=usable)

    @cached_property
    def _rests_until_next_frame(self) -> Bool[Tensor, "P N"]:
        """False where the flow shows that a point already moves, by a pixel or more at the unit of scores."""
        reprojected = self.landing(1)
        assert reprojected is not None
        if 1 not in self.cycle:
            return self.static[:-1]
        return self.to_reference * (reprojected.uv - self.uv - self.cycle[1].forward).norm(dim=-1) < 1

    def _starts_moving(self, p_cam: Float64[Tensor, "P N 3"], start: Tensor, later: Tensor) -> Bool[Tensor, "P N"]:
        """Marks the points of the frames `start` that lie on a moving surface in the frames `later`.

        A mask describes only the step to the next frame, so a static point need not stay in place for longer.
        """
        assert self.depth is not None
        assert self.world_from_cam is not None
        assert self.intrinsics is not None
        if self.clip.motion is None:
            return torch.zeros(p_cam.shape[:2], dtype=torch.bool)

        later_from_start = relative_poses(self.world_from_cam, start, later)
        uv, z = Reprojection.of(p_cam, later_from_start, self.intrinsics[later]).project()
        pixels, _ = self.around(later, uv)
        is_same_surface = (torch.from_numpy(self.depth[0][pixels]) / z - 1).abs() < SAME_SURFACE
        return (is_same_surface & torch.from_numpy(self.clip.motion.dynamic[pixels])).any(0)

    def depth_at(self, frames: Tensor, uv: Float64[Tensor, "P N 2"]) -> Float64[Tensor, "P N"]:
        """Samples depth by interpolating 1/z, which is exact on planes. The result is 0 next to invalid pixels."""
        assert self.depth is not None
        pixels, weights = self.around(frames, uv)
        z, valid = (torch.from_numpy(images[pixels]) for images in self.depth)
        inverse = (weights * torch.where(valid, 1 / z, 0)).sum(0)
        return torch.where((weights * valid).sum(0) > 0.999, 1 / inverse.clamp(min=1e-12), 0)

    def around(
        self, frames: Tensor, uv: Float64[Tensor, "P N 2"]
    ) -> tuple[tuple[np.ndarray, ...], Float64[Tensor, "4 P N"]]:
        """Prepares bilinear sampling at the positions `uv` of the given frames.

        Returns:
            The frame, row and column indices of the four pixels around each position, and their weights.
        """
        u, v = (uv.nan_to_num() - camera.CENTER).unbind(-1)
        u, v = u.clamp(0, self.width - 1), v.clamp(0, self.height - 1)
        columns, rows = torch.stack((u, u.ceil()) * 2), torch.stack((v, v, v.ceil(), v.ceil()))
        weights = torch.stack([row * column for row in (1 - v.frac(), v.frac()) for column in (1 - u.frac(), u.frac())])
        return (frames[:, None].numpy(), rows.long().numpy(), columns.long().numpy()), weights


def median(values: Tensor) -> float | None:
    return float(values.median()) if values.numel() else None


def quantile(values: Tensor, share: float) -> float | None:
    """Returns the smallest value that this share of all values does not exceed, or None if there are none."""
    if not values.numel():
        return None
    rank = max(1, math.ceil(share * values.numel()))
    return float(values.flatten().kthvalue(rank).values)


def frame_medians(values: Tensor, usable: Tensor) -> Float64[np.ndarray, " P"]:
    """Returns the median of each frame's usable values, or NaN for a frame with fewer than 50."""
    return np.array([float(v[u].median()) if int(u.sum()) >= 50 else math.nan for v, u in zip(values, usable)])
