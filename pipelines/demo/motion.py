"""Evaluates the included geometry decoder, which was trained on synthetic clips only, on a real clip of the demo."""

from pathlib import Path

import torch

from ...shared import shards
from ...shared.config import load
from ...train.config import TrainRecipe
from ...train.config.model import SHIPPED
from ...train.models import world_model
from ...train.run.monitoring import motion, predictions, sheet
from ...train.step import stages
from .page import MOTION, MotionErrors

NUM_SHOWN = 2
"""The number of windows that are drawn, evenly spread over the clip."""


@torch.no_grad()
def evaluate_included_decoder(demo_folder: Path, clip_id: str) -> MotionErrors | None:
    """Runs the included geometry decoder on a labeled clip, and saves an image of its predictions below the labels.

    Returns the relative errors of camera rotation and scene flow, or None if the clip lacks a label.
    """
    shards_folder = str(demo_folder / "data" / "shards")
    row = next(row for row in shards.read_index(shards_folder).to_pylist() if row["clip_id"] == clip_id)
    clip = shards.read_clip(shards_folder, row)
    if None in (clip.depth, clip.flow, clip.cameras, clip.motion):
        return None

    models = world_model.load(SHIPPED / "model")
    size = load(TrainRecipe, SHIPPED / "recipe.yaml").sizes[0]
    windows = motion.cut_windows(clip, size)
    predicted = [models.dpt(stages.encode_clean_latent(models, window)) for window in windows]

    rows = []
    for index in sorted({len(windows) * (2 * part + 1) // (2 * NUM_SHOWN) for part in range(NUM_SHOWN)}):
        title = f"from frame {index * (size.frames - 1)}: labels above the included decoder's predictions"
        rows.append(sheet.row(title, predictions.draw(windows[index], predicted[index], models.config.latent)))
    sheet.write(demo_folder / MOTION, rows)

    errors = motion.measure_motion(predicted, windows).relative()
    return MotionErrors(rotation=errors.get("rotation"), scene_flow=errors.get("scene_flow"))
