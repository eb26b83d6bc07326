"""Divides a clip into short frame ranges, over which its flow is compared with that of a static scene."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from ....shared.clip import AnnotatedClip, Flow
from ....shared.geometry import stacks
from ....shared.geometry.flow import pixel_grid
from ...flow.grid import FlowGrid
from ..neighbors import FlowTracker, NeighborFrames
from ..verify import MIN_CONTRAST, measure_contrast

NUM_PIXELS = 60 * 80
"""The approximate size of the grid. All lengths in this folder are in its pixels."""
MIN_FLOW_PX, MAX_STEPS = 2.0, 8
"""A span ends when the median flow adds up to `MIN_FLOW_PX`, or after `MAX_STEPS` steps."""

Map = Float32[np.ndarray, "h w"]
Mask = Bool[np.ndarray, "h w"]
Masks = Bool[np.ndarray, "T h w"]
Vectors = Float32[np.ndarray, "h w 2"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Span:
    """The flow from the frame `first` to the frame `last`. All maps show the first frame."""

    first: int
    last: int
    is_textured: Mask
    pixels: Vectors
    geometry: NeighborFrames

    @property
    def frames(self) -> slice:
        return slice(self.first, self.last + 1)

    @cached_property
    def flow(self) -> Vectors:
        return self._to_flow(self.geometry.ends)

    @cached_property
    def inverse_depth(self) -> Map:
        """The inverse depth at which a static point would have `flow`, in the unit of the cameras."""
        return self.geometry.triangulate()[0].numpy()

    def triangulate(self, flow: Vectors) -> Map:
        """Returns the inverse depth at which a static point would have another flow."""
        ends = torch.from_numpy(self.pixels + flow).movedim(-1, 0).expand_as(self.geometry.ends)
        return replace(self.geometry, ends=ends).triangulate()[0].numpy()

    def static_flow(self, inverse_depth: Map) -> Vectors:
        """Returns the flow of a static scene at this inverse depth."""
        return self._to_flow(self.geometry.project(torch.tensor(inverse_depth, dtype=torch.float32)[None]))

    def _to_flow(self, ends: torch.Tensor) -> Vectors:
        return ends[0, 0, 0].movedim(0, -1).numpy() - self.pixels


def divide(clip: AnnotatedClip, grid: FlowGrid) -> list[Span]:
    """Divides a clip into spans that have enough flow to measure, even if its camera is slow or its frames repeat."""
    assert clip.cameras is not None
    size = stacks.shrink_by_integer(grid.size, NUM_PIXELS)
    flow = grid.reduced(size).flow
    tracker = FlowTracker(flow, clip.cameras, clip.shape[1:])
    pixels = np.dstack(pixel_grid(size))

    spans = []
    for first, last in _choose_ends(flow):
        contrast = measure_contrast(grid.rgb[first])
        is_textured = cv2.resize(cv2.blur(contrast, (5, 5)), size[::-1]) > MIN_CONTRAST
        geometry = tracker.neighbors([first], (last - first,)).later()
        spans.append(Span(first=first, last=last, is_textured=is_textured, pixels=pixels, geometry=geometry))
    return spans


def length(vectors: Vectors) -> Map:
    return np.sqrt(vectors[..., 0] ** 2 + vectors[..., 1] ** 2)


def _choose_ends(flow: Flow) -> Iterator[tuple[int, int]]:
    first, total_px = 0, 0.0
    for last, step in enumerate(flow.forward, 1):
        total_px += float(np.median(length(step[::2, ::2])))
        if total_px >= MIN_FLOW_PX or last - first == MAX_STEPS or last == len(flow.forward):
            yield first, last
            first, total_px = last, 0.0
