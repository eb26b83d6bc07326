"""Counts the memory that each network needs beside its weights, by running a copy of it on tensors without data.

The counts leave out the workspaces of kernels. They follow the CPU's rules for mixed precision, even for a GPU.
"""

import weakref
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode

from ...shared.clip import num_keys
from .. import stages
from ..config import Parallel, Size, Stage
from ..data import targets
from ..data.noise import Noise
from ..data.sample import Batch, Predicted
from ..encoding import latents
from ..encoding.geometry import geometry_video
from ..models import dpt
from ..models.world_model import Models
from ..step import parallel

MAX_COMPUTED_PIXELS = 250_000
"""A CPU computes a micro-batch of up to this size faster than torch propagates its shapes."""
_TEMPLATE_SIZE = Size(frames=25, height=32, width=48)
"""A small size at which every axis of a sample can be recognized by its length."""


@dataclass(frozen=True)
class Workload:
    """The video size, micro-batch size, parallelism options and device for which activation memory is estimated."""

    size: Size
    micro_batch: int
    config: Parallel
    device: torch.device

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Switches to PyTorch's fake tensors, so that a network's memory use can be measured without allocating it.

        Build and run the network inside this context. Small CPU workloads keep real tensors, which are faster for them.
        """
        num_pixels = self.micro_batch * self.size.frames * self.size.height * self.size.width
        is_computed = self.device.type == "cpu" and num_pixels <= MAX_COMPUTED_PIXELS
        tensor_mode = nullcontext() if is_computed else _without_data()
        with torch.random.fork_rng(devices=[]), tensor_mode, parallel.attention(self.config, self.device):
            yield

    def autocast(self) -> torch.autocast:
        """Returns the context in which tensors without data get the precision that the device would use."""
        dtype = parallel.computes_in(self.config, self.device)
        return torch.autocast("cpu", dtype=dtype, enabled=dtype != torch.float32)


@dataclass(frozen=True, kw_only=True)
class TransformerBytes:
    """The transformer's activation bytes after the forward pass, and at the start and the end of the backward pass."""

    stored: float = 0.0
    """What the forward pass leaves for the backward pass."""
    in_last_block: float = 0.0
    """The peak at the start of the backward pass, which includes `stored`."""
    in_first_block: float = 0.0
    """The peak at the end of the backward pass."""


def of_transformer(models: Models, workload: Workload) -> TransformerBytes:
    """Estimates the transformer's activation memory in training, by extrapolating from one and two blocks."""
    stored_by_one, peak_of_one = _measure_training_pass(models, workload, num_layers=1)
    stored_by_two, peak_of_two = _measure_training_pass(models, workload, num_layers=2)
    stored_by_others = (models.dit.config.num_layers - 2) * (stored_by_two - stored_by_one)

    num_ranks = workload.config.sequence_parallel
    return TransformerBytes(
        stored=(stored_by_two + stored_by_others) / num_ranks,
        in_last_block=(peak_of_two + stored_by_others) / num_ranks,
        in_first_block=peak_of_one / num_ranks,
    )


def _measure_training_pass(models: Models, workload: Workload, num_layers: int) -> tuple[float, float]:
    """Measures the activation memory of a transformer with `num_layers` blocks.

    Returns the bytes that the forward pass stores, and the peak bytes of the forward and backward passes.
    """
    with workload.counting():
        transformer = _build_transformer(models, num_layers)
        _prepare_for_training(transformer, workload)
        with Peak() as peak:
            with workload.autocast():
                velocity = _predict(models, transformer, workload.size, workload.micro_batch)
            stored = peak.now
            velocity.sum().backward()
    return stored, peak.most


def of_transformer_forward(models: Models, workload: Workload) -> float:
    """Measures the transformer's peak activation bytes in a pass without gradients, as in validation and previews."""
    with workload.counting(), torch.no_grad():
        transformer = _build_transformer(models, num_layers=2)
        parallel.freeze(transformer, workload.config, workload.device)
        with Peak() as peak, workload.autocast():
            _predict(models, transformer, workload.size, workload.micro_batch)
    return peak.most / workload.config.sequence_parallel


def of_denoising(models: Models, size: Size) -> float:
    """Measures the transformer's peak activation bytes in one denoising step with classifier-free guidance."""
    config = Parallel(precision="float32" if models.dit.dtype == torch.float32 else "bfloat16")
    cpu = torch.device("cpu")
    with _without_data(), torch.no_grad(), parallel.precision(config, cpu):
        transformer = _build_transformer(models, num_layers=2)
        parallel.freeze(transformer, config, cpu)
        with Peak() as peak:
            _predict(models, transformer, size, num_samples=2)
    return peak.most


def _build_transformer(models: Models, num_layers: int) -> Any:
    """Builds the model's transformer with another depth."""
    # A private entry lists the options that once had their defaults, and would undo the widening.
    options = {name: value for name, value in models.dit.config.items() if not name.startswith("_")}
    transformer = type(models.dit).from_config(options, num_layers=num_layers)
    models.base.set_published_precision(transformer)
    return transformer


def _predict(models: Models, transformer: Any, size: Size, num_samples: int) -> Tensor:
    """Runs the video diffusion transformer on all-zero inputs for videos of this size, to measure its memory."""
    base = models.base
    detail = models.config.detail  # a renderer enlarges the transformer's video by this factor
    num_frames = num_keys((size.frames - 1) // detail + 1)
    cells = size.height // base.cell // detail, size.width // base.cell // detail

    noisy = torch.zeros(num_samples, num_frames, transformer.config.out_channels, *cells)
    image = torch.zeros(num_samples, num_frames, base.num_condition_channels(transformer), *cells)
    text = torch.zeros(num_samples, base.num_context_tokens(transformer), base.text_width(transformer))
    return base.predict(transformer, noisy, image, text, torch.zeros(num_samples, dtype=torch.int64))


def of_decoder(models: Models, stage: Stage, workload: Workload) -> float:
    """Measures the peak activation bytes of a forward and backward pass through the decoder and its losses."""
    with _decoder_example(models, workload) as (decoder, latent, batch):
        _prepare_for_training(decoder, workload)
        with Peak() as peak:
            with workload.autocast():
                loss = _sum_losses(stage, decoder(latent), batch)
            loss.backward()
    return peak.most


def of_decoder_forward(models: Models, workload: Workload, stage: Stage | None = None) -> float:
    """Measures the peak activation bytes of the decoder without gradients, and of a stage's losses if one is given."""
    with _decoder_example(models, workload) as (decoder, latent, batch), torch.no_grad():
        parallel.freeze(decoder, workload.config, workload.device)
        with Peak() as peak, workload.autocast():
            predicted = decoder(latent)
            if stage is not None:
                _sum_losses(stage, predicted, batch)
    return peak.most


@contextmanager
def _decoder_example(models: Models, workload: Workload) -> Iterator[tuple[nn.Module, Tensor, Batch]]:
    """Yields a copy of the decoder, a latent for it and a batch of labels, inside `Workload.counting`."""
    shapes = empty_batch(workload.size, workload.micro_batch)
    with workload.counting():
        batch = shapes.map_tensors(lambda tensor: torch.ones(tensor.shape, dtype=tensor.dtype))
        decoder, latent = dpt.build_example(models.dpt.config, workload.size, models.base.channels, models.base.cell)
        yield decoder, torch.randn(workload.micro_batch, *latent.shape[1:]), batch


def of_autoencoder(models: Models, workload: Workload) -> float:
    """Measures the peak activation bytes of a forward and backward pass through the VAE's encoder and decoder."""
    size = workload.size
    with workload.counting():
        vae = type(models.vae).from_config(models.vae.config)
        _prepare_for_training(vae, workload)
        is_float32 = parallel.dtype_of(models.vae, workload.config, workload.device) == torch.float32
        with Peak() as peak:
            video = torch.zeros(workload.micro_batch, 3, size.frames, size.height, size.width)
            with nullcontext() if is_float32 else workload.autocast():
                error = vae.decode(vae.encode(video).latent_dist.mean).sample.float() - video
            (error.abs() + error.square()).mean().backward()
    return peak.most


def _sum_losses(stage: Stage, predicted: Predicted, batch: Batch) -> Tensor:
    """Sums a training stage's losses on the decoder's output, in order to measure the memory of backpropagation.

    Plug-in losses may not work on fake tensors, so the sum of the depth stands in for them.
    """
    decoder_losses = stages.objective_of(stage).decoder_losses
    assert decoder_losses is not None
    noise = Noise(seed=0, positions=tuple(range(len(batch.ids))))
    losses = decoder_losses(stage.without_plugins(), predicted, batch, noise)
    return sum((loss.sum() for loss in losses.values()), start=predicted.depth.sum())


def _prepare_for_training(network: nn.Module, workload: Workload) -> None:
    """Gives a network the precision and checkpointing of training, and drops its gradients so they are not counted."""
    parallel.freeze(network, workload.config, workload.device)
    parallel.checkpoint_activations(network, workload.config.activation_checkpointing)
    for parameter in network.requires_grad_(True).train().parameters():
        parameter.register_post_accumulate_grad_hook(lambda weight: setattr(weight, "grad", None))


def of_encoding(models: Models, size: Size, dtype: torch.dtype) -> float:
    """Returns the peak bytes for building one sample's geometry video, and for encoding it and the RGB video."""
    batch = empty_batch(size, 1)
    with Peak() as geometry:
        geometry_video(batch, models.config.latent)
    return max(geometry.most, 2 * of_video(size) + of_vae_encoder(models, size, dtype))


def of_vae_encoder(models: Models, size: Size, dtype: torch.dtype) -> float:
    """Returns the VAE's peak bytes for encoding one video."""
    video = torch.empty(1, size.frames, size.height, size.width, 3, device="meta")
    with _empty_vae(models, dtype) as vae, Peak() as peak:
        latents.encode(vae, video)
    return peak.most


def of_vae_decoder(models: Models, size: Size, dtype: torch.dtype, *, tiles: bool = False) -> float:
    """Measures the VAE's peak activation bytes for decoding one video, whole or in tiles."""
    cells = size.height // models.base.cell, size.width // models.base.cell
    with _empty_vae(models, dtype) as vae, Peak() as peak:
        if tiles:
            vae.enable_tiling()
        latents.decode(vae, torch.empty(1, num_keys(size.frames), models.base.channels, *cells))
    return peak.most


@contextmanager
def _empty_vae(models: Models, dtype: torch.dtype) -> Iterator[Any]:
    """Yields a copy of the VAE on the device `meta`, which is the default device inside the context."""
    with torch.device("meta"), torch.no_grad():
        vae = type(models.vae).from_config(models.vae.config)
        yield nn.Module.to(vae, dtype)  # the `to` of diffusers warns


def of_video(size: Size) -> float:
    """Returns the bytes of a video with three channels in float32."""
    return 4.0 * 3 * size.frames * size.height * size.width


def of_sample(size: Size) -> float:
    """Returns the bytes of a training sample that has all frames and all labels."""
    return float(sum(value.nbytes for value in vars(empty_batch(size, 1)).values() if isinstance(value, Tensor)))


def empty_batch(size: Size, num_samples: int) -> Batch:
    """Builds a training batch of this size on the device `meta`, with the layout and dtypes of a small real sample."""
    template = targets.placeholder(**_TEMPLATE_SIZE.model_dump(), id="template")
    new_lengths = dict(zip(_axis_lengths(_TEMPLATE_SIZE), _axis_lengths(size)))

    tensors = {}
    for name, value in vars(template).items():
        if isinstance(value, Tensor):
            shape = [new_lengths.get(length, length) for length in value.shape]
            tensors[name] = torch.empty(num_samples, *shape, dtype=value.dtype, device="meta")
    return Batch(**tensors, ids=("",) * num_samples, captions=("",) * num_samples)


def _axis_lengths(size: Size) -> tuple[int, ...]:
    """Returns the numbers of frames, frame pairs, latent frames, latent frame pairs, rows and columns."""
    num_latent_frames = num_keys(size.frames)
    return size.frames, size.frames - 1, num_latent_frames, num_latent_frames - 1, size.height, size.width


def _without_data() -> FakeTensorMode:
    """Returns a context in which new tensors have no data. Unlike `meta`, it supports autocast and fused attention."""
    return FakeTensorMode(allow_non_fake_inputs=True)  # pyright: ignore[reportCallIssue]


class Peak(TorchDispatchMode):
    """Measures the peak memory of the tensors that are created in this context."""

    def __init__(self) -> None:
        super().__init__()
        self.most = 0.0
        self.now = 0.0
        self._alive = set[int]()

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Runs a torch operator, and counts its outputs toward the current and peak memory until they are freed."""
        result = function(*args, **(kwargs or {}))
        if function.is_view:  # of a weight, for example, which is counted elsewhere
            return result

        outputs = result if isinstance(result, tuple | list) else [result]
        for tensor in outputs:
            if isinstance(tensor, Tensor) and id(storage := tensor.untyped_storage()) not in self._alive:
                self._alive.add(id(storage))
                self.now += storage.nbytes()
                self.most = max(self.most, self.now)
                weakref.finalize(storage, self._remove, id(storage), storage.nbytes())
        return result

    def _remove(self, key: int, num_bytes: int) -> None:
        self._alive.discard(key)
        self.now -= num_bytes
