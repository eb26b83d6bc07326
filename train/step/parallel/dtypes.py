"""Sets the precision in which networks compute. By default, it is bfloat16 on GPUs that support it."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from ....shared.process.device import default as default_device
from ...bases.base import is_float32
from ...config import Parallel

FLOAT32_PARTS = (
    *("heads", "motion_branch", "motion_blend"),
    *("dense_out", "inpaint_out", "intrinsics_out", "pose_out", "motion_out"),
)
"""Submodules that always compute in float32: parts of the decoder, and the last layers of the geometry head."""


def is_old_gpu(device: torch.device) -> bool:
    """Whether the device is a GPU such as the T4 or V100, on which attention in bfloat16 stores its whole matrix."""
    return device.type == "cuda" and torch.cuda.is_available() and torch.cuda.get_device_capability(device) < (8, 0)


def for_inference(config: Parallel, device: torch.device) -> Parallel:
    """Returns the options for running a trained model: those of its training, but float32 on a CPU or an old GPU."""
    return config.changed(precision="float32") if device.type == "cpu" or is_old_gpu(device) else config


def computes_in(config: Parallel, device: torch.device) -> torch.dtype:
    """Returns the dtype of the arithmetic. The optimizer always gets weights and gradients in float32."""
    if config.precision == "auto":
        return torch.bfloat16 if device.type == "cuda" and not is_old_gpu(device) else torch.float32
    return torch.float32 if config.precision == "float32" else torch.bfloat16


def dtype_of(network: nn.Module, config: Parallel, device: torch.device) -> torch.dtype:
    """Returns the dtype in which a network computes. Some bases need their VAE in float32, whatever the options say."""
    return torch.float32 if is_float32(network) else computes_in(config, device)


def float32_parts(network: nn.Module) -> list[nn.Module]:
    """Returns the submodules that always compute in float32: `FLOAT32_PARTS`, and those that the base marks."""
    return [
        part
        for name, part in network.named_modules()
        if name.rpartition(".")[2] in FLOAT32_PARTS or (is_float32(part) and part is not network)
    ]


def reduces_in(config: Parallel, num_ranks: int) -> torch.dtype:
    """Returns the dtype in which the ranks exchange and sum their gradients."""
    return torch.bfloat16 if config.gradient_precision == "bfloat16" and num_ranks > 1 else torch.float32


def precision(config: Parallel, device: torch.device) -> torch.autocast:
    """Returns the autocast context for the configured precision. With float32, autocast is off."""
    dtype = computes_in(config, device)
    return torch.autocast(device.type, dtype=dtype, enabled=dtype != torch.float32)


@contextmanager
def attention(config: Parallel, device: torch.device) -> Iterator[None]:
    """Selects the math backend of attention for bfloat16 on a CPU, where the fused kernel takes four times as long.

    The context must enclose the backward pass too, in which checkpointed blocks are recomputed.
    """
    if device.type != "cpu" or computes_in(config, device) == torch.float32:
        yield
        return

    was_allowed = torch.backends.cuda.fp16_bf16_reduction_math_sdp_allowed()  # despite its name, for all devices
    torch.backends.cuda.allow_fp16_bf16_reduction_math_sdp(True)
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.cuda.allow_fp16_bf16_reduction_math_sdp(was_allowed)


def freeze(module: nn.Module, config: Parallel, device: torch.device) -> None:
    """Freezes a module, and casts it to bfloat16 if that is the compute dtype on `device`.

    Its `float32_parts` stay float32, and so do the parts that diffusers keeps in float32, such as rotary tables.
    """
    module.requires_grad_(False).eval()
    dtype = dtype_of(module, config, device)
    if dtype == torch.float32:
        return

    float32_tensors = {tensor for part in float32_parts(module) for tensor in (*part.parameters(), *part.buffers())}
    float32_names = set(getattr(module, "_keep_in_fp32_modules", None) or ())
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if tensor.is_floating_point() and tensor not in float32_tensors and float32_names.isdisjoint(name.split(".")):
            tensor.data = tensor.data.to(dtype)


@contextmanager
def inference(modules: Iterable[nn.Module], config: Parallel) -> Iterator[None]:
    """Freezes the modules, moves them to the default device, and enters autocast without gradients."""
    device = default_device()
    config = for_inference(config, device)
    for module in modules:
        freeze(module, config, device)
        module.to(device)
    with precision(config, device), torch.no_grad():
        yield
