"""Forecasts the disk space of a run. The check before the first step asks for it, and the latent cache leaves it."""

import math
from collections.abc import Sequence

from ..config import Size, TrainRecipe
from ..models.world_model import Models
from ..step.costs import memory

PREVIEW_FILE_BYTES_PER_PIXEL = 2
"""The size of a preview's video, contact sheet and 3-D view, for each pixel of each frame. It was measured."""


def disk_bytes(recipe: TrainRecipe, models: Models, previews: Sequence[Size], step: int = 0) -> float:
    """Forecasts the disk space of the checkpoints, the model and the previews after `step`, which are never deleted."""
    every = recipe.logging.sample_every or recipe.checkpoints.every
    num_previews = math.ceil(recipe.num_steps / every) - step // every
    num_pixels = num_previews * sum(size.frames * size.height * size.width for size in previews)
    return memory.on_disk(recipe, models) + PREVIEW_FILE_BYTES_PER_PIXEL * num_pixels
