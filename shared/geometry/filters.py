"""Filters batches of images on any device. On a CPU, OpenCV replaces torch where it is several times as fast."""

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float32, Int64, UInt8
from torch import Tensor

from .. import camera
from . import warp


def sample(
    images: Float32[Tensor, "T H W C"], indices: Int64[np.ndarray, " *batch"], uv: Float32[Tensor, "*batch 2 h w"]
) -> Float32[Tensor, "*batch h w C"]:
    """Samples `images[indices]` bilinearly at the pixel coordinates `uv`, with the border replicated.

    The first pixel's center is at 0.
    """
    if not _has_opencv(images):
        return warp.sample(images[torch.from_numpy(indices)], uv.movedim(-3, -1) + camera.CENTER)

    result = images.new_empty(*indices.shape, *uv.shape[-2:], images.shape[-1])
    source = images.numpy()
    at = uv.contiguous().numpy()
    out = result.numpy()
    for n, t in np.ndenumerate(indices):
        cv2.remap(source[t], at[n][0], at[n][1], cv2.INTER_LINEAR, out[n], cv2.BORDER_REPLICATE)
    return result


def warp_by_homographies(
    images: Float32[Tensor, "T h w C"],
    indices: Int64[np.ndarray, " *batch"],
    homographies: Float32[Tensor, "*batch 3 3"],
) -> Float32[Tensor, "*batch h w C"]:
    """Warps `images[indices]` bilinearly. Each homography maps the output's pixels to those of its source image."""
    size = images.shape[1:3]
    if not _has_opencv(images):
        pixels = F.pad(camera.pixel_centers(*size, like=images) - camera.CENTER, (0, 1), value=1)
        moved = torch.einsum("...ij,hwj->...ihw", homographies, pixels)
        return sample(images, indices, (moved[..., :2, :, :] / moved[..., 2:, :, :]).nan_to_num())

    result = images.new_empty(*indices.shape, *images.shape[1:])
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    source = images.numpy()
    matrices = homographies.numpy()
    out = result.numpy()
    for n, t in np.ndenumerate(indices):
        cv2.warpPerspective(source[t], matrices[n], size[::-1], out[n], flags, cv2.BORDER_REPLICATE)
    return result


def morphological_gradient(images: Float32[Tensor, "B h w C"]) -> Float32[Tensor, "B h w C"]:
    """Returns the maximum minus the minimum of each 3x3 window, as a measure of edge strength."""
    padded = F.pad(images.movedim(-1, 1), (1,) * 4, "replicate").movedim(1, -1)
    extremes = []
    for pick in (torch.maximum, torch.minimum):
        rows = pick(pick(padded[:, :-2], padded[:, 1:-1]), padded[:, 2:])
        extremes.append(pick(pick(rows[:, :, :-2], rows[:, :, 1:-1]), rows[:, :, 2:]))
    return extremes[0] - extremes[1]


def median(images: UInt8[Tensor, "B h w"], side: int) -> UInt8[Tensor, "B h w"]:
    """Applies a median filter with a window of `side` x `side` pixels, with the border replicated."""
    if _has_opencv(images):
        return torch.from_numpy(np.stack([cv2.medianBlur(image, side) for image in images.numpy()]))

    is_above = images[:, None] > torch.arange(255, device=images.device)[:, None, None]
    shares = F.pad(is_above.float(), (side // 2,) * 4, "replicate")
    for window in ((1, side), (side, 1)):
        shares = F.avg_pool2d(shares, window, 1)
    return (shares > 0.5).sum(1, dtype=torch.uint8)  # the median is the number of levels that most pixels exceed


def mean(images: Float32[Tensor, "*batch h w"], side: int) -> Float32[Tensor, "*batch h w"]:
    """Applies a box filter with a window of `side` x `side` pixels, with the border mirrored."""
    flat = images.reshape(-1, *images.shape[-2:])
    if _has_opencv(images):
        return torch.from_numpy(np.stack([cv2.blur(image, (side, side)) for image in flat.numpy()])).view(images.shape)
    return F.avg_pool2d(F.pad(flat, (side // 2,) * 4, "reflect"), side, 1).view(images.shape)


def _has_opencv(images: Tensor) -> bool:
    return images.device.type == "cpu"
