"""The number of operations of a training step, and the speed of a run.

The transformer's FLOPs are in closed form. They include attention, without which the 6N rule misses 40 % at full size.
"""

import os
import time
from dataclasses import dataclass
from functools import cache

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from ...shared.clip import num_keys
from ...shared.process import system
from ..config import DecoderConfig, Size
from ..models import dpt
from ..models.world_model import Models

TEXT_TOKENS = 226

PEAK_TFLOPS = {"H200": 989.0, "H100": 989.0, "H800": 989.0, "A100": 312.0, "A800": 312.0, "L40S": 362.0, "B200": 2250.0}
"""Dense bfloat16 rate by the data sheets, for GPUs whose name contains the key."""


@dataclass(frozen=True, kw_only=True)
class TransformerFlops:
    """Computes the FLOPs of a video diffusion transformer from its dimensions, which default to the paper's model."""

    layers: int = 42
    width: int = 3072
    text_tokens: int = TEXT_TOKENS
    side: int = 16
    """Pixels along each side of a token."""
    detail: int = 1
    """The renderer's upsampling factor over the generated video: see `ModelConfig`."""
    layer_weights: float = 12.0
    """A block's weights per video token, divided by its width squared: 4 in attention and 8 in the MLP."""

    def tokens(self, size: Size) -> int:
        """Counts a sample's text and video tokens. A video token spans four frames; the first frame has its own."""
        frames = (size.frames - 1) // self.detail + 1
        side = self.side * self.detail
        return self.text_tokens + num_keys(frames) * (size.height // side) * (size.width // side)

    def linear(self, tokens: int) -> float:
        """Counts the FLOPs of the linear layers in one forward pass: two for each weight and token."""
        return self.layers * 2 * self.layer_weights * tokens * self.width**2

    def attention(self, tokens: int) -> float:
        """Counts the FLOPs of attention in one forward pass: 4 S^2 d per layer, for S tokens of width d."""
        return self.layers * 4.0 * tokens**2 * self.width

    def forward(self, tokens: int) -> float:
        return self.linear(tokens) + self.attention(tokens)

    def step(self, tokens: int) -> float:
        """Counts the FLOPs of one sample's forward and backward pass, without recomputation."""
        return 3 * self.forward(tokens)

    def executed(self, tokens: int, checkpointing: str) -> float:
        """Counts the FLOPs of one sample's training step, including recomputation by activation checkpointing."""
        # Selective checkpointing skips attention, and each MLP's last layer, which is a third of the projections.
        recomputed = {"none": 0.0, "selective": self.linear(tokens) * 2 / 3, "full": self.forward(tokens)}
        return self.step(tokens) + recomputed[checkpointing]


def peak(device: torch.device) -> float | None:
    """Looks up a GPU's peak bfloat16 TFLOP/s by its data sheet. Returns None for an unknown device."""
    if device.type != "cuda":
        return None
    name = torch.cuda.get_device_name(device)
    return next((tflops for part, tflops in PEAK_TFLOPS.items() if part in name), None)


def transformer(models: Models) -> TransformerFlops:
    """Reads the dimensions of a model's transformer, from which its FLOPs can be computed."""
    config = models.dit.config
    width = config.num_attention_heads * config.attention_head_dim
    return TransformerFlops(
        layers=config.num_layers,
        width=width,
        text_tokens=getattr(config, "max_text_seq_length", 0),
        side=models.base.side,
        detail=models.config.detail,
        layer_weights=models.base.layer_weights(models.dit),
    )


@cache  # every step asks
def decoder_forward(config: DecoderConfig, size: Size, channels: int = 16, cell: int = 8) -> float:
    """Counts the FLOPs of the temporal DPT's forward pass on one sample, by running it on the device `meta`."""
    # the counter does not know the fused attention of CPUs, hence MATH
    with torch.device("meta"), sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        decoder, latent = dpt.build_example(config, size, channels, cell)
        decoder(latent)
    return float(counter.get_total_flops())


def per_sample(models: Models, trained: set[str], size: Size) -> float:
    """Counts the FLOPs of a forward and backward pass on one sample, without recomputation.

    Only the transformer ("dit") and the geometry decoder ("dpt") count, each if `trained` names it.
    """
    total = 0.0
    if "dit" in trained:
        shape = transformer(models)
        total += shape.step(shape.tokens(size))
    if "dpt" in trained:
        # configs are frozen and have a hash, which pyright does not know
        decoder = decoder_forward(models.config.decoder_config, size, models.base.channels, models.base.cell)  # pyright: ignore[reportArgumentType]
        total += 3 * decoder
    return total


class ThroughputMeter:
    """Measures the training throughput of all ranks together since it was last read."""

    def __init__(self, models: Models, trained: set[str], device: torch.device, ranks: int) -> None:
        self._models = models
        self._trained = trained
        self._device = device
        self._ranks = ranks
        self._peak = peak(device)
        self._restart()

    def _restart(self) -> None:
        self._started = time.perf_counter()
        self._samples = 0
        self._tokens = 0
        self._flops = 0.0
        self.waited_seconds = 0.0
        """The time spent waiting for data, to which the caller adds."""

    def step(self, size: Size, samples: int) -> None:
        """Counts one optimizer step; `samples` is the number over all ranks."""
        self._samples += samples
        self._tokens += samples * transformer(self._models).tokens(size)
        self._flops += samples * per_sample(self._models, self._trained, size)

    def read(self) -> dict[str, float]:
        """Returns the training throughput since the last call and the memory use, and starts a new measurement.

        `tflops` and `mfu` are per device. `data_wait` is the share of the time that was spent waiting for data.
        """
        seconds = time.perf_counter() - self._started
        tflops = self._flops / seconds / self._ranks / 1e12
        rates = {
            "samples_per_second": self._samples / seconds,
            "tokens_per_second": self._tokens / seconds,
            "tflops": tflops,
            "data_wait": self.waited_seconds / seconds,
            "memory_gib": _memory_bytes(self._device) / 2**30,
        }
        self._restart()
        return rates | ({"mfu": tflops / self._peak} if self._peak else {})


def _memory_bytes(device: torch.device) -> int:
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    return system.resident_bytes(os.getpid())
