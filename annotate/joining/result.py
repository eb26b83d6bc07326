"""The result of joining clips: new cameras, and corrections of the stored depth. It holds no frames."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import cv2
import numpy as np
from jaxtyping import Float32, Float64

VERSION = 5
"""Changes whenever `solve` gives the same clips another result, so that exports of shots are written again."""

Method = Literal["single_clip", "chain", "bundle_adjustment"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Placement:
    """The new cameras and the depth scale factors that put one clip into a world frame shared with its neighbors."""

    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]
    """fx, fy, cx and cy in pixels of the stored frames, which still have the distortion `Piece.k1`."""
    depth_factors: Float32[np.ndarray, "T rows columns"]
    """The factors on the stored depth, on a coarse grid over each frame. They include the change of unit."""
    has_borrowed_scale: bool = False
    """Whether the depth took its scale from a neighbor, so that the clip has no part in the world's unit."""

    def depth_factor(self, t: int, size: tuple[int, int]) -> Float32[np.ndarray, "H W"]:
        """Returns the factor on the stored depth of each pixel of frame `t`, at this height and width."""
        factors = cv2.resize(self.depth_factors[t], size[::-1], interpolation=cv2.INTER_LINEAR)
        return np.asarray(factors, np.float32)

    @property
    def log_scale(self) -> float:
        """The mean logarithm of the depth factors."""
        return float(np.log(self.depth_factors, dtype=np.float64).mean())

    def scaled(self, factor: float) -> "Placement":
        """Returns the placement in a world whose lengths are `factor` times as large."""
        poses = self.world_from_cam.copy()
        poses[:, :3, 3] *= factor
        return replace(self, world_from_cam=poses, depth_factors=self.depth_factors * np.float32(factor))


@dataclass(frozen=True, kw_only=True, eq=False)
class Piece:
    """The result of aligning consecutive clips of a video in one world frame: cameras, depth scales and diagnostics.

    A shot normally gives one piece. Where two adjacent clips cannot be aligned, a new piece begins.
    """

    clips: range
    """The positions of the piece's clips among those of the shot."""
    placements: Sequence[Placement] = ()
    """One placement for each clip. A single clip has none, because it stays as it is stored."""
    k1: float = 0.0
    """The radial distortion of the stored frames, in OpenCV's model."""
    readout_frames: float = 0.0
    """The readout time of a rolling shutter, as a share of the time between two labeled frames."""
    focal_source: str | None = None
    """The new value of `Cameras.focal_source`; None unless the shot has measured the focal length."""
    method: Method = "single_clip"
    method_reason: str = ""
    """Why this method was used, as a phrase for the user."""
    num_loops: int = 0
    """The number of keyframe pairs with which loops were closed."""
    seams: Sequence[Mapping[str, float]] = ()
    """The `scale`, `focal_ratio`, `inlier_share` and, with depth, `depth_spread` of each step to the next clip."""
    seam_flows: Sequence[bytes] = ()
    """For each such step, the forward and the backward flow at the stored size, as `codecs.encode_flow` packs them."""
    split_reason: str = ""
    """A message that says why the piece was not joined with the clip before it; empty for a shot's first piece."""
    warnings: Sequence[str] = ()
    """Messages about frames at which the piece's camera path cannot be trusted."""
