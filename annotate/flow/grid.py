"""Follows all pixels through the flow of adjacent frames, to carry masks and depth from some frames to the others."""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import UInt8

from ...shared.clip import Flow
from ...shared.geometry import filters, stacks
from ...shared.geometry.flow import Coordinates, Trust, pixel_grid, read, track_points, upsample_coordinates
from .frames import ClipFrames

NUM_PIXELS = 120 * 180
"""Pixels of the grid on which tracks are followed from frame to frame.

Flow has little finer detail, and chaining blurs that.
"""


class Neighbor(NamedTuple):
    """An earlier or later frame from which depth or masks are interpolated to a target frame along optical flow.

    `coordinates` says where each pixel of the target lies in this frame, and `trust` how reliable that match is.
    """

    frame: int
    share: float
    """Its weight in a linear interpolation."""
    coordinates: Coordinates
    trust: Trust


class FlowGrid:
    """A clip's flow between adjacent frames at one size, with the frames at that size."""

    def __init__(self, frames: ClipFrames, flow: Flow) -> None:
        self.frames = frames
        self.flow = flow
        self.size = flow.forward.shape[1], flow.forward.shape[2]
        self._reduced: dict[tuple[int, int], FlowGrid] = {}
        self._steps: dict[tuple[int, int], tuple[Coordinates, Trust]] = {}
        """Where all pixels go, by frame and direction. The stages ask for each step about ten times."""

    @property
    def rgb(self) -> UInt8[np.ndarray, "T h w 3"]:
        return self.frames.at(self.size)

    def reduced(self, size: tuple[int, int] | None = None) -> "FlowGrid":
        """Returns the grid downsampled to `size`, which by default has about `NUM_PIXELS` pixels."""
        size = size or stacks.shrink_by_integer(self.size, NUM_PIXELS)
        if size == self.size:
            return self
        if size not in self._reduced:
            self._reduced[size] = FlowGrid(self.frames, resized_flow(self.flow, size))
        return self._reduced[size]

    def origins(self, start: int, end: int) -> Iterator[tuple[int, Coordinates, Trust]]:
        """Traces the pixels of each frame back to frame `start` along the flow, for all frames after it up to `end`.

        Yields each frame's number, its pixels' coordinates in `start`, and the consistency of their tracks. `end` may
        also lie before `start`.
        """
        sign = 1 if end > start else -1
        u, v = pixels = pixel_grid(self.size)
        trust = np.ones_like(u)

        for t in range(start + sign, end + sign, sign):
            if (t, -sign) not in self._steps:
                self._steps[t, -sign] = track_points(self.flow, t, -sign, pixels)
            previous_uv, consistency = self._steps[t, -sign]
            u = read(u, *previous_uv)
            v = read(v, *previous_uv)
            trust = read(trust, *previous_uv) * consistency
            yield t, (u, v), trust

    def trace(self, start: int, end: int) -> Coordinates:
        """Returns where the pixels of frame `end` are in another frame `start`."""
        _, at, _ = deque(self.origins(start, end), maxlen=1).pop()
        return at

    def from_both_sides(self, frames: Sequence[int], size: Sequence[int]) -> Iterator[tuple[int, list[Neighbor]]]:
        """Prepares flow-based interpolation from the given `frames` to the frames between them.

        Yields each in-between frame's number with its previous and its next given frame. Each of the two comes with a
        blending weight, and with a warp and a confidence map of `size`.
        """

        def make_neighbor(key: int, share: float, at: Coordinates, trust: Trust) -> Neighbor:
            trust = np.asarray(cv2.resize(trust, (size[1], size[0])))
            return Neighbor(key, share, upsample_coordinates(at, size), trust)

        for first, last in pairwise(frames):
            if last - first > 1:
                from_last = {t: (at, trust) for t, at, trust in self.origins(last, first + 1)}
                for t, at, trust in self.origins(first, last - 1):
                    share = (t - first) / (last - first)
                    earlier = make_neighbor(first, 1 - share, at, trust)
                    yield t, [earlier, make_neighbor(last, share, *from_last.pop(t))]


def resized_flow(flow: Flow, size: tuple[int, int]) -> Flow:
    """Downsamples a clip's flow to `size`, and scales its vectors to match. Downsampled flow has no uncertainty."""
    if size == flow.forward.shape[1:3]:
        return flow
    forward, backward = (
        filters.resize_flow(filters.upload(fields, "cpu"), size).numpy() for fields in (flow.forward, flow.backward)
    )
    return replace(flow, forward=forward, backward=backward, uncertainty=None)
