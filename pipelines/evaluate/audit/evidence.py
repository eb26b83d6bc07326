"""Optical flow that the audit measures in a clip's frames, and how reliable it is.

Measured flow errs too, most where texture is faint, striped or repeated. The colors decide: a label disagrees with the
frames only as far as it differs from the measured flow and also matches the colors of the two frames worse than that
flow does.
"""

from dataclasses import dataclass
from functools import cached_property, reduce

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32, Float64, UInt8

from ....annotate.datasets.importing.conventions import Geometry
from ....annotate.flow.dis import Dis
from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry import warp
from ....shared.geometry.flow import chain, pixel_grid, read_along

Flow = Float32[np.ndarray, "H W 2"]
Map = Float32[np.ndarray, "H W"]
EdgeMatch = Float64[np.ndarray, "T 3"]

MEDIUM_GAP, LONG_GAP = 4, 16
"""Frames this far apart are compared besides adjacent ones, because slow motion shows only over such gaps."""
MIN_TOLERANCE_PX, RELATIVE_TOLERANCE = 1.0, 0.12
"""A label disagrees fully if it is off by the larger of this distance and this share of the flow."""
SENSOR_SHARE_OF_SIDE, SENSOR_SHARE_OF_FLOW = 0.004, 0.08
"""Sensor depth and poses may miss the flow by this share of the frame's long side plus this share of the flow. Their
clocks and calibrations are not exact, and the shutter rolls. Chosen on TUM RGB-D, KITTI and a HoloLens."""
COLOR_NOISE = 1.0
"""The color difference, of 255 levels, that rounding and compression cause."""
MIN_PIXELS, MIN_RELIABLE_AREA = 50, 0.05
"""A pair of frames says nothing if its flow is reliable in fewer pixels, or in a smaller share of the frame."""
OUTLIER_SHARE = 0.2
"""The share of the pixels that may contradict even exact labels, because of shadows, reflections and occlusions."""
UNMARKED_SHARE = 0.6
"""`OUTLIER_SHARE` for sensor labels without a motion mask. In traffic, most textured pixels lie on vehicles."""
MIN_DEPTH_STEP = 0.05
"""A difference in log depth between adjacent pixels is an edge if it exceeds the neighboring ones by this much."""


@dataclass(frozen=True, kw_only=True, eq=False)
class FramePair:
    """Two frames of a clip with the optical flow measured between them, against which labels are checked."""

    first: int
    second: int
    rgb: Float32[np.ndarray, "T H W 3"]
    flow: Flow
    is_consistent: Bool[np.ndarray, "H W"]
    """True where the flow agrees with the backward flow, and with the chained flow of the frames in between."""

    @property
    def steps(self) -> slice:
        """The steps between adjacent frames that the pair spans."""
        return slice(*sorted((self.first, self.second)))

    @cached_property
    def length(self) -> Map:
        return camera.length(self.flow)

    @cached_property
    def residual(self) -> Map:
        """The photometric error of the measured flow, which serves as that flow's uncertainty."""
        return self.color_difference(self.flow)

    @cached_property
    def is_reliable(self) -> Bool[np.ndarray, "H W"]:
        """True where the flow is consistent, and there is enough texture for a small error to show in the colors."""
        directions = np.array(((1, 0), (-1, 0), (0, 1), (0, -1)), np.float32)
        shifts = directions[:, None, None] * _tolerance(self.length)[..., None]
        return self.is_consistent & (np.max([self._color_evidence(self.flow + shift) for shift in shifts], 0) >= 1)

    def color_difference(self, flow: Flow) -> Map:
        """Returns the photometric error of warping the second frame by `flow`, averaged over 5 x 5 pixels."""
        warped = read_along(self.rgb[self.second], flow.clip(-1e4, 1e4))
        return cv2.blur(cv2.transform(cv2.absdiff(warped, self.rgb[self.first]), np.full((1, 3), 1 / 3)), (5, 5))

    def disagreement(self, flow: Flow, *, of_sensor: bool = False) -> Map:
        """Scores how clearly `flow`, a flow label or the flow from depth and cameras, is wrong at each pixel (0 to 1).

        A pixel scores high only if `flow` differs from the optical flow measured in the two images, and also aligns
        their colors worse. Set `of_sensor` to tolerate the usual errors of depth and pose sensors.
        """
        error = camera.length(flow - self.flow)
        if of_sensor:
            error -= SENSOR_SHARE_OF_SIDE * max(error.shape) + SENSOR_SHARE_OF_FLOW * self.length
        return (error / _tolerance(self.length)).clip(0, 1) * self._color_evidence(flow).clip(0, 1)

    def mean_disagreement(
        self,
        flow: Flow,
        where: np.ndarray | bool = True,
        *,
        of_sensor: bool = False,
        outlier_share: float = OUTLIER_SHARE,
    ) -> float:
        """Scores how clearly the two frames contradict `flow`, from 0 to 1, as a trimmed mean over the pixels.

        Only pixels inside `where` with reliable measured flow count, and the worst `outlier_share` of them are dropped.
        Returns NaN if there are too few. `of_sensor` tolerates the usual errors of depth and pose sensors.
        """
        values = np.sort(self.disagreement(flow, of_sensor=of_sensor)[self.is_reliable & where])
        if len(values) < max(MIN_PIXELS, MIN_RELIABLE_AREA * self.length.size):
            return np.nan
        return float(values[: round((1 - outlier_share) * len(values))].mean())

    def color_misfit(self, flow: Flow, where: Bool[np.ndarray, "H W"]) -> float:
        """Measures how much worse `flow` aligns the colors of the two frames than the measured flow does.

        Returns the mean log ratio of the two photometric errors, over the pixels of `where` that have reliable measured
        flow. The result is NaN if there are too few such pixels.
        """
        ratios = ((self.color_difference(flow) + COLOR_NOISE) / (self.residual + COLOR_NOISE))[self.is_reliable & where]
        return float(np.log(ratios).mean()) if len(ratios) >= MIN_PIXELS else np.nan

    def rigid_flow(self, geometry: Geometry) -> Flow:
        """Computes the flow that depth and cameras imply. Points behind the camera land far outside the frame."""
        height, width = self.flow.shape[:2]
        uv, z = geometry.reproject(self.first, self.second, np.ones((height, width), bool))
        ends = np.where(z.numpy()[:, None] > 0, uv.numpy(), 1e4).reshape(height, width, 2)
        return ends.astype(np.float32) - np.dstack(pixel_grid((height, width)))

    def _color_evidence(self, flow: Flow) -> Map:
        """Returns how much larger the photometric error of `flow` is than that of the measured flow, in proportion."""
        return (self.color_difference(flow) - self.residual) / (self.residual + COLOR_NOISE)


def measure_flow(rgb: UInt8[np.ndarray, "T H W 3"]) -> list[FramePair]:
    """Estimates optical flow between pairs of frames with DIS, as independent evidence for checking labels.

    The pairs of adjacent frames come first, in order. As far as the clip's length allows, pairs that are `LONG_GAP` and
    `MEDIUM_GAP` frames apart follow, which reveal slow motion.
    """
    num_frames = len(rgb)
    gap = min(MEDIUM_GAP, len(rgb) // 2)
    index_pairs = [(t, t + 1) for t in range(num_frames - 1)]
    index_pairs += [(t, t + LONG_GAP) for t in range(0, num_frames - LONG_GAP, MEDIUM_GAP)]
    if gap > 1:
        index_pairs += [(t, t + gap if t + gap < num_frames else t - gap) for t in range(num_frames)]

    model = Dis().load()
    # Interpolation blurs, so without a blur of their own the colors would favor flow of whole pixels.
    colors = np.stack([cv2.GaussianBlur(frame.astype(np.float32), (3, 3), 0.7) for frame in rgb])

    pairs = []
    flows = dict[tuple[int, int], Flow]()
    for first, second in index_pairs:
        forward, backward = model(rgb, np.array(((first, second), (second, first)))).flow
        flows |= {(first, second): forward, (second, first): backward}

        # The flow must agree with the backward flow, and with the chained flows of the frames in between.
        step = 1 if first < second else -1
        chained = reduce(chain, (flows[t, t + step] for t in range(first, second, step)))
        is_consistent = warp.round_trip(torch.from_numpy(forward), torch.from_numpy(backward)).is_consistent().numpy()
        allowed_px = 2 * _tolerance(camera.length(chained))  # both may be off by a tolerance
        is_consistent &= camera.length(forward - chained) < allowed_px
        pairs.append(FramePair(first=first, second=second, rgb=colors, flow=forward, is_consistent=is_consistent))
    return pairs


def match_edges(clip: AnnotatedClip) -> EdgeMatch:
    """Measures how well each frame's depth edges match the color edges of the previous, the same and the next frame.

    This reveals labels that are off by one frame. Each value is the share of the depth edges that lie exactly on a
    color edge (clamped to at least 1/3), or NaN if there are too few.
    """
    shares = np.full((len(clip.rgb), 3), np.nan)
    if clip.depth is None:
        return shares

    color_edges = [_find_edges(frame.astype(np.float32), COLOR_NOISE) for frame in clip.rgb]
    for t, (z, valid) in enumerate(zip(clip.depth.z, clip.depth.valid)):
        depth_edges = _find_edges(np.log(np.where(valid, z, np.nan))[..., None], MIN_DEPTH_STEP)
        if depth_edges.sum() >= MIN_PIXELS:
            shares[t] = [
                color_edges[s][depth_edges].mean() if 0 <= s < len(shares) else np.nan for s in (t - 1, t, t + 1)
            ]

    # A third is the chance level. With this floor, the inexact edges of a sensor or a network favor no frame.
    return shares.clip(min=1 / 3)


def _find_edges(image: Float32[np.ndarray, "H W C"], min_step: float) -> Bool[np.ndarray, " N"]:
    """Marks the pixel differences that exceed both neighboring ones by `min_step`: vertical first, then horizontal."""
    steps = (np.abs(np.diff(view, axis=0)).sum(-1) for view in (image, image.swapaxes(0, 1)))
    return np.concatenate([(step[1:-1] > np.maximum(step[:-2], step[2:]) + min_step).ravel() for step in steps])


def _tolerance(length: Map) -> Map:
    return np.maximum(MIN_TOLERANCE_PX, RELATIVE_TOLERANCE * length)
