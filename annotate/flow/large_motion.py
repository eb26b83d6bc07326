"""Recovers the flow of image motion that is too large for DIS, such as that of a fast camera at a low frame rate.

DIS searches locally, and so loses a scene that moves by more than about a tenth of the frame. Matched features have no
such limit. They give an affine map that removes most of the motion, and DIS then finds the rest.
"""

import math
from collections.abc import Callable

import cv2
import numpy as np
from jaxtyping import Float64, UInt8

from ...shared.geometry import filters
from ...shared.geometry.flow import Field
from . import photometric
from .photometric import Gray

_TEST_SIDE_PX, _MATCH_SIDE_PX = 192, 384
"""The long sides to which frames are reduced to test their flow, and to match their features."""
_MIN_AGREEMENT = 0.8
"""The mean photometric agreement below which the flow of a pair counts as lost."""
_MIN_MATCHES = 8
_NEAREST_RATIO = 0.8
"""A match counts if its descriptor distance is below this share of the second best one's."""
_TOLERANCE = 0.02
"""A match fits the affine map within this share of the long side. It is wide, because the scene is no plane."""


def recover(first: Gray, second: Gray, flow: Field, search: Callable[[Gray, Gray], Field]) -> Field:
    """Returns `flow` if it fits the frames. Otherwise, it searches again, and takes the better flow at each pixel."""
    agreement = _measure_agreement(first, second, flow)
    if agreement >= _MIN_AGREEMENT:
        return flow
    affine = _fit_affine(first, second)
    if affine is None:
        return flow

    height, width = first.shape
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    aligned = cv2.warpAffine(second, affine, (width, height), flags=flags, borderMode=cv2.BORDER_REPLICATE)
    pixels = np.indices((width, height), np.float32).T
    target = cv2.transform(pixels + search(first, np.asarray(aligned, np.uint8)), affine)
    retried = np.asarray(target - pixels, np.float32)

    # What has left the frame matches nothing, so its first flow must also be good to stay.
    error, retried_error = (photometric.error(first, second, field) for field in (flow, retried))
    has_left = ((target < 0) | (target > (width - 1, height - 1))).any(-1)
    is_good = photometric.agreement(error, photometric.contrast_of(first)) > _MIN_AGREEMENT
    stays = np.where(has_left, is_good, error <= retried_error)
    stays = cv2.medianBlur(stays.view(np.uint8), 2 * photometric.WINDOW_PX + 1) > 0
    merged = np.where(stays[..., None], flow, retried)
    return merged if _measure_agreement(first, second, merged) > agreement else flow


def _measure_agreement(first: Gray, second: Gray, flow: Field) -> float:
    small_first, small_second = (_reduce(image, _TEST_SIDE_PX) for image in (first, second))
    (small_flow,) = filters.resize_flow(filters.as_batch(flow), small_first.shape).numpy()
    contrast = photometric.contrast_of(small_first)
    agreement = photometric.agreement(photometric.error(small_first, small_second, small_flow), contrast)
    return float(np.average(agreement, weights=contrast))


def _reduce(image: Gray, long_side_px: int) -> UInt8[np.ndarray, "h w"]:
    scale = min(1.0, long_side_px / max(image.shape))
    size = [math.ceil(scale * side) for side in image.shape[::-1]]
    return np.asarray(cv2.resize(image, size, interpolation=cv2.INTER_AREA), np.uint8)


def match_features(first: Gray, second: Gray) -> Float64[np.ndarray, "N 2 2"]:
    """Returns the positions of SIFT features in both images. Repeated patterns, such as tiles, give no matches."""
    sift = cv2.SIFT.create(500, contrastThreshold=0.01)
    reduced = [_reduce(image, _MATCH_SIDE_PX) for image in (first, second)]
    (starts, start_descriptors), (ends, end_descriptors) = (sift.detectAndCompute(image, None) for image in reduced)
    if min(len(starts), len(ends)) < _MIN_MATCHES:
        return np.zeros((0, 2, 2))

    candidates = cv2.BFMatcher().knnMatch(start_descriptors, end_descriptors, k=2)
    matches = [best for best, other in candidates if best.distance < _NEAREST_RATIO * other.distance]
    uv = np.array([(starts[match.queryIdx].pt, ends[match.trainIdx].pt) for match in matches]).reshape(-1, 2, 2)
    return uv * (first.shape[1] / reduced[0].shape[1])


def _fit_affine(first: Gray, second: Gray) -> Float64[np.ndarray, "2 3"] | None:
    """Fits an affine map to the features that move far. Those that stay, as on a gripper, need no help."""
    uv = match_features(first, second)
    tolerance_px = _TOLERANCE * max(first.shape)
    uv = uv[np.linalg.norm(uv[:, 1] - uv[:, 0], axis=-1) > tolerance_px]
    if len(uv) < _MIN_MATCHES:
        return None

    affine, is_inlier = cv2.estimateAffine2D(uv[:, 0].copy(), uv[:, 1].copy(), ransacReprojThreshold=tolerance_px)
    return None if affine is None or is_inlier.sum() < _MIN_MATCHES else np.asarray(affine, np.float64)
