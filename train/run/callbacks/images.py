"""Draws what a run is trained on, and what a decoder has learned."""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch

from ...config import Decoder
from ...data.run_data import Data
from ...data.stream import Stream
from ...stages.clean_latents import encode_clean_latent
from ...step.networks import Networks
from ..monitoring import clip_images, first_samples, predictions, sheet
from . import Callback

NUM_TARGET_SAMPLES = 4
NUM_PREDICTED_CLIPS = 3
"""Predictions are drawn for up to this many training clips, and as many held-out clips."""
NUM_CANDIDATES = 32
"""The number of samples among which those clips are chosen."""


@dataclass
class TargetsImage(Callback):
    """A callback that saves an image of the targets and loss weights of a new run's first training samples."""

    data: Data

    def on_run_start(self) -> None:
        if self.state.step == 0:
            phase = self.state.schedule[0]
            stream = self.data.stream_of(phase)
            positions = range(min(NUM_TARGET_SAMPLES, stream.num_clips, len(phase.steps) * phase.batch))
            clip_images.record(self.state.log, first_samples.FILE_NAME, (stream[p].clip_id for p in positions))
            samples = (self.data.read(stream, [position]).batch for position in positions)
            self.state.world.on_first(lambda: first_samples.write(samples, self.data.model.latent, self.state.folder))


@dataclass
class PredictionsImage(Callback):
    """A callback that saves an image of labels and predictions at the end of a run that trains only the decoder."""

    networks: Networks
    data: Data
    held_out: Stream | None

    def on_run_end(self) -> None:
        """Saves an image that compares the decoder's predictions with the labels, if only the decoder was trained."""
        if all(isinstance(phase.stage, Decoder) for phase in self.state.schedule):
            streams = {"from the training data": self.data.stream, "held out": self.held_out}
            with self.networks.using_ema():
                drawn = [pair for origin, stream in streams.items() if stream for pair in self._draw(stream, origin)]
            clip_ids, rows = zip(*drawn)
            clip_images.record(self.state.log, predictions.FILE_NAME, clip_ids)
            path = self.state.folder / predictions.FILE_NAME
            self.state.world.on_first(lambda: sheet.write(path, rows))
            self.state.results.append(f"{path} shows its predictions.")

    def _draw(self, stream: Stream, origin: str) -> Iterator[tuple[str, np.ndarray]]:
        """Runs the decoder on a few clips, and yields each one's ID and an image of its labels and predictions."""
        models = self.networks.models
        stream = self.data.stream_of(self.state.schedule[-1], stream)
        positions = {stream[position].clip_id: position for position in range(NUM_CANDIDATES)}
        for position in list(positions.values())[:NUM_PREDICTED_CLIPS]:
            batch = self.data.read(stream, [position]).batch
            with torch.no_grad(), self.networks.autocast():
                predicted = models.dpt(encode_clean_latent(models, batch.to(self.state.world.device))).cpu()
            title = f"clip {batch.ids[0][:8]}, {origin}: labels above the decoder's predictions"
            yield batch.ids[0], sheet.row(title, predictions.draw(batch, predicted, models.config.latent))
