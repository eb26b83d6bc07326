"""Places found again in another picture to hundredths of a pixel, near where they are expected (Lucas and Kanade 1981)."""

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from annotate.flow.dis import DRIFT_PX

WINDOW = (7, 7)
"""What is compared around a place, pixels: larger ones hold more than one depth, and err twice as much."""
UNTIL = (cv2.TERM_CRITERIA_COUNT | cv2.TERM_CRITERIA_EPS, 6, 0.01)
"""At most so many steps, until one is shorter than this."""
SAME_LIGHT = 0.01
"""Share by which brightness may differ: to change it by less only costs grey levels."""


def found_again(
    first: UInt8[np.ndarray, "H W"],
    second: UInt8[np.ndarray, "H W"],
    here: Float32[np.ndarray, "N 2"],
    expected: Float32[np.ndarray, "N 2"],
    frames_between: int,
) -> Float32[np.ndarray, "N 2"]:
    """Where places (u, v) of the first picture lie in the second; as expected, where the pictures do not tell."""
    there, found, _ = cv2.calcOpticalFlowPyrLK(
        first,
        second,
        here - 0.5,
        expected - 0.5,
        winSize=WINDOW,
        maxLevel=0,
        criteria=UNTIL,
        flags=cv2.OPTFLOW_USE_INITIAL_FLOW,
    )
    there += 0.5
    near = np.linalg.norm(there - expected, axis=1) < DRIFT_PX * frames_between**0.5
    return np.where((found[:, 0] > 0)[:, None] & near[:, None], there, expected)


def equally_exposed(
    first: UInt8[np.ndarray, "H W"],
    second: UInt8[np.ndarray, "H W"],
    here: Float32[np.ndarray, "N 2"],
    there: Float32[np.ndarray, "N 2"],
) -> UInt8[np.ndarray, "H W"]:
    """The second picture, as bright as the first, judged by about the same places in both."""
    before, after = _brightness(first, here), _brightness(second, there)
    gain = float(np.median((before + 1) / (after + 1)))
    return second if abs(gain - 1) < SAME_LIGHT else cv2.convertScaleAbs(second, alpha=gain)


def _brightness(picture: UInt8[np.ndarray, "H W"], at: Float32[np.ndarray, "N 2"]) -> Float32[np.ndarray, " N"]:
    u, v = (at - 0.5).T[:, None]
    return cv2.remap(picture, u, v, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)[0].astype(np.float32)
