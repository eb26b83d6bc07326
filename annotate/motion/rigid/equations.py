"""Weighted least squares whose unknowns belong to frames, and are tied only to those of frames nearby."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product

import numpy as np
from jaxtyping import Float, Float64
from scipy.linalg import cho_solve_banded, cholesky_banded
from scipy.linalg.lapack import dtbtrs  # pyright: ignore[reportAttributeAccessIssue]


@dataclass(frozen=True, kw_only=True, eq=False)
class Linear:
    """Some values of each of consecutive frames, and how the unknowns change them."""

    values: Float[np.ndarray, "F R"]
    slopes: Mapping[int, Float[np.ndarray, "F R _"]]
    """By the number of the frame whose unknowns they are, for the first row of `values`. Later unknowns may be left out."""

    def change(self) -> "Linear":
        """From each frame to the next."""
        slopes = {frame + 1: slope[1:] for frame, slope in self.slopes.items()}
        for frame, slope in self.slopes.items():
            slopes[frame] = slopes.get(frame, 0) - slope[:-1]
        return Linear(values=np.diff(self.values, axis=0), slopes=slopes)

    def along(self, directions: Float[np.ndarray, "F R"]) -> "Linear":
        """One value a frame."""
        slopes = {frame: directions[:, None] @ slope for frame, slope in self.slopes.items()}
        return replace(self, values=(self.values * directions).sum(-1, keepdims=True), slopes=slopes)


class Equations:
    """`usual`: how much each unknown of a frame changes at most, as a rule. What nothing tells stays as it is."""

    def __init__(self, frames: int, usual: Float64[np.ndarray, " U"]) -> None:
        self._right = np.zeros((frames, len(usual)))
        self._normal = defaultdict[int, np.ndarray](lambda: np.zeros((frames, len(usual), len(usual))))
        """By how many frames the columns are later than the rows."""
        self._normal[0] += np.diag(usual**-2.0)

    def add(self, errors: Linear, weight: Float[np.ndarray, "F #R"]) -> None:
        """Values that should be 0, each with the inverse of its variance."""
        count = len(errors.values)
        weighted = {frame: (slope * weight[..., None]).swapaxes(1, 2) for frame, slope in errors.slopes.items()}
        for frame, slope in weighted.items():
            self._right[frame : frame + count, : slope.shape[1]] -= (slope @ errors.values[..., None])[..., 0]
        for (frame, rows), (later, columns) in product(weighted.items(), errors.slopes.items()):
            if later >= frame:
                self._normal[later - frame][frame : frame + count, : rows.shape[1], : columns.shape[2]] += (
                    rows @ columns
                )

    def solved(self) -> Float64[np.ndarray, "F U"]:
        """In a time that grows as the number of frames does."""
        return cho_solve_banded((self._factor, True), self._right.ravel()).reshape(self._right.shape)

    def errors(self, count: int) -> Float64[np.ndarray, "F U N"]:
        """By how much the solution might be off: so many draws from its covariance."""
        noise = np.random.default_rng(0).normal(size=(self._right.size, count))
        return dtbtrs(self._factor, noise, uplo="L", trans="T")[0].reshape(*self._right.shape, count)

    @cached_property
    def _factor(self) -> Float64[np.ndarray, "B N"]:
        frames, each = self._right.shape
        rows = np.zeros((frames, each, (max(self._normal) + 2) * each))
        for gap, blocks in self._normal.items():
            rows[..., gap * each : (gap + 1) * each] = blocks
        bands = np.stack([rows[:, n, n : n - each] for n in range(each)], 1).reshape(frames * each, -1)
        return cholesky_banded(bands.T, lower=True)
