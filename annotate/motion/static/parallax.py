"""Compares the flow of the supposed static scene with what the cameras and the depth network predict for it."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any, NamedTuple

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from ....shared import camera
from ....shared.geometry.flow import read
from ...fixed.masks import apply_morphology, find_components
from .spans import Map, Mask, Masks, Span, Vectors, length

Frames = UInt8[np.ndarray, "T H W 3"]

NOISE_PX = 0.5
MIN_POINTS = 20
MAX_DEPTH_ERROR = 0.5
"""The share of a static point's parallax that a wrong network depth can excuse."""
MIN_RELIEF = 0.7
"""The least share of the network's relief that the scene is assumed to have."""
MAX_FLOW_ERROR = 0.1
"""The error of flow, as a share of its length."""
MIN_AREA = 0.05
"""The least area of a contradicting region, as a share of the frame. Networks often misplace smaller surfaces."""
MAX_MATCH_RATIO = 0.6
"""A feature is distinctive if its best match is nearer than this share of the distance to the second best."""
MIN_SPLIT_SPANS = 0.25
"""The share of the spans that must show two motions. Flow fails now and then in any fast video."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Prediction:
    """The flow that a span would have if all of it were static, and at the network's depth."""

    span: Span
    flow: Vectors
    is_testable: Mask
    """The textured pixels of the supposed static scene that nothing else hides or drags along during the span."""

    @property
    def error_px(self) -> Map:
        return length(self.span.flow - self.flow)

    @cached_property
    def miss_px(self) -> Map:
        """The distance of the flow from that of a static point at any depth."""
        return length(self.span.flow - self.span.static_flow(self.span.inverse_depth))

    @property
    def noise_px(self) -> float:
        """The error that flow and cameras can excuse. Noisy poses miss even the part of the scene that fits best."""
        if not self.is_testable.any():
            return NOISE_PX
        return max(NOISE_PX, 5 * float(np.quantile(self.miss_px[self.is_testable], 0.25)))

    @property
    def parallax_px(self) -> Map:
        """The length of the predicted flow that the camera's rotation does not cause."""
        return length(self.flow - self.span.static_flow(np.zeros_like(self.span.inverse_depth)))


def predict(span: Span, nearness: Map, is_scene: Mask, may_move: Masks) -> Prediction:
    """Fits the network's inverse depth `nearness` to the parallax of the scene, and predicts the span's flow from it.

    Where the network gives no depth, the pixel's own parallax stands in.
    """
    is_blocked = apply_morphology(may_move[span.frames].max(0), cv2.MORPH_DILATE, 5, 5)
    is_testable = is_scene & span.is_textured & ~is_blocked

    inverse_depth = span.inverse_depth
    is_fitted = is_testable & (nearness > 0)
    if is_fitted.sum() >= MIN_POINTS:
        scale, shift = _fit_line(nearness[is_fitted], inverse_depth[is_fitted])
        inverse_depth = np.where(nearness > 0, scale * nearness + shift, inverse_depth)

    flow = span.static_flow(inverse_depth)
    u, v = np.moveaxis(span.pixels + flow, -1, 0)
    stays_in_view = camera.margin(u, v, is_blocked.shape) >= camera.CENTER
    stays_visible = stays_in_view & (read(is_blocked.astype(np.float32), u, v) == 0)
    return Prediction(span=span, flow=flow, is_testable=is_testable & stays_visible)


def find_contradictions(prediction: Prediction) -> Mask:
    """Marks the large regions whose parallax contradicts the network's depth, like an animal that the camera follows.

    The tolerance never falls below that of the scene's median parallax, because networks put a far mountain too near.
    """
    parallax_px = prediction.parallax_px
    tolerance_px = MAX_DEPTH_ERROR * np.maximum(parallax_px, np.median(parallax_px))
    tolerance_px += MAX_FLOW_ERROR * length(prediction.flow)
    contradicts = prediction.error_px > tolerance_px.clip(min=2 * prediction.noise_px)
    large = _keep_large(contradicts & prediction.is_testable)

    # The plain parts and the rim of such a region could not be tested.
    _, labels = cv2.connectedComponents(contradicts.view(np.uint8))
    return np.isin(labels, np.unique(labels[large]))


def has_two_motions(rgb: Frames, predictions: list[Prediction]) -> bool:
    """Returns whether a large part of the supposed static scene fits the cameras at no depth at all.

    The cameras may then have been solved on an animal that fills the frame, so that it stands still by construction.
    The flow does not show which of the two parts is the world.
    """
    features_in = cache(lambda t: _detect_features(rgb[t]))  # a span begins in the frame in which another ends

    def is_split(prediction: Prediction) -> bool:
        tolerance_px = prediction.noise_px + MAX_FLOW_ERROR * length(prediction.flow)
        region = _keep_large(prediction.is_testable & (prediction.miss_px > tolerance_px))
        span = prediction.span
        if not region.any():
            return False
        return not _features_are_static(features_in(span.first), features_in(span.last), span, region)

    return bool(np.mean([is_split(prediction) for prediction in predictions]) >= MIN_SPLIT_SPANS)


class _Features(NamedTuple):
    """The SIFT features of a frame, and its width and height."""

    points: Sequence[cv2.KeyPoint]
    descriptors: Float32[np.ndarray, "N 128"]
    frame_size: tuple[int, ...]


def _detect_features(rgb: UInt8[np.ndarray, "H W 3"]) -> _Features:
    sift: Any = cv2.SIFT.create()
    points, descriptors = sift.detectAndCompute(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY), None)
    return _Features(points, descriptors, rgb.shape[1::-1])


def _features_are_static(first: _Features, last: _Features, span: Span, region: Mask) -> bool:
    """Returns whether a region's distinctive features fit a static scene. Flow slips on a pattern, such as a fence."""
    if min(len(first.points), len(last.points)) < MIN_POINTS:
        return False

    to_grid = np.divide(region.shape[::-1], first.frame_size)
    flow = np.zeros_like(span.flow)
    is_matched = np.zeros_like(region)
    for best, second in cv2.BFMatcher().knnMatch(first.descriptors, last.descriptors, k=2):
        if best.distance < MAX_MATCH_RATIO * second.distance:
            start, end = to_grid * first.points[best.queryIdx].pt, to_grid * last.points[best.trainIdx].pt
            cell = int(start[1]), int(start[0])
            flow[cell], is_matched[cell] = end - start, region[cell]

    miss_px = length(flow - span.static_flow(span.triangulate(flow)))[is_matched]
    return len(miss_px) >= MIN_POINTS and bool(np.median(miss_px) < NOISE_PX)


def _keep_large(mask: Mask) -> Mask:
    large = np.zeros_like(mask)
    for box, region in find_components(apply_morphology(mask, cv2.MORPH_OPEN, 3, 3), round(MIN_AREA * mask.size)):
        large[box] |= region
    return large


def _fit_line(x: np.ndarray, y: np.ndarray) -> tuple[float, float]:
    """Fits y = scale * x + shift robustly, by reweighted least squares.

    Networks flatten a scene, but rarely exaggerate its relief. Without a least scale, the fit would explain a near
    object that has no parallax by flattening the scene.
    """
    min_scale = max(MIN_RELIEF * float(np.median(y / x)), 0.0)
    noise = 0.02 * np.abs(y).mean() + 1e-12
    weight = np.ones(len(x))
    scale = shift = 0.0
    for _ in range(8):
        mean_x, mean_y = weight @ x / weight.sum(), weight @ y / weight.sum()
        weighted_x = weight * (x - mean_x)
        scale = max(float(weighted_x @ (y - mean_y) / (weighted_x @ (x - mean_x) + 1e-12)), min_scale)
        shift = float(mean_y - scale * mean_x)
        weight = noise / (np.abs(scale * x + shift - y) + noise)
    return scale, shift
