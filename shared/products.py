"""Batched operations on a matrix and a column, with gradients that need no compiler.

The gradient for the matrix is an outer product. Torch computes it with `bmm`, and on a GPU it sends every `bmm` of
inner size 1 to Triton, which fails without a C compiler. An elementwise multiplication gives the same numbers.
"""

from typing import Any

import torch
from jaxtyping import Float
from torch import Tensor


def multiply(matrix: Float[Tensor, "*#batch M N"], column: Float[Tensor, "*#batch N 1"]) -> Float[Tensor, "*batch M 1"]:
    """Returns `matrix @ column`."""
    return _Multiply.apply(matrix, column)


def solve(matrix: Float[Tensor, "*batch N N"], column: Float[Tensor, "*batch N 1"]) -> Float[Tensor, "*batch N 1"]:
    """Solves `matrix @ x = column` for x. It does not check for singular matrices, which would wait for the GPU."""
    return _Solve.apply(matrix, column)


class _Multiply(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, matrix: Tensor, column: Tensor) -> Tensor:
        ctx.save_for_backward(matrix, column)
        return matrix @ column

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor | None]:
        """Returns the gradients for each element of the batch. Autograd sums them over the axes that were broadcast."""
        (gradient,) = gradients
        matrix, column = (factor.to(gradient.dtype) for factor in ctx.saved_tensors)  # as autocast has cast them
        column_gradient = matrix.mT @ gradient if ctx.needs_input_grad[1] else None
        return _outer_product(gradient, column), column_gradient


class _Solve(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, matrix: Tensor, column: Tensor) -> Tensor:
        solution = torch.linalg.solve_ex(matrix, column).result
        ctx.save_for_backward(matrix, solution)
        return solution

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor]:
        """Differentiates A x = b: the gradient for b solves the transposed system, and that for A is -(it) xᵀ."""
        (gradient,) = gradients
        matrix, solution = ctx.saved_tensors
        factors, pivots, _ = torch.linalg.lu_factor_ex(matrix)
        column_gradient = torch.linalg.lu_solve(factors, pivots, gradient, adjoint=True)
        return -_outer_product(column_gradient, solution), column_gradient


def _outer_product(left: Tensor, right: Tensor) -> Tensor:
    # With the memory layout of `bmm`, later sums add the numbers in the same order.
    return (left * right.mT).contiguous()
