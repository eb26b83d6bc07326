"""Records how far the training cameras move, so that `generate` can warn about a path that goes farther."""

from dataclasses import dataclass, field

from ...models.world_model import Models
from ...saved import camera_range
from ...stages.averaging import Losses
from . import Callback, MicroBatch, Optimizer, ScheduledPhase, Step


@dataclass
class CameraStatistics(Callback):
    """Tracks how far the cameras move and turn in the samples that train a camera-conditioned transformer.

    The range is saved with the model, so that `generate` can warn about a camera path that goes beyond it.
    """

    models: Models
    _range: camera_range.CameraRange | None = None
    """The range to which the current phase adds, if any."""
    _extents: list[camera_range.Extent] = field(default_factory=list)

    def on_phase_start(self, phase: ScheduledPhase, optimizer: Optimizer) -> None:
        self._range = self.state.record.camera_range if phase.stage.trains_transformer else None

    def after_backward(self, step: Step, micro: MicroBatch, losses: Losses) -> None:
        if self._range is not None:
            self._extents += camera_range.measure_batch(self.models.config.conditions, micro.samples)

    def on_step_end(self, step: Step) -> None:
        if self._range is not None:
            self._range.add(self.state.world.gather_samples(self._extents))
            self._extents = []
