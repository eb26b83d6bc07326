"""Image operations on a batch of any device. On a CPU, OpenCV does those for which torch takes several times as long."""

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float32, Int64, UInt8
from torch import Tensor

from ...shared import camera
from ...shared.geometry import warp


def sample(
    images: Float32[Tensor, "T H W C"], which: Int64[np.ndarray, " *batch"], uv: Float32[Tensor, "*batch 2 h w"]
) -> Float32[Tensor, "*batch h w C"]:
    """The images `which`, bilinearly at these array indices. Beyond its border an image continues with its edge."""
    if not _has_opencv(images):
        return warp.sample(images[torch.from_numpy(which)], uv.movedim(-3, -1) + camera.CENTER)
    found = images.new_empty(*which.shape, *uv.shape[-2:], images.shape[-1])
    source = images.numpy()
    at = uv.contiguous().numpy()
    out = found.numpy()
    for n, t in np.ndenumerate(which):
        cv2.remap(source[t], at[n][0], at[n][1], cv2.INTER_LINEAR, out[n], cv2.BORDER_REPLICATE)
    return found


def warped(
    images: Float32[Tensor, "T h w C"], which: Int64[np.ndarray, " *batch"], homographies: Float32[Tensor, "*batch 3 3"]
) -> Float32[Tensor, "*batch h w C"]:
    """The images `which`, sampled bilinearly where these homographies take the pixels."""
    size = images.shape[1:3]
    if not _has_opencv(images):
        pixels = F.pad(camera.pixel_centers(*size, like=images) - camera.CENTER, (0, 1), value=1)
        moved = torch.einsum("...ij,hwj->...ihw", homographies, pixels)
        return sample(images, which, (moved[..., :2, :, :] / moved[..., 2:, :, :]).nan_to_num())
    found = images.new_empty(*which.shape, *images.shape[1:])
    how = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    source = images.numpy()
    matrices = homographies.numpy()
    out = found.numpy()
    for n, t in np.ndenumerate(which):
        cv2.warpPerspective(source[t], matrices[n], size[::-1], out[n], how, cv2.BORDER_REPLICATE)
    return found


def spread(images: Float32[Tensor, "B h w C"]) -> Float32[Tensor, "B h w C"]:
    """The largest value within 3x3 pixels less the smallest."""
    padded = F.pad(images.movedim(-1, 1), (1,) * 4, "replicate").movedim(1, -1)
    extremes = []
    for pick in (torch.maximum, torch.minimum):
        rows = pick(pick(padded[:, :-2], padded[:, 1:-1]), padded[:, 2:])
        extremes.append(pick(pick(rows[:, :, :-2], rows[:, :, 1:-1]), rows[:, :, 2:]))
    return extremes[0] - extremes[1]


def median(images: UInt8[Tensor, "B h w"], side: int) -> UInt8[Tensor, "B h w"]:
    """The median of the square around each pixel. Beyond its border an image continues with its edge."""
    if _has_opencv(images):
        return torch.from_numpy(np.stack([cv2.medianBlur(one, side) for one in images.numpy()]))
    is_above = images[:, None] > torch.arange(255, device=images.device)[:, None, None]
    shares = F.pad(is_above.float(), (side // 2,) * 4, "replicate")
    for window in ((1, side), (side, 1)):
        shares = F.avg_pool2d(shares, window, 1)
    return (shares > 0.5).sum(1, dtype=torch.uint8)  # the median is the number of levels that most pixels exceed


def mean(images: Float32[Tensor, "*batch h w"], side: int) -> Float32[Tensor, "*batch h w"]:
    """The mean of the square around each pixel. Beyond its border an image is mirrored."""
    flat = images.reshape(-1, *images.shape[-2:])
    if _has_opencv(images):
        return torch.from_numpy(np.stack([cv2.blur(one, (side, side)) for one in flat.numpy()])).view(images.shape)
    return F.avg_pool2d(F.pad(flat, (side // 2,) * 4, "reflect"), side, 1).view(images.shape)


def _has_opencv(images: Tensor) -> bool:
    return images.device.type == "cpu"
