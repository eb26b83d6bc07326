"""Weighted least squares whose unknowns belong to frames and are coupled only to those of nearby frames."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import product

import numpy as np
from jaxtyping import Float, Float64
from scipy.linalg import cho_solve_banded, cholesky_banded
from scipy.linalg.lapack import dtbtrs  # pyright: ignore[reportAttributeAccessIssue]


@dataclass(frozen=True, eq=False)
class Residuals:
    """Values that should be 0, in one row for each of consecutive frames."""

    values: Float[np.ndarray, "F R"]
    jacobians: Mapping[int, Float[np.ndarray, "F R _"]]
    """The key is the frame whose unknowns the first row depends on. Trailing unknowns of a frame may be left out."""

    def difference(self) -> "Residuals":
        """From each frame to the next."""
        jacobians = {frame + 1: jacobian[1:] for frame, jacobian in self.jacobians.items()}
        for frame, jacobian in self.jacobians.items():
            jacobians[frame] = jacobians.get(frame, 0) - jacobian[:-1]
        return Residuals(np.diff(self.values, axis=0), jacobians)

    def along(self, directions: Float[np.ndarray, "F R"]) -> "Residuals":
        """The component along one direction in each frame."""
        jacobians = {frame: directions[:, None] @ jacobian for frame, jacobian in self.jacobians.items()}
        return Residuals((self.values * directions).sum(-1, keepdims=True), jacobians)

    def squared(self) -> Float64[np.ndarray, "F 1"]:
        return np.square(self.values).sum(-1, keepdims=True)


class NormalEquations:
    """Of one Gauss-Newton step, solved in a time that is linear in the number of frames.

    `prior` is the standard deviation of the step in each unknown of a frame, so that unconstrained unknowns do not move.
    """

    def __init__(self, frames: int, prior: Float64[np.ndarray, " U"]) -> None:
        self._right = np.zeros((frames, len(prior)))
        self._blocks = defaultdict[int, np.ndarray](lambda: np.zeros((frames, len(prior), len(prior))))
        """The key says by how many frames the columns are later than the rows."""
        self._blocks[0] += np.diag(prior**-2.0)

    def add(self, residuals: Residuals, weight: Float[np.ndarray, "F #R"]) -> None:
        """`weight` is the inverse of their variance."""
        count, jacobians = len(residuals.values), residuals.jacobians
        weighted = {frame: (jacobian * weight[..., None]).swapaxes(1, 2) for frame, jacobian in jacobians.items()}
        for frame, rows in weighted.items():
            self._right[frame : frame + count, : rows.shape[1]] -= (rows @ residuals.values[..., None])[..., 0]
        for (frame, rows), (later, columns) in product(weighted.items(), jacobians.items()):
            if later >= frame:
                blocks = self._blocks[later - frame][frame : frame + count]
                blocks[:, : rows.shape[1], : columns.shape[2]] += rows @ columns

    def solve(self) -> Float64[np.ndarray, "F U"]:
        return cho_solve_banded((self._factor, True), self._right.ravel()).reshape(self._right.shape)

    def sample_errors(self, count: int) -> Float64[np.ndarray, "F U N"]:
        """Draws from the covariance of the solution."""
        noise = np.random.default_rng(0).normal(size=(self._right.size, count))
        return dtbtrs(self._factor, noise, uplo="L", trans="T")[0].reshape(*self._right.shape, count)

    @cached_property
    def _factor(self) -> Float64[np.ndarray, "B N"]:
        frames, each = self._right.shape
        rows = np.zeros((frames, each, (max(self._blocks) + 2) * each))
        for gap, blocks in self._blocks.items():
            rows[..., gap * each : (gap + 1) * each] = blocks
        bands = np.stack([rows[:, n, n : n - each] for n in range(each)], 1).reshape(frames * each, -1)
        return cholesky_banded(bands.T, lower=True, overwrite_ab=True)
