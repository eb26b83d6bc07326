"""Flow that survives a GPU that runs out of memory."""

import numpy as np
import torch
from jaxtyping import Int64, UInt8

from annotate.annotator import FlowModel, PairFlow, Start
from shared.process.clock import in_network


class RetryingFlow:
    """A flow model that tries again with half of the pairs when the GPU runs out of memory. The result is the same."""

    def __init__(self, model: FlowModel) -> None:
        self._model, self.source = model, model.source
        self.takes_start = getattr(model, "takes_start", False)

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"], *start: Start) -> PairFlow:
        try:
            with in_network():
                return self._model(rgb, pairs, *start)
        except torch.OutOfMemoryError:
            if len(pairs) == 1:
                raise
        torch.cuda.empty_cache()  # after the handler: its traceback keeps the tensors that did not fit
        half = len(pairs) // 2
        first, second = self(rgb, pairs[:half], *start), self(rgb, pairs[half:], *start)
        uncertainty = None
        if first.uncertainty is not None and second.uncertainty is not None:
            uncertainty = np.concatenate([first.uncertainty, second.uncertainty])
        return PairFlow(flow=np.concatenate([first.flow, second.flow]), uncertainty=uncertainty)
