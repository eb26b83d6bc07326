"""Starts or resumes a run. This module reads the whole recipe, and gives each part of the trainer its own section."""

import logging
import os
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial

import torch

from ...shared import files, output
from ...shared.files import buckets, paths
from ...shared.output import kinds
from ...shared.process import messages, signals, spawning
from .. import bases, stages
from ..config import Size, TrainRecipe
from ..data.run_data import Data
from ..forecast.needs import Needs
from ..models.world_model import Models
from ..saved import camera_range, loading
from ..step import parallel
from ..step.networks import Networks
from . import cache_folder, cached_prompts, finished, removed_footage, saved_options, withheld
from .callbacks import (
    Callbacks,
    cameras,
    checkpointing,
    damaged_clips,
    divergence,
    images,
    metrics,
    previews,
    validation,
)
from .checkpoint import checkpoints, export, frozen, lineage, pins, seen, trained_on
from .checkpoint.record import TrainingHistory
from .loader import Loader
from .monitoring import first_samples, predictions, waiting
from .preflight import checks, effects, layout, overview, trials
from .request import WENT_BACK, Command, Request, StartingPoint
from .state import RunState
from .trainer import Outcome, Trainer

log = logging.getLogger(__name__)

WORKING = (
    *("recipe.yaml", "metrics.jsonl", "events.jsonl", "wandb-run", WENT_BACK, trained_on.FILE_NAME, seen.FOLDER),
    *("loss.png", first_samples.FILE_NAME, predictions.FILE_NAME),
    *("checkpoints", "preflight", "samples", "model", "model.partial", "model.abandoned", pins.FOLDER),
)
"""The entries of a run folder that training replaces or deletes."""


@contextmanager
def start_run(
    recipe: TrainRecipe,
    root: str | Sequence[str],
    run: str,
    stop: threading.Event,
    show: previews.Show | None,
    back_to: int | None,
    typed: Command | None,
) -> Iterator[Trainer | Outcome]:
    """Sets up a new or resumed training run, and yields its trainer, or only an `Outcome` if it is already finished.

    While the trainer is in use, the ranks are connected, the run folder is locked, and termination signals set
    `stop`. See `loop.train` for the arguments. Raises InputError if the config, the data or the machine is unsuitable.
    """
    spawning.check_main_guard()
    run_folder = paths.of(run)
    recipe = saved_options.fill(recipe, run)
    dataset_folders = (root,) if isinstance(root, str) else tuple(root)
    # Clusters send SIGTERM some time before they take a machine back.
    with (
        parallel.join() as world,
        signals.on_termination(stop.set),
        buckets.short_retries_after(stop),
        ExitStack() as stack,
    ):
        with world.together():
            checks.check_machine(recipe, world.size)
            checks.check_device(recipe)
        world = parallel.with_sequence_parallel(world, recipe.parallel)
        world.on_first(lambda: output.check(run, kinds.TRAINING, inputs=dataset_folders))
        removed_footage.delete(recipe, dataset_folders, run_folder, world, WORKING)
        world.on_first(lambda: export.recover_interrupted_upload(run_folder))

        selection = checks.open_selection(recipe, dataset_folders, run_folder, world)
        with world.together():
            data = checks.open_data(recipe, dataset_folders, selection)
            request = Request(
                recipe=recipe,
                outs=dataset_folders,
                selection=data.stream.hash,
                exclusions=data.stream.exclusions_hash,
                run=run_folder,
                back_to=back_to,
                typed=typed,
            )
            is_done = request.is_done()
            if not is_done:
                checks.check_kernels(recipe, world.device)
        if is_done:
            message = world.gather(world.on_first(lambda: finished.update_model(request, data.stream.fps, WORKING)))[0]
            yield Outcome(step=recipe.num_steps, finished=True, message=message)
            return

        world.on_first(lambda: cache_folder.check_reachable(recipe.latent_cache))
        locked_folder = world.on_first(
            lambda: stack.enter_context(output.write(run_folder, kinds.TRAINING, working=WORKING))
        )
        world.on_first(lambda: checkpoints.upgrade_all(run_folder / "checkpoints"))
        checkpoints.upload_leftovers(run_folder / "checkpoints", world)
        trainer = _build_trainer(request, data, world, locked_folder, stop, show)
        stack.callback(trainer.close)
        try:
            # Until now, Ctrl-C has ended the process at once, because there was nothing to save.
            with signals.handled(signal.SIGINT, lambda: _save_or_end(stop)), buckets.waiting_for_access():
                yield trainer
        except Exception as error:
            trainer.callbacks.on_error(error)
            raise


def _build_trainer(
    request: Request,
    data: Data,
    world: parallel.World,
    locked_folder: output.Output | None,
    stop: threading.Event,
    show: previews.Show | None,
) -> Trainer:
    """Builds the trainer with its networks, data loader and callbacks, and loads the checkpoint's weights, if any.

    Checkpoints and logs in the run folder are changed only after the networks have loaded.
    """
    start = request.start(world)
    recipe = start.record.recipe  # it includes the options that are inherited from the base model
    elsewhere = world.gather(world.on_first(lambda: withheld.find_across_folders(recipe, data.folders)))[0]
    data = checks.leave_out(data, recipe, elsewhere).for_model(recipe.model)
    has_previews = recipe.validation.prompts or recipe.logging.sample_every
    with world.together():
        cached_prompts.check_samples(data.selection, recipe, start.record.step)
        examples = []
        if has_previews:
            earlier_sizes = start.record.used_sizes
            examples = previews.read_examples(recipe.validation.prompts, recipe.clip_sizes, data, earlier_sizes)
    networks = _load_networks(request, start, data, world, examples)

    state = RunState(request, start, world, locked_folder, stop, data.describe())
    world.on_first(lambda: _record_clips(state, data, elsewhere))
    seen_before = world.on_first(lambda: withheld.find_seen(state.record, state.folder, data.folders, elsewhere))
    data = checks.leave_out(data, recipe, world.gather(seen_before)[0])

    loader = _build_loader(state, data, networks.models, [example.size for example in examples])
    trainer = Trainer(state, networks, loader, recipe.adam)
    validation_stream = data.open_validation_stream(recipe.sizes)
    held_out = None if "validation" in recipe.splits else validation_stream
    check_folders = partial(checks.check_folders, data.folders, str(state.folder), unlabeled=recipe.unlabeled)

    # The order matters. A step is checked for divergence, then saved, and only then come slow validation and previews.
    trainer.callbacks = Callbacks(
        images.TargetsImage(state, data),
        divergence.LossLevel(state, trainer.measure_losses),
        cameras.CameraStatistics(state, networks.models),
        damaged_clips.DamagedClips(state, data, check_folders),
        metrics.Metrics(state, networks.models, data, recipe.logging.every),
        divergence.Divergence(state, trainer.measure_losses, recipe.divergence, recipe.adam.skip_spikes),
        checkpointing.Checkpointing(state, networks, recipe.checkpoints.every),
        validation.Validation(state, networks, data, validation_stream, held_out, recipe.logging),
        previews.Previews(state, networks, examples, recipe.logging.sample_every or recipe.checkpoints.every, show),
        images.PredictionsImage(state, networks, data, held_out),
        checkpointing.CheckpointCommit(state),
    )
    world.on_first(lambda: _report_start(state, data, networks))
    return trainer


def _record_clips(state: RunState, data: Data, left_out: withheld.Withheld) -> None:
    """Saves which clips the run samples, with their licences and their fingerprints."""
    lineage.record_training_data(state.record, state.folder, data.folders, left_out.from_training)
    seen.SeenFootage(state.record, state.folder).store_fingerprints()


def _build_loader(state: RunState, data: Data, models: Models, preview_sizes: Sequence[Size]) -> Loader:
    """Builds the data loader and sets up its latent cache. Warns if the machines do not share that cache."""
    recipe = state.record.recipe
    world = state.world
    folder = cache_folder.locate(recipe.latent_cache, state.folder)
    loader = Loader(
        data=data,
        world=world,
        stages=[phase.stage for phase in recipe.phases],
        damaged=state.record.damaged,
        cache_folder=folder,
        cache_gb=recipe.latent_cache_gb,
    )
    if folder is None:
        return loader

    loader.cache_reserved_bytes = cache_folder.reserved_bytes(
        folder, state.folder, recipe, models, preview_sizes, state.step
    )
    loader.num_cache_writers = min(world.gather(len(cache_folder.find_sharing_ranks(folder, world))))
    if loader.num_cache_writers < world.size:
        state.log.warn(
            "cache_not_shared",
            f"The machines do not share the latent cache {folder}, so each of them encodes the same windows again. "
            "To train faster, set `latent_cache` to an address in a bucket, or to a folder on a shared file system.",
        )
    return loader


def _load_networks(
    request: Request,
    start: StartingPoint,
    data: Data,
    world: parallel.World,
    examples: Sequence[previews.PreviewInput],
) -> Networks:
    """Builds the networks from the base model, checks the run, and then tries its steps or restores its checkpoint."""
    run_folder = request.run
    history = start.record
    recipe = history.recipe
    _record_base_and_data(history, run_folder, data, world)
    # Memory and disk space follow from the networks' shapes, so they are checked before the weights are downloaded.
    is_on_hub = history.pins.get(recipe.model.base, "").startswith("@")
    with world.together():
        checks.check_sizes(pins.locate(recipe, run_folder, history.pins))
        # Only the first rank reads the weights, and it sends them to the others later.
        with nullcontext() if world.is_first and not is_on_hub else torch.device("meta"):
            models = export.build(run_folder, history)

    device_bytes = min(world.gather(layout.device_bytes(world.device)))
    chosen = world.on_first(partial(layout.choose, recipe.changed(sizes=data.sizes), models, world, device_bytes))
    recipe = recipe.changed(parallel=world.gather(chosen)[0])

    with world.together():
        effects.check(recipe, request.recipe, data, models, history.step, is_amended=bool(start.amendments))

    preview_sizes = [example.size for example in examples]
    needs = None
    remaining = recipe.schedule_after(history.step)
    if recipe.preflight and remaining:
        checks.check_data(remaining, data, world, history.damaged)
        with world.together():
            phases = tuple(phase.options for phase in remaining)
            needs = Needs.on_this_machine(recipe.changed(phases=phases), data, models, world, preview_sizes)
            checks.check_memory(needs)
    if recipe.preflight:
        checks.check_disk(recipe, models, run_folder, world, preview_sizes, history.step)
    if is_on_hub:
        models = world.on_first(lambda: export.build(run_folder, history)) or models
        if recipe.preflight:  # the download may have used the same disk
            checks.check_disk(recipe, models, run_folder, world, preview_sizes, history.step)
    history.frozen_weights = world.gather(world.on_first(lambda: frozen.identify(models, history, start.checkpoint)))[0]
    networks = Networks(models, stages.networks(recipe.phases, models), recipe.parallel, world, history.frozen_weights)
    if needs is not None and start.checkpoint is None:
        trials.try_all(needs, networks, examples, run_folder / "preflight")

    if recipe.adam.ema_decay is not None:
        networks.ema = networks.copy_parameters()
    if start.checkpoint is not None:
        with world.together():
            checkpoints.Checkpoints.restore(start.checkpoint, networks.trained, None, networks.ema)
    return networks


def _record_base_and_data(
    history: TrainingHistory, run_folder: paths.AnyPath, data: Data, world: parallel.World
) -> None:
    """Records in `history` which pretrained model a training run starts from, and what kind of video it trains on.

    That is the model's exact version and origin, the range of camera motion that it has seen, and the frame rate and
    sizes of the training samples. The trained model needs this metadata later.
    """
    model = history.recipe.model
    history.pins = world.gather(world.on_first(lambda: pins.pin_versions(model, run_folder, history.pins)))[0]
    history.ancestry = world.on_first(lambda: lineage.ancestry_of(history))

    history.fps = model.fps or data.stream.fps
    if history.step == 0 or history.used_sizes:
        history.used_sizes = [size for size in history.recipe.sizes if size in (*history.used_sizes, *data.sizes)]
    if history.step == 0 and "camera" in model.conditions.active:
        history.camera_range = camera_range.inherit(pins.locate(history.recipe, run_folder, history.pins).model.base)


def _report_start(state: RunState, data: Data, networks: Networks) -> None:
    """Logs the start of training, and prints an overview of the run with warnings about its data."""
    step = state.step
    request = state.request
    models = networks.models
    origin = f"resuming at step {step}" if step else loading.describe_origin(models)
    state.log.event(
        "start",
        step=step,
        ranks=state.world.size,
        outs=list(map(files.absolute, data.folders)),
        selection=request.selection,
        request=request.command.model_dump(),
        pins=state.record.pins,
        workers=data.reading.workers,
        loading_advice=waiting.advise(state.record.recipe, data.folders, data.how_to_add_workers),
        message=f"{origin}\ndata: {data.describe()}",
    )

    rows, findings = overview.describe(state.record.recipe, data, models)
    if partial := data.stream.describe_partial():
        state.log.event("partial_clips", message=partial)
    if state.world.spans_machines:
        description = layout.describe(networks.config, state.world)
        rows.append(("Layout", description))
        state.log.event("layout", step=step, message=description)
    base = models.config.base if bases.is_published(models.config.base) else "random weights"
    log.info("\n".join([f"Resuming at step {step}:" if step else f"Training from {base}:", *messages.table(rows)]))
    log.debug(loading.describe_origin(models))

    if state.start.goes_back:
        state.log.warn("went_back", f"The run went back to step {step}, and all later steps were discarded.", step=step)
    elif request.back_to is not None:
        state.log.note("repeated_command", request.describe_repetition(), step=step)
    if state.start.changes:
        state.log.note("options_changed", f"These options have changed: {state.start.changes}.", step=step)
    for finding in findings:
        report = state.log.warn if finding.is_warning else state.log.note
        report(finding.event, finding.text)


def _save_or_end(stop: threading.Event) -> None:
    """Handles Ctrl-C. The first one lets the run save before it ends, and a second one interrupts it at once."""
    if stop.is_set():
        raise KeyboardInterrupt
    # print is not safe in a signal handler.
    os.write(2, b"\nSaving after this step. Press Ctrl-C again to stop without saving.\n")
    stop.set()
