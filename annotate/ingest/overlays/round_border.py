"""Finds the dark corners around a round image, as smart glasses, endoscopes and many fisheye lenses record it."""

import cv2
import numpy as np
from jaxtyping import UInt8

from ...fixed.masks import Mask

_DARK, _MAX_BLACK, _NOISE = 32, 40, 10
"""The border has at most the luma `_DARK`, or `_NOISE` more than a black that the camera lifts, up to `_MAX_BLACK`."""
_CORNERS = [0, 0, -1, -1], [0, -1, 0, -1]
_MIN_AREA = 0.002
_RIM = 0.96
"""The rim is the part of the image beyond this share of the circle's radius."""
_MIN_LIT_RIM = 0.6
"""The share of the rim that must be lit. Dark scenery in the corners has no round outline."""
_INSIDE, _MIN_LIGHT = 0.85, 0.8
"""The border includes its soft edge, which has less than `_MIN_LIGHT` of the light at the radius `_INSIDE`."""


def find(gray: UInt8[np.ndarray, "T H W"]) -> Mask:
    """Returns a mask of all that lies outside the lens's image circle. It is empty if the image fills the frame."""
    nothing = np.zeros(gray.shape[1:], bool)
    brightest = np.sort(gray, axis=0)[round(0.9 * (len(gray) - 1))]  # glare may light the corners for a moment
    black = min(int(np.sort(brightest[_CORNERS])[2]), _MAX_BLACK)  # the fourth corner may show the image
    is_lit = brightest > max(_DARK, black + _NOISE)
    outlines, _ = cv2.findContours(is_lit.view(np.uint8), cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    if not outlines:
        return nothing
    (x, y), radius_px = cv2.minEnclosingCircle(max(outlines, key=cv2.contourArea))  # text may stand in the corners
    rows, columns = np.indices(is_lit.shape)
    radius = np.hypot(columns - x, rows - y) / max(radius_px, 1)

    # An image circle leaves at least three corners dark, and spans most of the frame.
    if (radius[_CORNERS] > 1).sum() < 3 or (radius > 1).mean() < _MIN_AREA or 2 * radius_px < 0.8 * min(is_lit.shape):
        return nothing
    if is_lit[(radius > _RIM) & (radius <= 1)].mean() < _MIN_LIT_RIM:
        return nothing

    light = gray.mean(0)
    edges = np.arange(_INSIDE, 1, 0.015)
    profile = np.array([light[(radius > edge - 0.02) & (radius <= edge)].mean() for edge in edges])
    return radius > edges[profile >= _MIN_LIGHT * profile[0]].max()
