"""The depth of a thing in each frame: a first guess, corrected by a coarse grid of unknowns."""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Float64, Real
from scipy import ndimage

from annotate.motion.rigid.body import Body
from annotate.motion.rigid.equations import Linear
from annotate.motion.rigid.poses import UNKNOWNS
from annotate.nearest import nearest

NODES, CELLS = 7, 48
"""Along each side of the box around the thing: unknowns, and values of ln z."""
BEND = 2.0
"""By how much the slope of a correction changes from node to node, as a rule."""

Places = Real[np.ndarray, "F *N 2"]
"""Columns and rows in each frame, counted from pixel centers."""


class Surfaces:
    """Of consecutive frames, of which one at least has a body."""

    def __init__(self, bodies: Sequence[Body | None], focal_px: float) -> None:
        some = next(filter(None, bodies))
        guesses = [_guess(body or some) for body in bodies]
        self._corner, self._size, self._log_z = map(np.stack, zip(*guesses))
        self._apart = self._size.mean(-1) / (NODES - 1) / focal_px

    def log_z(self, places: Places, frames: slice = slice(None)) -> Float64[np.ndarray, "F *N"]:
        """Beyond the thing that of its nearest pixel."""
        cells = self._shares(places, frames) * (CELLS - 1)
        return np.stack(
            [ndimage.map_coordinates(one, at.T[::-1], order=1).T for one, at in zip(self._log_z[frames], cells)]
        )

    def slopes(self, places: Real[np.ndarray, "F N 2"], frames: slice = slice(None)) -> Float64[np.ndarray, "F N K"]:
        """How ln z changes with each node."""
        columns, rows = np.moveaxis(_hats(self._shares(places, frames), NODES), 2, 0)
        return (rows[..., None] * columns[..., None, :]).reshape(*places.shape[:2], -1)

    def improve(self, unknowns: Float64[np.ndarray, "F K"]) -> None:
        spread = _hats(np.linspace(0, 1, CELLS), NODES)
        self._log_z += spread @ unknowns.reshape(-1, NODES, NODES) @ spread.T

    def roughness(self) -> tuple[Linear, Float64[np.ndarray, "F 1"]]:
        """The bends of the next correction, with their variance: so nodes that no patch tells go with their neighbors."""
        one = np.eye(NODES)
        bends = np.concatenate([np.kron(np.diff(one, 2 - n, axis=0), np.diff(one, n, axis=0)) for n in range(3)])
        slope = np.tile(np.pad(bends, ((0, 0), (UNKNOWNS, 0))), (len(self._apart), 1, 1))
        return Linear(values=np.zeros(slope.shape[:2]), slopes={0: slope}), (BEND * self._apart[:, None]) ** 2

    def _shares(self, places: Places, frames: slice) -> Places:
        flat = places.reshape(len(places), -1, 2)
        return ((flat - self._corner[frames, None]) / self._size[frames, None]).clip(0, 1).reshape(places.shape)


def _guess(body: Body) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The corner of its box, its size, and ln z within it."""
    corner, size = body.places.min(0), np.ptp(body.places, axis=0) + 1
    log_z = np.full(size[::-1], np.nan)
    log_z[*(body.places - corner).T[::-1]] = np.log(body.points[:, 2])
    log_z = cv2.GaussianBlur(log_z.ravel()[nearest(np.isfinite(log_z))[1]], (0, 0), 1)
    return corner - 0.5, size, cv2.resize(log_z, (CELLS, CELLS))


def _hats(shares: Real[np.ndarray, "*any"], count: int) -> Float64[np.ndarray, "*any K"]:
    """The weights of linear interpolation between `count` values spread from 0 to 1."""
    return np.clip(1 - np.abs(shares[..., None] * (count - 1) - np.arange(count)), 0, None)
