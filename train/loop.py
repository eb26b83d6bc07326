"""A training run, in the order of its steps.

The state of a run is its weights, its optimizer and one integer, the step. The step determines the phase, the samples (`Stream`),
their noise (`Noise`) and the learning rate. So a resumed run does what an uninterrupted one would have done, on any number of
ranks.
"""

import os
import signal
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import torch
from torch import nn

from shared import config, files
from shared.errors import InputError
from shared.files import StorageError
from shared.files.lock import Lock
from shared.process import signals
from shared.shards.index import WORDS
from train.checkpoint import export
from train.checkpoint.checkpoints import Checkpoints
from train.config import Autoencoder, ModelConfig, Phase, Rendering, TrainRecipe
from train.config.recipes import PAPER, TINY
from train.data import latent_cache, reader, unlabeled
from train.data.clips import Selection
from train.data.latent_cache import LatentWriter
from train.data.stream import Stream
from train.models import latents, parts
from train.models.parts import Models
from train.monitoring import preview
from train.monitoring.flops import Meter
from train.monitoring.log import Log
from train.monitoring.validation import Validation
from train.preflight import checks
from train.step import parallel, stages
from train.step.parallel import World
from train.step.update import SPIKE_WINDOW, Stepper, StepResult, mean_losses

__all__ = ["PAPER", "TINY", "Outcome", "TrainRecipe", "train"]

_ROW_GROUP = 2_000
"""Rows of a selection that are read at once when a clip of a large one is drawn."""
FREE_FAILURES = 8
"""So many unreadable samples never end a run, however large their share is."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """How a call of `train` ended."""

    step: int
    """Number of optimizer steps done."""
    finished: bool
    message: str


def train(
    recipe: TrainRecipe, root: str, run: str, stop: threading.Event | None = None, show: preview.Show | None = None
) -> Outcome:
    """Trains on the selection in `root` and writes everything into the folder `run`. Called again, it resumes.

    Runs as a single process, or as one of the ranks that torchrun or Ray started. After SIGTERM or Ctrl-C, or once another thread
    sets `stop`, it finishes the step, saves and returns. `show` writes the page of each clip that is generated on the way.
    Raises InputError with one sentence if the run cannot work.
    """
    folder, stop = Path(run), stop or threading.Event()
    # clusters send SIGTERM some time before they take a machine back
    with parallel.join() as world, signals.handled(signal.SIGTERM, stop.set):
        checks.check_machine(recipe, world.size)
        world = parallel.with_sequence_parallel(world, recipe.parallel)
        if export.is_finished(folder, recipe.num_steps):
            return Outcome(step=recipe.num_steps, finished=True, message=f"{run} is finished; its model is {run}/model")
        with _lock(folder, world):
            trainer = _Trainer(recipe, root, folder, world, stop, show)
            try:
                # not before: until the first step there is nothing to save
                with signals.handled(signal.SIGINT, lambda: _save_or_end(stop)):
                    return trainer.run_phases()
            except (ValueError, StorageError) as error:
                trainer.log.event("failed", step=trainer.step, reason=str(error))
                raise
            finally:
                if trainer.latents is not None:
                    trainer.latents.finish()
                trainer.log.close()


class _Trainer:
    """One call of `train`."""

    def __init__(
        self,
        recipe: TrainRecipe,
        root: str,
        folder: Path,
        world: World,
        stop: threading.Event,
        show: preview.Show | None,
    ) -> None:
        """Prepares the first step: opens the data, builds the models, and resumes from the newest checkpoint."""
        self.recipe, self.root, self.folder, self.world, self.stop = recipe, root, folder, world, stop
        self.show = show
        selection = Selection(
            str(_list_tars(root, folder, world)) if recipe.unlabeled else root, shards_elsewhere=recipe.shards_elsewhere
        )
        self.stream = checks.open_stream(recipe, selection)
        self.checkpoints = Checkpoints(folder / "checkpoints", world, keep=recipe.checkpoints.keep)
        self.resumed_from, state = self.checkpoints.latest() or (None, {"step": 0, "norms": [], "num_corrupt": 0})
        if self.resumed_from is not None:
            state["recipe"] = checks.check_resumed(recipe, self.stream, self.resumed_from, state)
        draws = recipe.validation.prompts or recipe.logging.sample_every
        self.examples = preview.examples(recipe, root, self.stream) if draws else []
        checks.check_sizes(recipe)
        self.models = _build(recipe.model.changed(fps=recipe.model.fps or self.stream.fps), world)
        self.trained = self._check_and_place()
        self.ema = export.copy_weights(self.trained) if recipe.adam.ema_decay is not None else {}
        self.validation = Validation(recipe, root, selection, self.models, world)
        self.latents: LatentWriter | None = None
        self.step: int = state["step"]
        """Number of optimizer steps done."""
        self.stopping = False
        """Some rank was asked to stop; all ranks agree."""
        self.num_corrupt: int = state["num_corrupt"]
        self.norms: deque[float] = deque(state["norms"], maxlen=SPIKE_WINDOW)
        self.samples_in_memory: reader.KeptSamples = {}
        self.log = Log(folder, recipe.logging, first_step=self.step, last_step=recipe.num_steps, writes=world.is_first)
        if self.resumed_from is not None:
            self.checkpoints.restore(self.resumed_from, self.trained, None, self.ema)
            self._tell_changes(state["recipe"])
        self._record_start(selection)

    def _check_and_place(self) -> dict[str, nn.Module]:
        """Moves the networks to their devices, and returns those that are trained. A new run is checked before and after."""
        recipe, world = self.recipe, self.world
        needs_preflight = recipe.preflight and self.resumed_from is None
        if needs_preflight:
            checks.check_data(recipe, self.root, self.stream, world)
            checks.check_memory(recipe, self.models, world)
            checks.check_disk(recipe, self.models, self.folder)
        trained = _place(recipe, self.models, world)
        if needs_preflight:
            checks.check_steps(recipe, self.root, self.stream, world, self.models, trained, self.folder)
        return trained

    def _record_start(self, selection: Selection) -> None:
        """Writes the recipe and the first event, and says what the data lacks."""
        if self.world.is_first:
            files.write_whole(self.folder / "recipe.yaml", config.save(self.recipe))
        data = {"data": self.root, "selection": self.stream.hash, "num_too_short": self.stream.num_too_short}
        self.log.event("start", step=self.step, ranks=self.world.size, **data)
        self._warn_about_data(selection)
        if self.recipe.logging.validate_every and self.validation.stream is None:
            self.log.tell(
                "no_validation",
                "no validation losses are logged, because the validation split has no clip that is long enough",
            )

    def _warn_about_data(self, selection: Selection) -> None:
        """Says which clips are left out or masked, and which text the selection lacks."""
        recipe = self.recipe
        if unused := self.stream.describe_unused():
            self.log.tell("unused_clips", unused)
        if partial := self.stream.describe_partial():
            self.log.tell("partial_clips", partial)
        if long := checks.describe_long_prompts(recipe, selection, self.models):
            self.log.tell("long_prompts", long)
        if not recipe.unlabeled and not selection.has("caption", recipe.partial_clips):
            self.log.tell(
                "no_captions",
                "no clip has a caption, so the model will not learn to follow descriptions of a scene: "
                f"run `worldreel tools caption {self.root}`, then `worldreel curate {self.root}`",
            )
        if recipe.motion_words and not any(selection.has(name, recipe.partial_clips) for name in WORDS.names):
            self.log.tell(
                "no_motion_words",
                f"motion_words={recipe.motion_words:g} has no effect, because no clip of the selection has motion words",
            )

    def _tell_changes(self, before: dict[str, Any]) -> None:
        """Says which options are not those of the checkpoint."""
        changed = config.differences(before, self.recipe.model_dump(mode="json"))
        if changed:
            shown = "; ".join(f"{option} was {old}, is {new}" for option, (old, new) in changed.items())
            self.log.tell(
                "options_changed", f"resuming at step {self.step} with changed options: {shown}", step=self.step
            )

    def run_phases(self) -> Outcome:
        """Trains until the last step, or until the run is asked to stop; exports the model at the end."""
        last_step = self.recipe.num_steps
        while self.step < last_step and not self.stopping:
            index, first, last = self.recipe.phase_at(self.step)
            self._run_phase(self.recipe.phases[index], first, last)
        self.checkpoints.finish()
        if self.step < last_step:
            self.log.event("stopped", step=self.step)
            message = f"stopped at step {self.step} of {last_step} and saved; run the same command again to resume"
            return Outcome(step=self.step, finished=False, message=message)
        path = export.save(self.models, self.trained, self.ema, self.folder, self.step, self.world)
        self.log.event("finished", step=self.step, model=str(path))
        return Outcome(step=self.step, finished=True, message=f"trained {self.step} steps; the model is {path}")

    def _run_phase(self, phase: Phase, first: int, last: int) -> None:
        """Trains from the current step to the phase's last, or until the run is asked to stop; ends with a checkpoint."""
        self._open_latent_cache(phase)
        stepper = self._stepper(phase, first)
        meter = Meter(self.models, stages.networks([phase], self.models), self.world.device, self.world.size)
        pin = self.world.device.type == "cuda" and not self.recipe.reading.keep
        # closing ends the decoding workers: they ignore signals, so this process could not end before them
        with closing(reader.batches(self._samples(phase, last), pin=pin)) as batches:
            while self.step < last and not self.stopping:
                result = stepper(batches, self.step, self.step - first, self.stop)
                meter.step(self.stream.size(self.step), stepper.recipe.batch)
                self.step += 1
                self.stopping = result.stopping
                self._record_failures(result)
                self._record_metrics(phase, stepper, meter, result)
                if self.step % self.recipe.checkpoints.every == 0 or self.step == last or self.stopping:
                    self._save(stepper)
                self._validate_and_sample(phase)
                self.checkpoints.poll()

    def _open_latent_cache(self, phase: Phase) -> None:
        """Latents are cached under the weights of the VAE as they are now, and not at all while it is trained."""
        if "vae" in self.trained:
            parallel.receive(self.models.vae, self.world)  # each rank has gathered running statistics of its own
            if self.latents is not None:
                self.latents.finish()
            self.latents = None
        if self.latents is None and not isinstance(phase.stage, Autoencoder):
            self.latents = _latent_writer(self.recipe, self.stream, self.models, self.folder)

    def _stepper(self, phase: Phase, first: int) -> Stepper:
        """The optimizer steps of a phase. Resumed within the phase, the optimizer's state comes from the checkpoint."""
        stepper = Stepper(
            recipe=self.recipe.of_phase(phase),
            phase=phase,
            models=replace(self.models, cache=self.latents),
            trained=self.trained,
            ema=self.ema,
            world=self.world,
            log=self.log,
            norms=self.norms,
        )
        if self.step > first:
            assert self.resumed_from is not None
            self.checkpoints.restore(self.resumed_from, self.trained, stepper.optimizer, self.ema)
        return stepper

    def _samples(self, phase: Phase, last: int) -> reader.Samples:
        phases = self.recipe.phases if self.recipe.reading.keep else (phase,)
        renders = any(isinstance(phase.stage, Rendering) for phase in phases)  # it needs the pixels, cached or not
        recipe = self.recipe.of_phase(phase)
        return reader.Samples(
            self.stream.with_batch(recipe.batch),
            self.root,
            [phase.stage for phase in phases],
            self.recipe.reading,
            first_step=self.step,
            last_step=last,
            micro_batch=recipe.parallel.micro_batch,
            rank=self.world.data_rank,
            world=self.world.data_size,
            device=self.world.device,
            kept=self.samples_in_memory,
            latents=None if renders else self.latents and self.latents.cache,
        )

    def _record_failures(self, result: StepResult) -> None:
        """Logs every unreadable sample. Raises InputError when there are too many."""
        for failure in result.failures:
            self.log.event("corrupt", position=failure.position, clip=failure.clip_id, reason=failure.reason)
        self.num_corrupt += len(result.failures)
        num_samples, max_corrupt = self.recipe.num_samples(self.step), self.recipe.reading.max_corrupt
        if self.num_corrupt > max(FREE_FAILURES, max_corrupt * num_samples):
            raise InputError(
                f"{self.num_corrupt} of {num_samples} samples could not be read, more than "
                f"reading.max_corrupt={max_corrupt} allows; the last: {result.failures[-1].reason}"
            )

    def _record_metrics(self, phase: Phase, stepper: Stepper, meter: Meter, result: StepResult) -> None:
        """Writes the metrics that are due at this step."""
        logging, kind = self.recipe.logging, phase.stage.kind
        if self.step % logging.every == 0:
            losses = mean_losses(stepper.sums, self.world)
            facts = {
                "grad_norm": result.norm,
                "learning_rate": result.learning_rate,
                "num_corrupt": self.num_corrupt,
            }
            speed = meter.read(waited=stepper.waited)
            stepper.waited = 0.0
            self.log.metrics(self.step, {"phase": kind} | losses | facts | speed)
            self.log.step(self.step, f"{kind} loss {losses.get('loss.total', float('nan')):.4g}")

    def _validate_and_sample(self, phase: Phase) -> None:
        """Writes the validation losses and clips that are due. They take minutes, so the step is saved before."""
        logging = self.recipe.logging
        if logging.validate_every and self.step % logging.validate_every == 0:
            self.log.metrics(self.step, {"phase": phase.stage.kind} | self.validation(phase))
        every = logging.sample_every or self.recipe.checkpoints.every
        if self.examples and (self.step % every == 0 or self.step == self.recipe.num_steps) and not self.stopping:
            self._generate_examples()

    def _generate_examples(self) -> None:
        """Makes a clip of each example, until the run is asked to stop. One that does not fit into memory never ends the run."""
        folder = self.folder / "samples"
        self.checkpoints.finish()  # whatever ends the run in these minutes, no step is lost
        try:
            with preview.exported(self.trained, self.ema):
                made = preview.write(
                    self.recipe, self.examples, self.models, self.world, folder, self.step, self.show, self.stop
                )
            self.log.videos(self.step, made)
        except torch.OutOfMemoryError as error:
            self.log.tell(
                "no_sample",
                f"step {self.step}: no clip was generated, because memory ran out ({error})",
                step=self.step,
            )

    def _save(self, stepper: Stepper) -> None:
        state = {
            "step": self.step,
            "selection": self.stream.hash,
            "recipe": self.recipe.model_dump(mode="json"),
            "fps": self.models.config.fps,
            "num_corrupt": self.num_corrupt,
            "norms": list(self.norms),
        }
        self.checkpoints.save(self.trained, stepper.optimizer, self.ema, state, wait=self.stopping)
        self.log.draw()


def _list_tars(root: str, folder: Path, world: World) -> Path:
    """The selection of plain tars, in the folder of the run. The first rank makes it for all: it has to open every video.

    Raises InputError on every rank if there is no video.
    """
    path, refusal = folder / "tars.parquet", None
    if world.is_first:
        try:
            table = unlabeled.selection(root, pq.read_table(path) if path.exists() else None)
            files.write_whole(path, lambda file: pq.write_table(table, file, row_group_size=_ROW_GROUP))
        except InputError as error:
            refusal = str(error)
    if refusal := world.gather(refusal)[0]:
        raise InputError(refusal)
    return path


def _build(model: ModelConfig, world: World) -> Models:
    """Only the first rank reads and holds weights. The others get them by `_place`."""
    with nullcontext() if world.is_first else torch.device("meta"):
        return parts.build(model)


def _place(recipe: TrainRecipe, models: Models, world: World) -> dict[str, nn.Module]:
    """Moves every network to its device and shards those that some phase trains, which it returns by their name in `Models`."""
    names = stages.networks(recipe.phases, models)
    trained: dict[str, nn.Module] = {name: getattr(models, name) for name in sorted(names)}
    for module in trained.values():
        parallel.place(module, recipe.parallel, world)
    for network in (*models.frozen(names), *models.extra_networks):
        parallel.freeze(network, recipe.parallel, world.device)
        parallel.receive(network, world)
    if isinstance(models.text, latents.T5):
        parallel.receive(models.text.encoder, world)  # in the precision of model.text.dtype
    return trained


def _latent_writer(recipe: TrainRecipe, stream: Stream, models: Models, folder: Path) -> LatentWriter | None:
    """The latent cache, if the recipe has one. Its identity includes the precision in which the VAE runs here."""
    if not recipe.latent_cache:
        return None
    identity = latent_cache.identity(models.vae, recipe.model.latent.model_dump_json(), repr(stream.pixel_filter))
    cache = latent_cache.LatentCache(folder=folder / recipe.latent_cache, identity=identity)
    return LatentWriter(cache, recipe.latent_cache_gb)


@contextmanager
def _lock(folder: Path, world: World) -> Iterator[None]:
    """Locks the run; the first rank holds the lock for all. Raises InputError on every rank if another trainer has it."""
    with ExitStack() as locked:
        refusal = None
        if world.is_first:
            try:
                locked.enter_context(Lock(folder, "training"))
            except InputError as error:
                refusal = str(error)
        if refusal := world.gather(refusal)[0]:
            raise InputError(refusal)
        yield


def _save_or_end(stop: threading.Event) -> None:
    """The first Ctrl-C lets the run save before it ends. A second one interrupts at once."""
    if stop.is_set():
        raise KeyboardInterrupt
    # print is not safe in a handler
    os.write(2, b"\nsaving after this step; Ctrl-C again stops without saving\n")
    stop.set()
