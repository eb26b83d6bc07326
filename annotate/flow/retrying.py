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
        """Computes the flow of all frame pairs, in smaller batches if they do not fit into GPU memory at once."""
        with in_network():
            results = in_batches(lambda batch: self.model(rgb, pairs[batch]), len(pairs), len(pairs))
        if len(results) <= 1:
            return results[0] if results else self.model(rgb, pairs)

        uncertainties = [result.uncertainty for result in results if result.uncertainty is not None]
        uncertainty = np.concatenate(uncertainties) if uncertainties else None
        return PairFlow(flow=np.concatenate([result.flow for result in results]), uncertainty=uncertainty)
