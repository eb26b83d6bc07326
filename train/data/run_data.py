"""The data of a run: its clips, their order, and how they are read."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ...shared.errors import InputError
from ..config import LABELS, ModelConfig, Reading, ScheduledPhase, Size
from . import reader
from .clips import Selection
from .stream import Stream


@dataclass(frozen=True, kw_only=True)
class Data:
    """The training data of a run: its clips, the order in which they are sampled, and the options of the loader."""

    folders: tuple[str, ...]
    """The dataset folders. The selection gives the paths of shards relative to the first one."""
    selection: Selection
    stream: Stream
    reading: Reading
    """The options of the loader, with the number of workers that was chosen for this machine."""
    how_to_add_workers: str = ""
    """A sentence for the user whose devices wait for data. It is empty if more workers would not help."""
    model: ModelConfig
    withheld_note: str = ""
    """Tells the user which of the curated clips the run leaves out, if any."""

    def for_model(self, model: ModelConfig) -> "Data":
        """Returns the same samples for a model that may have further conditions, such as those of its base model."""
        return replace(self, model=model, stream=self.stream.with_conditions(model.conditions))

    @property
    def sizes(self) -> tuple[Size, ...]:
        """The sizes of the recipe for which there are clips."""
        return tuple(dict.fromkeys(size for _, size in self.stream.sources()))

    def stream_of(self, phase: ScheduledPhase, stream: Stream | None = None) -> Stream:
        """Adapts a stream, by default the training stream, to a phase's batch size and to the labels it needs."""
        return (stream or self.stream).with_labels(phase.stage.needs(self.model)).with_batch(phase.batch)

    def open_validation_stream(self, sizes: Sequence[Size]) -> Stream | None:
        """Returns the samples of the validation split, or None if it has no clip that fits one of the sizes."""
        try:
            return Stream(self.selection, sizes=sizes, splits=("validation",), conditions=self.model.conditions)
        except InputError:
            return None

    def read(self, stream: Stream, positions: Collection[int], parts: Collection[str] = LABELS) -> reader.LoadedBatch:
        """Reads the samples at these positions of a stream, in this process and without the latent cache."""
        return reader.read(stream, self.folders[0], parts, self.reading, positions)

    def describe(self) -> str:
        """Names the dataset folders, and each dataset's share of the samples."""
        names = ", ".join(Path(folder).name or folder for folder in self.folders)
        return f"{names} ({self.stream.describe_shares()})"
