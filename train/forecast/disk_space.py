"""Forecasts the disk space of a run. The check before the first step asks for it, and the latent cache leaves it."""

import math
from collections.abc import Mapping, Sequence

from ..config import Size, TrainRecipe
from ..models.world_model import Models
from . import memory

PREVIEW_FILE_BYTES_PER_PIXEL = 2
"""The size of a preview's video, contact sheet and 3-D view, for each pixel of each frame. It was measured."""


def disk_bytes(recipe: TrainRecipe, models: Models, previews: Sequence[Size], step: int = 0) -> float:
    """Forecasts the disk space of the checkpoints, the model and the previews after `step`, which are never deleted."""
    return memory.on_disk(recipe, models) + _preview_bytes(recipe, previews, step)


def missing_bytes(
    recipe: TrainRecipe, models: Models, previews: Sequence[Size], step: int, saved_bytes: Mapping[int, int]
) -> float:
    """Forecasts the free space that a run needs to get from `step` to its end.

    `saved_bytes` has the size of each existing checkpoint by its step. Those after `step` are about to be discarded.
    """
    discarded = sum(size for saved_step, size in saved_bytes.items() if saved_step > step)
    if step == 0:
        return disk_bytes(recipe, models, previews) - discarded

    checkpoint = memory.checkpoint_bytes(recipe, models, step)
    every = recipe.checkpoints.every
    num_saves = sum(
        math.ceil(phase.steps.stop / every) - max(step, phase.steps.start) // every
        for phase in recipe.schedule_after(step)
    )
    peak = memory.model_bytes(models)
    if num_saves:
        # An old checkpoint is deleted only after a new one is complete.
        growth = recipe.checkpoints.keep * checkpoint - (sum(saved_bytes.values()) - discarded)
        while_saving = checkpoint + max(0, min((num_saves - 1) * checkpoint, growth))
        peak = max(while_saving, peak + min(num_saves * checkpoint, growth))
    return peak + _preview_bytes(recipe, previews, step) - discarded


def _preview_bytes(recipe: TrainRecipe, previews: Sequence[Size], step: int) -> float:
    every = recipe.logging.sample_every or recipe.checkpoints.every
    num_previews = math.ceil(recipe.num_steps / every) - step // every
    num_pixels = num_previews * sum(size.frames * size.height * size.width for size in previews)
    return PREVIEW_FILE_BYTES_PER_PIXEL * num_pixels
