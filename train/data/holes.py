"""Fills holes in depth maps, because a video VAE needs a value at every pixel and mixes it with its neighbors."""

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from ...shared.geometry.nearest import nearest

NEAREST_PERCENTILE = 5
"""The percentile that stands for the nearest depth around an object. The minimum could be an outlier."""


def fill(
    z: Float32[np.ndarray, "T H W"],
    valid: Bool[np.ndarray, "T H W"],
    sky: Bool[np.ndarray, "T H W"],
    dynamic: Bool[np.ndarray, "T H W"],
) -> Float32[np.ndarray, "T H W"]:
    """Fills the holes in a clip's depth maps with the depth of the nearest valid pixel. The sky is not filled.

    A hole on a moving object gets about the smallest depth around it, so that it stays in front of the background. A
    frame without any depth takes it from the nearest frame that has some. If no frame has any, the result is 0.
    """
    filled = z * valid
    holes = ~(valid | sky)
    frames_with_depth = np.flatnonzero(valid.any(axis=(1, 2)))
    if not len(frames_with_depth):
        return filled

    for t in np.flatnonzero(holes.any(axis=(1, 2))):
        source = frames_with_depth[np.abs(frames_with_depth - t).argmin()]
        hole, neighbor = nearest(valid[source], holes[t])
        filled[t][hole] = z[source][neighbor]
        _bring_forward(filled[t], holes[t] & dynamic[t])
    return filled


def _bring_forward(z: Float32[np.ndarray, "H W"], objects: Bool[np.ndarray, "H W"]) -> None:
    """Sets each connected region of `objects` to about the smallest depth inside it, in place.

    The region was filled with the depth of its surroundings. An object occludes those, so it cannot lie behind them.
    """
    count, ids, boxes, _ = cv2.connectedComponentsWithStats(objects.view(np.uint8))
    for number in range(1, count):
        left, top, width, height, _ = boxes[number]
        box = np.s_[top : top + height, left : left + width]
        inside = ids[box] == number
        z[box][inside] = np.percentile(z[box][inside], NEAREST_PERCENTILE)
