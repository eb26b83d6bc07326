"""Turns the tests of a model's vectors into a confidence for each object in each frame, and into a clip's errors."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float, Float32

from ....shared.clip import AnnotatedClip, Flow
from ....shared.labels.weights import UNIT_SIGMA
from . import evidence, outlines, regions
from .evidence import MIN_TESTED_SHARE, PixelTests
from .frame_pair import pixels_of

FLOW_NOISE = 1 / 800
"""The error of good optical flow, as a share of the image's longer side."""
UNTESTED_ERROR = 0.3
"""The relative error that is assumed for untested vectors. It halves their weight."""
USELESS_ERROR = 1.0
"""The relative error of predicting no motion. An object's vectors get no confidence if they are worse."""


@dataclass(frozen=True, kw_only=True)
class Findings:
    """What the video says about the vectors of a clip. The errors are None if too few vectors could be tested."""

    confidence: Float32[np.ndarray, "N H W"]
    """The confidence 1 / (1 + error / 0.1) of the vectors of dynamic pixels, as for depth. It is 1 at static pixels."""
    tested_share: float | None
    error: float | None
    """The mean error of the tested vectors, as a share of the mean length of all."""
    bias: float | None
    """By which share the vectors are too long or too short throughout the clip."""


@dataclass(frozen=True, kw_only=True)
class _FrameTotals:
    """The sums of one frame's `PixelTests`."""

    num_pixels: int
    num_tested: int
    length_px: float
    error_px: float
    excess_in_image: tuple[float, float]
    """How much further the vectors lead than the observed motion in the image, and the length of that motion."""
    excess_in_space: tuple[float, float]
    """The same in 3-D, along the direction of the vectors."""


def judge(
    clip: AnnotatedClip, flow: Flow, vectors: Float32[np.ndarray, "N H W 3"], is_of_model: Bool[np.ndarray, "N H W"]
) -> Findings:
    """Tests the world-frame vectors at the pixels `is_of_model`. They span the same frames as `flow`.

    The other dynamic pixels have our own estimate, which counts as untested.
    """
    assert clip.motion is not None
    noise_px = FLOW_NOISE * max(clip.shape[1:])

    is_dynamic = clip.motion.dynamic[: -flow.stride : flow.stride]
    errors = np.where(is_dynamic, np.float32("nan"), np.float32(0))
    correction = outlines.find_correction(clip, flow.stride, vectors, is_of_model)
    frames = []
    for n in np.flatnonzero(is_of_model.any(axis=(1, 2))).tolist():
        pixels = pixels_of(is_of_model[n])
        tests = evidence.collect(clip, flow, n, pixels, vectors[n][pixels])
        if correction is not None:
            tests = tests.with_correction(correction)
        errors[n][pixels] = _measure_object_errors(tests, noise_px)[tests.objects]
        frames.append(_sum_up(tests, noise_px))

    tested_share, error, bias = _summarize(frames, noise_px)

    # An untested object is not assumed to be better than the tested ones.
    errors[np.isnan(errors)] = min(max(UNTESTED_ERROR, error or 0), USELESS_ERROR)
    confidence = np.round(16 / (1 + errors / UNIT_SIGMA)) / 16 * (errors <= USELESS_ERROR)
    return Findings(confidence=confidence, tested_share=tested_share, error=error, bias=bias)


def _measure_object_errors(tests: PixelTests, noise_px: float) -> Float[np.ndarray, " R"]:
    """Returns the relative error of each object, or NaN if too little of it was tested.

    Slow pixels are the easiest to test, so their error is compared with the motion of the whole object.
    """
    error_px = regions.average(tests.error_px, tests.objects, tests.is_tested)
    length_px = regions.average(tests.length_px, tests.objects)
    is_tested = regions.average(tests.is_tested, tests.objects) >= MIN_TESTED_SHARE
    return np.where(is_tested, error_px / (length_px + noise_px), np.nan)


def _sum_up(tests: PixelTests, noise_px: float) -> _FrameTotals:
    predicted, observed = tests.predicted[tests.is_tested], tests.observed[tests.is_tested]

    # In the image, only a clear motion has a direction.
    observed_px = np.linalg.norm(observed[:, :2], axis=-1)
    is_clear = observed_px > 2 * noise_px
    predicted_along = (predicted[is_clear, :2] * observed[is_clear, :2]).sum(-1) / observed_px[is_clear]
    excess_in_image = (predicted_along - observed_px[is_clear]).sum(), (observed_px[is_clear] + noise_px).sum()

    predicted_px = np.linalg.norm(predicted, axis=-1)
    observed_along = (predicted * observed).sum(-1) / predicted_px.clip(min=1e-9)
    excess_in_space = (predicted_px - observed_along).sum(), np.maximum(predicted_px, np.abs(observed_along)).sum()

    return _FrameTotals(
        num_pixels=len(tests.is_tested),
        num_tested=int(tests.is_tested.sum()),
        length_px=float(tests.length_px.sum()),
        error_px=float(tests.error_px.sum()),
        excess_in_image=excess_in_image,
        excess_in_space=excess_in_space,
    )


def _summarize(frames: list[_FrameTotals], noise_px: float) -> tuple[float | None, float | None, float | None]:
    """Returns the tested share, the error and the bias of a whole clip; see `Findings`."""
    if not frames:
        return None, None, None
    num_pixels = sum(frame.num_pixels for frame in frames)
    num_tested = sum(frame.num_tested for frame in frames)
    if num_tested < MIN_TESTED_SHARE * num_pixels:
        return num_tested / num_pixels, None, None

    error_px = sum(frame.error_px for frame in frames) / num_tested
    length_px = sum(frame.length_px for frame in frames) / num_pixels

    # Noise can fake a bias in the image if an object moves along the ray, and one in space if it moves slowly.
    bias = min(
        _measure_bias([frame.excess_in_image for frame in frames]),
        _measure_bias([frame.excess_in_space for frame in frames]),
    )
    return num_tested / num_pixels, error_px / (length_px + noise_px), bias


def _measure_bias(excess_by_frame: list[tuple[float, float]]) -> float:
    """Returns the share of the motion by which the vectors exceed it or fall short, less its standard error."""
    excess_px, motion_px = np.transpose(excess_by_frame)
    if not motion_px.any():
        return 0.0
    share = excess_px.sum() / motion_px.sum()
    standard_error = np.linalg.norm(excess_px - share * motion_px) / motion_px.sum()
    return max(float(abs(share) - standard_error), 0.0)
