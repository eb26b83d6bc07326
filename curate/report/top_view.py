"""Draws a camera's path from above, together with the scene that gives it a scale."""

from collections.abc import Iterator, Sequence

import cv2
import numpy as np
from jaxtyping import Float64, UInt8

from ...shared import camera
from ...shared.clip import Cameras, Depth
from ...shared.labels import visualize

_BACKGROUND = (14, 14, 17)
_PATH = (255, 255, 255)
_VIEW = (150, 155, 170)
_FARTHEST = 2.0
"""The distance up to which the view includes the scene, in median depths. More would make the path too small."""
_SUBPIXEL_BITS = 4


class TopView:
    """A map of the world's x and z axes, in which the first camera looks up."""

    def __init__(self, cameras: Cameras, frames: Sequence[int], depth: Depth | None, size: tuple[int, int]) -> None:
        """Fits the path and the near part of the scene into an image whose width and height are `size`.

        `depth` has a map for each of the `frames` to draw. It and the intrinsics refer to images of that size.
        """
        self._poses = camera.invert(cameras.world_from_cam[0]) @ cameras.world_from_cam
        self._frames = frames
        self._depth = depth if depth and depth.valid.any() else None
        self._size = size
        self._intrinsics = cameras.intrinsics
        self._path = self._poses[:, :3, 3]
        self._travel = float(np.linalg.norm(self._path - self._path[0], axis=1).max())
        self._distance = float(np.median(self._depth.z[self._depth.valid])) if self._depth else self._travel or 1.0

        self._points = [self._unproject(frame, z) for frame, z in zip(frames, self._depth.z)] if self._depth else []
        shown = [self._path, *(self._view_corners(frame) for frame in frames)]
        if self._depth:
            is_near = self._depth.valid & (self._depth.z < _FARTHEST * self._distance)
            shown += [points[::3, ::3][mask[::3, ::3]] for points, mask in zip(self._points, is_near)]
        points = np.concatenate(shown)[:, ::2]
        self._center = (points.min(axis=0) + points.max(axis=0)) / 2
        self._scale = 0.88 / (np.ptp(points, axis=0) / size).max()

    def describe(self) -> str:
        """Says how far the camera gets from its first pose, also in the directions that a map does not show."""
        cosines = (np.trace(self._poses[:, :3, :3], axis1=1, axis2=2) - 1) / 2
        degrees = round(np.degrees(np.arccos(cosines.min().clip(-1, 1))))
        phrases = []
        if self._depth is None:
            phrases += ["moves"] if self._travel else []
        elif percent := round(100 * self._travel / self._distance):
            phrases.append(f"moves {percent} % of the depth")
        phrases += [f"turns {degrees}°"] if degrees else []
        return ", ".join(phrases) or "stands still"

    def draw(self) -> Iterator[UInt8[np.ndarray, "h w 3"]]:
        """Yields an image for each frame: its pixels in the colors of their depth, its field of view, and the path."""
        width, height = self._size
        colors = self._depth and visualize.depth(self._depth.z, self._depth.valid)
        for index, frame in enumerate(self._frames):
            image = np.full((height, width, 3), _BACKGROUND, np.uint8)
            if self._depth and colors is not None:
                x, y = np.moveaxis(self._to_pixels(self._points[index]), -1, 0)
                is_drawn = self._depth.valid[index] & (x >= 0) & (x < width) & (y >= 0) & (y < height)
                image[y[is_drawn].astype(int), x[is_drawn].astype(int)] = colors[index][is_drawn] * 0.7

            left, right = self._view_corners(frame)
            self._draw_line(image, np.stack((left, self._path[frame], right)), _VIEW, thickness=1)
            self._draw_line(image, self._path, _PATH, thickness=2)
            self._draw_line(image, self._path[[frame, frame]], _PATH, thickness=7)
            yield image

    def _view_corners(self, frame: int) -> Float64[np.ndarray, "2 3"]:
        """Returns a point on the left and on the right edge of a frame's field of view."""
        uv = np.array([(0, 0.5), (1, 0.5)]) * self._size
        p_cam = camera.unproject(uv, np.full(2, self._distance / 2), self._intrinsics[frame])
        return camera.transform(self._poses[frame], p_cam)

    def _unproject(self, frame: int, z: np.ndarray) -> Float64[np.ndarray, "h w 3"]:
        uv = np.moveaxis(np.indices(z.shape)[::-1], 0, -1) + camera.CENTER
        return camera.transform(self._poses[frame], camera.unproject(uv, z, self._intrinsics[frame]))

    def _to_pixels(self, p_world: np.ndarray) -> np.ndarray:
        return (p_world[..., ::2] - self._center) * (self._scale, -self._scale) + np.divide(self._size, 2)

    def _draw_line(self, image: np.ndarray, p_world: np.ndarray, color: Sequence[int], thickness: int) -> None:
        points = np.rint(self._to_pixels(p_world) * 2**_SUBPIXEL_BITS).astype(np.int32)
        cv2.polylines(image, [points], False, color, thickness, cv2.LINE_AA, _SUBPIXEL_BITS)
