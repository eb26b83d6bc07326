"""The networks of a run on their devices: which of them are trained, and the precision in which they compute."""

from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager

import torch
from torch import Tensor, nn

from ..config import Parallel, Stage
from ..encoding import text_encoders
from ..models.world_model import Models
from . import parallel, stages


class Networks:
    """Holds a model's networks on the training devices. Trained ones are sharded or replicated, the others frozen."""

    def __init__(self, models: Models, trained: Collection[str], config: Parallel, world: parallel.World) -> None:
        """Distributes the networks that `trained` names, such as "dit", over the ranks, and freezes the others.

        Every rank must call it, and gets the weights of the first rank.
        """
        self.models = models
        self.config = config
        self.world = world
        self.trained: dict[str, nn.Module] = {name: getattr(models, name) for name in sorted(trained)}
        self.ema: dict[str, Tensor] = {}
        """The exponential moving average of each trained parameter. It is empty if the run has no EMA."""
        for network in self.trained.values():
            parallel.prepare_for_training(network, config, world)
        for network in (*models.frozen(trained), *models.extra_networks):
            parallel.freeze(network, config, world.device)
            parallel.broadcast_weights(network, world)
        if isinstance(models.text, text_encoders.T5):
            parallel.broadcast_weights(models.text.encoder, world)  # in the precision of model.text.dtype

    def parameters(self) -> dict[str, nn.Parameter]:
        """Returns the parameters of the trained networks by name."""
        return dict(nn.ModuleDict(self.trained).named_parameters())

    def copy_parameters(self) -> dict[str, Tensor]:
        return {name: parameter.detach().clone() for name, parameter in self.parameters().items()}

    def unfreeze(self, stage: Stage) -> list[nn.Parameter]:
        """Unfreezes the modules that the stage trains, freezes all others, and returns the unfrozen parameters."""
        nn.ModuleDict(self.trained).requires_grad_(False).eval()
        modules = stages.trainable(stage, self.models).values()
        return [parameter for module in modules for parameter in module.requires_grad_(True).train().parameters()]

    def zero_grad(self) -> None:
        nn.ModuleDict(self.trained).zero_grad(set_to_none=True)

    def autocast(self) -> torch.autocast:
        """Returns the context for a forward pass, which sets the precision."""
        return parallel.precision(self.config, self.world.device)

    def accumulating(self, *, is_last: bool = True) -> AbstractContextManager[None]:
        """Returns the context for a micro-batch's forward and backward pass. Replicas synchronize only if `is_last`."""
        parallel.set_gradient_sync(self.trained.values(), self.config, last=is_last)
        return parallel.attention(self.config, self.world.device)

    @contextmanager
    def using_ema(self) -> Iterator[None]:
        """Temporarily replaces the weights by their moving averages, which are the weights that would be exported."""
        self._swap_with_ema()
        try:
            yield
        finally:
            parallel.reshard(self.trained.values())
            self._swap_with_ema()

    @torch.no_grad()
    def _swap_with_ema(self) -> None:
        parameters = self.parameters()
        for name, average in self.ema.items():
            weight = parameters[name].detach().clone()
            parameters[name].copy_(average)
            average.copy_(weight)
