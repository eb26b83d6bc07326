"""The training loop.

A run is a sequence of phases. The paper has three: one trains the video generator (the DiT), one trains the geometry
decoder (the DPT), and one trains both jointly. `stages/` defines what each of them minimizes.

The number of a step determines its samples, their noise and its learning rate. A resumed run therefore does exactly
what an uninterrupted run would have done. On another number of ranks, it still gets the same samples and noise.

`run/start.py` prepares a run. Logging, validation, previews, checkpoints and the handling of faults are callbacks,
which are in `run/callbacks/`.
"""

import threading
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import replace

from . import stages
from .config import ScheduledPhase, TrainRecipe
from .config.recipes import PAPER
from .run.callbacks.previews import Show
from .run.request import Command
from .run.start import start_run
from .run.trainer import Outcome, Trainer
from .step.step import MicroBatch, Step

__all__ = ["PAPER", "Outcome", "TrainRecipe", "train"]


def train(
    recipe: TrainRecipe,
    root: str | Sequence[str],
    run: str,
    stop: threading.Event | None = None,
    show: Show | None = None,
    back_to: int | None = None,
    typed: Command | None = None,
) -> Outcome:
    """Trains on the dataset folder or folders `root`, and writes to the run folder `run`. A second call resumes.

    Call it in a single process, or on every rank that torchrun or Ray has started. After SIGTERM, SIGHUP or Ctrl-C, or
    once `stop` is set, it finishes the current step, saves a checkpoint and returns. `show` writes the 3-D view of each
    preview. `back_to` discards all steps after that one first. `typed` is the command line, if there is one.
    """
    stop = stop or threading.Event()
    with start_run(recipe, root, run, stop, show, back_to, typed) as started:
        outcome = train_phases(started) if isinstance(started, Trainer) else started  # the run may be finished already
    return replace(outcome, was_asked_to_stop=stop.is_set())


def train_phases(trainer: Trainer) -> Outcome:
    """Trains the phases that remain, and then exports the model unless the run was stopped early."""
    trainer.callbacks.on_run_start()
    for phase in trainer.state.remaining_phases():
        train_phase(trainer, phase)
    return trainer.finish()


def train_phase(trainer: Trainer, phase: ScheduledPhase) -> None:
    """Trains one phase: precomputes its VAE latents if that pays, and steps until it ends or the run must stop."""
    state = trainer.state
    callbacks = trainer.callbacks
    optimizer = trainer.prepare_phase(phase)  # unfreezes the networks that this phase trains
    trainer.fill_cache(phase)
    if state.is_stopping:
        return
    callbacks.on_phase_start(phase, optimizer)

    with state.world.stepping(), closing(trainer.loader.batches(phase, state.step)) as batches:
        for step, batch in zip(state.remaining_steps(phase), batches):
            accumulate_gradient(trainer, step, batch)
            step.sum_over_ranks(state.world, state.stop.is_set())
            step.grad_norm = optimizer.clip_gradient(step.weight)
            step.learning_rate = optimizer.learning_rate_at(step.number)

            callbacks.before_update(step)  # refuses a gradient that is not finite, and may skip a spike
            if not step.is_skipped:
                optimizer.step(step.number, step.learning_rate)
                optimizer.update_ema(step.number)
            trainer.networks.zero_grad()

            state.advance(step)
            callbacks.on_step_end(step)  # logs, saves a checkpoint, validates and generates previews, if they are due


def accumulate_gradient(trainer: Trainer, step: Step, batch: Iterable[MicroBatch]) -> None:
    """Computes the losses of this rank's share of a batch, and sums their gradients over its micro-batches."""
    for micro in batch:
        trainer.callbacks.before_forward(step)
        with trainer.networks.accumulating(is_last=micro.is_last):
            with trainer.networks.autocast():
                losses = stages.loss(step.phase.stage, trainer.models, micro.samples, micro.noise, micro.loss_divisor)
            losses["total"].backward()
        step.add(micro, losses)
        trainer.callbacks.after_backward(step, micro, losses)
