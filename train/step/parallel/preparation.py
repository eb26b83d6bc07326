"""Prepares a network for training: activation checkpointing, float8 and compilation, followed by sharding."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils import checkpoint as recomputation

from ....shared.errors import InputError
from ... import bases
from ...config import Parallel
from .sharding import blocks, shard_network, uses_fsdp
from .world import World

ATTENTION = "scaled_dot_product"
"""Part of the name of every attention operator, whatever the backend."""
MATRIX_PRODUCTS = (torch.ops.aten.mm.default, torch.ops.aten.addmm.default)
"""The matrix multiplication operators. Their last two arguments are the factors."""
MAX_GRAPHS = 64
"""The limit of compiled graphs for one kind of block, which needs one for each size, with and without gradients."""


def prepare_for_training(module: nn.Module, config: Parallel, world: World) -> None:
    """Prepares a network for training, in place, and moves it to its device.

    It applies sequence parallelism, activation checkpointing, float8, compilation and FSDP as configured. Parameter
    names stay the same, so checkpoints fit any number of ranks. Only the first rank needs to have the weights.

    Raises InputError for weights that are not float32, because small updates would be rounded away.
    """
    for name, parameter in module.named_parameters():
        if parameter.dtype != torch.float32:
            raise InputError(
                f"{name} is {parameter.dtype}, but trained weights must be float32: set model.dtype=float32"
            )
    if world.size > 1:
        world.wait()  # the first rank may still be downloading the weights

    if world.sequence > 1 and bases.is_transformer(module):
        bases.of(module).divide_tokens(module, world.sequence_group, world.sequence)
    checkpoint_activations(module, config.activation_checkpointing)
    if config.precision == "float8" and bases.is_transformer(module):
        _convert_to_float8(module, world.device)
    if config.compile and bases.is_transformer(module):
        _compile_blocks(module)

    if uses_fsdp(config, world):
        shard_network(module, config, world)
    else:
        module.to(world.device)


def check_float8(device: torch.device) -> None:
    """Raises InputError if the GPU does not support float8, or if torchao is not installed."""
    if device.type != "cuda" or torch.cuda.get_device_capability(device) < (8, 9):
        raise InputError(
            f"parallel.precision=float8 needs an H100 or newer GPU, but the device is {device}. "
            "Set parallel.precision=bfloat16."
        )
    try:
        import torchao.float8  # noqa: F401  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise InputError("parallel.precision=float8 needs the package torchao: pip install torchao") from None


def _convert_to_float8(transformer: nn.Module, device: torch.device) -> None:
    """Converts the linear layers of the transformer's blocks to float8 training, keeping their weights and names."""
    check_float8(device)
    from torchao import float8  # pyright: ignore[reportMissingImports]

    # the weight gradient is a product over the tokens, whose number must be a multiple of 16 like the widths
    config = float8.Float8LinearConfig(pad_inner_dim=True)
    for block in blocks(transformer):
        float8.convert_to_float8_training(
            block,
            config=config,
            module_filter_fn=lambda layer, _: layer.in_features % 16 == layer.out_features % 16 == 0,
        )


def _compile_blocks(transformer: nn.Module) -> None:
    """Applies `torch.compile` to each transformer block, leaving FSDP's hooks outside. All blocks share one graph.

    Activation checkpointing lies inside the compiled part, because from outside it could not select single operators.
    The decoder is not compiled: its many small parts would take minutes, for a twentieth of the work.
    """
    torch.compiler.config.recompile_limit = max(torch.compiler.config.recompile_limit, MAX_GRAPHS)
    for block in blocks(transformer):
        block.forward = torch.compile(block.forward, dynamic=False)


def checkpoint_activations(module: nn.Module, mode: str) -> None:
    """Enables activation checkpointing for a network, in place.

    `mode` says what is recomputed: "none", whole blocks ("full"), or only cheap operators ("selective"). The diffusion
    transformer's blocks are wrapped here, while other networks have their own switch. That of the geometry decoder
    treats "selective" like "full".
    """
    if mode == "none":
        return
    selective_contexts = partial(recomputation.create_selective_checkpoint_contexts, _save_or_recompute)
    options: dict[str, Any] = {"context_fn": selective_contexts} if mode == "selective" else {}

    def run_checkpointed(function: Callable[..., Any], *inputs: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():
            return function(*inputs, **kwargs)
        return recomputation.checkpoint(function, *inputs, use_reentrant=False, **options, **kwargs)

    if bases.is_transformer(module):
        for block in blocks(module):
            block.forward = partial(run_checkpointed, block.forward)
    elif hasattr(module, "enable_gradient_checkpointing"):
        if getattr(module, "_supports_gradient_checkpointing", True):  # some VAEs have the method, but refuse it
            module.enable_gradient_checkpointing(run_checkpointed)  # pyright: ignore[reportCallIssue]
    else:
        for submodule in module.modules():
            if hasattr(submodule, "gradient_checkpointing"):
                submodule.gradient_checkpointing = True  # pyright: ignore[reportArgumentType]


def _save_or_recompute(_context: Any, operator: Any, *inputs: Any, **_: Any) -> recomputation.CheckpointPolicy:
    """Decides whether selective activation checkpointing saves an operator's output or recomputes it.

    It saves the outputs of attention and of down-projections, which are small and costly to recompute.
    """
    is_attention = ATTENTION in str(operator)
    if is_attention or (operator in MATRIX_PRODUCTS and inputs[-2].shape[1] > inputs[-1].shape[1]):
        return recomputation.CheckpointPolicy.MUST_SAVE
    return recomputation.CheckpointPolicy.PREFER_RECOMPUTE
