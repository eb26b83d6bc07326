"""A training run, in the order of its steps.

The state of a run is its weights, its optimizer and its `Record`. The step determines the phase, the samples (`Stream`), their
noise (`Noise`) and the learning rate. So a resumed run does what an uninterrupted one would have done, on any number of ranks.
"""

import os
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from torch import nn

from ..shared import files, output
from ..shared.errors import InputError
from ..shared.files import buckets, local_copy, paths
from ..shared.output import kinds
from ..shared.process import signals, spawning
from ..shared.shards.index import WORDS
from .config import Autoencoder, Decoder, Phase, Reading, Rendering, TrainRecipe
from .config.recipes import PAPER
from .data import clips, latent_cache, reader
from .data.clips import Selection
from .data.latent_cache import LatentWriter
from .data.stream import Stream
from .encoding import text_encoders
from .models.parts import Models
from .run import saved_options
from .run.checkpoint import export, lineage, pins, trained_on
from .run.checkpoint.checkpoints import Checkpoints, send_unsent, upgrade_all
from .run.monitoring import first_samples, predictions, preview
from .run.monitoring.validation import Validation
from .run.preflight import checks
from .run.progress import Diverged, Progress
from .run.request import WENT_BACK, Command, Request
from .step import health, parallel, stages
from .step.costs.flops import Meter
from .step.parallel import World
from .step.update import NotFinite, Stepper, StepResult, mean_losses

__all__ = ["PAPER", "Outcome", "TrainRecipe", "train"]

TOLERATED_DAMAGED_CLIPS = 8
"""This many damaged clips never end a run, unless they are most of its clips."""
WORKING = (
    *("recipe.yaml", "metrics.jsonl", "events.jsonl", "wandb-run", WENT_BACK, trained_on.FILE_NAME),
    *("loss.png", first_samples.FILE_NAME, predictions.FILE_NAME),
    *("checkpoints", "preflight", "samples", "model", "model.partial", "model.abandoned", pins.FOLDER),
)
"""The files and folders of RUN that training replaces or deletes."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """How a call of `train` ended."""

    step: int
    """Number of optimizer steps done."""
    finished: bool
    message: str
    was_asked_to_stop: bool = False
    """Whether a signal or `stop` came, also after the last step. The caller must then begin no further work."""


def train(
    recipe: TrainRecipe,
    root: str | Sequence[str],
    run: str,
    stop: threading.Event | None = None,
    show: preview.Show | None = None,
    back_to: int | None = None,
    typed: Command | None = None,
) -> Outcome:
    """Trains on the selection in `root`, or on several, into `run`: a folder on a disk or in a bucket. Called again, it resumes.

    Runs as a single process, or as one of the ranks that torchrun or Ray started. After SIGTERM, SIGHUP or Ctrl-C, or once a
    thread sets `stop`, it finishes the step, saves and returns. `show` writes the page of each clip that is generated on the way.
    `back_to` gives up all steps after that one first, unless the same request has done that before; `typed` is its command line.
    Raises InputError with one sentence if the run cannot work.
    """
    spawning.check_main_guard()
    folder = paths.of(run)
    recipe = saved_options.fill(recipe, run)
    stop = stop or threading.Event()
    outs = (root,) if isinstance(root, str) else tuple(root)
    # clusters send SIGTERM some time before they take a machine back
    with parallel.join() as world, signals.asked_to_end(stop.set), ExitStack() as stack:
        stack.enter_context(buckets.hurried_by(stop))
        checks.check_machine(recipe, world.size)
        checks.check_device(recipe)
        world = parallel.with_sequence_parallel(world, recipe.parallel)
        with world.together():
            if world.is_first:
                check_folders(recipe, outs, run)
                export.settle(folder)
        selection = checks.open_selection(recipe, outs, folder, world)
        stream = checks.open_stream(recipe, selection)
        request = Request(recipe=recipe, outs=outs, selection=stream.hash, run=folder, back_to=back_to, typed=typed)
        if request.is_done():
            repeated = "" if back_to is None else f"; {request.describe_repetition()}"
            message = f"{run} is finished; its model is {run}/model{repeated}"
            return Outcome(step=recipe.num_steps, finished=True, message=message, was_asked_to_stop=stop.is_set())
        target = None
        with world.together():
            if world.is_first:
                target = stack.enter_context(output.write(folder, kinds.TRAINING, working=WORKING))
                upgrade_all(folder / "checkpoints")
        send_unsent(folder / "checkpoints", world)
        trainer = _Trainer(request, selection, stream, world, stop, show, target)
        stack.callback(trainer.close)
        try:
            # not before: until the first step there is nothing to save
            with signals.handled(signal.SIGINT, lambda: _save_or_end(stop)), buckets.waiting_for_access():
                outcome = trainer.run_phases()
        except Exception as error:
            trainer.rescue(error)
            raise
    return replace(outcome, was_asked_to_stop=stop.is_set())


def check_folders(recipe: TrainRecipe, outs: Sequence[str], run: str) -> None:
    """Raises InputError if `run` holds something else than a training, or if a selection judged labels that have changed since."""
    output.check(run, kinds.TRAINING, inputs=outs)
    if files.is_remote(run) and Path(run, "recipe.yaml").exists() and not files.exists(files.join(run, "recipe.yaml")):
        advice = "copy that folder to the bucket to resume it, or rename it to begin anew"
        raise InputError(f"{run}: an earlier release wrote this run to the local folder {Path(run)}; {advice}")
    for out in () if recipe.unlabeled else outs:
        clips.check_current(out)


class _Trainer:
    """One call of `train`."""

    def __init__(
        self,
        request: Request,
        selection: Selection,
        stream: Stream,
        world: World,
        stop: threading.Event,
        show: preview.Show | None,
        target: output.Output | None,
    ) -> None:
        """Prepares the first step: builds the models, and restores the checkpoint. Only then does it change the run's folder."""
        self.request = request
        self.stream = stream
        self.world = world
        self.stop = stop
        self.show = show
        self.target = target
        """The locked RUN, on the first rank."""
        self.root = request.outs[0]
        self.folder = request.run
        self.start = request.start(world)
        self.record = self.start.record
        self.recipe = recipe = self.record.recipe
        draws = recipe.validation.prompts or recipe.logging.sample_every
        self.examples = preview.examples(recipe, self.root, stream) if draws else []
        with world.together():
            if world.is_first:
                self.record.pins = pins.secure(recipe.model, self.folder, self.record.pins)
                self.record.ancestry = lineage.ancestry_of(self.record)
        self.record.pins = world.gather(self.record.pins)[0]
        checks.check_sizes(pins.locate(recipe, self.folder, self.record.pins))
        self.record.fps = recipe.model.fps or stream.fps
        with nullcontext() if world.is_first else torch.device("meta"):  # the others get the weights by `_place`
            self.models = export.build(self.folder, self.record)
        self.trained = self._check_and_place()
        averaged = nn.ModuleDict(self.trained if recipe.adam.ema_decay is not None else {})
        self.ema = {name: parameter.detach().clone() for name, parameter in averaged.named_parameters()}
        if self.start.checkpoint is not None:
            Checkpoints.restore(self.start.checkpoint, self.trained, None, self.ema)
        self.validation = Validation(recipe, self.root, selection, self.models, world)
        self.latents: LatentWriter | None = None
        self.stepper: Stepper | None = None
        self.saved_step = self.step
        self.stopping = False
        """Whether any rank was asked to stop. All ranks agree on it."""
        self.samples_in_memory: reader.KeptSamples = {}
        self.progress = Progress(request, self.start, world, target)
        self.checkpoints = self.progress.checkpoints
        self.log = self.progress.log
        with world.together():
            if world.is_first:
                lineage.remember(self.record, self.folder, request.outs)
        self._record_start(selection)

    @property
    def step(self) -> int:
        """Number of optimizer steps done."""
        return self.record.step

    def _check_and_place(self) -> dict[str, nn.Module]:
        """Moves the networks to their devices, and returns those that are trained. It runs the preflight checks of a new run."""
        recipe = self.recipe
        world = self.world
        needs_preflight = recipe.preflight and self.start.checkpoint is None
        if needs_preflight:
            checks.check_data(recipe, self.root, self.stream, world)
            checks.check_memory(recipe, self.models, world)
            checks.check_disk(recipe, self.models, self.folder)
        trained = _place(recipe, self.models, world)
        if needs_preflight:
            checks.check_steps(recipe, self.root, self.stream, world, self.models, trained, self.folder)
        return trained

    def _record_start(self, selection: Selection) -> None:
        """Writes the first event, and says what the run starts from and what its data lacks."""
        data = {"outs": list(map(files.absolute, self.request.outs)), "selection": self.stream.hash}
        data |= {"request": self.request.command.model_dump(), "pins": self.record.pins}
        origin = f"resuming at step {self.step}" if self.step else self.models.describe_origin()
        self.log.tell(
            "start", f"{origin}\ndata: {self._describe_data()}", step=self.step, ranks=self.world.size, **data
        )
        if self.start.goes_back:
            self.log.tell("went_back", f"the steps after {self.step} are given up", step=self.step)
        elif self.request.back_to is not None:
            self.log.tell("repeated_command", self.request.describe_repetition(), step=self.step)
        if self.start.changes:
            self.log.tell("options_changed", f"changed options: {self.start.changes}", step=self.step)
        for kind, sentence in checks.describe_left_out(self.recipe, selection, self.stream, self.models).items():
            self.log.tell(kind, sentence)
        self._warn_about_missing_data(selection)

    def _warn_about_missing_data(self, selection: Selection) -> None:
        """Says which text and which clips the selection lacks."""
        recipe = self.recipe
        if not recipe.unlabeled and not selection.has("caption", recipe.partial_clips):
            self.log.tell(
                "no_captions",
                "no clip has a caption, so the model will not learn to follow descriptions of a scene: "
                f"run `worldreel tools caption {self.root}`, then `worldreel curate {self.root}`",
            )
        for phase in recipe.phases:
            if not self.stream.has_labels(phase.stage.needs(recipe.model)):
                sentence = (
                    f"the stage `{phase.stage.kind}` will learn nothing, because no clip has the labels that it needs"
                )
                self.log.tell("no_labels", f"{sentence}; --dry-run names them")
        if recipe.motion_words and not any(selection.has(name, recipe.partial_clips) for name in WORDS.names):
            self.log.tell(
                "no_motion_words",
                f"motion_words={recipe.motion_words:g} has no effect, because no clip of the selection has motion words",
            )
        if recipe.logging.validate_every and self.validation.stream is None:
            self.log.tell(
                "no_validation",
                "no validation losses are logged, because the validation split has no clip that is long enough",
            )

    def _describe_data(self) -> str:
        return f"{', '.join(Path(out).name or out for out in self.request.outs)} ({self.stream.describe_shares()})"

    def run_phases(self) -> Outcome:
        """Trains until the last step, or until the run is asked to stop; exports the model at the end."""
        last_step = self.recipe.num_steps
        with self.world.together():
            if self.world.is_first and self.step == 0:
                first_samples.write(self.recipe, self.root, self.stream, self.folder)
        if self.progress.is_at_end_of_phase:  # the run may have failed before it could measure its last weights
            phase = self.recipe.phases[self.recipe.phase_at(self.step - 1)[0]]
            self.progress.judge_last_weights(partial(self._measure, phase))
        while self.step < last_step and not self.stopping:
            index, first, last = self.recipe.phase_at(self.step)
            self._run_phase(self.recipe.phases[index], first, last)
        self.checkpoints.finish()
        if self.step < last_step:
            self.log.event("stopped", step=self.step)
            message = f"stopped at step {self.step} of {last_step} and saved; run the same command again to resume"
            return Outcome(step=self.step, finished=False, message=message)
        self._judge_outputs()
        shown = self._show_predictions()
        path = export.save(self.trained, self.ema, self.folder, self.record, self.world, self.target)
        self.log.event("finished", step=self.step, model=str(path))
        skipped = sum(span.skipped for span in self.record.spans)
        steps = f"{self.step} steps" + (f", of which {skipped} were skipped" if skipped else "")
        return Outcome(step=self.step, finished=True, message=f"trained {steps}; the model is {path}{shown}")

    def _judge_outputs(self) -> None:
        """Says how the decoder compares with trivial predictions: in the terminal, the record and the page of clips."""
        with preview.exported(self.trained, self.ema):
            self.record.outputs = self.validation.describe_outputs(self.stream)
        self.log.say(self.record.outputs)
        with self.world.together():
            if self.world.is_first and self.examples:
                preview.write_page(self.folder / "samples", self.examples, self.record.outputs)

    def _show_predictions(self) -> str:
        """Draws what a run that trains only the decoder has learned. Returns a clause that names the image, if there is one."""
        if not all(isinstance(phase.stage, Decoder) for phase in self.recipe.phases):
            return ""
        with preview.exported(self.trained, self.ema):
            predictions.write(
                self.recipe, self.root, self.stream, self.validation.stream, self.models, self.world, self.folder
            )
        return f"; {self.folder / predictions.FILE_NAME} shows its predictions"

    def _run_phase(self, phase: Phase, first: int, last: int) -> None:
        """Trains from the current step to the phase's last, or until the run is asked to stop; ends with a checkpoint."""
        self._open_latent_cache(phase)
        self.stepper = None  # it frees the optimizer of the phase before
        self.stepper = stepper = self._stepper(phase, first)
        self.progress.begin_phase(phase, first, self._describe_data(), partial(self._measure, phase))
        meter = Meter(self.models, stages.networks([phase], self.models), self.world.device, self.world.size)
        stream = self.stream.of_phase(self.recipe, phase)
        pin = self.world.device.type == "cuda" and not self.recipe.reading.keep
        # closing ends the decoding workers: they ignore signals, so this process could not end before them
        with closing(reader.batches(self._samples(phase, last, self.recipe.reading), pin=pin)) as batches:
            while self.step < last and not self.stopping:
                try:
                    result = stepper(batches, self.step, self.step - first, self.stop)
                except NotFinite as error:
                    self.progress.stop_not_finite(error)
                meter.step(stream.size(self.step), stepper.recipe.batch)
                self.progress.count(result.loss, result.norm, result.skipped)
                self.stopping = result.stopping
                stepper.is_torn = False
                self._record_failures(result)
                self._record_metrics(phase, stepper, meter, result)
                self.progress.judge(partial(self._measure, phase))
                if self.step % self.recipe.checkpoints.every == 0 or self.step == last or self.stopping:
                    self._save(stepper)
                self._validate_and_sample(phase)
                self.checkpoints.poll()
                if self.checkpoints.is_cut_off:
                    self.stop.set()

    def _measure(self, phase: Phase) -> Iterator[float]:
        """Yields the phase's losses for the batches of the next steps, with the weights as they are now."""
        stepper = self.stepper or self._stepper(phase, self.step)
        # fetching ahead is wasted if the first loss is enough
        samples = self._samples(phase, self.step + health.WINDOW, self.recipe.reading.changed(ahead=1))
        batches = map(samples.__getitem__, range(len(samples)))
        return (stepper.measure(batches) for _ in range(health.WINDOW))

    def rescue(self, error: Exception) -> None:
        """Records an error, and saves the steps since the last checkpoint if they are sound on all ranks."""
        self.log.event("failed", step=self.step, reason=str(error), diverged=isinstance(error, Diverged))
        stepper = self.stepper
        has_diverged = isinstance(error, Diverged) or self.record.health.num_diverged
        is_sound = stepper is not None and not stepper.is_torn and not has_diverged
        try:
            if self.world.all_failed_at(self.step if is_sound else -1):
                is_sent = self.checkpoints.finish_or_keep()
                if stepper is not None and is_sound and self.step > self.saved_step:
                    parallel.recover(self.trained.values())
                    self.stopping = False  # so that `_save` does not wait for the upload
                    self._save(stepper)
                    is_sent = self.checkpoints.finish_or_keep()
                if not is_sent:
                    where = f"step {self.saved_step} is saved in {self.checkpoints.unsent}"
                    self.log.tell("saved_locally", f"{where}; the same command on the same machines resumes from it")
        except Exception as second:  # the first error is the one to report
            self.log.tell("not_saved", f"step {self.step} could not be saved: {second}")

    def close(self) -> None:
        if self.latents is not None:
            self.latents.finish()
        self.log.close()

    def _open_latent_cache(self, phase: Phase) -> None:
        """Opens the latent cache for the VAE's current weights and precision. There is none while the VAE is trained."""
        if "vae" in self.trained:
            parallel.receive(self.models.vae, self.world)  # each rank has gathered running statistics of its own
            if self.latents is not None:
                self.latents.finish()
            self.latents = None
        recipe = self.recipe
        if recipe.latent_cache and self.latents is None and not isinstance(phase.stage, Autoencoder):
            options = recipe.model.latent.model_dump_json()
            identity = latent_cache.identity(self.models.vae, options, repr(self.stream.pixel_filter))
            cache = latent_cache.LatentCache(
                folder=local_copy.place(self.folder) / recipe.latent_cache, identity=identity
            )
            self.latents = LatentWriter(cache, recipe.latent_cache_gb)

    def _stepper(self, phase: Phase, first: int) -> Stepper:
        """The optimizer steps of a phase. Resumed within the phase, the optimizer's state comes from the checkpoint."""
        models = replace(self.models, cache=self.latents, clean_latents={} if self.recipe.reading.memory_gb else None)
        if self.world.size > 1 and "vae" in self.trained and not isinstance(phase.stage, Autoencoder):
            # A rank that has a sample's latents skips the VAE, and would leave the others waiting for its shards.
            models = replace(models, vae=parallel.copy_unsharded(models.vae, self.world.device))
        stepper = Stepper(
            recipe=self.recipe.of_phase(phase),
            phase=phase,
            models=models,
            trained=self.trained,
            ema=self.ema,
            world=self.world,
            log=self.log,
            record=self.record,
        )
        if self.step > first:
            assert self.start.checkpoint is not None
            self.checkpoints.restore(self.start.checkpoint, self.trained, stepper.optimizer, self.ema)
        return stepper

    def _samples(self, phase: Phase, last: int, reading: Reading) -> reader.Samples:
        phases = self.recipe.phases if self.recipe.reading.keep else (phase,)
        renders = any(isinstance(phase.stage, Rendering) for phase in phases)  # it needs the pixels, cached or not
        recipe = self.recipe.of_phase(phase)
        return reader.Samples(
            self.stream.of_phase(self.recipe, phase),
            self.root,
            [phase.stage for phase in phases],
            reading,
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
        """Names each damaged clip once, and leaves it out from now on. Raises InputError when there are too many."""
        damaged = self.record.damaged
        num_clips = self.stream.num_clips
        num_drawn = min(self.recipe.num_samples(self.step), num_clips)
        max_corrupt = self.recipe.reading.max_corrupt
        for failure in result.failures:
            if failure.clip_id in damaged:
                continue
            damaged[failure.clip_id] = self.step
            sentence = f"clip {failure.clip_id} is damaged, and left out from now on: {failure.reason}"
            self.log.tell("corrupt", sentence, position=failure.position, clip=failure.clip_id, reason=failure.reason)
            if len(damaged) > max(min(TOLERATED_DAMAGED_CLIPS, num_clips // 2), max_corrupt * num_drawn):
                self.record.damaged = {}  # so many have a common cause: once that is repaired, they are read again
                check_folders(self.recipe, self.request.outs, str(self.folder))
                raise InputError(
                    f"{len(damaged)} of {num_drawn} clips could not be read, more than reading.max_corrupt={max_corrupt} "
                    f"allows: repair them, or raise that option; the last: {failure.reason}"
                )

    def _record_metrics(self, phase: Phase, stepper: Stepper, meter: Meter, result: StepResult) -> None:
        """Writes the metrics that are due at this step."""
        logging = self.recipe.logging
        kind = phase.stage.kind
        if self.step % logging.every == 0:
            losses = mean_losses(stepper.sums, self.world)
            facts = {
                "grad_norm": result.norm,
                "learning_rate": result.learning_rate,
                "num_corrupt": len(self.record.damaged),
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
        state = self.record.model_dump(mode="json")
        self.checkpoints.save(self.trained, stepper.optimizer, self.ema, state, wait=self.stopping)
        self.saved_step = self.step
        self.log.draw()


def _place(recipe: TrainRecipe, models: Models, world: World) -> dict[str, nn.Module]:
    """Moves every network to its device and shards those that some phase trains, which it returns by their name in `Models`."""
    names = stages.networks(recipe.phases, models)
    trained: dict[str, nn.Module] = {name: getattr(models, name) for name in sorted(names)}
    for module in trained.values():
        parallel.place(module, recipe.parallel, world)
    for network in (*models.frozen(names), *models.extra_networks):
        parallel.freeze(network, recipe.parallel, world.device)
        parallel.receive(network, world)
    if isinstance(models.text, text_encoders.T5):
        parallel.receive(models.text.encoder, world)  # in the precision of model.text.dtype
    return trained


def _save_or_end(stop: threading.Event) -> None:
    """The first Ctrl-C lets the run save before it ends. A second one interrupts at once."""
    if stop.is_set():
        raise KeyboardInterrupt
    # print is not safe in a handler
    os.write(2, b"\nsaving after this step; Ctrl-C again stops without saving\n")
    stop.set()
