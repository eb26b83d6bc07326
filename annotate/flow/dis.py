"""OpenCV's dense inverse search: fast optical flow without weights (Kroeger et al., ECCV 2016)."""

import math
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Float32, Int64, UInt8
from pydantic import Field

from ...shared.errors import InputError
from ..annotator import Annotator, FlowModel, PairFlow


class Dis(Annotator):
    """Optical flow by dense inverse search (DIS), on the CPU."""

    kind: Literal["dis"] = "dis"
    version: ClassVar[int] = 3
    skip_smoke_test: ClassVar[bool] = True
    finest_scale: Annotated[int, Field(ge=0, le=5)] = 0
    """Finest pyramid level that is searched: 0 is full resolution, 1 is half resolution, and so on. Level 1 takes
    half the time of level 0, with a third more error. Small frames use a finer level."""
    patch_stride: Annotated[int, Field(ge=1, le=8)] = 5
    """Distance in pixels between adjacent 8 x 8 patches, at each pyramid level."""
    descents: Annotated[int, Field(ge=1)] = 16
    """Maximum number of gradient descent iterations per patch, at each pyramid level."""
    refinements: Annotated[int, Field(ge=0)] = 2
    """Number of variational refinement iterations, at each pyramid level."""
    threads: Annotated[int, Field(ge=1)] = 1
    """Number of OpenCV threads per worker. More than one may change the last bits of the result."""

    def load(self) -> FlowModel:
        import cv2

        cv2.setNumThreads(self.threads)
        return DisFlow(self)


_PATCH_PX = 8
"""The patch size. A pyramid level with a shorter side crashes OpenCV, not always with an exception."""
MIN_SIDE_PX = 2 * _PATCH_PX


class GrayscaleDis:
    """Computes optical flow between two grayscale images with OpenCV's dense inverse search (DIS)."""

    def __init__(self, finest_scale: int, patch_stride: int, descents: int, refinements: int) -> None:
        self._options = patch_stride, descents, refinements
        self._finest_scale = finest_scale
        self._dis: dict[bool, Any] = {}
        """One instance for calls with an initial flow and one for calls without: OpenCV keeps the initial flow, and
        crashes if it does not fit a later call."""
        self._shapes: dict[bool, tuple[int, ...]] = {}

    def __call__(
        self,
        first: UInt8[np.ndarray, "H W"],
        second: UInt8[np.ndarray, "H W"],
        start: Float32[np.ndarray, "H W 2"] | None = None,
    ) -> Float32[np.ndarray, "H W 2"]:
        """Returns the flow from `first` to `second` in pixels. The result does not depend on earlier calls.

        `start` is the initial flow, and is overwritten.
        """
        height, width = first.shape
        if min(height, width) < MIN_SIDE_PX:
            raise InputError(
                f"the clip has frames of {width} x {height} pixels, expected at least {MIN_SIDE_PX} px per side to "
                "compute optical flow"
            )

        has_start = start is not None
        if self._shapes.get(has_start) != first.shape:
            self._dis[has_start] = self._create()
            self._shapes[has_start] = first.shape
            self._dis[has_start].setUseSpatialPropagation(not has_start)  # with a good initial flow it only costs time

        dis = self._dis[has_start]
        finest = min(self._finest_scale, int(math.log2(min(height, width) / _PATCH_PX)))
        dis.setFinestScale(finest)
        if has_start:  # coarser levels would only blur the initial flow
            dis.setCoarsestScale(finest)
        return dis.calc(first, second, start)

    def _create(self) -> Any:
        """Creates an OpenCV DIS optical flow estimator with the configured options."""
        import cv2  # a recipe that names `Dis` needs no OpenCV

        patch_stride, descents, refinements = self._options
        dis = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
        dis.setPatchSize(_PATCH_PX)
        dis.setPatchStride(patch_stride)
        dis.setGradientDescentIterations(descents)
        dis.setVariationalRefinementIterations(refinements)
        return dis


class DisFlow:
    """A flow model that runs OpenCV's dense inverse search (DIS) on frame pairs, optionally from an initial flow."""

    source = "dis"

    def __init__(self, config: Dis) -> None:
        self._search = GrayscaleDis(config.finest_scale, config.patch_stride, config.descents, config.refinements)

    def __call__(
        self,
        rgb: UInt8[np.ndarray, "T H W 3"],
        pairs: Int64[np.ndarray, "N 2"],
        start: Sequence[np.ndarray] | None = None,
    ) -> PairFlow:
        """Computes the flow of each pair of frames. `start` optionally gives an initial flow for each pair."""
        import cv2

        from . import large_motion

        gray = {t: cv2.cvtColor(rgb[t], cv2.COLOR_RGB2GRAY) for t in np.unique(pairs).tolist()}
        flow = np.empty((len(pairs), *rgb.shape[1:3], 2), np.float32)
        for index, (first, second) in enumerate(pairs.tolist()):
            initial = None if start is None else start[index].copy()
            flow[index] = self._search(gray[first], gray[second], initial)
            if start is None:
                flow[index] = large_motion.recover(gray[first], gray[second], flow[index], self._search)
        return PairFlow(flow=flow)
