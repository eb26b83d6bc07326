"""Follows single flow fields on the CPU: samples images along them, and chains them.

Coordinates are array indices, as OpenCV reads them: the first pixel's center is at 0. Importing this module loads no
torch, so the workers that cut videos can use it.
"""

import cv2
import numpy as np
from jaxtyping import Float32, Num

Field = Float32[np.ndarray, "H W 2"]

MAX_REMAP_WIDTH = 30_000
"""The number of coordinates per row passed to `cv2.remap`, which needs fewer than 32,767."""


def read(
    image: Num[np.ndarray, "H W *C"],
    u: Float32[np.ndarray, "n m"],
    v: Float32[np.ndarray, "n m"],
    interpolation: int = cv2.INTER_LINEAR,
) -> Num[np.ndarray, "..."]:
    """Samples an image at any number of coordinates (origin at the first pixel's center), replicating the border."""
    if u.shape[1] <= MAX_REMAP_WIDTH:
        return cv2.remap(image, u, v, interpolation, borderMode=cv2.BORDER_REPLICATE)

    # OpenCV limits the width of the coordinate maps.
    starts = range(0, u.shape[1], MAX_REMAP_WIDTH)
    return np.concatenate(
        [read(image, u[:, s : s + MAX_REMAP_WIDTH], v[:, s : s + MAX_REMAP_WIDTH], interpolation) for s in starts],
        axis=1,
    )


def read_along(image: Num[np.ndarray, "H W *C"], flow: Field) -> Num[np.ndarray, "H W *C"]:
    """Samples an image where the flow of each pixel ends."""
    v, u = (np.arange(side, dtype=np.float32) for side in flow.shape[:2])
    return read(image, u + flow[..., 0], v[:, None] + flow[..., 1])


def chain(first: Field, second: Field) -> Field:
    """Returns the flow that follows `first`, and then `second` from where that ends."""
    return first + read_along(second, first)
