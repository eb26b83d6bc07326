"""Between the decoder and the cut detector: the frames of a video as they were filmed, without padding and without repeats."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from annotate.ingest import layout as layouts
from annotate.ingest import repeats
from annotate.ingest.layout import Layout, LayoutOptions
from shared import video as videos
from shared.video import Picture, Video

_BLOCK = 80
"""Frames that are looked at together: enough for three repeats of 24 frames a second stored as 25."""
_LAYOUT_FRAMES = 8
_FRAMES_PER_GLIMPSE, _MAX_GLIMPSES = 100, 16
"""The layout of a long video is also looked for in frames from all over it, because it may begin with a title."""


class SceneFrames:
    """Takes the pictures of `shared.video.scan`, and passes them on a block later."""

    def __init__(
        self, video: Video, wanted: range, options: LayoutOptions, show: Callable[[Picture, Layout, float], Any]
    ) -> None:
        """`show` gets each distinct frame, cropped and with the time at which it was filmed; the layout; and that time minus the
        one in the file."""
        self._video, self._wanted, self._options, self._show = video, wanted, options, show
        self._waiting: list[Picture] = []
        self._layouts: dict[tuple[int, int], Layout] = {}
        """By the size of the frames, which may change within a file."""
        self._step: float | None = None
        """Seconds between the distinct frames of the last block; None if it had no repeats."""
        self._shift = self._last_seconds = 0.0
        self._last: Picture | None = None

    def add(self, picture: Picture) -> None:
        if picture.is_first:
            self.flush()
        self._waiting.append(picture)
        if len(self._waiting) == _BLOCK + _BLOCK // 2:  # so that the last block is never short
            self._pass_on(_BLOCK)

    def flush(self) -> None:
        """Passes on the frames that wait. Call it after the last one."""
        if self._waiting:
            self._pass_on(len(self._waiting))
        self._last = self._step = None

    def _pass_on(self, count: int) -> None:
        size = self._waiting[0].size
        if size not in self._layouts:
            self._layouts[size] = self._find_layout()
        layout = self._layouts[size]
        block, self._waiting = [_cropped(picture, layout) for picture in self._waiting[:count]], self._waiting[count:]
        distinct = self._distinct(block)
        if len(distinct) < len(block):
            self._step = repeats.step_seconds(np.array([picture.seconds for picture in distinct]), self._step)
        else:
            self._step = None
        for picture in distinct:
            if self._step is not None and not picture.is_first:
                self._shift = self._last_seconds + self._step - picture.seconds
            self._last_seconds = picture.seconds + self._shift
            self._show(replace(picture, seconds=self._last_seconds), layout, self._shift)
        self._last = block[-1]

    def _distinct(self, block: list[Picture]) -> list[Picture]:
        if not self._options.drop_repeats:
            return block
        before = [] if self._last is None else [self._last]
        is_repeat = repeats.find([picture.luma for picture in before + block])[len(before) :]
        return [picture for picture, repeat in zip(block, is_repeat) if not repeat]

    def _find_layout(self) -> Layout:
        first = self._waiting[0]
        later = []
        if not self._layouts:
            rest = range(self._waiting[-1].number + 1, self._wanted.stop)
            glimpses = videos.glimpses(self._video, rest, min(len(rest) // _FRAMES_PER_GLIMPSE, _MAX_GLIMPSES))
            later = [luma for luma in glimpses if luma.shape == first.luma.shape]
        count = min(max(_LAYOUT_FRAMES - len(later), 2), len(self._waiting))
        early = [self._waiting[index].luma for index in np.linspace(0, len(self._waiting) - 1, count).astype(int)]
        return layouts.find(early + later, first.size, self._video.pixel_aspect, self._options)


def _cropped(picture: Picture, layout: Layout) -> Picture:
    if layout.crop is None:
        return picture

    def crop(image: np.ndarray) -> np.ndarray:
        scale = np.tile((image.shape[1] / picture.size[1], image.shape[0] / picture.size[0]), 2)
        left, top, right, bottom = np.round(scale * layout.crop).astype(int)
        return np.ascontiguousarray(image[top:bottom, left:right])

    luma = crop(picture.luma)
    luminance = float(np.clip((luma.mean() - 16) * 255 / 219, 0, 255))
    return replace(picture, luma=luma, bgr=crop(picture.bgr), luminance=luminance)
