"""Spring: a stereo film with disparity at two times, flow in both directions and cameras, which give exact scene flow.

Disparity and flow are HDF5 files at twice the image resolution, in image pixels: each pixel has four values, a quarter
of a pixel off its center. If the four show one surface, their mean is the value at the center; otherwise the first is
used, as in the dataset's own evaluation.
"""

import io
from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

import numpy as np
from jaxtyping import Bool, Float32
from pydantic import Field as Option

from ....shared import files, tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from .. import reading
from ..dataset import About, Choice, Field, Frame, Scene

BASELINE_M = 0.065
ONE_SURFACE = 1.05
"""The four disparities of a pixel show one surface if their ratio is below this."""


class Spring(Choice):
    """Reads Spring; the left camera of each training scene is used."""

    kind: Literal["spring"] = "spring"
    licence: ClassVar[str] = "CC-BY-4.0"
    about: ClassVar[About] = About(
        title="Spring",
        where="https://spring-benchmark.org",
        size="37 training scenes at 1920 x 1080",
        layout="train/0001/{frame_left,disp1_left,disp2_FW_left,flow_FW_left,flow_BW_left}/KIND_0001.{png,dsp5,flo5}, "
        "train/0001/cam_data/{intrinsics,extrinsics}.txt",
        brings="metric depth, cameras, flow, scene flow, motion masks",
    )
    fps: Annotated[float, Option(gt=0)] | None = None
    """Frame rate of the images, which the dataset does not document. With null, every frame is used at the rate
    `cut.fps`, and the clips get the score `is_fps_guessed`."""
    max_range_m: Annotated[float, Option(gt=0)] = 1000.0
    """Depth beyond this distance in meters is marked invalid."""
    disparity_step_px: Annotated[float, Option(ge=0)] = 0.0
    """Disparity error in pixels, in addition to the rounding of the stored values. A point is static if it moves by
    less than three times the resulting depth error."""

    def scenes(self, root: str) -> Iterator[str]:
        return reading.scenes_below(root, lambda names: "frame_left/" in names and "cam_data/" in names)

    def open(self, uri: str) -> Scene:
        return _SpringScene(uri, self)


class _SpringScene(Scene):
    """The frames and labels of the left camera of one Spring scene."""

    def __init__(self, uri: str, config: Spring) -> None:
        """Lists the scene's images, disparity and flow files, and reads and validates its cameras."""

        def frames(kind: str) -> dict[int, str]:
            return reading.frame_files(files.join(uri, f"{kind}_left"))

        self._config = config
        self._images = frames("frame")
        self._disparities = frames("disp1")
        # keyed by the step between the two frames
        self._flows = {1: frames("flow_FW"), -1: frames("flow_BW")}
        self._next_disparities = {1: frames("disp2_FW"), -1: frames("disp2_BW")}
        self._last_flow: dict[str, Field] = {}
        self._last_smooth: dict[int, Bool[np.ndarray, "H W"]] = {}

        required = "both an image and disparity (disp1_left); the test split has no disparity"
        numbers = reading.common_frames(uri, required, self._images, self._disparities)
        self.facts = reading.build_facts(
            uri, config, self._images, numbers, labeled=self._disparities, metric=True, is_measured=True
        )

        intrinsics, extrinsics = (files.join(uri, f"cam_data/{name}.txt") for name in ("intrinsics", "extrinsics"))
        self._k = tables.numbers(intrinsics)
        rows = tables.numbers(extrinsics)
        if self._k.shape[1:] != (4,) or rows.shape[1:] != (16,) or len(self._k) != len(rows):
            raise InputError(
                f"{uri}/cam_data: {self._k.shape} intrinsics and {rows.shape} extrinsics, "
                "expected 4 numbers per row of intrinsics, and 16 per row of extrinsics"
            )
        self._world_from_cam = poses.inverse(poses.validate(extrinsics, rows.reshape(-1, 4, 4)))
        if numbers[-1] > len(rows):
            raise InputError(
                f"{extrinsics}: holds {len(rows)} cameras, so the camera of frame {numbers[-1]} is missing"
            )

    def frame(self, number: int) -> Frame:
        """Reads a Spring frame with its camera, and converts its disparity to depth. Frame numbers count from 1."""
        disparity, _ = self._read_map(self._disparities[number], "disparity", number)
        return Frame(
            rgb=reading.read_rgb(self._images[number]),
            z=self._disparity_to_depth(disparity, self._k[number - 1, 0]),
            world_from_cam=self._world_from_cam[number - 1],
            intrinsics=self._k[number - 1],
        )

    def _disparity_to_depth(self, disparity: Float32[np.ndarray, "H W"], focal: float) -> Float32[np.ndarray, "H W"]:
        valid = np.isfinite(disparity) & (disparity > 0)
        z = focal * BASELINE_M / np.where(valid, disparity, 1).astype(np.float64)
        return np.where(valid & (z < self._config.max_range_m), z, 0).astype(np.float32)

    def flow(self, start: int, end: int) -> Field | None:
        """Reads the optical flow between two adjacent frames. Returns None if the dataset has none for this pair."""
        uri = self._flows.get(end - start, {}).get(start)
        if uri is None:
            return None
        if uri not in self._last_flow:  # kept, because scene flow needs it again
            values, _ = self._read_map(uri, "flow", start)
            self._last_flow = {uri: Field.masked(values, np.all(np.isfinite(values), axis=-1))}
        return self._last_flow[uri]

    def _read_map(self, uri: str, key: str, number: int) -> tuple[np.ndarray, float]:
        """Reads a disparity or flow map of frame `number`, and downsamples it to the image resolution if necessary.

        Returns the map as float32, and the relative rounding error of the type in which it was stored.
        """
        height, width = self.facts.height, self.facts.width
        stored = read_hdf5(uri, key)
        rounding = float(np.finfo(stored.dtype).eps) / 2 if np.issubdtype(stored.dtype, np.floating) else 0.0
        if stored.shape[:2] == (height, width):
            return stored.astype(np.float32), rounding
        if stored.shape[:2] != (2 * height, 2 * width):
            stored_size = f"{stored.shape[1]} x {stored.shape[0]}"
            raise InputError(
                f"{uri}: has a {key} map of {stored_size}, expected the image size, {width} x {height}, or twice that"
            )

        # Average the four values of a pixel only if they lie on one surface.
        mean = 0.25 * sum(part.astype(np.float32) for part in _four_values(stored))
        first = stored[::2, ::2].astype(np.float32)
        smooth = self._find_smooth_pixels(number, stored if uri == self._disparities[number] else None)
        smooth = smooth.reshape(height, width, *[1] * (stored.ndim - 2)) & np.isfinite(mean)
        return np.where(smooth, mean, first), rounding

    def _find_smooth_pixels(self, number: int, disparity: np.ndarray | None) -> Bool[np.ndarray, "H W"]:
        """Marks the pixels that contain no depth edge, because their 2 x 2 subpixel disparities are similar.

        The result for the most recent frame is cached.
        """
        if number not in self._last_smooth:
            if disparity is None:
                disparity = read_hdf5(self._disparities[number], "disparity")
            subpixels = _four_values(disparity)
            near = np.maximum.reduce(subpixels)
            far = np.minimum.reduce(subpixels)
            self._last_smooth = {number: (far > 0) & (near < ONE_SURFACE * far)}
        return self._last_smooth[number]

    def scene_flow(self, start: int, end: int, frame: Frame) -> Field | None:
        """Computes world-space scene flow from the optical flow and from each point's disparity at both times.

        Returns None if the dataset lacks one of them for this pair of frames.
        """
        uri = self._next_disparities.get(end - start, {}).get(start)
        flow = self.flow(start, end)
        if uri is None or flow is None:
            return None
        assert frame.z is not None

        k = self._k[end - 1]
        disparity, rounding = self._read_map(uri, "disparity", start)
        z_end = self._disparity_to_depth(disparity, k[0])
        rays = poses.unproject(np.ones_like(z_end), k)
        rays[..., :2] += flow.values / k[:2]
        p_end = rays * z_end[..., None]
        vectors = poses.transform(self._world_from_cam[end - 1], p_end) - frame.pointmap()
        valid = flow.valid & (z_end > 0) & (frame.z > 0)

        # Motion that the disparity's error could explain counts as none.
        z = np.maximum(frame.z, z_end).astype(np.float64)
        error_z = z * rounding + z**2 / (k[0] * BASELINE_M) * self._config.disparity_step_px
        moves = np.linalg.norm(vectors, axis=-1) > 3 * error_z
        return Field.masked(np.where(moves[..., None], vectors, 0), valid)


def read_hdf5(uri: str, key: str) -> np.ndarray:
    try:
        import h5py
    except ImportError:
        raise InputError(f"{uri}: reading HDF5 needs h5py: pip install h5py") from None
    with reading.expect(uri, f"an HDF5 file with {key}"), h5py.File(io.BytesIO(files.read_bytes(uri)), "r") as file:
        return np.asarray(file[key])


def _four_values(stored: np.ndarray) -> list[np.ndarray]:
    """Returns the four samples of every pixel from an array at twice the resolution."""
    return [stored[down::2, right::2] for down in (0, 1) for right in (0, 1)]
