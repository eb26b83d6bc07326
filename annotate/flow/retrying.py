"""Retries flow in smaller batches when the GPU runs out of memory."""

import numpy as np
from jaxtyping import Int64, UInt8

from ...shared.process.clock import in_network
from ..annotator import FlowModel, PairFlow
from ..networks.batches import in_batches


class RetryingFlow:
    """A flow model that tries again with half of the pairs when the GPU runs out of memory. The result is the same."""

    def __init__(self, model: FlowModel) -> None:
        self.model = model
        self.source = model.source

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow:
        with in_network():
            parts = in_batches(lambda some: self.model(rgb, pairs[some]), len(pairs), len(pairs))
        if len(parts) <= 1:
            return parts[0] if parts else self.model(rgb, pairs)
        known = [part.uncertainty for part in parts if part.uncertainty is not None]
        uncertainty = np.concatenate(known) if known else None
        return PairFlow(flow=np.concatenate([part.flow for part in parts]), uncertainty=uncertainty)
