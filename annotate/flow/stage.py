"""Computes a clip's flow labels, forward and backward: between adjacent frames and between adjacent latent frames."""

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ..annotator import FlowModel
from ..labels import Labels
from .dis import DisFlow
from .pairs import PairFlows


def compute_flow(clip: AnnotatedClip, flow: FlowModel) -> Labels:
    """`flow` (stride 1) and `key_flow` (stride `KEY_STRIDE`), unless the clip came with them."""
    pairs = PairFlows.of(clip.rgb, flow)
    return Labels(
        flow=None if clip.flow else pairs.with_stride(1),
        key_flow=None if clip.key_flow else pairs.with_stride(KEY_STRIDE),
    )


def refined_flow(clip: AnnotatedClip, flow: FlowModel, long_side: int) -> Flow:
    """The flow between adjacent frames for masks. A network's is refined at the working size; that of DIS or a dataset stays.

    Cameras are fitted to refined flow. Against them, the imprecision of a network's own flow would look like motion.
    """
    assert clip.flow is not None
    if clip.flow.source != flow.source or flow.source == DisFlow.source:
        return clip.flow
    return PairFlows.of(clip.rgb, flow).at_most(long_side).adjacent
