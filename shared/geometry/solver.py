"""The Cauchy kernel and the weighted median, for robust fits."""

import numpy as np
from torch import Tensor


def cauchy_weight[Array: (np.ndarray, Tensor)](squared: Array, scale: Array | float) -> Array:
    """Weights a squared residual under the cost ln(1 + r²/scale²): 1 for a perfect fit, and 1/2 at `scale`."""
    return 1 / (1 + squared / scale**2)


def weighted_median(values: np.ndarray, weights: np.ndarray) -> float:
    """Computes the weighted median, or returns 0 if all weights are 0."""
    order = np.argsort(values, axis=None)
    total = np.cumsum(weights.ravel()[order], dtype=np.float64)
    return float(values.ravel()[order[np.searchsorted(total, total[-1] / 2)]]) if total[-1] > 0 else 0.0
