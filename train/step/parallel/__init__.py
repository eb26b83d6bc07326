"""Runs a model on one or many ranks."""

from .dtypes import attention, computes_in, freeze, inference, precision
from .preparation import ATTENTION, checkpoint_activations, prepare_for_training
from .sharding import (
    blocks,
    broadcast_weights,
    clip,
    copy_unsharded,
    gather_full_tensor,
    local,
    reshard,
    set_gradient_sync,
    uses_fsdp,
)
from .world import World, check, join, with_sequence_parallel

__all__ = [
    "ATTENTION",
    "World",
    "attention",
    "blocks",
    "broadcast_weights",
    "check",
    "checkpoint_activations",
    "clip",
    "computes_in",
    "copy_unsharded",
    "freeze",
    "gather_full_tensor",
    "inference",
    "join",
    "local",
    "precision",
    "prepare_for_training",
    "reshard",
    "set_gradient_sync",
    "uses_fsdp",
    "with_sequence_parallel",
]
