"""Everything that happens around the optimizer steps.

`run/start.py` lists the callbacks in the order of their calls.
"""

from collections.abc import Callable
from dataclasses import dataclass

from ...config import ScheduledPhase
from ...stages.averaging import Losses
from ...step.optimizer import Optimizer
from ...step.step import MicroBatch, Step
from ..state import RunState

__all__ = ["Callback", "Callbacks", "MicroBatch", "Optimizer", "RunState", "ScheduledPhase", "Step"]
"""The interface, and the types of its arguments."""


@dataclass
class Callback:
    """The hooks of the training loop. Each is called on every rank, and may end the run by raising an error."""

    state: RunState

    def on_run_start(self) -> None:
        """Called once when a run starts or resumes."""

    def on_phase_start(self, phase: ScheduledPhase, optimizer: Optimizer) -> None:
        """Called when a phase starts or resumes."""

    def before_forward(self, step: Step) -> None:
        """Called when a micro-batch has been loaded."""

    def after_backward(self, step: Step, micro: MicroBatch, losses: Losses) -> None:
        """Called when the gradient of a micro-batch has been added."""

    def before_update(self, step: Step) -> None:
        """Called when the loss and the gradient norm of the whole batch are known. It may set `step.is_skipped`."""

    def on_step_end(self, step: Step) -> None:
        """Called after the weight update, even a skipped one. `state.step` already includes this step."""

    def on_run_end(self) -> None:
        """Called after the last step of the last phase, before the model is exported."""

    def on_error(self, error: Exception) -> None:
        """Called on each rank that an error ends. The other ranks may still be running."""


class Callbacks:
    """Combines several training callbacks into one, which forwards each hook call to all of them in order."""

    def __init__(self, *callbacks: Callback) -> None:
        self._callbacks = callbacks

    def __getattr__(self, hook: str) -> Callable[..., None]:
        def call_all(*arguments: object) -> None:
            for callback in self._callbacks:
                getattr(callback, hook)(*arguments)

        return call_all
