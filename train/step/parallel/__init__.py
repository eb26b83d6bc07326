"""Runs a model on one or many ranks."""

# ruff: noqa: F401

from .dtypes import (
    attention,
    computes_in,
    dtype_of,
    float32_parts,
    for_inference,
    freeze,
    inference,
    is_old_gpu,
    precision,
    reduces_in,
)
from .preparation import ATTENTION, check_float8, checkpoint_activations, prepare_for_training
from .sharding import (
    blocks,
    broadcast_weights,
    clip,
    copy_unsharded,
    gather_full_tensor,
    local,
    num_shards,
    reduces_once,
    reshard,
    set_gradient_sync,
    uses_fsdp,
)
from .world import World, check, join, with_sequence_parallel
