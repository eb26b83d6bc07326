"""Computes a clip's flow labels, forward and backward: between adjacent frames and between adjacent latent frames."""

from ...shared.clip import KEY_STRIDE, AnnotatedClip
from ..annotator import FlowModel
from ..labels import Labels
from .workspace import Workspace


def compute_flow(clip: AnnotatedClip, flow: FlowModel) -> Labels:
    """Computes the labels `flow` (stride 1) and `key_flow` (stride `KEY_STRIDE`), unless the clip came with them."""
    pairs = Workspace.of(clip.rgb, flow).pairs
    return Labels(
        flow=None if clip.flow else pairs.with_stride(1),
        key_flow=None if clip.key_flow else pairs.with_stride(KEY_STRIDE),
    )
