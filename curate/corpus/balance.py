"""Balances a selection: caps drop the clips beyond a number in each group, and weights make groups equally frequent."""

from collections.abc import Mapping, Sequence

import numpy as np
from jaxtyping import Bool, Float64, UInt64

from ...shared.errors import InputError

Groups = UInt64[np.ndarray, " N"]
"""A hash of each clip's group."""

ROUNDS = 20


def beyond_cap(groups: Groups, max_clips: int) -> Bool[np.ndarray, " N"]:
    """Marks the clips that come after the first `max_clips` of their group. The best clips must come first."""
    order = np.argsort(groups, kind="stable")
    by_group = groups[order]
    beyond = np.empty(len(groups), bool)
    beyond[order] = np.arange(len(groups)) - np.searchsorted(by_group, by_group) >= max_clips
    return beyond


def compute_balancing_factors(
    weights: Float64[np.ndarray, " N"], facets: Sequence[Groups], max_factor: float
) -> Float64[np.ndarray, " N"]:
    """Returns a factor for each clip's sampling weight, so that all groups of clips are sampled about equally often.

    Each of `facets` groups the clips by one property, such as camera motion. Iterative proportional fitting balances
    them together, and preserves the sum of the weights. No factor exceeds `max_factor`, so tiny groups stay rarer.
    """
    codes = [np.unique(groups, return_inverse=True)[1] for groups in facets]
    factor = np.ones(len(weights))
    total = weights.sum()
    for _ in range(ROUNDS):
        for code in codes:
            sums = np.bincount(code, weights * factor)
            factor = np.minimum(factor * (total / len(sums) / sums)[code], max_factor)
    for _ in range(ROUNDS):  # what `max_factor` withholds from small groups goes to the others
        factor = np.minimum(factor * total / (weights * factor).sum(), max_factor)
    return factor


def compute_mixture_factors(dataset_weights: Mapping[str, float], mixture: Mapping[str, float]) -> dict[str, float]:
    """Returns a factor for each dataset's sampling weights, so that it gets its share of the training samples.

    `dataset_weights` has the total weight in the split `train` of each dataset with usable clips. One that is wholly
    held out gets no factor. Raises InputError if the mixture names a dataset that has no usable clip.
    """
    for name in mixture:
        if name not in dataset_weights:
            available = ", ".join(sorted(dataset_weights)) or "none at all"
            raise InputError(
                f"mixture: asks for {name}, but no clip of that dataset is kept. Datasets with kept clips: {available}."
            )

    shares = {name: share for name, share in mixture.items() if dataset_weights[name]}
    total = sum(dataset_weights.values())
    return {name: share / sum(shares.values()) * total / dataset_weights[name] for name, share in shares.items()}
