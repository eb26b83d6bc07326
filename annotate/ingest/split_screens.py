"""Finds the shots that show a split screen. Only a few frames are kept in memory, however long a shot is.

A cut in one pane starts a new shot, and a shot in which one pane is static does not reveal the split by itself. So all
consecutive shots that have the same seam (the dividing line between panes) are judged together.
"""

from dataclasses import dataclass

import numpy as np
from jaxtyping import UInt8

from . import layout

_FRAMES = 8
"""The number of frames by which a shot is judged."""


@dataclass(eq=False)
class _SeamRun:
    """The shared verdict on consecutive shots that have the same seam, a straight edge across the whole frame."""

    is_split: bool = False


class SplitScreenDetector:
    """Detects which shots of a video show a split screen, while the video is being decoded.

    Pass each frame to `add`, numbered from 0, and call `end_shot` once a cut is found. `is_split` gives the result.
    """

    def __init__(self, *, confirm: bool = True) -> None:
        self._confirm = confirm
        self._lumas: dict[int, UInt8[np.ndarray, "h w"]] = {}
        self._ended: dict[int, list[_SeamRun]] = {}
        """The seams of each finished shot, by the frame after the shot's last."""
        self._open: dict[layout.Seam, _SeamRun] = {}
        """The seams of the last finished shot, which the current shot may continue."""
        self._earlier: layout.Frames = []
        """Some frames of the last finished shot."""

    def add(self, index: int, luma: UInt8[np.ndarray, "h w"]) -> None:
        if index % 2 == 0:
            self._lumas[index] = luma

    def end_shot(self, end: int) -> None:
        """Looks for a split screen in the current shot, which ends before frame `end`, and frees its frames."""
        if self._stored_frames_before(end):
            self._open, self._earlier = self._follow_seams(end)
        self._ended[end] = list(self._open.values())
        self._forget(self._stored_frames_before(end))

    def continue_shot(self, end: int) -> None:
        """Thins out the frames before `end`, which are known to belong to the current shot."""
        shot_frames = self._stored_frames_before(end)
        if len(shot_frames) > 4 * _FRAMES:
            self._forget(sorted(set(shot_frames) - set(_pick_evenly(shot_frames, 2 * _FRAMES))))

    def is_decided(self, end: int) -> bool:
        """Returns whether the split-screen verdict is final for the shot that ends before frame `end`."""
        return self.is_split(end) or not any(run in self._open.values() for run in self._ended[end])

    def is_split(self, end: int) -> bool:
        """Returns whether the shot that ends before frame `end`, or the current shot up to it, is a split screen."""
        runs = self._ended[end] if end in self._ended else self._follow_seams(end)[0].values()
        return any(run.is_split for run in runs)

    def _follow_seams(self, end: int) -> tuple[dict[layout.Seam, _SeamRun], layout.Frames]:
        """Finds lines that may divide the current shot into panes, and decides for each if it is a split screen.

        A line that persists across cuts is judged once for all those shots, so this can also mark earlier shots as
        split. Returns the decision for each line, and the examined frames, which lie before frame `end`.
        """
        frames = [self._lumas[index] for index in _pick_evenly(self._stored_frames_before(end), _FRAMES)]
        seams = layout.find_seams(frames, confirm=self._confirm)
        continued = seams.keys() & self._open.keys()
        if continued:
            across_cut = self._earlier[-1], frames[0]
            for seam in continued:
                seams[seam] |= layout.is_cut_in_one_pane(across_cut, seam)

        runs = {seam: self._open.get(seam, _SeamRun()) for seam in seams}
        for seam, run in runs.items():
            run.is_split |= seams[seam]
        return runs, frames

    def _stored_frames_before(self, end: int) -> list[int]:
        return [index for index in self._lumas if index < end]

    def _forget(self, indices: list[int]) -> None:
        for index in indices:
            del self._lumas[index]


def _pick_evenly(indices: list[int], count: int) -> list[int]:
    """Picks up to `count` of the sorted indices, as evenly spaced as possible."""
    if len(indices) <= count:
        return indices
    distances = np.abs(np.linspace(indices[0], indices[-1], count)[:, None] - indices)
    return [indices[at] for at in np.unique(distances.argmin(1))]
