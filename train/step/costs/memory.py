"""Estimates the memory of a training run before it starts. The networks only propagate shapes, and compute nothing."""

import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode

from ...config import DecoderConfig, Size, TrainRecipe
from ...encoding import latents, text_encoders
from ...models import dpt
from ...models.parts import Models
from .. import parallel, stages
from ..parallel import World
from . import flops

ACTIVATIONS_PER_CHANNEL = {"full": 1, "selective": 3, "none": 25}
"""Activations that a block stores for the backward pass, for each channel of a token, by `activation_checkpointing`.

full: the block's input. selective: also the outputs of attention and of the MLP. none: everything.
"""
RESIDENT_BLOCKS = 3
"""The number of blocks on the device with `parallel.offload`: one computes, one arrives, one leaves with its gradient."""


def of_step(recipe: TrainRecipe, models: Models, world: World) -> float:
    """Bytes that a training step needs on each device.

    The peak is where the VAE encodes the videos, or at one end of the backward pass: that starts with all activations and no
    gradient, and ends the other way round. From the second micro-batch of a step on, the gradient is there all the time.
    """
    state = state_bytes(recipe, models)
    gradients = 4.0 * _largest_phase(recipe, models)
    if recipe.parallel.offload:
        state = RESIDENT_BLOCKS * _largest_block(recipe, models)
        gradients = 0.0
    elif recipe.parallel.mode != "ddp":
        state = state / world.size
        gradients = gradients / world.size
    encoding = _vae_peak(recipe, models, world.device, decodes=False) * recipe.largest_micro_batch
    samples_per_rank = recipe.batch * recipe.parallel.sequence_parallel // world.size
    absent = gradients if samples_per_rank // recipe.parallel.micro_batch <= 1 else 0.0
    at_work = max(state - absent + max(activation_bytes(recipe, models), encoding), state)
    return frozen_bytes(recipe, models, world.device) + at_work


def of_video(recipe: TrainRecipe, models: Models, world: World) -> float:
    """Bytes that a device needs to generate a video between two steps, when it holds no gradient."""
    shards = 1 if recipe.parallel.mode == "ddp" else world.size
    state = 0.0 if recipe.parallel.offload else state_bytes(recipe, models) - 4.0 * _largest_phase(recipe, models)
    return frozen_bytes(recipe, models, world.device) + state / shards + _vae_peak(recipe, models, world.device)


def of_host(recipe: TrainRecipe, models: Models) -> float:
    """Bytes that all ranks together keep in the memory of their hosts."""
    return state_bytes(recipe, models) if recipe.parallel.offload else 0.0


def on_disk(recipe: TrainRecipe, models: Models) -> float:
    """Returns the bytes of the checkpoints that are kept, of the one being written, and of the exported model."""
    trained = _largest_phase(recipe, models)  # its two running means are saved in float32, its gradient is not
    copies = 1 if recipe.adam.ema_decay is None else 2
    checkpoint = 4.0 * (copies * _trained(recipe, models) + 2 * trained)
    exported = sum(p.nbytes for module in models.modules for p in module.parameters())
    return (recipe.checkpoints.keep + 1) * checkpoint + exported


def activation_bytes(recipe: TrainRecipe, models: Models) -> float:
    """Bytes of activations in the costliest phase: a rank's micro-batch at the largest size, in half precision."""
    size = largest_size(recipe.sizes)
    checkpointing = recipe.parallel.activation_checkpointing
    shape = flops.transformer(models)
    tokens = shape.tokens(size) / recipe.parallel.sequence_parallel
    by_network = {"dit": 2.0 * ACTIVATIONS_PER_CHANNEL[checkpointing] * shape.layers * shape.width * tokens}
    if "dpt" in stages.networks(recipe.phases, models):
        by_network["dpt"] = decoder_activation_bytes(
            models.config.decoder_config, size, checkpointing, models.base.channels, models.base.cell
        )
    by_phase = [sum(by_network.get(name, 0.0) for name in stages.networks([phase], models)) for phase in recipe.phases]
    return max(by_phase) * recipe.largest_micro_batch


def decoder_activation_bytes(
    config: DecoderConfig, size: Size, checkpointing: str, channels: int = 16, cell: int = 8
) -> float:
    """Bytes of the decoder's activations for one sample. Most are in the large feature maps, which have no simple formula."""
    saved = dict[int, Tensor]()

    def keep(tensor: Tensor) -> Tensor:
        return saved.setdefault(id(tensor.untyped_storage()), tensor)

    with FakeTensorMode(), torch.autocast("cpu", torch.bfloat16):
        decoder, latent = dpt.example(config, size, channels, cell)
        parallel.checkpoint_activations(decoder, checkpointing)
        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            decoder(latent)
        weights = {id(parameter.untyped_storage()) for parameter in decoder.parameters()}
        return float(sum(tensor.untyped_storage().nbytes() for key, tensor in saved.items() if key not in weights))


def state_bytes(recipe: TrainRecipe, models: Models) -> float:
    """Bytes of the trained weights, their moving averages, and the largest phase's gradient and optimizer state."""
    weights = _trained(recipe, models)
    averages = weights if recipe.adam.ema_decay is not None else 0
    return 4.0 * (weights + averages) + (4.0 + 2 * recipe.adam.bits / 8) * _largest_phase(recipe, models)


def frozen_bytes(recipe: TrainRecipe, models: Models, device: torch.device) -> float:
    """Bytes of the frozen networks, which every rank holds in full, in the compute precision; the text encoder has its own."""
    itemsize = parallel.computes_in(recipe.parallel, device).itemsize
    networks = *models.frozen(stages.networks(recipe.phases, models)), *models.extra_networks
    text = models.text.encoder.parameters() if isinstance(models.text, text_encoders.T5) else ()
    return float(sum(itemsize * _size(part) for part in networks) + sum(p.nbytes for p in text))


def _trained(recipe: TrainRecipe, models: Models) -> int:
    """The number of weights of all networks that some phase trains."""
    return sum(_size(getattr(models, name)) for name in stages.networks(recipe.phases, models))


def _largest_phase(recipe: TrainRecipe, models: Models) -> int:
    """The largest number of weights that one phase trains."""
    return max(sum(map(_size, stages.trainable(phase.stage, models).values())) for phase in recipe.phases)


def _largest_block(recipe: TrainRecipe, models: Models) -> float:
    """Bytes of the largest part that is copied to the device at once, in float32."""
    networks = [getattr(models, name) for name in stages.networks(recipe.phases, models)]
    in_blocks = [[_size(block) for block in parallel.blocks(network)] for network in networks]
    outside = [_size(network) - sum(sizes) for network, sizes in zip(networks, in_blocks)]
    return 4.0 * max(*outside, *(size for sizes in in_blocks for size in sizes))


def _size(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def largest_size(sizes: Iterable[Size]) -> Size:
    """Returns the first of the sizes that have the most pixels."""
    return max(sizes, key=lambda size: size.frames * size.height * size.width)


def _vae_peak(recipe: TrainRecipe, models: Models, device: torch.device, *, decodes: bool = True) -> float:
    """Peak bytes that the video VAE needs beside its weights, to encode or decode a video of the largest size."""
    size = largest_size(recipe.sizes)
    with torch.device("meta"), torch.no_grad():
        vae: Any = type(models.vae).from_config(models.vae.config)
        nn.Module.to(vae, parallel.computes_in(recipe.parallel, device))  # the `to` of diffusers warns
        video = torch.empty(1, size.frames, size.height, size.width, 3)
        with Peak() as peak:
            latent = latents.encode(vae, video).mean
        if decodes:
            with Peak() as peak:
                latents.decode(vae, latent)
    return peak.most


class Peak(TorchDispatchMode):
    """Measures the peak memory of the tensors that are created in this context."""

    def __init__(self) -> None:
        super().__init__()
        self.most = 0.0
        self._now = 0.0
        self._alive = set[int]()

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        made = function(*args, **(kwargs or {}))
        if function.is_view:  # of a weight, for example, which is counted elsewhere
            return made
        outputs = made if isinstance(made, tuple | list) else [made]
        for tensor in outputs:
            if isinstance(tensor, Tensor) and id(storage := tensor.untyped_storage()) not in self._alive:
                self._alive.add(id(storage))
                self._now += storage.nbytes()
                self.most = max(self.most, self._now)
                weakref.finalize(storage, self._remove, id(storage), storage.nbytes())
        return made

    def _remove(self, key: int, num_bytes: int) -> None:
        self._alive.discard(key)
        self._now -= num_bytes
