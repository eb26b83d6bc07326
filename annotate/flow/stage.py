"""Computes a clip's flow labels, forward and backward: between adjacent frames and between adjacent latent frames."""

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ..annotator import FlowModel
from ..labels import Labels
from .dis import DisFlow
from .pairs import PairFlows


def compute_flow(clip: AnnotatedClip, flow: FlowModel) -> Labels:
    """Computes the labels `flow` (stride 1) and `key_flow` (stride `KEY_STRIDE`), unless the clip came with them."""
    pairs = PairFlows.of(clip.rgb, flow)
    return Labels(
        flow=None if clip.flow else pairs.with_stride(1),
        key_flow=None if clip.key_flow else pairs.with_stride(KEY_STRIDE),
    )


def refined_flow(clip: AnnotatedClip, flow: FlowModel, long_side: int) -> Flow:
    """Refines a clip's predicted optical flow, so that motion segmentation does not mistake its errors for motion.

    The flow is downscaled to `long_side` and refined by dense inverse search (DIS), as it is for camera estimation.
    Flow that came from DIS or from a dataset is returned unchanged.
    """
    assert clip.flow is not None
    if clip.flow.source != flow.source or flow.source == DisFlow.source:
        return clip.flow
    return PairFlows.of(clip.rgb, flow).at_most(long_side).adjacent
