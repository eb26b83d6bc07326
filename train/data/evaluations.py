"""Says which stages of a run are evaluated on which samples, for the validation and for the forecast of its memory."""

from collections.abc import Sequence
from dataclasses import dataclass

from ..config import ScheduledPhase, Size, Stage, TrainRecipe, largest_size
from .run_data import Data
from .stream import Stream


@dataclass(frozen=True)
class Evaluation:
    """What is measured on samples of a stream: the decoder's errors if the stage trains it, and perhaps its losses."""

    stage: Stage
    stream: Stream
    has_losses: bool

    def find_largest_sample(self, data: Data) -> tuple[Size, int]:
        """Returns the largest size of the samples, and the position in the stream of the first one that has it."""
        stream = self.usable_samples(data)
        largest = largest_size(size for _, size in stream.sources())
        dataset = next(dataset for dataset, size in stream.sources() if size == largest)
        return largest, stream.position_of(dataset, largest, 0)

    def usable_samples(self, data: Data) -> Stream:
        return self.stream.with_labels(self.stage.needs(data.model))


def list_held_out_evaluations(recipe: TrainRecipe, data: Data) -> dict[int, Evaluation]:
    """Lists how a run will evaluate the validation split, by the index of each phase that it evaluates."""
    stream = data.open_validation_stream(recipe.sizes)
    if stream is None:
        return {}

    evaluations = {}
    last_decoder_phase = find_last_decoder_phase(recipe.schedule)
    if last_decoder_phase is not None and "validation" not in recipe.splits:
        evaluations[last_decoder_phase.index] = Evaluation(last_decoder_phase.stage, stream, has_losses=False)

    every = recipe.logging.validate_every
    for phase in recipe.schedule:
        if every and phase.steps.stop // every > phase.steps.start // every:
            evaluations[phase.index] = Evaluation(phase.stage, stream, has_losses=True)
    return evaluations


def find_last_decoder_phase(schedule: Sequence[ScheduledPhase]) -> ScheduledPhase | None:
    return next((phase for phase in reversed(schedule) if phase.stage.terms), None)
