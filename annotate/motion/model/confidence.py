"""Tests a model's vectors against the video, and gives each moving object a confidence in each frame.

Our own scene flow agrees with our optical flow by construction. A model's is independent, so it disagrees a little,
and sometimes the optical flow is the wrong one. The colors therefore decide which of several candidates shows where a
pixel really goes. If none matches, the pixel tests nothing.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32
from scipy import ndimage

from ....shared.clip import AnnotatedClip, Flow
from ....shared.labels.weights import UNIT_SIGMA
from .frame_pair import FramePair, Pixels, centers, pixels_of

WINDOWS_PER_SIDE = 50
"""Colors are compared in windows, of which this many fit along the image's longer side."""
MAX_COLOR_ERROR = 0.5
"""A window matches if its color error is below this share of its own contrast. A plain window never matches."""
WRONG_FACTORS = (0.5, 2.0, -1.0)
"""Multiples of a vector that are candidates too. They reveal a wrong length or sign where the optical flow is lost."""
FLOW_NOISE = 1 / 800
"""The error of good optical flow, as a share of the image's longer side."""
DEPTH_NOISE = 0.02
"""How much a good model's depth of an object varies between frames, as a share of that depth."""
MIN_TESTED_SHARE = 0.1
"""An object or a clip counts as tested if this share of its pixels is. Fewer may match by chance."""
UNTESTED_ERROR = 0.3
"""The relative error that is assumed for untested vectors. It halves their weight."""
USELESS_ERROR = 1.0
"""The relative error of predicting no motion. An object's vectors get no confidence if they are worse."""
_ROUNDING_VARIANCE = 0.5

Positions = Float[np.ndarray, "N 2"]


@dataclass(frozen=True, kw_only=True)
class Findings:
    """What the video says about the vectors of a clip. The errors are None if too few vectors could be tested."""

    confidence: Float32[np.ndarray, "N H W"]
    """The confidence 1 / (1 + error / 0.1) of the model's vectors, as for depth. It is 1 at all other pixels."""
    tested_share: float | None
    error: float | None
    """The mean error of the tested vectors, as a share of their mean length."""
    bias: float | None
    """By which share the vectors are too long or too short on average. Noise does not count."""


@dataclass(frozen=True, kw_only=True)
class _PixelTests:
    """The results of testing some pixels of one frame. Lengths are in pixels, also those along the viewing ray."""

    is_tested: Bool[np.ndarray, " N"]
    error_px: Float[np.ndarray, " N"]
    length_px: Float[np.ndarray, " N"]
    excess_px: Float[np.ndarray, " N"]
    """How much further than the observed motion the vector leads, in the direction of that motion."""
    observed_px: Float[np.ndarray, " N"]
    """The length of the observed motion in the image, without the camera's."""


def judge(
    clip: AnnotatedClip, flow: Flow, vectors: Float32[np.ndarray, "N H W 3"], is_of_model: Bool[np.ndarray, "N H W"]
) -> Findings:
    """Tests the world-frame vectors at the pixels `is_of_model`. They span the same frames as `flow`."""
    assert clip.depth is not None
    assert clip.cameras is not None
    assert clip.flow is not None
    noise_px = FLOW_NOISE * max(clip.shape[1:])

    errors = np.zeros(is_of_model.shape, np.float32)
    error_sum = length_sum = excess_sum = observed_sum = 0.0
    num_tested = 0
    for n in np.flatnonzero(is_of_model.any(axis=(1, 2))).tolist():
        start = n * flow.stride
        pair = FramePair(rgb=clip.rgb, z=clip.depth.z, cameras=clip.cameras, start=start, end=start + flow.stride)
        pixels = pixels_of(is_of_model[n])
        in_camera = vectors[n][pixels] @ clip.cameras.world_from_cam[start, :3, :3]
        flow_targets = [centers(pixels) + flow.forward[n][pixels]]
        if flow.stride > 1:  # small steps keep an object that one large step loses
            flow_targets.append(_follow_flow(clip.flow.forward[pair.start : pair.end], pair, pixels))
        objects = _find_objects(clip, start)[pixels]
        tests = _test_pixels(pair, pixels, objects, in_camera, flow_targets)
        errors[n][pixels] = _average_over_objects(tests, objects, noise_px)

        num_tested += int(tests.is_tested.sum())
        error_sum += tests.error_px[tests.is_tested].sum()
        length_sum += (tests.length_px + noise_px)[tests.is_tested].sum()
        is_clear = tests.is_tested & (tests.observed_px > 2 * noise_px)
        excess_sum += tests.excess_px[is_clear].sum()
        observed_sum += (tests.observed_px + noise_px)[is_clear].sum()

    tested_share = num_tested / is_of_model.sum() if is_of_model.any() else None
    has_evidence = tested_share is not None and tested_share >= MIN_TESTED_SHARE
    error = float(error_sum / length_sum) if has_evidence else None
    bias = float(abs(excess_sum) / (observed_sum + noise_px * num_tested / 10)) if has_evidence else None

    # An untested object is not assumed to be better than the tested ones.
    errors[np.isnan(errors)] = min(max(UNTESTED_ERROR, error or 0), USELESS_ERROR)
    confidence = np.round(16 / (1 + errors / UNIT_SIGMA)) / 16 * (errors <= USELESS_ERROR)
    return Findings(confidence=confidence, tested_share=tested_share, error=error, bias=bias)


def _follow_flow(steps: Float32[np.ndarray, "S H W 2"], pair: FramePair, pixels: Pixels) -> Positions:
    """Returns where the pixels arrive after all these steps of optical flow."""
    uv = centers(pixels)
    for step in steps:
        uv = uv + step[pair.nearest_pixels(uv)]
    return uv


def _test_pixels(
    pair: FramePair,
    pixels: Pixels,
    objects: np.ndarray,
    vectors: Float[np.ndarray, "N 3"],
    flow_targets: list[Positions],
) -> _PixelTests:
    """Finds where the pixels really go, and measures how far their vectors miss that position and its depth."""
    points = pair.unproject(pixels)
    static_uv, _ = pair.project(points)
    moved_uv, moved_z = pair.project(points + vectors)
    multiples = [pair.project(points + factor * vectors)[0] for factor in WRONG_FACTORS]
    observed_uv, matches = _choose_by_color(pair, pixels, objects, [moved_uv, *flow_targets, *multiples])
    observed_z = pair.z[pair.end][pair.nearest_pixels(observed_uv)]

    focal_px = pair.cameras.intrinsics[pair.end, 0]
    across_px = np.linalg.norm(moved_uv - observed_uv, axis=-1)
    along_px = focal_px * (np.abs(moved_z - observed_z) / points[:, 2] - DEPTH_NOISE).clip(min=0) * (observed_z > 0)
    observed_px = np.linalg.norm(observed_uv - static_uv, axis=-1)
    length_px = np.maximum(focal_px * np.linalg.norm(vectors, axis=-1) / points[:, 2], observed_px)
    direction = (observed_uv - static_uv) / observed_px.clip(min=1e-9)[:, None]
    return _PixelTests(
        is_tested=matches & pair.is_inside(observed_uv),
        error_px=np.hypot(across_px, along_px).clip(max=2 * length_px),  # the depth may be that of another surface
        length_px=length_px,
        excess_px=((moved_uv - observed_uv) * direction).sum(-1).clip(-2 * length_px, 2 * length_px),
        observed_px=observed_px,
    )


def _choose_by_color(
    pair: FramePair, pixels: Pixels, objects: np.ndarray, candidates: list[Positions]
) -> tuple[Positions, Bool[np.ndarray, " N"]]:
    """Returns each pixel's candidate position whose colors fit best, and whether they fit well enough to match.

    A single pixel often matches by chance, and a window sometimes. So a candidate counts only on the objects of which
    it matches a good part.
    """
    colors = pair.rgb[pair.start][pixels].astype(np.float32)
    moments = _average_in_windows(np.column_stack((np.square(colors).mean(-1), colors)), pixels, pair)
    variance = moments[:, 0] - np.square(moments[:, 1:]).mean(-1)
    errors = _average_in_windows(np.column_stack([pair.color_errors(pixels, uv) for uv in candidates]), pixels, pair)

    matches = errors + _ROUNDING_VARIANCE < MAX_COLOR_ERROR**2 * variance[:, None]
    for of_candidate in matches.T:
        of_candidate &= (np.bincount(objects, of_candidate) >= MIN_TESTED_SHARE * np.bincount(objects))[objects]

    best = np.where(matches, errors, np.inf).argmin(1)
    return np.stack(candidates)[best, np.arange(len(best))], matches.any(1)


def _average_in_windows(values: Float[np.ndarray, "N C"], pixels: Pixels, pair: FramePair) -> Float[np.ndarray, "N C"]:
    """Replaces each pixel's values by their mean over those of the given pixels that are near it."""
    side = max(5, max(pair.z.shape[1:]) // WINDOWS_PER_SIDE | 1)
    rows, columns = (axis - axis.min() for axis in pixels)
    image = np.zeros((rows.max() + 1, columns.max() + 1, values.shape[1] + 1), np.float32)
    image[rows, columns] = np.column_stack((values, np.ones(len(values))))
    sums = cv2.blur(image, (side, side), borderType=cv2.BORDER_CONSTANT)[rows, columns]
    return sums[:, :-1] / sums[:, -1:]


def _find_objects(clip: AnnotatedClip, t: int) -> np.ndarray:
    """Numbers the moving objects of a frame: its instances, and the connected regions of its other dynamic pixels."""
    assert clip.motion is not None
    ids = np.zeros(clip.shape[1:], np.int32) if clip.motion.instances is None else clip.motion.instances[t]
    regions = np.zeros_like(ids)
    ndimage.label(clip.motion.dynamic[t] & (ids == 0), output=regions)
    return np.where(ids > 0, ids + regions.max(), regions)


def _average_over_objects(tests: _PixelTests, objects: np.ndarray, noise_px: float) -> Float[np.ndarray, " N"]:
    """Returns for each pixel the relative error of its object, or NaN if too little of that object was tested."""

    def total(values: np.ndarray | float) -> np.ndarray:
        return np.bincount(objects, values * tests.is_tested)

    errors = total(tests.error_px) / total(tests.length_px + noise_px).clip(min=1e-9)
    is_tested = total(1.0) >= MIN_TESTED_SHARE * np.bincount(objects)
    return np.where(is_tested, errors, np.nan)[objects]
