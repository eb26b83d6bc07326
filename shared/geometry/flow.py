"""Follows single flow fields on the CPU: samples images along them, chains them, and compares their directions.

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


def cycle_error(forward: Field, backward: Field) -> Float32[np.ndarray, "H W"]:
    """Returns the forward-backward error |F(x) + B(x + F(x))| in pixels. Beyond the image, B continues its border."""
    return np.asarray(cv2.magnitude(*cv2.split(chain(forward, backward))), np.float32)


def resized_field(field: Field, size: tuple[int, int]) -> Float32[np.ndarray, "h w 2"]:
    """Resizes an optical flow field to `size`, and scales its vectors to the new resolution."""
    if field.shape[:2] == size:
        return field
    is_slight = field.shape[1] < 2 * size[1]  # linear interpolation then leaves out no pixel, and is five times as fast
    resized = cv2.resize(field, size[::-1], interpolation=cv2.INTER_LINEAR if is_slight else cv2.INTER_AREA)
    resized[..., 0] *= size[1] / field.shape[1]  # broadcasting over a dimension of two takes ten times as long
    resized[..., 1] *= size[0] / field.shape[0]
    return np.asarray(resized, np.float32)
