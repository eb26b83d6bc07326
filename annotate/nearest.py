"""Finds the nearest known pixel of every pixel."""

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int


def nearest(known: Bool[np.ndarray, "h w"]) -> tuple[Float32[np.ndarray, "h w"], Int[np.ndarray, "h w"]]:
    """Returns the distance to the nearest known pixel, and its index in the flattened image. At least one must be known."""
    distance, label = cv2.distanceTransformWithLabels(
        (~known).astype(np.uint8), cv2.DIST_L2, 5, labelType=cv2.DIST_LABEL_PIXEL
    )
    label = np.asarray(label, np.intp)
    index = np.zeros(int(label.max()) + 1, np.intp)
    index[label[known]] = np.flatnonzero(known)
    return np.asarray(distance, np.float32), index[label]
