"""Checks of an adjusted trajectory: steps that the images do not determine, and pixels that do not move with the instance."""

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from annotate.motion.rigid.bundle import Bundle
from annotate.motion.rigid.crops import NEAR, coordinates, sample_points
from annotate.motion.rigid.patches import NOISE
from shared import camera

MAX_ERROR, MIN_LENGTH_PX = 0.15, 2.0
"""The largest predicted error of a step as a share of its length, and the length that shorter steps count as. Actual errors are
about twice the predicted ones."""
GAPS = (1, 4)
"""A pixel is compared with the frames this far before and after it: what is occluded on one side shows on the other."""
MAX_GAIN = 0.1
"""The share by which the brightness of a pixel may change."""
COST_BLUR_PX = 1.5
OUTLIER_COST = 1.0
"""By how much the ln of an outlier's squared color difference exceeds the median of the instance."""


def is_determined(bundle: Bundle, n: int) -> bool:
    """Whether the images determine the step from the n-th crop. They do not for an instance without texture."""
    crops, center, errors = bundle.crops, bundle.poses.center[n], bundle.errors[n]
    points = _points(bundle, n)
    points = camera.transform(crops.world_from_cam[n], points[:: 1 + len(points) // errors.shape[1]])
    error = errors[:3].T + np.cross(errors[3:].T, (points - center)[:, None])
    length = np.linalg.norm(camera.transform(bundle.poses.between(n, n + 1), points) - points, axis=-1).mean()
    pixel = np.linalg.norm(center - crops.world_from_cam[n, :3, 3]) / crops.intrinsics[n, 0]
    return bool(np.linalg.norm(error, axis=-1).mean() <= MAX_ERROR * max(length, MIN_LENGTH_PX * pixel))


def outliers(bundle: Bundle, n: int, images: Float32[np.ndarray, "F h w 3"]) -> Bool[np.ndarray, "h w"]:
    """The pixels of the n-th crop that fail the photometric check, such as a swinging limb."""
    crops, mask, points = bundle.crops, bundle.crops.mask[n], _points(bundle, n)
    colors, gray = images[n][mask], np.full(3, 1 / 3, np.float32)

    def cost(other: int) -> Float32[np.ndarray, " N"]:
        motion = camera.invert(crops.world_from_cam[other]) @ bundle.poses.between(n, other) @ crops.world_from_cam[n]
        moved = camera.transform(motion.astype(np.float32), points)
        uv = camera.project(moved, crops.intrinsics[other].astype(np.float32), NEAR * float(crops.median_z[n]))
        found = sample_points(images[other], uv)
        gain = np.clip((colors @ gray + 1) / ((found @ gray).clip(0) + 1), 1 - MAX_GAIN, 1 + MAX_GAIN)
        return np.log(np.square(colors - gain[:, None] * found) @ gray + NOISE**2)

    sides = [[n + sign * gap for gap in GAPS if 0 <= n + sign * gap < len(images)] for sign in (1, -1)]
    weight = crops.interior[n] + np.float32(1e-3) * mask  # the background shows through the boundary
    least, image = np.full(mask.shape, np.inf, np.float32), np.zeros(mask.shape, np.float32)
    for side in filter(None, sides):
        image[mask] = np.mean([cost(other) for other in side], 0)
        least = np.minimum(least, _blur(image * weight))
    least /= _blur(weight) + 1e-12
    return least > np.median(least[mask]) + OUTLIER_COST


def _points(bundle: Bundle, n: int) -> Float32[np.ndarray, "N 3"]:
    """Of the mask of the n-th crop, in the camera frame."""
    mask, intrinsics = bundle.crops.mask[n], bundle.crops.intrinsics[n].astype(np.float32)
    return camera.unproject(coordinates(mask), np.exp(bundle.surface.log_z[n][mask]), intrinsics)


def _blur(image: Float32[np.ndarray, "h w"]) -> Float32[np.ndarray, "h w"]:
    return cv2.GaussianBlur(image, (0, 0), COST_BLUR_PX, borderType=cv2.BORDER_CONSTANT)
