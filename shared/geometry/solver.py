"""Robust least squares: the kernel that every fit shares, and Gauss-Newton for batches of small dense problems.

Bundle adjustment uses the same kernel, and eliminates its depths by a Schur complement of its own.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

State = TypeVar("State")
Array = TypeVar("Array", np.ndarray, Tensor)


def cauchy_weight(squared: Array, scale: Array | float) -> Array:
    """The weight of a squared residual under the cost ln(1 + r²/scale²): 1 for a perfect fit, 1/2 at `scale`."""
    return 1 / (1 + squared / scale**2)


def weighted_median(values: np.ndarray, weights: np.ndarray) -> float:
    """0 if nothing has weight."""
    order = np.argsort(values, axis=None)
    total = np.cumsum(weights.ravel()[order], dtype=np.float64)
    return float(values.ravel()[order[np.searchsorted(total, total[-1] / 2)]]) if total[-1] > 0 else 0.0


@dataclass(frozen=True, kw_only=True, eq=False)
class Term:
    """N measurements with R components each, in a batch of independent problems with P unknowns each."""

    residual: Float[Tensor, "*batch N R"]
    """Measured minus predicted."""
    jacobian: Float[Tensor, "*#batch N R P"]
    """Of the prediction."""
    weight: Tensor | float = 1.0
    """Of each measurement."""
    scale: Tensor | float | None = None
    """Of the Cauchy kernel; None: plain least squares."""


def step(terms: Iterable[Term], damping: float = 1e-6) -> Float[Tensor, "*batch P"]:
    """One reweighted Gauss-Newton step. `damping` is relative to the diagonal. Unknowns that nothing constrains do not move."""
    hessians, gradients = [], []
    for term in terms:
        squared = term.residual.square().sum(-1)
        weight = term.weight * (torch.ones_like(squared) if term.scale is None else cauchy_weight(squared, term.scale))
        weighted = (term.jacobian * weight[..., None, None]).flatten(-3, -2).mT
        hessians.append((weighted @ term.jacobian.flatten(-3, -2)).double())
        gradients.append((weighted @ term.residual.flatten(-2)[..., None]).double())
    hessian, gradient = sum(hessians[1:], hessians[0]), sum(gradients[1:], gradients[0])
    damped = hessian + torch.diag_embed(damping * hessian.diagonal(dim1=-2, dim2=-1) + 1e-12)
    return torch.linalg.solve_ex(damped, gradient)[0][..., 0].nan_to_num(0, 0, 0)


def solve(
    state: State,
    linearize: Callable[[State], Iterable[Term]],
    update: Callable[[State, Tensor], State],
    iterations: int,
    damping: float = 1e-6,
) -> State:
    """The state after so many steps. `update` applies a step, which is in double precision."""
    for _ in range(iterations):
        state = update(state, step(linearize(state), damping))
    return state
