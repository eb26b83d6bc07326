"""Turns the tests of a model's vectors into a confidence for each pixel, and into a clip's errors.

A tested pixel gets the confidence of its object's tested pixels. The others are only marked as untested, because a
wrong unit or axis cannot be seen in them. `curate` weights them by how the same model did in all its clips.
"""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float, Float32

from ....shared.clip import AnnotatedClip, Flow
from ....shared.labels.weights import FULL_CONFIDENCE, MAX_UNTESTED_WEIGHT, UNIT_SIGMA, UNTESTED_CONFIDENCE
from . import evidence, regions
from .evidence import MIN_TESTED_SHARE, PixelTests
from .frame_pair import pixels_of

FLOW_NOISE = 1 / 800
"""The error of good optical flow, as a share of the image's longer side."""
USELESS_ERROR = 1.0
"""The relative error of predicting no motion. An object's vectors get no confidence if they are worse."""


@dataclass(frozen=True, kw_only=True)
class Findings:
    """What the video says about the vectors of a clip. The errors are None if too few vectors could be tested."""

    confidence: Float32[np.ndarray, "N H W"]
    """The confidence 1 / (1 + error / 0.1) of the vectors of dynamic pixels, as for depth. It is 1 at static pixels."""
    tested_share: float | None = None
    error: float | None = None
    """The mean error of the tested vectors, as a share of the mean length of all."""
    bias: float | None = None
    """By which share the vectors are too long or too short throughout the clip."""


def judge(
    clip: AnnotatedClip, flow: Flow, vectors: Float32[np.ndarray, "N H W 3"], is_of_model: Bool[np.ndarray, "N H W"]
) -> Findings:
    """Tests the world-frame vectors at the pixels `is_of_model`. They span the same frames as `flow`.

    The other dynamic pixels have our own estimate, which nothing tests.
    """
    assert clip.motion is not None
    noise_px = FLOW_NOISE * max(clip.shape[1:])
    is_dynamic = clip.motion.dynamic[: -flow.stride : flow.stride]
    confidence = np.where(is_dynamic, np.float32(MAX_UNTESTED_WEIGHT * FULL_CONFIDENCE), np.float32(1))

    samples = []
    total_length_px = 0.0
    for n in np.flatnonzero(is_of_model.any(axis=(1, 2))).tolist():
        pixels = pixels_of(is_of_model[n])
        tests = evidence.collect(clip, flow, n, pixels, vectors[n][pixels])
        confidence[n][pixels] = _rate_pixels(tests, noise_px)
        samples.append(_sample_clear_motion(tests, noise_px))
        total_length_px += float(tests.length_px.sum())
    if not samples:
        return Findings(confidence=confidence)

    error_px, length_px, factors = np.concatenate(samples).T
    num_pixels = int(is_of_model.sum())
    tested_share = len(error_px) / num_pixels
    if tested_share < MIN_TESTED_SHARE:
        return Findings(confidence=confidence, tested_share=tested_share)
    return Findings(
        confidence=confidence,
        tested_share=tested_share,
        error=float(error_px.mean()) / (total_length_px / num_pixels + noise_px),
        bias=abs(float(np.quantile(factors, 0.5, weights=length_px, method="inverted_cdf")) - 1),
    )


def _rate_pixels(tests: PixelTests, noise_px: float) -> Float[np.ndarray, " N"]:
    """Returns the confidence of each pixel's vector.

    Slow pixels are the easiest to test, so their error is compared with the motion of the whole object.
    """
    error_px = regions.average(tests.error_px, tests.objects, tests.is_tested)
    errors = (error_px / (regions.average(tests.length_px, tests.objects) + noise_px))[tests.objects]
    of_object = np.round(16 / (1 + errors / UNIT_SIGMA)) / 16 * (errors <= USELESS_ERROR)

    # An untested pixel is not assumed to be better than the tested ones of its object.
    is_poor = of_object < MAX_UNTESTED_WEIGHT * FULL_CONFIDENCE
    if_untested = np.where(is_poor, of_object, UNTESTED_CONFIDENCE) * tests.beats_standing_still
    return np.where(tests.is_tested, of_object, if_untested)


def _sample_clear_motion(tests: PixelTests, noise_px: float) -> Float32[np.ndarray, "M 3"]:
    """Returns the error, the length and the ratio of the vector to the observed motion, for each pixel seen to move.

    Only these say something about the model, because a vector of length 0 is the same in any unit and along any axes.
    """
    is_clear = tests.is_tested & (np.linalg.norm(tests.observed[:, :2], axis=-1) > 2 * noise_px)
    predicted, observed = tests.predicted[is_clear], tests.observed[is_clear]
    factors = (predicted * observed).sum(-1) / np.square(observed).sum(-1)
    return np.column_stack((tests.error_px[is_clear], tests.length_px[is_clear], factors)).astype(np.float32)
