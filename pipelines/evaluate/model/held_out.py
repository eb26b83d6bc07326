"""Errors of a trained decoder on clips that it was not trained on, when it reads their clean latents."""

from pathlib import Path

import pyarrow as pa

from pipelines.evaluate.model import measures
from shared.errors import InputError
from train.config import LABELS, TrainRecipe
from train.data import reader
from train.data.stream import Stream
from train.models import parts
from train.step import parallel, stages

MEASURES = (
    "depth log-RMSE scaled",
    "d1.25 scaled",
    "camera position",
    "camera angle",
    "mask IoU",
    "scene flow moving",
    "scene flow static",
)
"""The measures of `evaluate.prediction` that are reported."""


def measure(model: Path, recipe: TrainRecipe, root: str, selection: pa.Table, max_clips: int) -> dict[str, float]:
    """Means of `MEASURES` over the first `max_clips` clips of the validation split, without those that no clip has a label for.

    Raises InputError if the split has no clip, or none that can be read.
    """
    stream = Stream(selection, seed=0, batch=1, sizes=recipe.sizes, splits=("validation",))
    models = parts.load(model)
    errors: list[dict[str, float]] = []
    with parallel.inference(models.modules, recipe.parallel):
        for position in range(min(max_clips, stream.num_clips)):
            loaded = reader.read(stream, root, LABELS, recipe.reading, [position])
            if not loaded.failures:
                predicted = models.dpt(stages.clean(models, loaded.batch.to(models.device)))
                errors.append(measures.prediction(predicted.cpu(), loaded.batch))
    if not errors:
        raise InputError(f"{root}: none of the held-out clips could be read")
    means = measures.averaged(errors)
    return {name: means[name] for name in MEASURES if name in means}
