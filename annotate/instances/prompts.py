"""Where to ask for outlines."""

import cv2
import numpy as np
from jaxtyping import Bool, Float32

APART = 10
"""Nodes between points of one region."""
SHALLOWEST = 1.5
"""Nodes from a region's rim: what is thinner is noise."""
MOST_POINTS = (10, 5)
"""Asked at first in a key frame, and for what has no outline then: each costs a core some .04 s."""


def points(region: Bool[np.ndarray, "h w"], most: int = MOST_POINTS[0]) -> Float32[np.ndarray, "N 2"]:
    """Spread over the region, deepest first, as shares of width and height."""
    left, found = region.astype(np.uint8), []
    height, width = region.shape
    while len(found) < most:
        depth = cv2.distanceTransform(np.pad(left, 1), cv2.DIST_L2, 3)[1:-1, 1:-1]
        row, column = np.unravel_index(int(depth.argmax()), depth.shape)
        if depth[row, column] < SHALLOWEST:
            break
        found.append(((column + 0.5) / width, (row + 0.5) / height))
        cv2.circle(left, (int(column), int(row)), APART, 0, -1)
    return np.array(found, np.float32).reshape(-1, 2)
