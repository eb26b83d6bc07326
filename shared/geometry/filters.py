"""Samples, resizes and filters batches of images on any device. No other geometry asks which device it runs on.

On a CPU, OpenCV replaces torch where it is several times as fast. Nothing here waits for a GPU, except `download`.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Bool, Float32, Int, Int32, Shaped, UInt8
from torch import Tensor

from .. import camera
from . import warp
from .flow import read, read_along
from .nearest import box_of

Device = torch.device | str

_BATCH_PIXELS_ON_CPU, _BATCH_PIXELS_ON_GPU = 100_000, 10_000_000
"""A CPU takes what fits its cache, and a GPU all frames of a usual clip."""
_INDEX_FROM_UV = np.array([[1, 0, -camera.CENTER], [0, 1, -camera.CENTER], [0, 0, 1]])


def batches(count: int, pixels_each: int, device: Device) -> Iterator[slice]:
    """Divides `count` items into the batches in which this device handles them fastest."""
    size = max(1, (_BATCH_PIXELS_ON_CPU if _has_opencv(device) else _BATCH_PIXELS_ON_GPU) // pixels_each)
    return (slice(start, min(start + size, count)) for start in range(0, count, size))


def upload(array: np.ndarray, device: Device) -> Tensor:
    """Returns an array as a tensor on a device. On a CPU, the two may share their memory."""
    return torch.from_numpy(np.require(array, requirements="C")).to(device, non_blocking=True)


def as_batch(image: np.ndarray, device: Device = "cpu") -> Float32[Tensor, "1 H W *C"]:
    """Uploads an image or a flow field as a batch of one."""
    return upload(np.asarray(image, np.float32), device)[None]


def download(tensor: Tensor) -> np.ndarray:
    return tensor.cpu().numpy()


def take(images: Tensor, indices: Sequence[int] | Int[np.ndarray, " *batch"]) -> Tensor:
    """Returns `images[indices]`, without waiting for a GPU to receive the indices."""
    on_device = upload(np.asarray(indices, np.int64), images.device)
    return images.index_select(0, on_device.flatten()).view(*on_device.shape, *images.shape[1:])


@functools.lru_cache(16)
def pixel_grid(height: int, width: int, device: Device) -> Float32[Tensor, "H W 2"]:
    """Returns the coordinates (u, v) of all pixel centers. Callers share the result, so do not change it."""
    return camera.pixel_centers(height, width).float().to(device, non_blocking=True)


def sample(
    images: Shaped[Tensor, "T H W C"],
    indices: Int[np.ndarray, " *batch"],
    uv: Float32[Tensor, "*batch 2 h w"],
    *,
    nearest: bool = False,
) -> Shaped[Tensor, "*batch h w C"]:
    """Samples `images[indices]` at the finite coordinates `uv`, bilinearly by default, with the border replicated."""
    if not _has_opencv(images.device):
        at = uv.movedim(-3, -1)
        values = warp.sample(take(images, indices).float(), at, mode="nearest" if nearest else "bilinear")
        return values if images.is_floating_point() else values.round().to(images.dtype)

    result = images.new_empty(*indices.shape, *uv.shape[-2:], images.shape[-1])
    source = images.numpy()
    at = uv.numpy()
    how = cv2.INTER_NEAREST if nearest else cv2.INTER_LINEAR
    out = result.numpy()
    for n, t in np.ndenumerate(indices):
        read(source[t], at[n][0], at[n][1], how, out[n])
    return result


def sample_along(
    flow: Float32[Tensor, "B H W 2"], indices: Sequence[int] | Int[np.ndarray, " B"], *images: Float32[Tensor, "..."]
) -> list[Float32[Tensor, "B H W _"]]:
    """Samples the frames `indices` of each stack of channels-last images where the flow of each pixel ends."""
    if not _has_opencv(flow.device):
        ends = (pixel_grid(*flow.shape[1:3], flow.device) + flow).movedim(-1, 1)
        return [sample(stack, np.asarray(indices), ends) for stack in images]

    results = [stack.new_empty(*flow.shape[:3], stack.shape[-1]) for stack in images]
    for stack, result in zip(images, results):
        source = stack.numpy()
        for t, field, out in zip(indices, flow.numpy(), result.numpy()):
            read_along(source[t], field, out)
    return results


def warp_by_homographies(
    images: Float32[Tensor, "T h w C"],
    indices: Int[np.ndarray, " *batch"],
    homographies: Float32[Tensor, "*batch 3 3"],
) -> Float32[Tensor, "*batch h w C"]:
    """Warps `images[indices]` bilinearly. Each homography maps the output's pixels to those of its source image."""
    size = images.shape[1:3]
    if not _has_opencv(images.device):
        pixels = F.pad(pixel_grid(*size, images.device), (0, 1), value=1)
        moved = torch.einsum("...ij,hwj->...ihw", homographies, pixels)
        return sample(images, indices, (moved[..., :2, :, :] / moved[..., 2:, :, :]).nan_to_num())

    result = images.new_empty(*indices.shape, *images.shape[1:])
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    source = images.numpy()
    matrices = _INDEX_FROM_UV @ homographies.numpy() @ np.linalg.inv(_INDEX_FROM_UV)
    out = result.numpy()
    for n, t in np.ndenumerate(indices):
        cv2.warpPerspective(source[t], matrices[n], size[::-1], out[n], flags, cv2.BORDER_REPLICATE)
    return result


def resize(images: Float32[Tensor, "B H W *C"], size: Sequence[int], how: int) -> Float32[Tensor, "B h w *C"]:
    """Resizes images with the OpenCV interpolation `how`. Only `INTER_NEAREST_EXACT` allows values such as NaN."""
    if _has_opencv(images.device):
        result = images.new_empty(len(images), *size, *images.shape[3:])
        for image, out in zip(images.numpy(), result.numpy()):
            cv2.resize(image, (size[1], size[0]), out, interpolation=how)
        return result

    for axis, side in enumerate(size, 1):
        weights = _find_resizing_weights(images.shape[axis], side, how)
        if how == cv2.INTER_NEAREST_EXACT:
            images = images.index_select(axis, upload(weights.argmax(0), images.device))
        else:
            images = (images.movedim(axis, -1) @ upload(weights, images.device)).movedim(-1, axis)
    return images.contiguous()


def resize_flow(flow: Float32[Tensor, "B H W 2"], size: Sequence[int]) -> Float32[Tensor, "B h w 2"]:
    """Resizes optical flow, and scales its vectors to the new resolution."""
    height, width = flow.shape[1:3]
    is_slight = width < 2 * size[1]  # linear interpolation then leaves out no pixel, and is five times as fast
    resized = resize(flow, size, cv2.INTER_LINEAR if is_slight else cv2.INTER_AREA)
    # Broadcasting over a dimension of two takes ten times as long as over whole rows.
    scales = np.tile(np.array((size[1] / width, size[0] / height), np.float32), (size[1], 1))
    return resized.mul_(upload(scales, flow.device))


def mean(images: Float32[Tensor, "*batch h w"], side: int) -> Float32[Tensor, "*batch h w"]:
    """Applies a box filter with a window of `side` x `side` pixels, with the border mirrored."""
    if _has_opencv(images.device):
        return _each(images, lambda image, out: cv2.blur(image, (side, side), out))
    return _average(_mirror(images, side // 2), side)


def deviation(images: Float32[Tensor, "*batch h w"], side: int) -> Float32[Tensor, "*batch h w"]:
    """Returns the standard deviation in windows of `side` x `side` pixels, after a Gaussian blur over 3 x 3."""
    if not _has_opencv(images.device):
        smooth = _average(_average(_mirror(images, 1), 2), 2)
        return (mean(smooth.square(), side) - mean(smooth, side).square()).clamp(min=0).sqrt()

    def write(image: np.ndarray, out: np.ndarray) -> None:
        smooth = np.asarray(cv2.GaussianBlur(image, (3, 3), 0), np.float32)
        cv2.blur(smooth * smooth, (side, side), out)
        out -= np.square(cv2.blur(smooth, (side, side)), out=smooth)
        np.sqrt(np.maximum(out, 0, out=out), out=out)

    return _each(images, write)


def median(images: Shaped[Tensor, "B h w"], side: int) -> Shaped[Tensor, "B h w"]:
    """Applies a median filter, with the border replicated. Windows above 5 x 5 pixels need images of bytes."""
    if _has_opencv(images.device):
        return _each(images, lambda image, out: cv2.medianBlur(image, side, out))
    if images.is_floating_point():
        windows = F.pad(images, (side // 2,) * 4, "replicate").unfold(1, side, 1).unfold(2, side, 1)
        return windows.flatten(3).median(-1).values

    is_above = images[:, None] > torch.arange(255, device=images.device)[:, None, None]
    shares = _average(F.pad(is_above.float(), (side // 2,) * 4, "replicate"), side)
    return (shares > 0.5).sum(1, dtype=torch.uint8)  # the median is the number of levels that most pixels exceed


def close(images: Float32[Tensor, "B h w"]) -> Float32[Tensor, "B h w"]:
    """Applies a morphological closing with a window of 3 x 3 pixels."""
    if _has_opencv(images.device):
        window = np.ones((3, 3), np.uint8)
        return _each(images, lambda image, out: cv2.morphologyEx(image, cv2.MORPH_CLOSE, window, out))
    return -F.max_pool2d(-F.max_pool2d(images, 3, 1, 1), 3, 1, 1)


def morphological_gradient(images: Float32[Tensor, "B h w C"]) -> Float32[Tensor, "B h w C"]:
    """Returns the maximum minus the minimum of each 3x3 window, as a measure of edge strength."""
    padded = F.pad(images.movedim(-1, 1), (1,) * 4, "replicate").movedim(1, -1)
    extremes = []
    for pick in (torch.maximum, torch.minimum):
        rows = pick(pick(padded[:, :-2], padded[:, 1:-1]), padded[:, 2:])
        extremes.append(pick(pick(rows[:, :, :-2], rows[:, :, 1:-1]), rows[:, :, 2:]))
    return extremes[0] - extremes[1]


def gray(rgb: UInt8[Tensor, "*batch h w 3"]) -> Float32[Tensor, "*batch h w"]:
    """Converts colors to whole gray levels."""
    if _has_opencv(rgb.device):
        rows = cv2.cvtColor(rgb.flatten(0, -3).numpy(), cv2.COLOR_RGB2GRAY)
        return torch.from_numpy(rows.astype(np.float32)).view(rgb.shape[:-1])
    red, green, blue = rgb.float().unbind(-1)
    return ((9798 * red + 19235 * green + 3735 * blue) / 2**15 + 0.5).floor()  # OpenCV's fixed-point arithmetic


def length(vectors: Float32[Tensor, "*batch h w 2"]) -> Float32[Tensor, "*batch h w"]:
    if not _has_opencv(vectors.device):
        return camera.length(vectors)
    return torch.from_numpy(cv2.magnitude(*cv2.split(vectors.flatten(0, -3).numpy()))).view(vectors.shape[:-1])


def select(
    is_chosen: Bool[Tensor, "B h w"], chosen: Float32[Tensor, "B h w C"], others: Float32[Tensor, "B h w C"]
) -> Float32[Tensor, "B h w C"]:
    """Takes each pixel from one of two batches of images."""
    if not _has_opencv(chosen.device):
        return chosen.where(is_chosen[..., None], others)
    result = others.clone(memory_format=torch.contiguous_format)
    for image, mask, out in zip(chosen.numpy(), is_chosen.numpy(), result.numpy()):
        cv2.copyTo(image, mask.view(np.uint8), out)
    return result


def mark_highest(ids: Int32[Tensor, "H W"], images: Mapping[int, Float32[Tensor, "h w"]]) -> None:
    """Resizes the images to the size of `ids`, and writes there the key of the highest one, where that is positive."""
    if not _has_opencv(ids.device):
        best = torch.zeros_like(ids, dtype=torch.float32)
        for key, image in images.items():
            (values,) = resize(image[None], ids.shape, cv2.INTER_LINEAR)
            ids.masked_fill_(values > best, key)
            best = best.maximum(values)
        return

    out, highest = ids.numpy(), np.zeros(ids.shape, np.float32)
    for key, image in images.items():
        resized = np.asarray(cv2.resize(image.numpy(), out.shape[::-1]), np.float32)
        box = box_of(resized > 0)
        out[box][resized[box] > highest[box]] = key
        np.maximum(highest[box], resized[box], out=highest[box])


@functools.lru_cache(32)
def _find_resizing_weights(old_side: int, side: int, how: int) -> Float32[np.ndarray, "old new"]:
    """Returns the weights with which OpenCV resizes a row, by letting it resize the identity matrix."""
    return np.asarray(cv2.resize(np.eye(old_side, dtype=np.float32), (side, old_side), interpolation=how), np.float32)


def _each(images: Tensor, write: Callable[[np.ndarray, np.ndarray], object]) -> Tensor:
    """Calls `write` with each single-channel image, and with the array for its result."""
    source = images.numpy().reshape(-1, *images.shape[-2:])
    result = np.empty(source.shape, source.dtype)
    for image, out in zip(source, result):
        write(image, out)
    return torch.from_numpy(result.reshape(images.shape))


def _mirror(images: Tensor, margin: int) -> Tensor:
    """Pads the last two axes. Unlike with torch's padding, the margin may be wider than the image."""
    for axis in (-2, -1):
        indices = np.pad(np.arange(images.shape[axis]), margin, "reflect")
        images = images.index_select(axis, upload(indices, images.device))
    return images


def _average(images: Tensor, side: int) -> Tensor:
    """Returns the mean of each window of `side` x `side` pixels that lies within the image."""
    flat = images.reshape(-1, 1, *images.shape[-2:])
    averaged = F.avg_pool2d(F.avg_pool2d(flat, (1, side), 1), (side, 1), 1)
    return averaged.view(*images.shape[:-2], *averaged.shape[-2:])


@functools.cache
def _has_opencv(device: Device) -> bool:
    return str(device) == "cpu"
