"""Finds the shots that show a split screen. It keeps only a few frames, however long a shot is."""

import numpy as np
from jaxtyping import UInt8

from . import layout

_FRAMES = 8
"""The number of frames by which a shot is judged."""


class SplitScreens:
    """Takes frames, counted from 0, before it is known where their shots end."""

    def __init__(self) -> None:
        self._lumas: dict[int, UInt8[np.ndarray, "h w"]] = {}
        self._ended: dict[int, bool] = {}
        """Whether a shot is a split screen, by the frame after its last."""

    def add(self, index: int, luma: UInt8[np.ndarray, "h w"]) -> None:
        if index % 2 == 0:
            self._lumas[index] = luma

    def end_shot(self, end: int) -> None:
        """Judges the current shot, which ends before this frame, and forgets its frames."""
        self._ended[end] = self.is_split(end)
        self._forget(self._before(end))

    def continue_shot(self, end: int) -> None:
        """Thins out the frames before `end`, which are known to belong to the current shot."""
        known = self._before(end)
        if len(known) > 4 * _FRAMES:
            self._forget(sorted(set(known) - set(_spread(known, 2 * _FRAMES))))

    def is_split(self, end: int) -> bool:
        """Judges the shot that ends before this frame, or the current one up to there."""
        if end in self._ended:
            return self._ended[end]
        return layout.is_split_screen([self._lumas[index] for index in _spread(self._before(end), _FRAMES)])

    def _before(self, end: int) -> list[int]:
        return [index for index in self._lumas if index < end]

    def _forget(self, indices: list[int]) -> None:
        for index in indices:
            del self._lumas[index]


def _spread(indices: list[int], count: int) -> list[int]:
    """Up to `count` of these sorted indices, as evenly spaced as they allow."""
    if len(indices) <= count:
        return indices
    distances = np.abs(np.linspace(indices[0], indices[-1], count)[:, None] - indices)
    return [indices[at] for at in np.unique(distances.argmin(1))]
