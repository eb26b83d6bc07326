"""One image of what a decoder has learned: the labels of some clips, each above the decoder's prediction of it."""

from collections.abc import Iterator

import numpy as np
import torch

from ....shared.clip import KEY_STRIDE
from ....shared.files.paths import AnyPath
from ....shared.labels import visualize
from ...config import LABELS, LatentConfig, TrainRecipe
from ...data import reader
from ...data.sample import Batch, Predicted
from ...data.stream import Stream
from ...encoding.geometry import geometry_video
from ...generate.sampling import pixels
from ...models.parts import Models
from ...step import parallel, stages
from ...step.parallel import World
from . import sheet

FILE_NAME = "predictions.png"
NUM_CLIPS = 3
"""The most clips that are shown of the training data, and of the validation split."""
NUM_DRAWS = 32
"""The number of samples among which different clips are sought."""
MIN_SPEED = 0.01
"""The least scene flow that gets a full color, in units of the scene. It keeps the noise of a static clip from being amplified."""


@torch.no_grad()
def write(
    recipe: TrainRecipe,
    root: str,
    trained: Stream,
    validation: Stream | None,
    models: Models,
    world: World,
    run: AnyPath,
) -> None:
    """Draws a middle frame of some clips of both streams, and says which were trained on. Every rank must call it."""
    streams = {"from the training data": trained}
    if validation is not None and "validation" not in recipe.splits:
        streams["held out"] = validation
    rows = []
    for origin, stream in streams.items():
        for batch in _read_clips(recipe, root, stream.of_phase(recipe, recipe.phases[-1])):
            with parallel.precision(recipe.parallel, world.device):
                predicted = models.dpt(stages.clean(models, batch.to(world.device))).cpu()
            title = f"clip {batch.ids[0]}, {origin}: labels above the decoder's predictions"
            rows.append(sheet.row(title, draw(batch, predicted, recipe.model.latent)))
    with world.together():
        if world.is_first:
            sheet.write(run / FILE_NAME, rows)


def _read_clips(recipe: TrainRecipe, root: str, stream: Stream) -> Iterator[Batch]:
    positions = {stream[position].clip_id: position for position in range(NUM_DRAWS)}
    for position in list(positions.values())[:NUM_CLIPS]:
        yield reader.read(stream, root, LABELS, recipe.reading, [position]).batch


def draw(batch: Batch, predicted: Predicted, config: LatentConfig) -> list[np.ndarray]:
    """The columns of one clip. A label and its prediction share a color scale."""
    key = batch.key_depth.shape[1] // 2

    def pair(label: torch.Tensor, prediction: torch.Tensor) -> np.ndarray:
        return torch.stack((label[0, key], prediction[0, key])).numpy()

    rgb = batch.rgb[0, key * KEY_STRIDE].numpy()
    geometry = pixels(geometry_video(batch, config)[0][0, key * KEY_STRIDE])
    has_depth = pair(batch.key_depth > 0, predicted.sky_logit < 0)
    dynamic = pair(batch.dynamic, predicted.dynamic_logit > 0)
    fastest = batch.scene_flow[0, key].abs().max().clamp_min(MIN_SPEED)
    return [
        sheet.column("video, geometry video", rgb, geometry),
        sheet.column("depth", *visualize.depth(pair(batch.key_depth, predicted.depth), has_depth)),
        sheet.column("points", *visualize.points(pair(batch.points, predicted.points), has_depth)),
        sheet.column("dynamic", *visualize.marked(np.stack((rgb, rgb)), dynamic)),
        sheet.column("scene flow", *(pixels(one.scene_flow[0, key] / fastest) for one in (batch, predicted))),
    ]
