"""Fits generation into the memory of a GPU, by estimating beforehand what each network needs.

If not everything fits, the transformer and the text encoder are offloaded to the CPU while they are idle, which changes
no result. If that is not enough, the VAE works in tiles, which changes the video slightly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import nn
from torch._subclasses.fake_tensor import FakeTensorMode

from ...shared.errors import InputError
from ..config import Parallel, Size, largest_size
from ..forecast import activations
from ..models import dpt
from ..models.world_model import Models
from ..step import parallel

USABLE_SHARE = 0.85
"""The share of free memory that tensors may take. The rest is for cuDNN's workspaces and for fragmentation."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The memory savings that generation uses, and the GPU memory in bytes that it then needs at its peak.

    `swaps` offloads the transformer and the text encoder to the CPU while they are idle. `tiles` turns on VAE tiling.
    """

    swaps: bool
    tiles: bool
    peak: float


def place(models: Models, config: Parallel, sizes: Sequence[Size], device: torch.device) -> Models:
    """Freezes a model for generation and moves it to `device`, with CPU offloading and VAE tiling if memory is short.

    The weights are cast to the precision of `config`. Raises InputError if the largest of `sizes` exceeds GPU memory.
    """
    for module in models.modules:
        parallel.freeze(module, config, device)
    if device.type == "cpu":
        return models

    plan = choose(models, largest_size(sizes), torch.cuda.mem_get_info(device)[0])
    if plan.tiles:
        models.vae.enable_tiling()
    for module in models.modules:
        if not (plan.swaps and module in models.swapped):
            nn.Module.to(module, device)
    return replace(models, swaps_on=device if plan.swaps else None)


def choose(models: Models, size: Size, free: float) -> Plan:
    """Decides whether generation needs CPU offloading, or also VAE tiling, to fit into `free` bytes of GPU memory.

    `size` is that of the transformer's video. Raises InputError if even both are not enough.
    """
    weight_bytes = {module: sum(tensor.nbytes for tensor in module.state_dict().values()) for module in models.modules}
    resident = sum(num_bytes for module, num_bytes in weight_bytes.items() if module not in models.swapped)
    denoising = activations.of_denoising(models, size)
    swapped_peak = max(weight_bytes[models.dit] + denoising, *(weight_bytes[module] for module in models.swapped))
    decoding = _estimate_decoding_peak(models, size, tiles=False)

    # Try the plans from the fastest to the slowest.
    plan = Plan(swaps=False, tiles=False, peak=sum(weight_bytes.values()) + max(denoising, decoding))
    if plan.peak > USABLE_SHARE * free:
        plan = Plan(swaps=True, tiles=False, peak=resident + max(swapped_peak, decoding))
    if plan.peak > USABLE_SHARE * free and hasattr(models.vae, "tiled_decode"):
        plan = Plan(
            swaps=True, tiles=True, peak=resident + max(swapped_peak, _estimate_decoding_peak(models, size, tiles=True))
        )
    if plan.peak > USABLE_SHARE * free:
        raise InputError(
            f"generating {size} with this model needs {plan.peak / USABLE_SHARE / 2**30:.3g} GiB, but the GPU has "
            f"{free / 2**30:.3g} GiB free; use a larger GPU, or set CUDA_VISIBLE_DEVICES=-1 for the CPU"
        )
    return plan


def _estimate_decoding_peak(models: Models, size: Size, *, tiles: bool) -> float:
    """Estimates the peak activation memory, in bytes, of decoding the latents with the DPT and then with the VAE.

    It is counted from shapes alone.
    """
    with FakeTensorMode(), torch.no_grad():  # pyright: ignore[reportCallIssue]
        decoder, latent = dpt.build_example(models.dpt.config, size, models.base.channels, models.base.cell)
        with activations.Peak() as dpt_memory:  # in float32, which bounds what autocast takes
            predicted = decoder(latent)

    # The DPT's output and the first video stay in memory while the VAE decodes the second video.
    output_bytes = sum(value.nbytes for value in predicted.tensors().values()) + activations.of_video(size)
    vae_bytes = activations.of_vae_decoder(models, size, models.vae.dtype, tiles=tiles)
    return max(dpt_memory.most, output_bytes + vae_bytes)
