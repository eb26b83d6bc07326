"""Builds dense maps of depth and motion from few samples, for a model that must be asked about each pixel.

The maps are sampled on a coarse grid. Cells that contain an edge are then sampled at every pixel, and the others are
interpolated. Depth and motion share their samples, so all values of a pixel belong to the same surface.
"""

from collections.abc import Callable

import numpy as np

CELL_PX = 3
"""The spacing of the coarse grid, in pixels of the maps. A narrower object can lie between its samples."""
MAX_REFINED_SHARE = 0.15
"""The largest share of a frame's pixels that is sampled in addition to the grid. It bounds the cost of a clip."""
MIN_EDGE = 0.05
"""The relative jump in depth above which a cell contains an edge."""
MOTION_WEIGHT = 50
"""Makes a difference in motion an edge from 0.1 % of the depth, which is about half a pixel of the model's frames."""


def sample_maps(ask: Callable[[np.ndarray], np.ndarray], is_wanted: np.ndarray) -> np.ndarray:
    """Returns maps (T h w C) of the values that `ask` gives for single pixels.

    Args:
        ask: Takes the frame, row and column of N pixels (N 3), and returns their values (N C). The first value is the
            depth, the second is a confidence, and the others are motion in the unit of the depth.
        is_wanted: False for the pixels (T h w) that need no sharp edges, such as the sky.
    """
    count, height, width = is_wanted.shape
    rows, columns = _Axis(height), _Axis(width)
    on_grid = np.zeros(is_wanted.shape, bool)
    on_grid[:, rows.nodes[:, None], columns.nodes] = True
    samples = ask(np.argwhere(on_grid)).reshape(count, len(rows.nodes), len(columns.nodes), -1)

    maps = np.empty((*is_wanted.shape, samples.shape[-1]), np.float32)
    is_refined = np.zeros(is_wanted.shape, bool)
    for t in range(count):
        edges = _measure_edges(samples[t], rows, columns)[rows.cells[:, None], columns.cells]
        interpolated = columns.interpolate(rows.interpolate(samples[t]).swapaxes(0, 1)).swapaxes(0, 1)
        nearest = samples[t][rows.nearest[:, None], columns.nearest]
        # An edge may be left unrefined. It must still not mix the values of its two sides.
        maps[t] = np.where(edges[..., None] > MIN_EDGE, nearest, interpolated)
        is_refined[t] = _choose_strongest(np.where(is_wanted[t] & ~on_grid[t], edges, 0))

    if is_refined.any():
        maps[is_refined] = ask(np.argwhere(is_refined))
    return maps


class _Axis:
    """The coarse grid along one axis of the maps. Its nodes include the first and the last pixel."""

    def __init__(self, size: int) -> None:
        pixels = np.arange(size)
        self.nodes = np.append(pixels[:-1:CELL_PX], size - 1)
        self.cells = np.minimum(pixels // CELL_PX, len(self.nodes) - 2)
        """For each pixel, the index of the node at which its cell begins."""
        self._fractions = (pixels - self.nodes[self.cells]) / np.diff(self.nodes)[self.cells]
        self.nearest = self.cells + (self._fractions > 0.5)

    def interpolate(self, values: np.ndarray) -> np.ndarray:
        """Interpolates linearly along the first of three axes, from the nodes to all pixels."""
        fractions = self._fractions[:, None, None]
        return (1 - fractions) * values[self.cells] + fractions * values[self.cells + 1]

    def measure_jumps(self, z: np.ndarray) -> np.ndarray:
        """Returns how far the depth jumps within each cell, along the first axis.

        A surface that is seen at a flat angle, such as a road, has no jumps, because a neighboring cell has its slope.
        """
        slopes = np.diff(z, axis=0) / np.diff(self.nodes)[:, None]
        bends = np.pad(np.abs(np.diff(slopes, axis=0)), ((1, 1), (0, 0)), mode="edge")
        jumps = CELL_PX * np.fmin(bends[:-1], bends[1:])
        return np.maximum(jumps[:, :-1], jumps[:, 1:])


def _measure_edges(samples: np.ndarray, rows: _Axis, columns: _Axis) -> np.ndarray:
    """Returns how strong an edge in depth or motion each cell contains. An unknown corner gives infinity."""
    corners = np.stack((samples[:-1, :-1], samples[:-1, 1:], samples[1:, :-1], samples[1:, 1:]))
    z = samples[..., 0]
    depth_jumps = np.maximum(rows.measure_jumps(z), columns.measure_jumps(z.T).T)
    motion_spread = np.ptp(corners[..., 2:], axis=0).max(-1)
    edges = depth_jumps / corners[..., 0].max(0) + MOTION_WEIGHT * motion_spread / corners[..., 0].min(0)
    return np.where(np.isnan(edges), np.inf, edges)


def _choose_strongest(edges: np.ndarray) -> np.ndarray:
    """Returns a mask of a frame's pixels on edges. If there are too many, it keeps those on the strongest edges."""
    strongest = np.argsort(-edges, axis=None, kind="stable")[: int(MAX_REFINED_SHARE * edges.size)]
    is_chosen = np.zeros(edges.shape, bool)
    is_chosen.flat[strongest] = True
    return is_chosen & (edges > MIN_EDGE)
