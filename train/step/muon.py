"""The Muon optimizer (Jordan et al., 2024), which updates each weight matrix by its orthogonalized momentum.

`torch.optim.Muon` takes neither convolution kernels nor biases, and always iterates in bfloat16, which most CPUs lack.
"""

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

NEWTON_SCHULZ = 3.4445, -4.7750, 2.0315
"""The published coefficients of the polynomial that moves singular values towards 1."""
NUM_ITERATIONS = 5
ADAM_RMS = 0.2
"""The usual RMS of Adam's update. Muon's is scaled to it (Liu et al., 2025), so that one learning rate suits both."""
MIN_SIDE = 16
"""The smallest side of a matrix that Muon updates. Narrower ones, such as those of output heads, are left to AdamW."""


class Muon(torch.optim.AdamW):
    """An optimizer that applies Muon to the hidden matrices and kernels of `networks`, and AdamW to all other weights.

    Muon's momentum is `betas[0]`.
    """

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        networks: Iterable[nn.Module],
        dtype: torch.dtype = torch.float32,
        **options: Any,
    ) -> None:
        super().__init__(parameters, **options)
        self._dtype = dtype
        named = (pair for network in networks for pair in network.named_parameters())
        self._hidden = {id(weight) for name, weight in named if is_hidden_matrix(name, weight)}

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Updates the hidden matrices with Muon and clears their gradients, then updates the rest with AdamW."""
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is not None and id(weight) in self._hidden:
                    self._update(weight, weight.grad, group)
                    weight.grad = None  # AdamW skips it then
        super().step()

    def _update(self, weight: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        """Applies one Muon update to a weight: orthogonalized Nesterov momentum, with decoupled weight decay."""
        state = self.state[weight]
        beta = group["betas"][0]
        if not state:
            state.update(step=torch.zeros(()), momentum=torch.zeros_like(weight))
        state["step"] += 1
        nesterov = gradient.lerp(state["momentum"].lerp_(gradient, 1 - beta), beta)

        # Orthogonalization needs the whole matrix, so a sharded one is gathered.
        unsharded = nesterov.full_tensor() if isinstance(nesterov, DTensor) else nesterov
        matrix = unsharded.flatten(1)
        update = (orthogonalize(matrix, self._dtype) * ADAM_RMS * math.sqrt(max(matrix.shape))).reshape(unsharded.shape)
        if isinstance(weight, DTensor):
            update = distribute_tensor(update, weight.device_mesh, weight.placements, src_data_rank=None)
        weight.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update, alpha=group["lr"])


def orthogonalize(matrix: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
    """Approximately orthogonalizes a matrix by Newton-Schulz iterations in `dtype`.

    The singular vectors stay the same. The singular values end between 0.68 and 1.2, unless they were nearly 0.
    """
    if len(matrix) > matrix.shape[1]:
        return orthogonalize(matrix.T, dtype).T
    a, b, c = NEWTON_SCHULZ
    x = (matrix / matrix.norm().clamp_min(1e-12)).to(dtype)
    for _ in range(NUM_ITERATIONS):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.to(matrix.dtype)


def is_hidden_matrix(name: str, weight: Tensor) -> bool:
    """Decides whether Muon updates a weight: a matrix or kernel, not too narrow, in a layer such as `blocks.3`.

    Input and output layers are left to AdamW, because they need large updates of low rank.
    """
    is_numbered = any(part.isdigit() for part in name.split("."))
    return is_numbered and weight.ndim >= 2 and min(len(weight), weight.numel() // len(weight)) >= MIN_SIDE
