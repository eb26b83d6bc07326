"""Refines point correspondences to hundredths of a pixel, near an initial guess (Lucas and Kanade 1981)."""

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from annotate.flow.dis import DRIFT_PX

WINDOW = (7, 7)
"""The window size in pixels. Larger windows span several depths, and double the error."""
CRITERIA = (cv2.TERM_CRITERIA_COUNT | cv2.TERM_CRITERIA_EPS, 6, 0.01)
"""Stops after 6 iterations, or at a step below 0.01 px."""
MIN_GAIN_CHANGE = 0.01
"""A relative brightness difference below this is not corrected, because that would only lose gray levels."""


def refine(
    first: UInt8[np.ndarray, "H W"],
    second: UInt8[np.ndarray, "H W"],
    here: Float32[np.ndarray, "N 2"],
    expected: Float32[np.ndarray, "N 2"],
    frames_between: int,
) -> Float32[np.ndarray, "N 2"]:
    """Returns where the points `here` of the first image lie in the second. Points that fail or drift keep `expected`."""
    there, found, _ = cv2.calcOpticalFlowPyrLK(
        first,
        second,
        here - 0.5,
        expected - 0.5,
        winSize=WINDOW,
        maxLevel=0,
        criteria=CRITERIA,
        flags=cv2.OPTFLOW_USE_INITIAL_FLOW,
    )
    there += 0.5
    near = np.linalg.norm(there - expected, axis=1) < DRIFT_PX * frames_between**0.5
    return np.where((found[:, 0] > 0)[:, None] & near[:, None], there, expected)


def match_exposure(
    first: UInt8[np.ndarray, "H W"],
    second: UInt8[np.ndarray, "H W"],
    here: Float32[np.ndarray, "N 2"],
    there: Float32[np.ndarray, "N 2"],
) -> UInt8[np.ndarray, "H W"]:
    """Scales the second image to the brightness of the first, measured at corresponding points."""
    before, after = _brightness(first, here), _brightness(second, there)
    gain = float(np.median((before + 1) / (after + 1)))
    return second if abs(gain - 1) < MIN_GAIN_CHANGE else cv2.convertScaleAbs(second, alpha=gain)


def _brightness(image: UInt8[np.ndarray, "H W"], at: Float32[np.ndarray, "N 2"]) -> Float32[np.ndarray, " N"]:
    u, v = (at - 0.5).T[:, None]
    return cv2.remap(image, u, v, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)[0].astype(np.float32)
