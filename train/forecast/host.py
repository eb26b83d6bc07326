"""Estimates the main memory that the networks of a run on GPUs take on one machine.

Like the estimates for a GPU, these leave out what the libraries need for themselves.
"""

from .. import stages
from ..config import Size, TrainRecipe
from ..models.world_model import Models
from ..step import parallel
from ..step.parallel import World
from . import memory

PREVIEW_BYTES_PER_PIXEL = 115
"""The peak for deriving and drawing all labels of a preview, for each pixel of each frame. It was measured."""


def of_checkpoint(recipe: TrainRecipe, models: Models, world: World, num_ranks: int) -> float:
    """Returns the bytes of a machine with `num_ranks` ranks while a checkpoint is written.

    A checkpoint is copied to main memory first, even if the state is offloaded there, because training goes on and
    changes that state. Only the first replica of the model is saved.
    """
    num_shards = parallel.num_shards(recipe.parallel, world)
    num_writers = min(num_ranks, max(0, num_shards - _first_rank(world, num_ranks)))
    copy = memory.checkpoint_bytes(recipe, models) * num_writers / num_shards
    return _offloaded_share(recipe, world, num_ranks) * memory.state_bytes(recipe, models) + copy


def of_preview(recipe: TrainRecipe, models: Models, world: World, num_ranks: int, size: Size) -> float:
    """Returns the bytes of a machine during a preview of this size. Every rank generates the whole clip."""
    clips = num_ranks * PREVIEW_BYTES_PER_PIXEL * size.frames * size.height * size.width
    return _offloaded_share(recipe, world, num_ranks) * memory.state_bytes(recipe, models) + clips


def of_export(recipe: TrainRecipe, models: Models, world: World, num_ranks: int) -> float:
    """Returns the bytes of a machine during the export. Loading the base model at the start takes less.

    The first rank builds the whole model again, gathers one trained network at a time into it, and saves it.
    """
    offloaded = _offloaded_share(recipe, world, num_ranks) * memory.weight_bytes(recipe, models)
    if _first_rank(world, num_ranks) > 0:
        return offloaded

    networks = memory.exported_networks(models)
    gathered = max(memory.network_bytes(getattr(models, name)) for name in stages.networks(recipe.phases, models))

    # Merging adapters and converting to float16 each work on a copy.
    copies = memory.network_bytes(models.dit) if models.config.lora_rank else 0.0
    if models.config.export_dtype == "float16":
        copies = max(copies + memory.network_bytes(models.dit), *map(memory.network_bytes, networks))
    return offloaded + sum(map(memory.network_bytes, networks)) + max(gathered, copies)


def _offloaded_share(recipe: TrainRecipe, world: World, num_ranks: int) -> float:
    """Returns how many replicas of the training state a machine holds in its main memory."""
    return num_ranks / parallel.num_shards(recipe.parallel, world) if recipe.parallel.offload else 0.0


def _first_rank(world: World, num_ranks: int) -> int:
    """Returns the lowest rank on this rank's machine."""
    return world.rank - world.rank % num_ranks
