"""One instance, cropped from its frames at a working resolution, with an initial estimate of its shape.

Each crop is a small pinhole image with intrinsics of its own, so the cost of a trajectory hardly depends on the size of the clip.
"""

import math
from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32, Float64, Int64, UInt8

from shared import camera
from shared.clip import AnnotatedClip
from shared.geometry.nearest import nearest

MIN_PIXELS, MAX_PIXELS = 30, 10_000
"""An instance is ignored in frames where it has fewer pixels, and reduced by a whole factor if its median frame has more."""
MARGIN_PX = 6
COARSE_PX, FINE_PX = 1.7, 0.6
"""The blur of the images in which an instance is found, and of those in which it is located precisely."""
NEAR = 0.05
"""Points that a wrong motion takes nearer to the camera than this share of the instance's depth are projected from there."""
MAX_RELIEF = 4
"""Depth that is farther from the median of an instance than this many times its radius belongs to something else."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Crops:
    """Consecutive frames. Pixel coordinates, flow and intrinsics are those of the crops."""

    frames: Int64[np.ndarray, " F"]
    world_from_cam: Float64[np.ndarray, "F 4 4"]
    intrinsics: Float64[np.ndarray, "F 4"]
    rgb: UInt8[np.ndarray, "F h w 3"]
    flow: Float32[np.ndarray, "F h w 2"]
    """To the next crop."""
    mask: Bool[np.ndarray, "F h w"]
    """The pixels of the instance that have a depth."""
    interior: Bool[np.ndarray, "F h w"]
    """The mask without its boundary, where colors mix with the background."""
    log_z: Float32[np.ndarray, "F h w"]
    """The initial shape. Outside the mask it is that of the nearest pixel inside."""
    rounding: Float32[np.ndarray, "F h w"]
    """The relative change of depth that makes the clip's depth as round as the mask."""
    center: Float64[np.ndarray, "F 3"]
    """In the camera frame. It lies inside the instance, so that it moves smoothly while the instance rolls."""
    median_z: Float64[np.ndarray, " F"]
    """Of the clip's depth."""

    def __getitem__(self, part: slice) -> "Crops":
        return replace(self, **{name: array[part] for name, array in vars(self).items()})

    def blurred(self, sigma_px: float) -> Float32[np.ndarray, "F h w 3"]:
        return np.stack([cv2.GaussianBlur(image.astype(np.float32), (0, 0), sigma_px) for image in self.rgb])


def crop(clip: AnnotatedClip, masks: Bool[np.ndarray, "T H W"]) -> Crops | None:
    """From the first to the last frame in which these masks are large enough. None if fewer than two frames are."""
    assert clip.cameras is not None
    assert clip.depth is not None
    assert clip.flow is not None
    areas = np.array([np.count_nonzero(mask) for mask in masks])
    visible = np.flatnonzero(areas >= MIN_PIXELS)
    if len(visible) < 2:
        return None
    frames = np.arange(visible[0], visible[-1] + 1)
    factor = math.ceil(math.sqrt(np.median(areas[visible]) / MAX_PIXELS))
    boxes, frame_size = np.array([cv2.boundingRect(masks[t].view(np.uint8)) for t in frames]), clip.shape[:0:-1]
    size = np.minimum(boxes[:, 2:].max(0) // factor + 2 * MARGIN_PX, np.floor_divide(frame_size, factor))
    corners = (boxes[:, :2] + (boxes[:, 2:] - factor * size) // 2).clip(0, frame_size - factor * size)

    def cut(images: np.ndarray, average: bool = False) -> np.ndarray:
        windows = (
            images[min(t, len(images) - 1), v : v + factor * size[1], u : u + factor * size[0]]
            for t, (u, v) in zip(frames, corners)
        )
        if average:
            return np.stack([cv2.resize(window, size.tolist(), interpolation=cv2.INTER_AREA) for window in windows])
        return np.stack([window[factor // 2 :: factor, factor // 2 :: factor] for window in windows])

    intrinsics = (clip.cameras.intrinsics[frames] - np.pad(corners, ((0, 0), (2, 0)))) / factor
    mask = cut(masks)
    mask &= (mask.sum((1, 2)) >= MIN_PIXELS)[:, None, None]
    if not mask.any():
        return None
    shapes = [_shape(*frame, clip.depth.from_network) for frame in zip(mask, cut(clip.depth.z), intrinsics)]
    interior, log_z, rounding, center, median_z = map(np.stack, zip(*shapes))
    seen = np.flatnonzero(mask.any((1, 2)))
    median_z = np.interp(np.arange(len(frames)), seen, median_z[seen])
    shift = np.diff(corners, axis=0, append=corners[-1:]).astype(np.float32)
    return Crops(
        frames=frames,
        world_from_cam=clip.cameras.world_from_cam[frames],
        intrinsics=intrinsics,
        rgb=cut(clip.rgb, average=True),
        flow=(cut(clip.flow.forward) - shift[:, None, None]) / factor,
        mask=mask,
        interior=interior,
        log_z=log_z + np.log(median_z, dtype=np.float32)[:, None, None],
        rounding=rounding,
        center=center * median_z[:, None],
        median_z=median_z,
    )


def _shape(
    mask: Bool[np.ndarray, "h w"], z: Float32[np.ndarray, "h w"], intrinsics: Float64[np.ndarray, " 4"], rounded: bool
) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray, float]:
    """The interior, ln z, rounding and center in units of the median depth, and that median.

    A network's depth says little about the shape of a small instance, so it is `rounded`: to a ball or a rod with this silhouette.
    """
    log_z, rounding = np.zeros_like(z), np.zeros_like(z)
    if not mask.any():
        return mask, log_z, rounding, np.array((0.0, 0, 1)), 1.0
    inside = cv2.distanceTransform(np.pad(mask.view(np.uint8), 1), cv2.DIST_L2, 5)[1:-1, 1:-1] - camera.CENTER
    uv, radius, focal, median_z = coordinates(mask), inside.max(), intrinsics[0], float(np.median(z[mask]))
    bulge = np.sqrt(inside[mask] * (2 * radius - inside[mask])) / focal
    relief = np.clip(z[mask] / median_z - 1, -MAX_RELIEF * radius / focal, MAX_RELIEF * radius / focal)
    thickness, offsets = np.median(bulge), uv - uv.mean(0)
    change = thickness - bulge - relief
    tilt = np.linalg.lstsq(offsets.T @ offsets, change @ offsets)[0]  # a silhouette says nothing about it
    rounding[mask] = change - offsets @ tilt
    log_z[mask] = np.log1p((relief + rounded * rounding[mask]).clip(-0.9))
    outside, source = nearest(mask, ~mask)
    log_z[outside] = log_z[source]
    log_z = cv2.GaussianBlur(log_z, (0, 0), 1)
    return inside > 1, log_z, rounding, camera.rays(uv.mean(0), intrinsics) * (1 + thickness), median_z


def coordinates(mask: Bool[np.ndarray, "h w"]) -> Float32[np.ndarray, "N 2"]:
    """The pixel coordinates of a mask that is not empty, row by row. Arithmetic is several times faster in column-major order."""
    return cv2.findNonZero(mask.view(np.uint8)).reshape(-1, 2).astype(np.float32, order="F") + camera.CENTER


def sample(
    images: Float32[np.ndarray, "F h w *C"], uv: Float[np.ndarray, "F n m 2"], interpolation: int = cv2.INTER_CUBIC
) -> Float32[np.ndarray, "F n m *C"]:
    """Each image at its own pixel coordinates. Bicubic by default: bilinear blurs between pixels, which biases matches."""
    maps = np.subtract(uv, camera.CENTER, dtype=np.float32, order="C")
    return np.stack(
        [cv2.remap(image, at, None, interpolation, borderMode=cv2.BORDER_REPLICATE) for image, at in zip(images, maps)]  # pyright: ignore
    )


def sample_points(
    image: Float32[np.ndarray, "h w *C"], uv: Float[np.ndarray, "N 2"], interpolation: int = cv2.INTER_CUBIC
) -> Float32[np.ndarray, "N *C"]:
    """One image at any number of pixel coordinates. OpenCV reads fewer than 2^15 in a row."""
    rows = np.array_split(uv, 1 + len(uv) // 2**14)
    return np.concatenate([sample(image[None], row[None, None], interpolation)[0, 0] for row in rows])
