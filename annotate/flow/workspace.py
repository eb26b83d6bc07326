"""Holds what the stages share while they label one clip: its frames and its flow at each size, and their device."""

import numpy as np
from jaxtyping import Int64, UInt8

from ...shared.clip import Flow
from ..annotator import FlowModel, PairFlow
from .dis import DisFlow
from .frames import ClipFrames
from .grid import FlowGrid
from .pairs import PairFlows


class Workspace:
    """Computes each size of a clip's frames and flow once. To a plug-in, it is a `FlowModel` that gives NumPy arrays.

    `device` runs the dense geometry. It is no part of a stage's method, and changes labels only slightly.
    """

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], model: FlowModel, device: str = "cpu") -> None:
        self.source = model.source
        self.frames = ClipFrames(rgb, device)
        self.pairs = PairFlows(self.frames, self.frames.size, model)
        """The flow between any two frames, at the full size."""
        self._smaller: dict[tuple[int, int], PairFlows] = {}
        self._grids: dict[Flow, FlowGrid] = {}

    @classmethod
    def of(cls, rgb: UInt8[np.ndarray, "T H W 3"], flow: FlowModel) -> "Workspace":
        """Returns `flow` if it is the workspace of these frames, and otherwise a new one around that model."""
        return flow if isinstance(flow, Workspace) and flow.frames.rgb is rgb else cls(rgb, flow)

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow:
        """Returns the flow of these pairs, cached where possible. Raises ValueError for frames of another clip."""
        if rgb is not self.frames.rgb:
            raise ValueError("flow was asked for frames of another clip than the one it has cached")
        return self.pairs.with_uncertainty(pairs)

    def at_most(self, long_side: int) -> PairFlows:
        """Returns the flow between any two frames, downscaled to at most `long_side` pixels on their longer side.

        It is used to estimate geometry and motion masks. It refines other models' flow with OpenCV's DIS optical flow,
        which does not affect the stored flow labels.
        """
        height, width = self.frames.size
        scale = min(1.0, long_side / max(height, width))
        size = round(height * scale), round(width * scale)
        if size not in self._smaller:
            self._smaller[size] = PairFlows(self.frames, size, self.pairs.model, larger=self.pairs)
        return self._smaller[size]

    def follow(self, flow: Flow | None) -> FlowGrid:
        """Returns the grid on which the clip's pixels follow this flow between adjacent frames, which must exist."""
        assert flow is not None
        if flow not in self._grids:
            self._grids[flow] = FlowGrid(self.frames, flow)
        return self._grids[flow]

    def follow_refined(self, flow: Flow | None, long_side: int) -> FlowGrid:
        """Follows the clip's flow after refining it, so that motion segmentation does not mistake errors for motion.

        The flow is downscaled to `long_side` and refined by dense inverse search (DIS), as it is for camera estimation.
        Flow that came from DIS or from a dataset stays unchanged.
        """
        is_from_network = flow is not None and flow.source == self.source != DisFlow.source
        return self.follow(self.at_most(long_side).adjacent if is_from_network else flow)
