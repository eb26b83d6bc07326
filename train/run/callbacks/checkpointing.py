"""Decides when a checkpoint is saved. `run/checkpoint/checkpoints.py` writes the files."""

import socket

from torch import Tensor

from ....shared.errors import InputError, StorageError
from ....shared.process import messages
from ...config import ScheduledPhase
from ...step import parallel
from ...step.networks import Networks
from ...step.step import MicroBatch
from . import Callback, Optimizer, RunState, Step
from .divergence import Diverged


class Checkpointing(Callback):
    """Saves a checkpoint every `every` steps, at the end of each phase, and when the run is stopped or fails."""

    def __init__(self, state: RunState, networks: Networks, every: int) -> None:
        super().__init__(state)
        self.networks = networks
        self.every = every
        self._optimizer = None
        self._saved_step = state.step
        self._updating_step: int | None = None
        """The last step that has started to change the model. Until it ends, the model must not be saved."""
        self._is_in_pass = False
        """Whether a micro-batch's forward or backward pass is under way."""

    def on_phase_start(self, phase: ScheduledPhase, optimizer: Optimizer) -> None:
        """Restores the optimizer's state if the run resumes in the middle of this phase."""
        self._optimizer = optimizer.torch_optimizer
        checkpoint = self.state.start.checkpoint
        if checkpoint is not None and self.state.step > phase.steps.start:
            self.state.checkpoints.restore(checkpoint, self.networks.trained, self._optimizer, self.networks.ema)

    def before_forward(self, step: Step) -> None:
        self._is_in_pass = True
        if step.phase.stage.trains_vae:  # its forward pass updates running statistics
            self._updating_step = step.number

    def after_backward(self, step: Step, micro: MicroBatch, losses: dict[str, Tensor]) -> None:
        self._is_in_pass = False

    def before_update(self, step: Step) -> None:
        self._updating_step = step.number

    def on_step_end(self, step: Step) -> None:
        if self.state.step % self.every == 0 or self.state.is_at_end_of_phase or step.stops_run:
            self._save(wait=step.stops_run)
        if self.state.is_at_end_of_phase:
            self._optimizer = None  # frees its memory for the next phase

    def on_error(self, error: Exception) -> None:
        """Logs the error that ends the run, and tries to save a last checkpoint.

        It is saved only if all ranks failed at the same step, none in the middle of a weight update, and if the run has
        not diverged.
        """
        state = self.state
        world = state.world
        if world.size > 1 and not isinstance(error, InputError | StorageError):  # the ranks share those two kinds
            messages.error(f"Rank {world.rank} on {socket.gethostname()} failed: {type(error).__name__}: {error}")
        state.log.event("failed", step=state.step, reason=str(error), diverged=isinstance(error, Diverged))
        has_diverged = isinstance(error, Diverged) or state.record.health.num_diverged
        # If the ranks left a pass at different points, copying from a GPU would wait for a collective that never ends.
        may_block = self._is_in_pass and world.size > 1 and world.device.type == "cuda"
        can_save = self._updating_step != state.step and not has_diverged and not may_block

        try:
            if not world.all_failed_at(state.step if can_save else -1):
                return

            is_uploaded = state.checkpoints.finish_or_keep()
            if can_save and state.step > self._saved_step:
                parallel.reshard(self.networks.trained.values())
                self._save(wait=False)
                is_uploaded = state.checkpoints.finish_or_keep()

            if not is_uploaded:
                where = f"The upload failed, but step {self._saved_step} is saved in {state.checkpoints.unsent}"
                state.log.warn("saved_locally", f"{where}. To resume from it, repeat the command on the same machines.")
        except Exception as save_error:  # the first error is the one to report
            state.log.warn("not_saved", f"The checkpoint of step {state.step} could not be saved: {save_error}")

    def _save(self, *, wait: bool) -> None:
        record = self.state.record.model_dump(mode="json")
        self.state.checkpoints.save(self.networks.trained, self._optimizer, self.networks.ema, record, wait=wait)
        self._saved_step = self.state.step
        self.state.log.draw()


class CheckpointCommit(Callback):
    """Commits a checkpoint once the background thread has written it. Stops the run if its bucket cannot be reached."""

    def on_step_end(self, step: Step) -> None:
        self.state.checkpoints.poll()
        if self.state.checkpoints.is_cut_off:
            self.state.stop.set()
