"""Checks that the first optimizer steps of a phase change the weights that it trains. The loss would fall without some of them."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ...shared.errors import InputError
from . import parallel
from .parallel import World

NUM_STEPS = 3
"""The number of steps that are checked. One is too few: layers before a zero-initialized one get their first gradient later."""
NUM_PROBES = 4096
"""About so many values of each tensor are compared, because a copy of all weights may not fit into memory."""
ADAM_EPSILON = 1e-8
MIN_RELATIVE_UPDATE = 1e-6
"""The smallest update, relative to its weight, that must change it. Smaller ones may be lost to rounding in float32."""


class UpdateCheck:
    """Watches every tensor of some modules until it has changed once.

    A tensor may stay as it is if its gradient is zero or too small to move it, as that of a head whose labels a batch lacks.
    """

    def __init__(self, modules: Mapping[str, nn.Module], optimizer: torch.optim.Optimizer, world: World) -> None:
        self._modules = modules
        self._optimizer = optimizer
        self._world = world
        self._changed = set[str]()

    @contextmanager
    def step(self, description: str) -> Iterator[None]:
        """Wraps an optimizer step. Raises InputError on every rank if the step leaves a tensor unchanged. Every rank must
        call it."""
        group = self._optimizer.param_groups[0]
        optimized = {id(parameter) for parameter in group["params"] if parameter.requires_grad}
        watched = {
            name: parameter
            for prefix, module in self._modules.items()
            for name, parameter in module.named_parameters(prefix)
            if name not in self._changed
        }
        before = {name: _probes(parameter).clone() for name, parameter in watched.items()}
        expected = [
            name
            for name, parameter in watched.items()
            if id(parameter) not in optimized or _must_move(parameter, float(group["lr"]))
        ]
        yield
        self._changed |= {name for name, values in before.items() if not torch.equal(values, _probes(watched[name]))}
        missed = [name for name in expected if name not in self._changed]
        if names := sorted({name for of_rank in self._world.gather(missed) for name in of_rank}):
            raise InputError(
                f"{description} did not change {len(names)} of the tensors that it trains, such as {names[0]}. "
                "This is a bug. Please report it with the run's recipe.yaml and your version of torch."
            )


def _must_move(parameter: nn.Parameter, learning_rate: float) -> bool:
    """Whether Adam's first update with this gradient is large enough to change some value."""
    if parameter.grad is None:
        return False
    gradient = _probes(parameter.grad).abs()
    update = learning_rate * gradient / (gradient + ADAM_EPSILON)
    return bool((update > MIN_RELATIVE_UPDATE * _probes(parameter).abs().clamp_min(ADAM_EPSILON)).any())


def _probes(tensor: Tensor) -> Tensor:
    """Evenly spaced values of this rank's shard."""
    values = parallel.local(tensor.detach()).flatten()
    return values[:: max(1, len(values) // NUM_PROBES)]
