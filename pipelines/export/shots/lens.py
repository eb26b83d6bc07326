"""Handles the radial lens distortion that is estimated when the clips of a shot are joined.

Formats that can store the distortion, or have no cameras, keep the frames. All others get them undistorted.
"""

from collections.abc import Callable
from dataclasses import replace

import cv2
import numpy as np
from jaxtyping import Float, Float32, Float64, UInt8

from ....shared import camera
from ....shared.arrays import ARRAYS, ArraySpec, Kind
from ....shared.clip import AnnotatedClip, Flow, map_arrays
from ....shared.geometry import distortion
from ....shared.geometry.flow import read
from ....shared.labels.tracks.surfaces import BilinearCorners
from ....shared.source_map import Size, SourceMap

Intrinsics = Float64[np.ndarray, " 4"]
Pixels = Float[np.ndarray, "*batch 2"]

_MODEL = "radial_tangential"
_SAME_SURFACE = 0.03
"""Depth is interpolated only where that changes it by less than this share, so that edges stay sharp."""


def distort_pixels(uv: Pixels, intrinsics: Intrinsics, k1: float) -> Pixels:
    """Applies radial distortion with the coefficient `k1` to the pixel coordinates of a pinhole camera."""
    if not k1:
        return uv
    focal, center = intrinsics[:2], intrinsics[2:]
    return distortion.distort((uv - center) / focal, _MODEL, (k1,)) * focal + center


def undistort_pixels(uv: Pixels, intrinsics: Intrinsics, k1: float) -> Pixels:
    """Inverts `distort_pixels`. A point far outside the image, where the model has no inverse, stays where it is."""
    if not k1:
        return uv
    focal, center = intrinsics[:2], intrinsics[2:]
    undistorted = distortion.undistort((uv - center) / focal, _MODEL, (k1,)) * focal + center
    return np.where(np.isnan(undistorted), uv, undistorted)


class Undistortion:
    """Resamples the frames and labels of a lens with radial distortion to those of a pinhole, at the same size."""

    def __init__(self, lens_intrinsics: Intrinsics, k1: float, size: Size) -> None:
        """Precomputes the pixel maps that remove the radial distortion `k1`, and the resulting pinhole intrinsics."""
        self._lens_intrinsics = lens_intrinsics
        self._k1 = k1
        self._size = size
        centers = camera.pixel_centers(*size).numpy()
        self._offsets = (undistort_pixels(centers, lens_intrinsics, k1) - centers).astype(np.float32)

        # Removing pincushion distortion would leave the corners empty, so the pinhole zooms in until they are filled.
        from_axis = centers - lens_intrinsics[2:]
        shrinkage = np.linalg.norm(from_axis, axis=-1) / np.linalg.norm(from_axis + self._offsets, axis=-1).clip(min=1)
        self._zoom = max(1.0, float(shrinkage.max()))
        self.intrinsics = lens_intrinsics * (self._zoom, self._zoom, 1, 1)
        """The intrinsics of the undistorted frames."""
        self._stored_uv = self._to_stored(centers)

    def undistort_points(self, uv: Float[np.ndarray, "N 2"]) -> Float[np.ndarray, "N 2"]:
        """Undistorts pixel coordinates by interpolating a lookup table, which is faster than `undistort_pixels`."""
        corners = BilinearCorners.around(uv.astype(np.float32), *self._size)
        return uv + corners.mean(corners.read(self._offsets))

    def apply(self, clip: AnnotatedClip) -> AnnotatedClip:
        """Removes the lens distortion from a clip's frames, depth, flow and masks, and gives it pinhole intrinsics."""
        cameras = clip.cameras and replace(clip.cameras, intrinsics=np.tile(self.intrinsics, (len(clip.rgb), 1)))
        source_map = clip.source_map and self.extend_source_map(clip.source_map)
        return map_arrays(clip, self._resample_array, cameras=cameras, source_map=source_map)

    def resample_rgb(self, rgb: UInt8[np.ndarray, "T H W 3"]) -> UInt8[np.ndarray, "T H W 3"]:
        """Undistorts frames of any resolution."""
        height, width = rgb.shape[1:3]
        scale = np.divide((width, height), self._size[::-1])
        uv = self._to_stored(camera.pixel_centers(height, width).numpy() / scale) * scale
        return _map_frames(lambda image: sample_image(image, uv, cv2.INTER_CUBIC), rgb)

    def resample_flow(self, flow: Flow) -> Flow:
        """Undistorts both ends of each flow vector."""
        specs = (spec for spec in ARRAYS.values() if spec.label == "flow" and getattr(flow, spec.field) is not None)
        return replace(flow, **{spec.field: self._resample_array(spec, getattr(flow, spec.field)) for spec in specs})

    def _to_stored(self, uv: Pixels) -> Pixels:
        center = self._lens_intrinsics[2:]
        return distort_pixels((uv - center) / self._zoom + center, self._lens_intrinsics, self._k1).astype(np.float32)

    def _resample_array(self, spec: ArraySpec, array: np.ndarray) -> np.ndarray:
        """Undistorts an array of a clip frame by frame, if it has an entry for each pixel."""
        if not spec.is_map:
            return array
        match spec.kind:
            case Kind.COLOR:
                return self.resample_rgb(array)
            case Kind.LENGTH:
                return _map_frames(self._resample_depth, array)
            case Kind.FLOW:
                return _map_frames(self._resample_vectors, array)
            case _:
                return _map_frames(self._nearest, array)

    def _nearest(self, image: np.ndarray) -> np.ndarray:
        return sample_image(image, self._stored_uv, cv2.INTER_NEAREST)

    def _resample_depth(self, z: Float32[np.ndarray, "H W"]) -> Float32[np.ndarray, "H W"]:
        nearest = self._nearest(z)
        smooth = sample_image(z, self._stored_uv, cv2.INTER_LINEAR)
        return np.where(np.abs(smooth - nearest) < _SAME_SURFACE * nearest, smooth, nearest)

    def _resample_vectors(self, flow: Float32[np.ndarray, "H W 2"]) -> Float32[np.ndarray, "H W 2"]:
        vectors = self._nearest(flow)
        start_offsets = sample_image(self._offsets, self._stored_uv, cv2.INTER_LINEAR)
        end_offsets = sample_image(self._offsets, self._stored_uv + vectors, cv2.INTER_LINEAR)
        return self._zoom * (vectors + end_offsets - start_offsets)

    def extend_source_map(self, source_map: SourceMap) -> SourceMap:
        """Adds the lens undistortion to `source_map`, which says how a clip was cropped and resized from its video.

        Frames that are later read from the original video are then undistorted in the same way as the clip.
        """
        assert source_map.distortion_model is None, "the solve finds no distortion in frames that were undistorted"

        corner = np.array(source_map.window[:2])
        extent = np.array(source_map.window[2:])
        source_px_per_px = extent / self._size[::-1]
        focal = self._lens_intrinsics[:2] * source_px_per_px
        center = self._lens_intrinsics[2:] * source_px_per_px + corner
        window = np.concatenate((center + (corner - center) / self._zoom, extent / self._zoom))

        return replace(
            source_map,
            window=tuple(window.tolist()),
            intrinsics=(*focal.tolist(), *center.tolist()),
            distortion_model=_MODEL,
            distortion=(self._k1,),
            is_estimated=True,
        )


def sample_image(image: np.ndarray, uv: Float[np.ndarray, "H W 2"], interpolation: int) -> np.ndarray:
    """Samples an image at pixel coordinates with one of OpenCV's interpolations, replicating the border."""
    if image.dtype == bool:  # OpenCV has no Boolean images
        return sample_image(image.view(np.uint8), uv, interpolation).view(bool)
    return read(image, uv[..., 0], uv[..., 1], interpolation)


def _map_frames(resample: Callable[[np.ndarray], np.ndarray], frames: np.ndarray) -> np.ndarray:
    if not any(frames.strides):  # a broadcast scalar is the placeholder for a label that was not read
        return frames
    resampled = np.empty(frames.shape, frames.dtype)
    for t, frame in enumerate(frames):
        resampled[t] = resample(frame)
    return resampled
