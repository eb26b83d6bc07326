"""Tests whether the video shows that a detected person or animal stands still."""

import cv2
import numpy as np
from jaxtyping import Bool

from ...fixed.masks import apply_morphology
from ..voting import Ids
from .parallax import MAX_DEPTH_ERROR, NOISE_PX, Prediction
from .spans import Masks, length

STILL_PX, MAX_PARALLAX_ERROR = 0.3, 0.2
"""A pixel stands still if its flow misses the prediction by less than `STILL_PX`, plus this share of its parallax."""
MIN_STILL_SHARE = 0.6
"""The share of an instance's pixels that must stand still. Flow is smeared at its outline."""
MIN_BACKGROUND = 0.03
"""The least share of the frame in which a textured background must confirm the cameras."""


def find_standing(predictions: list[Prediction], ids: Ids, count: int, dynamic: Masks) -> Bool[np.ndarray, " N"]:
    """Returns, for each ID from 0 to `count`, whether that instance has a static object's flow while it is not dynamic.

    Only a background can show this, because the cameras could otherwise have been solved on the instance itself.
    """
    margins = np.zeros(count + 1)
    for prediction in predictions:
        span = prediction.span
        is_still = prediction.error_px < STILL_PX + MAX_PARALLAX_ERROR * prediction.parallax_px
        is_still &= _background_agrees(prediction, ids[span.first] > 0)

        is_judged = ~dynamic[span.first]
        votes = (is_still[is_judged] - MIN_STILL_SHARE) * (span.last - span.first)
        margins += np.bincount(ids[span.first][is_judged], votes, count + 1)
    return margins > 0


def _background_agrees(prediction: Prediction, is_instance: Bool[np.ndarray, "h w"]) -> bool:
    """Returns whether most of the texture outside all instances moves as the cameras predict, and there is enough."""
    background = prediction.span.is_textured & ~apply_morphology(is_instance, cv2.MORPH_DILATE, 5, 5)
    agrees = background & (prediction.error_px < NOISE_PX + MAX_DEPTH_ERROR * length(prediction.flow))
    return bool((agrees & prediction.is_testable).mean() >= MIN_BACKGROUND and agrees.sum() > background.sum() / 2)
