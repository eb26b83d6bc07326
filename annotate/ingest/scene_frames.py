"""Restores decoded frames to how they were recorded, without padding and duplicates, before cuts are detected."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
from jaxtyping import Float64

from ...shared import video as videos
from ...shared.video import Thumbnail, Video
from . import layout as layouts
from . import repeats
from .frame_ranges import local_median_steps
from .layout import Layout
from .options import Cut

_BLOCK_FRAMES = 80
"""The number of frames that are analyzed together: enough for three repeats of 24 fps stored as 25."""
_LAYOUT_FRAMES = 8
_FRAMES_PER_GLIMPSE, _MAX_GLIMPSES = 100, 16
"""The layout of a long video is also looked for in frames from all over it, because it may begin with a title."""


class SceneFrames:
    """Prepares a video's downscaled frames for shot detection, by cropping black bars and dropping repeated frames.

    Feed it frames with `add`. It buffers them, and passes the cleaned frames to a callback.
    """

    def __init__(
        self, video: Video, wanted: range, cut: Cut, on_frame: Callable[[Thumbnail, Layout, float], Any]
    ) -> None:
        """Prepares to receive the `wanted` frames of a video.

        `on_frame` is called with each distinct frame, the video's layout, and the frame's time shift. The frame is
        cropped and has the time at which it was recorded. The shift is that time minus the timestamp in the file.
        """
        self._video = video
        self._wanted = wanted
        self._cut = cut
        self._on_frame = on_frame
        self._buffer: list[Thumbnail] = []
        self._layouts: dict[tuple[int, int], Layout] = {}
        """The layout for each frame size, which may change within a file."""
        self._step: float | None = None
        """Seconds between the distinct frames of the last frame range; None if it had no repeats."""
        self._shift = self._last_seconds = 0.0
        self._previous: list[Thumbnail] = []
        """The second half of the last block."""
        self._last_distinct: Thumbnail | None = None

    def add(self, thumbnail: Thumbnail) -> None:
        if thumbnail.is_first:
            self.flush()
        self._buffer.append(thumbnail)
        if len(self._buffer) == _BLOCK_FRAMES + _BLOCK_FRAMES // 2:  # so that the last block is never short
            self._process_block(_BLOCK_FRAMES)

    def flush(self) -> None:
        """Passes on all buffered frames. Call it after the last frame."""
        if self._buffer:
            self._process_block(len(self._buffer))
        self._previous = []
        self._last_distinct = self._step = None

    def _process_block(self, count: int) -> None:
        """Crops the next `count` buffered frames, drops duplicates, and passes the remaining frames to the callback."""
        size = self._buffer[0].size
        if size not in self._layouts:
            self._layouts[size] = self._find_layout()
        layout = self._layouts[size]
        frames = [_crop_thumbnail(thumbnail, layout) for thumbnail in self._buffer]
        self._buffer = self._buffer[count:]

        distinct = self._drop_duplicates(frames[:count], frames[count:])
        earlier = [] if self._last_distinct is None else [self._last_distinct]
        steps = self._estimate_steps(earlier + distinct, self._previous[-1:] + frames[:count])
        for thumbnail, step in zip(distinct, steps[len(earlier) :].tolist()):
            if not np.isnan(step):
                self._shift = self._last_seconds + step - thumbnail.seconds
            self._last_seconds = thumbnail.seconds + self._shift
            self._on_frame(replace(thumbnail, seconds=self._last_seconds), layout, self._shift)
            self._last_distinct = thumbnail
        self._previous = frames[count // 2 : count]

    def _estimate_steps(self, distinct: list[Thumbnail], frames: list[Thumbnail]) -> Float64[np.ndarray, " N"]:
        """Returns the time from each `distinct` frame's predecessor to that frame. `frames` includes the repeats.

        It is NaN where no repeats were dropped, so that the file's timestamps hold.
        """
        steps = np.full(len(distinct), np.nan)
        if distinct[-1].number - distinct[0].number < len(distinct):
            self._step = None
            return steps

        seconds = np.array([thumbnail.seconds for thumbnail in distinct])
        numbers = [thumbnail.number for thumbnail in distinct]
        strides = np.diff(numbers)
        file_interval = float(np.median(np.diff(seconds) / strides))
        changes = repeats.measure_changes([frame.luma for frame in frames])
        is_gap = repeats.find_gaps(seconds, changes[[frame.number in numbers for frame in frames[1:]]], file_interval)
        gapless = np.r_[0, np.where(is_gap, local_median_steps(seconds), np.diff(seconds)).cumsum()]
        rate_changes = repeats.find_rate_changes(gapless) if self._cut.applies("edits") else []
        for first, last in pairwise([0, *rate_changes, len(distinct) - 1]):
            if (strides[first:last][~is_gap[first:last]] > 1).any():
                estimate = repeats.estimate_steps(seconds[first : last + 1], is_gap[first:last], self._step)
                self._step, steps[first + 1 : last + 1] = estimate
            else:
                self._step = None
        return steps

    def _drop_duplicates(self, block: list[Thumbnail], following: list[Thumbnail]) -> list[Thumbnail]:
        """Removes the frames that only repeat the previous frame, unless `cut.layout.drop_repeats` is off."""
        if not self._cut.layout.drop_repeats:
            return block

        # If repeats are rare, as for 24 fps stored at 25, only the frames around the block reveal their cadence.
        for before, after, is_strict in ((self._previous[-1:], [], False), (self._previous, following, True)):
            lumas = [thumbnail.luma for thumbnail in before + block + after]
            is_repeat = repeats.find(lumas, is_strict=is_strict)
            if is_repeat.any():
                break

        # Repeats that continue from the last block need no new evidence, so a calm passage keeps the video's rate.
        repeats_begin = is_repeat.any() and self._step is None
        if repeats_begin and self._cut.applies("confirm") and not repeats.confirm(lumas, is_repeat):
            return block
        return [thumbnail for thumbnail, repeat in zip(block, is_repeat[len(before) :]) if not repeat]

    def _find_layout(self) -> Layout:
        """Detects black bars, stereo views and panoramas from a few of the buffered frames.

        The first call also samples frames from the rest of the video, because the video may begin with a title.
        """
        first = self._buffer[0]
        later = []
        if not self._layouts:
            rest = range(self._buffer[-1].number + 1, self._wanted.stop)
            glimpses = videos.sample_thumbnails(self._video, rest, min(len(rest) // _FRAMES_PER_GLIMPSE, _MAX_GLIMPSES))
            later = [luma for luma in glimpses if luma.shape == first.luma.shape]

        count = min(max(_LAYOUT_FRAMES - len(later), 2), len(self._buffer))
        early = [self._buffer[index].luma for index in np.linspace(0, len(self._buffer) - 1, count).astype(int)]
        aspect = self._video.pixel_aspect
        return layouts.find(
            early + later,
            first.size,
            aspect,
            self._cut.layout,
            splits=not self._cut.applies("edits"),
            confirm=self._cut.applies("confirm"),
            soft_bars=self._cut.applies("soft_bars"),
        )


def _crop_thumbnail(thumbnail: Thumbnail, layout: Layout) -> Thumbnail:
    """Crops a downscaled frame to `layout.crop`, which is in source pixels, and recomputes its mean brightness."""
    if layout.crop is None:
        return thumbnail

    def crop(image: np.ndarray) -> np.ndarray:
        scale = np.tile((image.shape[1] / thumbnail.size[1], image.shape[0] / thumbnail.size[0]), 2)
        left, top, right, bottom = np.round(scale * layout.crop).astype(int)
        return np.ascontiguousarray(image[top:bottom, left:right])

    luma = crop(thumbnail.luma)
    luminance = float(np.clip((luma.mean() - 16) * 255 / 219, 0, 255))
    return replace(thumbnail, luma=luma, bgr=crop(thumbnail.bgr), luminance=luminance)
