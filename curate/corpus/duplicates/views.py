"""The ways in which a copy may be cropped and mirrored, and what each of them does to a thumbnail."""

from functools import cache
from typing import NamedTuple

import numpy as np
from jaxtyping import Float32, Float64

from ....shared.shards.sketch import HEIGHT, WIDTH, Thumbnails

SAMPLES = (4, 6)
"""The rows and columns of samples by which a frame is compared with a copy."""
_ROWS = np.linspace(0.24, 0.58, SAMPLES[0])
_COLUMNS = np.linspace(0.22, 0.78, SAMPLES[1])
"""Where a copy is sampled, as fractions of its width and height. Crops lose the borders, and subtitles lie below."""
_BLUR_CELLS = 0.7
"""The blur of the samples. It hides that the cells of a crop can only be estimated from those of its original."""
_CORRELATION_LENGTH = 0.3
"""The fraction of a frame's side over which the correlation of two gray levels typically falls to 1/e."""
_POINTS_PER_CELL = 8


class View(NamedTuple):
    """The part of a frame that a copy shows."""

    scale: float = 1.0
    """The copy's width and height, relative to the frame. It is above 1 if the frame is itself a crop of the copy."""
    fixed_row: float = 0.5
    """The fraction of the height that both have in common: 0.5 for a central crop, and 0 if the bottom was cut off."""
    is_mirrored: bool = False

    def frame_from_copy(self) -> Float64[np.ndarray, "2 3"]:
        """Returns the affine transform from (x, y) in the copy to (x, y) in the frame, as fractions of their sizes."""
        scale_x = -self.scale if self.is_mirrored else self.scale
        return np.array([[scale_x, 0, 0.5 * (1 - scale_x)], [0, self.scale, self.fixed_row * (1 - self.scale)]])

    def sample(self, thumbnails: Thumbnails) -> Float32[np.ndarray, "T D"]:
        """Predicts from a clip's thumbnails what `UNEDITED.sample` gives for its copy."""
        return thumbnails @ _sampling_matrix(self)

    def describe(self, thumbnails: Thumbnails) -> Float32[np.ndarray, "T D"]:
        """Predicts likewise a descriptor of each frame of the copy. Those of unrelated frames are about 1.4 apart."""
        return describe_images(self.sample(thumbnails), SAMPLES, (3, 5))

    @property
    def is_central(self) -> bool:
        return self.fixed_row == 0.5


UNEDITED = View()
_CROPS = ((0.93, 0.5), (0.86, 0.5), (0.8, 0.5), (0.74, 0.5), (0.8, 0.0))
VIEWS = tuple(
    View(scale, fixed_row, is_mirrored)
    for scale, fixed_row in ((1.0, 0.5), *_CROPS, *((1 / scale, fixed_row) for scale, fixed_row in _CROPS))
    for is_mirrored in (False, True)
)
"""The views that are searched. Either clip of a pair may be the crop."""


def describe_images(
    images: np.ndarray, shape: tuple[int, int], frequencies: tuple[int, int]
) -> Float32[np.ndarray, "T D"]:
    """Describes flattened images by their lowest DCT frequencies, ignoring brightness and contrast."""
    spectra = images @ _cosine_matrix(shape, frequencies)
    return spectra / np.maximum(np.linalg.norm(spectra, axis=1, keepdims=True), 1)


@cache
def _cosine_matrix(shape: tuple[int, int], frequencies: tuple[int, int]) -> Float32[np.ndarray, "C D"]:
    from scipy.fft import dct

    rows, columns = (np.asarray(dct(np.eye(side), norm="ortho"))[:, :count] for side, count in zip(shape, frequencies))
    return np.kron(rows, columns)[:, 1:].astype(np.float32)


@cache
def _sampling_matrix(view: View) -> Float32[np.ndarray, "48 D"]:
    (scale_x, _, shift_x), (_, scale_y, shift_y) = view.frame_from_copy()
    rows = _blur_weights(_ROWS, HEIGHT) @ _estimate_cells(HEIGHT, scale_y, shift_y)
    columns = _blur_weights(_COLUMNS, WIDTH) @ _estimate_cells(WIDTH, scale_x, shift_x)
    return np.kron(rows, columns).T.astype(np.float32)


def _blur_weights(positions: np.ndarray, num_cells: int) -> Float64[np.ndarray, "P C"]:
    """Returns the weights of a line of cells for a blurred sample at each position, a fraction of the line's length."""
    offsets = positions[:, None] * num_cells - (np.arange(num_cells) + 0.5)
    weights = np.exp(-0.5 * (offsets / _BLUR_CELLS) ** 2)
    return weights / weights.sum(axis=1, keepdims=True)


def _estimate_cells(num_cells: int, scale: float, shift: float) -> Float64[np.ndarray, "C C"]:
    """Returns the least-squares estimator of a line of cells of a copy from the same line of its frame (kriging).

    The position x of the copy lies at `scale * x + shift` in the frame.
    """
    points = (np.arange(num_cells * _POINTS_PER_CELL) + 0.5) / (num_cells * _POINTS_PER_CELL)

    def covariance_with_frame(positions: np.ndarray) -> np.ndarray:
        of_points = np.exp(-np.abs(positions[:, None] - points) / _CORRELATION_LENGTH)
        return of_points.reshape(num_cells, _POINTS_PER_CELL, num_cells, _POINTS_PER_CELL).mean(axis=(1, 3))

    weights = covariance_with_frame(scale * points + shift) @ np.linalg.inv(covariance_with_frame(points))
    return weights / weights.sum(axis=1, keepdims=True)  # a change of brightness stays the same in all cells
