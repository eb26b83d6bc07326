"""Bundles the run's state, networks, data loader and callbacks for the training loop."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch

from ...shared.process.terminal import number
from .. import stages
from ..config import Adam, ScheduledPhase
from ..data import cache_policy
from ..step import parallel
from ..step.networks import Networks
from ..step.optimizer import Optimizer
from ..step.step import Step
from . import pre_encoding
from .callbacks import Callbacks
from .checkpoint import export
from .loader import Loader
from .state import RunState


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of `train`: the step that was reached, whether the run is finished, and a message for the user."""

    step: int
    """The number of optimizer steps done."""
    finished: bool
    message: str
    decoder_errors: tuple[str, ...] = ()
    """Lines that compare the trained decoder with trivial predictions."""
    was_asked_to_stop: bool = False
    """Whether a signal came or `stop` was set, even after the last step. The caller must then start no further work."""


class Trainer:
    """Holds the state, networks, data loader and callbacks of a run. Every rank has one, and must make every call."""

    def __init__(self, state: RunState, networks: Networks, loader: Loader, adam: Adam) -> None:
        self.state = state
        self.networks = networks
        self.loader = loader
        self.adam = adam
        self.callbacks = Callbacks()
        self.models = networks.models
        """The model as the current phase runs it, with that phase's caches of latents."""
        self._last_cached_phase = -1
        """The index of the last phase whose windows `fill_cache` has dealt with."""

    def prepare_phase(self, phase: ScheduledPhase) -> Optimizer:
        """Sets up the latent cache and the networks for a phase, and returns a new optimizer for it."""
        vae = self.networks.models.vae
        if "vae" in self.networks.trained:
            parallel.broadcast_weights(vae, self.state.world)  # each rank has gathered running statistics of its own
            self.loader.close_cache()  # its latents may be those of earlier weights
        if not phase.stage.trains_vae:
            self.loader.open_cache(vae)
        return Optimizer(self._prepare_models(phase), self.networks, phase, self.adam)

    def fill_cache(self, phase: ScheduledPhase) -> None:
        """Precomputes the VAE latents for this phase and the later ones with the same VAE, if that saves time.

        It does nothing unless all ranks share one latent cache.
        """
        loader = self.loader
        is_shared = loader.num_cache_writers == self.state.world.size
        if loader.latents is None or not is_shared or phase.index <= self._last_cached_phase:
            return

        phases = cache_policy.phases_sharing_latents(self.state.schedule[phase.index :], loader.data.reading)
        if phases:
            encoder = pre_encoding.PreEncoder(
                state=self.state, data=loader.data, networks=self.networks, models=self.models, writer=loader.latents
            )
            encoder.run(phases)
            self._last_cached_phase = phases[-1].index

    def measure_losses(self, phase: ScheduledPhase, num_steps: int) -> Iterator[float]:
        """Yields a phase's loss on each of the next `num_steps` batches, without changing weights or buffers."""
        if self.models is self.networks.models:  # no phase has started yet
            self._prepare_models(phase)
        buffers = [(buffer, buffer.clone()) for buffer in torch.nn.ModuleDict(self.networks.trained).buffers()]

        for batch in self.loader.peek(phase, range(self.state.step, self.state.step + num_steps)):
            step = Step(phase, self.state.step)
            try:
                for micro in batch:
                    with torch.no_grad(), self.networks.accumulating(), self.networks.autocast():
                        losses = stages.loss(phase.stage, self.models, micro.samples, micro.noise, micro.loss_divisor)
                    step.add(micro, losses)
            finally:
                for buffer, saved_value in buffers:
                    buffer.copy_(saved_value)
            step.sum_over_ranks(self.state.world)
            yield step.loss

    def finish(self) -> Outcome:
        """Ends training: waits for the last checkpoint, and exports the model if all steps are done."""
        state = self.state
        state.checkpoints.finish()
        if state.step < state.num_steps:
            state.log.event("stopped", step=state.step)
            action = "Saved a checkpoint and stopped" if state.step else "Stopped"
            message = f"{action} at step {state.step} of {state.num_steps}. To resume, run the same command again."
            return Outcome(step=state.step, finished=False, message=message)

        self.callbacks.on_run_end()
        path = export.save(
            self.networks.trained, self.networks.ema, state.folder, state.record, state.world, state.target
        )
        state.log.event("finished", step=state.step, model=str(path))

        skipped = sum(span.skipped for span in state.record.spans)
        steps = number(state.step, "step") + (f" ({skipped} skipped)" if skipped else "")
        message = " ".join([f"Trained {steps}. The model is in {path}.", *state.results])
        return Outcome(step=state.step, finished=True, message=message, decoder_errors=tuple(state.record.outputs))

    def close(self) -> None:
        self.callbacks = Callbacks()  # some refer to this trainer, and that cycle would keep the networks on the GPU
        self.loader.close_cache()
        self.state.log.close()

    def _prepare_models(self, phase: ScheduledPhase) -> list[torch.nn.Parameter]:
        """Connects the models to the latent caches, and unfreezes and returns the parameters that the phase trains."""
        world = self.state.world
        clean_latents = {} if self.loader.data.reading.memory_gb else None
        self.models = replace(self.networks.models, cache=self.loader.latents, clean_latents=clean_latents)

        if world.size > 1 and "vae" in self.networks.trained and not phase.stage.trains_vae:
            # A rank that has a sample's latents skips the VAE, and would leave the others waiting for its shards.
            self.models = replace(self.models, vae=parallel.copy_unsharded(self.models.vae, world.device))
        return self.networks.unfreeze(phase.stage)
