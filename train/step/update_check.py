"""Checks that the first optimizer steps of a phase change all weights that it trains.

The loss would not reveal such a bug, because it also falls if only some of the weights learn.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ...shared.errors import InputError
from . import parallel
from .parallel import World

NUM_STEPS = 3
"""The number of checked steps. One is too few, since layers before a zero-initialized one get no gradient at first."""
NUM_PROBES = 4096
"""About so many values of each tensor are compared, because a copy of all weights may not fit into memory."""
ADAM_EPSILON = 1e-8
MIN_RELATIVE_UPDATE = 1e-6
"""The smallest update, relative to its weight, that must change it. Smaller ones may be lost to rounding in float32."""


class UpdateCheck:
    """Verifies that the optimizer really updates each trained parameter, by watching it until it has changed once.

    A parameter may stay unchanged if its gradient is zero or too small, as in a head whose labels a batch lacks.
    """

    def __init__(self, modules: Mapping[str, nn.Module], optimizer: torch.optim.Optimizer, world: World) -> None:
        self._modules = modules
        self._optimizer = optimizer
        self._world = world
        self._changed = set[str]()

    @contextmanager
    def step(self, description: str) -> Iterator[None]:
        """Wraps an optimizer step, and raises InputError on all ranks if a parameter that should change does not.

        Every rank must call it. `description` begins the error message.
        """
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
        names = sorted({name for rank_names in self._world.gather(missed) for name in rank_names})
        if names:
            raise InputError(
                f"{description} did not change {len(names)} of the tensors that it trains, such as {names[0]}. "
                "This is a bug. Please report it with the run's recipe.yaml and your version of torch."
            )


def _must_move(parameter: nn.Parameter, learning_rate: float) -> bool:
    """Returns whether Adam's first update is large enough to change the parameter despite float32 rounding."""
    if parameter.grad is None:
        return False
    gradient = _probes(parameter.grad).abs()
    update = learning_rate * gradient / (gradient + ADAM_EPSILON)
    return bool((update > MIN_RELATIVE_UPDATE * _probes(parameter).abs().clamp_min(ADAM_EPSILON)).any())


def _probes(tensor: Tensor) -> Tensor:
    """Returns evenly spaced values of this rank's shard of a tensor, as a cheap stand-in for all of them."""
    values = parallel.local(tensor.detach()).flatten()
    return values[:: max(1, len(values) // NUM_PROBES)]
