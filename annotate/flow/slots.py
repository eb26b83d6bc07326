"""Computes a clip's flow labels, forward and backward: between adjacent frames and between adjacent latent frames."""

import numpy as np

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ..annotator import FlowModel
from ..labels import Labels
from .dis import DisFlow
from .pairs import PairFlows


def compute_flow(clip: AnnotatedClip, flow: FlowModel) -> Labels:
    """`flow` (stride 1) and `key_flow` (stride `KEY_STRIDE`), unless the clip came with them."""
    pairs = PairFlows.of(clip.rgb, flow)
    return Labels(
        flow=None if clip.flow else _with_stride(pairs, 1),
        key_flow=None if clip.key_flow else _with_stride(pairs, KEY_STRIDE),
    )


def refined_flow(clip: AnnotatedClip, flow: FlowModel, long_side: int) -> Flow:
    """The flow between adjacent frames for masks. A network's is refined at the working size; that of DIS or a dataset stays.

    Cameras are fitted to refined flow. Against them, the imprecision of a network's own flow would look like motion.
    """
    assert clip.flow is not None
    if clip.flow.source != flow.source or flow.source == DisFlow.source:
        return clip.flow
    return _with_stride(PairFlows.of(clip.rgb, flow).at_most(long_side), 1)


def _with_stride(pairs: PairFlows, stride: int) -> Flow:
    starts = np.arange(0, max(len(pairs.rgb) - stride, 0), stride, dtype=np.int64)
    ahead = np.stack((starts, starts + stride), axis=1)
    both = pairs(pairs.rgb, np.concatenate((ahead, ahead[:, ::-1])))
    return Flow(
        forward=both.flow[: len(ahead)],
        backward=both.flow[len(ahead) :],
        stride=stride,
        uncertainty=None if both.uncertainty is None else both.uncertainty[: len(ahead)],
        source=pairs.source,
    )
