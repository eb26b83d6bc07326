"""Computes a clip's flow labels, forward and backward: between adjacent frames and between adjacent latent frames."""

import numpy as np
from jaxtyping import Int64

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ..annotator import FlowModel, PairFlow
from ..labels import Labels


def compute_flow(clip: AnnotatedClip, flow: FlowModel) -> Labels:
    """`flow` (stride 1) and `key_flow` (stride `KEY_STRIDE`), unless the clip came with them.

    All pairs go to the model in one call, so that it can share work between them.
    """
    strides = {"flow": 1, "key_flow": KEY_STRIDE}
    forward = {slot: _pairs(clip.shape[0], stride) for slot, stride in strides.items() if getattr(clip, slot) is None}
    if not forward:
        return Labels()
    pairs = np.concatenate([direction for ahead in forward.values() for direction in (ahead, ahead[:, ::-1])])
    result = flow(clip.rgb, pairs) if len(pairs) else PairFlow(flow=np.zeros((0, *clip.shape[1:], 2), np.float32))
    slots = {}
    start = 0
    for slot, ahead in forward.items():
        middle = start + len(ahead)
        end = start + 2 * len(ahead)
        slots[slot] = Flow(
            forward=result.flow[start:middle],
            backward=result.flow[middle:end],
            stride=strides[slot],
            uncertainty=None if result.uncertainty is None else result.uncertainty[start:middle],
            source=flow.source,
        )
        start = end
    return Labels(**slots)


def _pairs(num_frames: int, stride: int) -> Int64[np.ndarray, "P 2"]:
    starts = np.arange(0, max(num_frames - stride, 0), stride, dtype=np.int64)
    return np.stack((starts, starts + stride), axis=1)
