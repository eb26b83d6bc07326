"""Visualizes labels, with the same colors in the report, the viewer and the training log."""

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8

from ..clip import Motion

UNKNOWN = np.array((38, 38, 42), np.uint8)
"""Gray, for pixels without a valid label."""
MIN_DEPTH_RATIO = 2.0
"""The colors of depth span at least this ratio of far to near, so that the noise on a flat wall is not stretched."""
_OVERLAY = np.array((255, 235, 0))


def depth(z: Float32[np.ndarray, "T H W"], valid: Bool[np.ndarray, "T H W"]) -> UInt8[np.ndarray, "T H W 3"]:
    """Colors inverse depth from red (near) to blue (far), with one range for the clip. Invalid pixels are gray."""
    has_depth = valid & (z > 0)
    inverse = np.where(has_depth, 1 / np.where(has_depth, z, 1), 0)
    low, high = np.percentile(inverse[has_depth], (2, 98)) if has_depth.any() else (0.0, 1.0)
    if high < MIN_DEPTH_RATIO * low:
        low = (low + high) / (1 + MIN_DEPTH_RATIO)
        high = MIN_DEPTH_RATIO * low
    shade = np.clip((inverse - low) / (high - low), 0, 1)
    return np.where(has_depth[..., None], _turbo(shade), UNKNOWN)


def flow(pixels: Float32[np.ndarray, "P H W 2"], largest: float | None = None) -> UInt8[np.ndarray, "P H W 3"]:
    """Renders optical flow as color images, with its direction as hue and its length as saturation.

    The saturation is full at `largest` pixels, by default the clip's 99th percentile.
    """
    length = np.sqrt(pixels[..., 0] ** 2 + pixels[..., 1] ** 2)
    largest = largest or max(float(np.percentile(length, 99)) if length.size else 1.0, 1.0)
    degrees = np.degrees(np.arctan2(pixels[..., 1], pixels[..., 0]))
    hue = (degrees + np.float32(360) * (degrees < 0)) / 2
    saturation = 255 * np.clip(length / largest, 0, 1)
    hsv = np.stack((hue, saturation, np.full_like(hue, 255)), axis=-1, dtype=np.uint8, casting="unsafe")
    return np.stack([cv2.cvtColor(frame, cv2.COLOR_HSV2RGB) for frame in hsv]) if len(hsv) else hsv


def scene_flow(motion: Motion) -> UInt8[np.ndarray, "P H W 3"]:
    """Colors motion along world x, y and z green, blue and red, and the paler the slower. Unknown motion is gray."""
    image = np.where(motion.scene_flow_valid[..., None], np.uint8(255), UNKNOWN)
    moves = motion.scene_flow_valid & motion.dynamic[: len(motion.scene_flow)]
    if moves.any():
        vectors = motion.scene_flow[moves][:, (2, 0, 1)]
        speed = np.linalg.norm(vectors, axis=-1, keepdims=True).clip(min=1e-12)
        strength = np.clip(speed / np.percentile(speed, 75), 0, 1)
        image[moves] = 255 - strength * (140 - 115 * vectors / speed)
    return image


def weights(
    rgb: UInt8[np.ndarray, "T H W 3"], weight: Float32[np.ndarray, "T H W"], valid: Bool[np.ndarray, "T H W"]
) -> UInt8[np.ndarray, "T H W 3"]:
    """Renders the frames pale, and the redder the lower a label's loss weight is. Pixels without the label are gray."""
    pale = 170 + _sum_channels(rgb) // 9
    faded = pale * (0.15 + 0.85 * weight)
    return np.where(
        valid[..., None], np.stack((pale, faded, faded), axis=-1, dtype=np.uint8, casting="unsafe"), UNKNOWN
    )


def points(p_world: Float32[np.ndarray, "T H W 3"], valid: Bool[np.ndarray, "T H W"]) -> UInt8[np.ndarray, "T H W 3"]:
    """Colors world x, y and z as red, green and blue, each from its 2nd to its 98th percentile over the clip."""
    if not valid.any():
        return np.broadcast_to(UNKNOWN, p_world.shape).copy()
    low, high = np.percentile(p_world[valid], (2, 98), axis=0)
    shade = np.clip((p_world - low) / np.maximum(high - low, 1e-12), 0, 1)
    return np.where(valid[..., None], (255 * shade).astype(np.uint8), UNKNOWN)


def marked(rgb: UInt8[np.ndarray, "T H W 3"], where: Bool[np.ndarray, "T H W"]) -> UInt8[np.ndarray, "T H W 3"]:
    """Renders the frames in gray, and tints the pixels of the mask `where` magenta."""
    gray = np.stack([(_sum_channels(rgb) // 3).astype(np.uint8)] * 3, axis=-1)
    gray[where] = 0.45 * gray[where] + 0.55 * np.array((255, 40, 180))
    return gray


def instances(
    rgb: UInt8[np.ndarray, "T H W 3"], ids: Int32[np.ndarray, "T H W"] | None, dynamic: Bool[np.ndarray, "T H W"]
) -> UInt8[np.ndarray, "T H W 3"]:
    """Renders the frames in gray, and tints each moving object with the color of its instance ID."""
    if ids is None:
        return marked(rgb, dynamic)
    gray = marked(rgb, np.zeros_like(dynamic))
    colors = np.stack([(255, 40, 180), *(instance_color(number) for number in range(1, int(ids.max(initial=0)) + 1))])
    gray[dynamic] = 0.45 * gray[dynamic] + 0.55 * colors[ids[dynamic]]
    return gray


def masks(
    rgb: UInt8[np.ndarray, "T H W 3"], motion: Motion | None, overlay: Bool[np.ndarray, "T H W"] | None
) -> UInt8[np.ndarray, "T H W 3"]:
    """Renders the moving objects as `instances` does, overlays in yellow, and unknown motion as a checkerboard."""
    nowhere = np.zeros(rgb.shape[:3], bool)
    image = instances(rgb, motion.instances, motion.dynamic) if motion else marked(rgb, nowhere)
    if motion and motion.unknown is not None:
        y, x = np.indices(rgb.shape[1:3]) // max(2, max(rgb.shape[1:3]) // 37)
        board = np.broadcast_to(255 * ((y + x) % 2), rgb.shape[:3])  # without a color, which would mean an object
        image[motion.unknown] = 0.75 * image[motion.unknown] + 0.25 * board[motion.unknown][:, None]
    if overlay is not None:
        image[overlay] = 0.3 * image[overlay] + 0.7 * _OVERLAY
    return image


def instance_color(number: int) -> UInt8[np.ndarray, " 3"]:
    """Returns the color of an instance ID. Consecutive IDs get very different hues."""
    hue = np.uint8(number * 0.618 % 1 * 180)
    return cv2.cvtColor(np.array([[[hue, 170, 255]]], np.uint8), cv2.COLOR_HSV2RGB)[0, 0]


def heat(value: Float32[np.ndarray, "T H W"], largest: float) -> UInt8[np.ndarray, "T H W 3"]:
    """Renders a heat map from 0 (blue) to `largest` (red)."""
    return _turbo(np.clip(value / largest, 0, 1))


def _sum_channels(rgb: UInt8[np.ndarray, "T H W 3"]) -> np.ndarray:
    return rgb[..., 0].astype(np.uint16) + rgb[..., 1] + rgb[..., 2]  # `sum` is slow along so short an axis


def _turbo(shade: np.ndarray) -> UInt8[np.ndarray, "T H W 3"]:
    table = cv2.applyColorMap(np.arange(256, dtype=np.uint8)[:, None], cv2.COLORMAP_TURBO)[:, 0, ::-1]
    return table.take((shade * 255).astype(np.uint8), axis=0)
