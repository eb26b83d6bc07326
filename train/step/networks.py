"""The networks of a run on their devices: which of them are trained, and the precision in which they compute."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import torch
from torch import Tensor, nn

from .. import stages
from ..config import Parallel, Phase, Stage
from ..encoding import text_encoders
from ..models.world_model import Models
from . import parallel


def find_frozen_weights(phases: Sequence[Phase], models: Models) -> dict[str, Tensor]:
    """Returns the weights that no phase updates although their network is trained, such as those under LoRA adapters.

    Their names begin with that of the network, as in `dit.norm_out.linear.bias`. They include the weights that the
    transformer keeps as buffers, such as learned position embeddings. It also works on the device `meta`.
    """
    modules = [module for phase in phases for module in stages.trainable(phase.stage, models).values()]
    updated = {id(tensor) for module in modules for tensor in (*module.parameters(), *module.buffers())}

    trained = nn.ModuleDict({name: getattr(models, name) for name in sorted(stages.networks(phases, models))})
    return {
        name: tensor
        for name, tensor in trained.state_dict(keep_vars=True).items()
        if id(tensor) not in updated and (isinstance(tensor, nn.Parameter) or name.startswith("dit."))
    }


class Networks:
    """Holds a model's networks on the training devices. Trained ones are sharded or replicated, the others frozen."""

    def __init__(
        self,
        models: Models,
        trained: Collection[str],
        config: Parallel,
        world: parallel.World,
        frozen_weights: Collection[str] = (),
    ) -> None:
        """Distributes the networks that `trained` names, such as "dit", over the ranks, and freezes the others.

        Every rank must call it, and gets the weights of the first rank. `frozen_weights` names the weights of the
        trained networks that keep the values of the base model; see `find_frozen_weights`.
        """
        self.models = models
        self.config = config
        self.world = world
        self.trained: dict[str, nn.Module] = {name: getattr(models, name) for name in sorted(trained)}
        self.frozen_weights = frozen_weights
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
        """Returns the parameters of the trained networks by name, without the frozen ones."""
        parameters = nn.ModuleDict(self.trained).named_parameters()
        return {name: parameter for name, parameter in parameters if name not in self.frozen_weights}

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
