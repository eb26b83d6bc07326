"""`worldreel train --dry-run`: the data, memory and time that a run would need.

It builds the networks on the device `meta`, and writes nothing to the run folder.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import torch

from ....shared import files
from ....shared.files import paths
from ....shared.process import device, messages
from ....shared.process.terminal import number
from ...config import Size, TrainRecipe, largest_size
from ...data import latent_cache, supervision, worker_count
from ...data.clips import Selection
from ...data.run_data import Data
from ...forecast import cache_plan, duration, memory, traffic
from ...forecast.disk_space import disk_bytes
from ...forecast.needs import Needs, has_previews
from ...models.world_model import Models
from ...saved import integrity, loading
from ...step import parallel
from ...step.parallel import World
from .. import cache_folder, cached_prompts, withheld
from ..callbacks import previews
from ..checkpoint import pins
from ..checkpoint.record import TrainingHistory
from ..request import Command, Request
from . import checks, effects, layout, overview

MAX_CPU_PARAMETERS = 100_000_000
"""A larger transformer is forecast for GPUs, even if the dry run is made on a machine without one."""
ETHERNET_GBITS = (100, 25)
"""The speeds of common Ethernet links, for which the forecast shows what the network between the machines costs."""


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The report of `train --dry-run`: a table of the data, memory and time that a run needs, and warnings."""

    rows: list[tuple[str, str]]
    needs: Needs
    """The forecasts that the rows on memory and disk space show, before rounding."""
    details: list[str]
    """Further lines, for `--verbose`."""
    findings: list[overview.Finding]

    def __str__(self) -> str:
        return "\n".join([*messages.table(self.rows), *self.details, *(finding.text for finding in self.findings)])


def report(
    recipe: TrainRecipe,
    root: str | Sequence[str],
    run: str,
    gpus: int,
    table: pa.Table | None = None,
    typed: Command | None = None,
) -> Forecast:
    """Forecasts the data, memory, disk space and time of a run, without starting it.

    It makes some of the run's checks of options and data, which raise InputError. Memory and disk needs are only
    reported.

    Args:
        root: The dataset folder or folders.
        run: The run folder.
        gpus: The number of ranks.
        table: The selection of synthetic clips that have not been rendered into `root` yet.
        typed: The command line, if there is one.
    """
    checks.check_machine(recipe, gpus)
    dataset_folders = (root,) if isinstance(root, str) else tuple(root)
    has_shards = table is None
    machine = duration.training_machine(gpus)
    selection = checks.open_selection(recipe, dataset_folders) if table is None else Selection(table)
    data = checks.open_data(recipe, dataset_folders, selection, machine)

    back_to = typed.back_to if typed else None
    requested = recipe
    recipe, history = _resolve_recipe(
        Request(
            recipe=recipe,
            outs=dataset_folders,
            selection=data.stream.hash,
            exclusions=data.stream.exclusions_hash,
            run=paths.of(run),
            back_to=back_to,
            typed=typed,
        )
    )
    data = checks.leave_out(data, recipe, withheld.find_across_folders(recipe, dataset_folders)).for_model(recipe.model)
    if has_shards:
        cached_prompts.check_samples(data.selection, recipe)
    preview_sizes = _list_preview_sizes(recipe, data)
    checks.check_sizes(recipe)
    with torch.device("meta"):
        models = loading.build(recipe.model)
    if history is None or history.step == 0:
        effects.check(recipe, requested, data, models, has_shards=has_shards)

    rows, findings = overview.describe(recipe, data, models, has_shards=has_shards)
    counts = supervision.count_pixels(recipe, dataset_folders[0], data.selection) if has_shards else {}
    losses = supervision.describe(recipe, data.selection, data.stream, counts)
    if losses.warning:
        advice = "" if messages.is_verbose() else " Add `--verbose` to see every loss."
        rows.append(("Losses", f"{losses.warning}.{advice}"))
    details = ["How much of the data each loss uses:", *(f"  {line}" for line in losses.table)]

    uses_gpus = _uses_gpus(recipe, models, typed)
    world = World(
        rank=0,
        size=gpus,
        device=torch.device("cuda" if uses_gpus else "cpu"),
        group=None,
        ranks_per_machine=math.gcd(gpus, machine.num_ranks) if uses_gpus else None,
    )
    rows.append(("Model", _describe_base(recipe.model.base)))
    if world.spans_machines:
        device_bytes = layout.device_bytes(world.device)
        recipe = recipe.changed(parallel=layout.choose(recipe.changed(sizes=data.sizes), models, world, device_bytes))
        rows.append(("Layout", layout.describe(recipe.parallel, world)))
        rows.append(("", f"assuming that a GPU has {_format_gib(device_bytes)}"))
    needs = Needs(recipe=recipe, data=data, models=models, world=world, machine=machine, previews=preview_sizes)
    rows += [*_describe_memory(needs), *_describe_disk(needs, paths.of(run))]

    vae_dtype = parallel.dtype_of(models.vae, recipe.parallel, world.device)
    first_step = history.step if history else 0
    plan = cache_plan.CachePlan()
    if cache := cache_folder.locate(recipe.latent_cache, paths.of(run)):
        room_bytes = cache_folder.room_bytes(cache, paths.of(run), recipe, models, preview_sizes, first_step)
        plan = cache_plan.plan_cache(recipe, data, models, vae_dtype, room_bytes)
    if cache and plan.num_windows:
        size = latent_cache.describe_bytes(plan.needed_bytes)
        rows.append(("Cache", f"about {size} for the latents of {number(plan.num_windows, 'window')}, in {cache}"))
        if plan.needed_bytes > plan.room_bytes:
            text = latent_cache.describe_lack_of_room(cache, plan.needed_bytes, plan.room_bytes, recipe.latent_cache_gb)
            findings.insert(0, overview.Finding("cache_too_small", text))

    if uses_gpus:
        forecaster = duration.Forecaster(
            recipe=recipe,
            data=data,
            models=models,
            cache_plan=plan,
            num_gpus=gpus,
            machine=machine,
            has_shards=has_shards,
        )
        rows += _describe_time(forecaster, world)
    else:
        # The run would use this machine, so it must have room for the workers.
        worker_count.choose(recipe.reading, data.sizes, recipe.largest_micro_batch, worker_count.Machine.here())
        rows.append(("Time", "not estimated for a CPU"))
    return Forecast(rows=rows, needs=needs, details=details, findings=findings)


def _resolve_recipe(request: Request) -> tuple[TrainRecipe, TrainingHistory | None]:
    """Returns the recipe that the run would use, with its inherited options and its pinned base model.

    The second result is the run's history, or None if the run is finished.
    """
    history = None if request.is_done() else request.start().record
    recipe = history.recipe if history else request.recipe
    pinned = pins.read(request.run)
    if recipe.model.base not in pinned and Path(recipe.model.base).is_dir():  # other bases would have to be downloaded
        integrity.check_base(recipe.model)
    return pins.locate(recipe, request.run, pinned), history


def _list_preview_sizes(recipe: TrainRecipe, data: Data) -> list[Size]:
    """Returns the size of each preview video. Raises InputError if their table is unusable."""
    if recipe.validation.prompts:
        return [example.size for example in previews.read_examples(recipe.validation.prompts, recipe.clip_sizes, data)]
    return [largest_size(recipe.changed(sizes=data.sizes).clip_sizes)] if has_previews(recipe) else []


def _uses_gpus(recipe: TrainRecipe, models: Models, typed: Command | None) -> bool:
    """Guesses whether the run will use GPUs. A large run counts, since people plan those on machines without one."""
    is_on_cluster = typed is not None and any(word.startswith("--address") for word in typed.launch)
    is_large = sum(parameter.numel() for parameter in models.dit.parameters()) > MAX_CPU_PARAMETERS
    return is_on_cluster or is_large or checks.is_long(recipe) or device.default().type == "cuda"


def _describe_memory(needs: Needs) -> Iterator[tuple[str, str]]:
    """Yields the (title, text) rows of the dry run's report that estimate the GPU memory and the main memory."""
    recipe = needs.recipe
    world = needs.world
    where = "for weights, optimizer and activations"
    if world.device.type == "cuda":
        where = "on one GPU" if world.size == 1 else f"on each of {world.size} GPUs"
    yield "Memory", f"{_format_gib(needs.gpu_bytes())} {where}"

    largest = largest_size(recipe.sizes)
    if largest_size((*needs.data.sizes, largest)) not in needs.data.sizes:
        needed = _format_gib(memory.of_step(recipe, needs.models, world))
        yield "", f"{needed} with clips of the recipe's largest size, {overview.describe_size(largest)}"
    if needs.previews:
        yield "", f"{_format_gib(needs.preview_gpu_bytes())} while generating a preview"
    if world.device.type == "cuda":
        machine = " on the first machine" if world.spans_machines else ""
        yield "", f"{_format_gib(max(needs.host_bytes().values()))} of main memory{machine}"


def _describe_disk(needs: Needs, run_folder: paths.AnyPath) -> Iterator[tuple[str, str]]:
    """Yields the (title, text) rows of the dry run's report that compare the needed and the free disk space."""
    recipe = needs.recipe
    contents = "checkpoints, previews and the model" if needs.previews else "checkpoints and the model"
    in_run_folder = f"{_format_gib(disk_bytes(recipe, needs.models, needs.previews))} for {contents}"
    local_gib, free_gib = checks.disk_gib(recipe, needs.models, run_folder)
    if files.is_remote(run_folder):
        yield "Disk", f"{in_run_folder}, in the bucket"
        yield "", f"{_format_gib(local_gib * 2**30)} on local disks during their upload ({free_gib:,.0f} GiB free here)"
    else:
        yield "Disk", f"{in_run_folder} ({free_gib:,.0f} GiB free)"
    if Path(recipe.model.base).is_dir():
        yield "", f"{_format_gib(count_weight_bytes(recipe.model.base))} for the run's copy of the base model"


def count_weight_bytes(folder: str) -> int:
    """Returns the size of the weight files of a model in a local folder."""
    return sum(path.stat().st_size for path in Path(folder).rglob("*.safetensors"))


def _format_gib(num_bytes: float) -> str:
    return "under 1 GiB" if num_bytes < 2**30 else f"about {num_bytes / 2**30:,.0f} GiB"


def _describe_time(forecaster: duration.Forecaster, world: World) -> Iterator[tuple[str, str]]:
    """Yields the (title, text) rows of the dry run's report on the training time and the hardware that it assumes."""
    machine = forecaster.machine
    phases = [forecaster.time_phase(phase) for phase in forecaster.recipe.schedule]
    pre_encoding = forecaster.time_pre_encoding()
    durations = [pre_encoding, *phases] if pre_encoding else phases
    total_seconds = sum(estimate.seconds for estimate in durations)
    if total_seconds < 60:
        yield "Time", "too short to estimate"
        return

    workers = number(forecaster.data.reading.workers or 0, "worker")
    hardware = f"{number(machine.num_ranks, 'GPU')} and {number(machine.num_cores, 'core')}"
    yield "Loader", f"{workers} for each GPU, assuming that a machine has {hardware}"
    assumption = ", starting with an empty cache" if forecaster.cache_plan.num_windows else ""
    yield "Time", f"about {messages.duration(total_seconds)} on {number(forecaster.num_gpus, 'H200 GPU')}{assumption}"
    for estimate in durations:
        time = messages.duration(estimate.seconds) if estimate.seconds >= 60 else "under a minute"
        yield "", f"{estimate.name}: {time}, limited by {estimate.bottleneck}"
    if forecaster.data.how_to_add_workers and any(
        estimate.bottleneck.startswith(duration.DECODING) for estimate in durations
    ):
        yield "", forecaster.data.how_to_add_workers

    if world.spans_machines:
        recipe = forecaster.recipe.changed(sizes=forecaster.data.sizes)
        yield from _describe_network(recipe, forecaster.models, world, phases)


def _describe_network(
    recipe: TrainRecipe, models: Models, world: World, durations: list[duration.Duration]
) -> Iterator[tuple[str, str]]:
    """Yields the (title, text) rows on the network that a run needs. `durations` are those of its phases."""
    gigabits = [8e-9 * traffic.of_step(recipe, phase, models, world) * len(phase.steps) for phase in recipe.schedule]
    rates = [amount / time.seconds if time.seconds else 0.0 for amount, time in zip(gigabits, durations)]
    yield "Network", f"the GPUs need {math.ceil(max(rates)):,} Gbit/s between each machine and the others"
    yield "", "at that rate, the exchange takes as long as the computing, and only partly overlaps with it"

    speeds = [speed for speed in ETHERNET_GBITS if speed < max(rates)]
    suggests_batch = bool(speeds) and _larger_batch_helps(recipe, models, world)
    for speed in speeds:
        text = f"at {speed} Gbit/s, the exchange alone would take {messages.duration(sum(gigabits) / speed)}"
        if suggests_batch:
            multiple = world.size // recipe.parallel.sequence_parallel * recipe.parallel.micro_batch
            batch = recipe.batch * max(rates) / speed
            text += f"; batch={math.ceil(batch / multiple) * multiple} would fit that network"
        yield "", text
    if suggests_batch and recipe.parallel.gradient_precision == "float32":
        yield "", "To halve the exchange, set parallel.gradient_precision=bfloat16."


def _larger_batch_helps(recipe: TrainRecipe, models: Models, world: World) -> bool:
    """Checks whether more micro-batches in a step would fit into memory, and add nothing to the step's exchange."""
    if any(phase.batch for phase in recipe.phases):  # the option `batch` does not reach such a phase
        return False

    larger = recipe.changed(batch=2 * recipe.batch)
    exchanges_no_more = all(
        traffic.of_step(larger, new, models, world) == traffic.of_step(recipe, old, models, world)
        for old, new in zip(recipe.schedule, larger.schedule)
    )
    return exchanges_no_more and layout.fits(larger, models, world, layout.device_bytes(world.device))


def _describe_base(base: str) -> str:
    """Describes where the base model comes from: a local folder, a bucket, the hub or random weights."""
    if Path(base).is_dir():
        return f"{base} ({count_weight_bytes(base) / 1e6:,.0f} MB of weights)"
    if files.is_remote(base):
        return f"{base} (will be copied from its bucket)"
    if "/" not in base:
        return f"{base}, with random weights"
    return f"{base} (from the Hugging Face Hub; missing files will be downloaded)"
