"""Optical flow that the audit measures in a clip's frames, and how far it can be trusted.

Measured flow errs too, most where texture is faint, striped or repeated. The colors are the witness: a label disagrees with the
frames only as far as it differs from the measured flow and also matches the colors of the two frames worse than that flow does.
"""

from dataclasses import dataclass
from functools import cache, cached_property

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32, UInt8

from annotate.datasets.importing.conventions import Geometry
from annotate.flow.dis import Dis
from shared import camera
from shared.geometry import warp

Flow = Float32[np.ndarray, "H W 2"]
Map = Float32[np.ndarray, "H W"]

FAR, FARTHEST = 4, 16
"""Besides adjacent frames, frames this far apart are compared, in which slow motion is large enough to be seen."""
MIN_TOLERANCE_PX, RELATIVE_TOLERANCE = 1.0, 0.12
"""A label disagrees fully if it is off by the larger of this distance and this share of the flow."""
COLOR_NOISE = 1.0
"""The color difference, of 255 levels, that rounding and compression cause."""
MIN_PIXELS, MIN_RELIABLE_AREA = 50, 0.05
"""A pair of frames says nothing if its flow is reliable in fewer pixels, or in a smaller share of the frame."""
OUTLIER_SHARE = 0.2
"""This share of the pixels may contradict exact labels: shadows, reflections and occlusions do not move with their surface."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Pair:
    """Two frames, and the flow that was measured from the first to the second."""

    first: int
    second: int
    rgb: Float32[np.ndarray, "T H W 3"]
    flow: Flow
    is_consistent: Bool[np.ndarray, "H W"]
    """True where the backward flow agrees with the forward flow."""

    @property
    def steps(self) -> slice:
        """The steps between adjacent frames that the pair spans."""
        return slice(*sorted((self.first, self.second)))

    @cached_property
    def length(self) -> Map:
        return _length(self.flow)

    @cached_property
    def residual(self) -> Map:
        """The color difference that the measured flow leaves. It is the measure of that flow's uncertainty."""
        return self.color_difference(self.flow)

    @cached_property
    def is_reliable(self) -> Bool[np.ndarray, "H W"]:
        """True where the flow is consistent, and an error of one tolerance in some direction would show in the colors."""
        shifts = np.array(((1, 0), (-1, 0), (0, 1), (0, -1)), np.float32)[:, None, None] * self._tolerance[..., None]
        return self.is_consistent & (np.max([self._color_evidence(self.flow + shift) for shift in shifts], 0) >= 1)

    def color_difference(self, flow: Flow) -> Map:
        """The mean color difference between the surroundings of each pixel and those of its flow target."""
        ends = _pixel_indices(*flow.shape[:2]) + flow.clip(-1e4, 1e4)
        there = cv2.remap(self.rgb[self.second], ends, None, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)  # pyright: ignore
        return cv2.blur(cv2.transform(cv2.absdiff(there, self.rgb[self.first]), np.full((1, 3), 1 / 3)), (5, 5))

    def disagreement(self, flow: Flow) -> Map:
        """From 0 to 1 for each pixel: how clearly the frames contradict this flow."""
        return (_length(flow - self.flow) / self._tolerance).clip(max=1) * self._color_evidence(flow).clip(0, 1)

    def mean_disagreement(self, flow: Flow, where: np.ndarray | bool = True) -> float:
        """The mean over these pixels, as far as their flow is reliable, without the outliers; NaN if they are too few."""
        values = np.sort(self.disagreement(flow)[self.is_reliable & where])
        if len(values) < max(MIN_PIXELS, MIN_RELIABLE_AREA * self.length.size):
            return np.nan
        return float(values[: round((1 - OUTLIER_SHARE) * len(values))].mean())

    def rigid_flow(self, geometry: Geometry) -> Flow:
        """The flow that depth and cameras predict for a static scene; far outside the frame for points behind the camera."""
        height, width = self.flow.shape[:2]
        uv, z = geometry.reproject(self.first, self.second, np.ones((height, width), bool))
        ends = np.where(z.numpy()[:, None] > 0, uv.numpy() - camera.CENTER, 1e4).reshape(height, width, 2)
        return ends.astype(np.float32) - _pixel_indices(height, width)

    @cached_property
    def _tolerance(self) -> Map:
        return np.maximum(MIN_TOLERANCE_PX, RELATIVE_TOLERANCE * self.length)

    def _color_evidence(self, flow: Flow) -> Map:
        """How much worse a flow matches the colors than the measured flow, in multiples of what that leaves unexplained."""
        return (self.color_difference(flow) - self.residual) / (self.residual + COLOR_NOISE)


def measure(rgb: UInt8[np.ndarray, "T H W 3"]) -> list[Pair]:
    """Flow from every frame to the next, and to one that is `FAR` later, or near the end earlier; from some also `FARTHEST`."""
    count, far = len(rgb), min(FAR, len(rgb) // 2)
    wanted = [(t, t + 1) for t in range(count - 1)] + [(t, t + FARTHEST) for t in range(0, count - FARTHEST, FAR)]
    wanted += [(t, t + far if t + far < count else t - far) for t in range(count) if far > 1]
    # Interpolation blurs, so without a blur of their own the colors would favor flow of whole pixels.
    model, colors = Dis().load(), np.stack([cv2.GaussianBlur(frame.astype(np.float32), (3, 3), 0.7) for frame in rgb])
    pairs = []
    for first, second in wanted:
        forward, backward = torch.from_numpy(model(rgb, np.array(((first, second), (second, first)))).flow)
        is_consistent = warp.cycle_ok(forward[None], backward[None])[0].numpy()
        pairs.append(Pair(first=first, second=second, rgb=colors, flow=forward.numpy(), is_consistent=is_consistent))
    return pairs


def _length(flow: Flow) -> Map:
    return np.sqrt(np.square(flow[..., 0]) + np.square(flow[..., 1]))


@cache
def _pixel_indices(height: int, width: int) -> Flow:
    return (camera.pixel_centers(height, width).numpy() - camera.CENTER).astype(np.float32)
