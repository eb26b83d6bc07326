"""Reductions of maps to one number for each sample. They never index by a mask: the host would wait for the device."""

import torch
from jaxtyping import Bool, Float
from torch import Tensor

SQRT_EPSILON = 1e-12
"""Added below a square root, whose gradient at 0 would be infinite."""


def masked_mean(
    values: Float[Tensor, " B *map"], weight: Float[Tensor, " B *map"] | Bool[Tensor, " B *map"]
) -> Float[Tensor, " B"]:
    """Computes the weighted mean Σ w x / Σ w of each sample. Values of weight 0 are ignored, even NaN or infinity.

    If all weights are 0, the result and its gradient are 0.
    """
    values = torch.where(weight > 0, values, torch.zeros((), dtype=values.dtype, device=values.device))
    weight = weight.to(values.dtype)
    total = weight.flatten(1).sum(1)
    return (values * weight).flatten(1).sum(1) / torch.where(total > 0, total, torch.ones_like(total))


def weighted_mean(errors: Float[Tensor, " B *map"], weight: Float[Tensor, " B *map"]) -> Float[Tensor, " B"]:
    """Averages w x over the values with w > 0. Dividing by Σ w instead would undo a whole sample's low weight."""
    return masked_mean(errors * weight, weight > 0)


def root_mean(
    squares: Float[Tensor, "B N *map"], weight: Float[Tensor, "B N *map"] | Bool[Tensor, "B N *map"]
) -> Float[Tensor, " B"]:
    """Computes the weighted RMS of each of N maps of squared errors, and averages it over the maps with any weight.

    The result depends neither on the size of the maps nor on their number.
    """
    roots = (masked_mean(squares.flatten(0, 1), weight.flatten(0, 1)) + SQRT_EPSILON).sqrt() - SQRT_EPSILON**0.5
    has_weight = (weight > 0).flatten(2).any(2)
    return masked_mean(roots.unflatten(0, squares.shape[:2]), has_weight)


def sum_of_norms(squares: Float[Tensor, "B N *map"], mask: Bool[Tensor, "B N *map"]) -> Float[Tensor, " B"]:
    """Sums the L2 norms √(Σ s) of N maps of squared errors, each taken over the pixels of its mask."""
    return ((torch.where(mask, squares, 0).flatten(2).sum(2) + SQRT_EPSILON).sqrt() - SQRT_EPSILON**0.5).sum(1)
