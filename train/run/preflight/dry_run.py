"""`worldreel train --dry-run`: the data, memory and time that a run would need. It loads no weights and writes nothing."""

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import torch

from ....shared import files
from ....shared.files import paths
from ....shared.process import device, messages
from ....shared.process.terminal import number
from ...config import Autoencoder, Rendering, ScheduledPhase, TrainRecipe
from ...data import reader, supervision
from ...data.clips import Selection
from ...models import integrity, parts
from ...step import stages
from ...step.costs import flops, memory
from ...step.parallel import World
from ..callbacks import previews
from ..checkpoint import pins
from ..data import Data
from ..request import Command, Request
from . import checks, overview

TFLOPS = 384.0
"""TFLOP/s that one H200 reached on the 5B transformer (tests/benchmarks/bench_step.py)."""
TIMED_SAMPLES = 3
MAX_ADVISED_WORKERS = 32
"""Few machines have more cores for each GPU."""
MAX_CPU_PARAMETERS = 100_000_000
"""A larger transformer is forecast for GPUs, even if the dry run is made on a machine without one."""
NUM_COUNTED_STEPS = 1000
"""The number of steps in which the share of each size is counted."""


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The result of a dry run."""

    rows: list[tuple[str, str]]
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
    """Forecasts a run on so many ranks. Raises InputError for anything that the run itself would refuse.

    `table` is the selection of synthetic clips that have not been rendered into `root` yet.
    """
    checks.check_machine(recipe, gpus)
    outs = (root,) if isinstance(root, str) else tuple(root)
    has_shards = table is None
    data = checks.open_data(recipe, outs, checks.open_selection(recipe, outs) if table is None else Selection(table))
    back_to = typed.back_to if typed else None
    recipe = _resolve(
        Request(recipe=recipe, outs=outs, selection=data.stream.hash, run=paths.of(run), back_to=back_to, typed=typed)
    )
    data = data.for_model(recipe.model)
    if recipe.validation.prompts:
        previews.read_examples(recipe.validation.prompts, recipe.clip_sizes, data)
    checks.check_sizes(recipe)
    with torch.device("meta"):
        models = parts.build(recipe.model)

    rows, findings = overview.describe(recipe, data, models, has_shards=has_shards)
    counts = supervision.count_pixels(recipe, outs[0], data.selection) if has_shards else {}
    warning, losses = supervision.describe_with_warning(recipe, data.selection, data.stream, counts)
    if warning:
        findings.insert(0, overview.Finding("few_moving_pixels", warning))
    details = ["How much of the data each loss uses:", *(f"  {line}" for line in losses)]

    uses_gpus = _uses_gpus(recipe, models, typed)
    world = World(rank=0, size=gpus, device=torch.device("cuda" if uses_gpus else "cpu"), group=None)
    disk, free = checks.disk_gib(recipe, models, paths.of(run))
    rows += [
        ("Model", _describe_base(recipe.model.base)),
        *_describe_memory(recipe, data, models, world),
        (
            "Disk",
            f"{_gib(disk * 2**30)} for checkpoints and the model"
            + ("" if files.is_remote(run) else f" ({free:,.0f} GiB free)"),
        ),
        *(
            _describe_time(recipe, data, models, gpus, has_shards)
            if uses_gpus
            else [("Time", "not estimated for a CPU")]
        ),
    ]
    return Forecast(rows=rows, details=details, findings=findings)


def _resolve(request: Request) -> TrainRecipe:
    """Returns the recipe that the run would use, with its inherited options and the place of its base model."""
    recipe = request.recipe if request.is_done() else request.start().record.recipe
    pinned = pins.read(request.run)
    if recipe.model.base not in pinned and Path(recipe.model.base).is_dir():  # other bases would have to be downloaded
        integrity.check_base(recipe.model)
    return pins.locate(recipe, request.run, pinned)


def _uses_gpus(recipe: TrainRecipe, models: parts.Models, typed: Command | None) -> bool:
    """People plan large runs on machines without a GPU, so a run that is too large for a CPU counts too."""
    is_on_cluster = typed is not None and any(word.startswith("--address") for word in typed.launch)
    is_large = sum(parameter.numel() for parameter in models.dit.parameters()) > MAX_CPU_PARAMETERS
    return is_on_cluster or is_large or checks.is_long(recipe) or device.default().type == "cuda"


def _describe_memory(recipe: TrainRecipe, data: Data, models: parts.Models, world: World) -> Iterator[tuple[str, str]]:
    used = recipe.changed(sizes=data.sizes)
    where = "for weights, optimizer and activations"
    if world.device.type == "cuda":
        where = "on one GPU" if world.size == 1 else f"on each of {world.size} GPUs"
    yield "Memory", f"{_gib(memory.of_step(used, models, world))} {where}"
    largest = memory.largest_size(recipe.sizes)
    if memory.largest_size((*data.sizes, largest)) not in data.sizes:
        needed = _gib(memory.of_step(recipe, models, world))
        yield "", f"{needed} with clips of the recipe's largest size, {overview.describe_size(largest)}"
    if recipe.validation.prompts or recipe.logging.sample_every:
        yield "", f"{_gib(memory.of_video(recipe, models, world))} while generating a preview"
    if recipe.parallel.offload:
        yield "", f"{_gib(memory.of_host(recipe, models))} of host memory, over all machines"


def _gib(num_bytes: float) -> str:
    return "under 1 GiB" if num_bytes < 2**30 else f"about {num_bytes / 2**30:,.0f} GiB"


def _describe_time(
    recipe: TrainRecipe, data: Data, models: parts.Models, gpus: int, has_shards: bool
) -> list[tuple[str, str]]:
    """Computes each phase's time from its FLOPs, or from the time that this machine takes to read a sample if that is longer."""
    steps_by_size = Counter(map(data.stream.size, range(NUM_COUNTED_STEPS)))
    num_uncached = data.stream.num_clips
    total_seconds = 0.0
    rows = []
    for phase in recipe.schedule:
        trained = stages.networks([phase.options], models)
        num_samples = len(phase.steps) * phase.batch
        operations = sum(flops.per_sample(models, trained, size) * count for size, count in steps_by_size.items())
        gpu_seconds = operations / NUM_COUNTED_STEPS / (TFLOPS * 1e12)
        num_cached = 0
        if recipe.latent_cache and not recipe.reading.keep and not isinstance(phase.stage, Autoencoder | Rendering):
            num_cached = max(0, num_samples - num_uncached)
            num_uncached = max(0, num_uncached - num_samples)
        cpu_seconds = _time_reader(recipe, data, phase, num_cached / num_samples) if has_shards else None
        sample_seconds, limit = _find_limit(gpu_seconds, cpu_seconds, data.reading.workers or 0)
        seconds = sample_seconds * num_samples / gpus
        total_seconds += seconds
        rows.append(
            ("", f"{phase.stage.kind}: {messages.duration(seconds) if seconds >= 60 else 'under a minute'}, {limit}")
        )
    if total_seconds < 60:
        return [("Time", "too short to estimate")]
    return [("Time", f"about {messages.duration(total_seconds)} on {number(gpus, 'H200 GPU')}"), *rows]


def _time_reader(recipe: TrainRecipe, data: Data, phase: ScheduledPhase, cached_share: float) -> float | None:
    """The mean CPU seconds that a sample of the phase takes on this machine; None if none can be read."""
    stream = data.stream_of(phase)
    shares = {False: 1 - cached_share, True: cached_share}
    if recipe.reading.keep or (recipe.reading.memory_gb and not recipe.latent_cache):  # a clip is decoded once
        shares = {False: min(1.0, stream.num_clips / (len(phase.steps) * stream.batch))}
    mean = 0.0
    for is_cached in filter(shares.get, shares):
        positions = (step * stream.batch for step in range(TIMED_SAMPLES))
        times = (
            reader.time_sample(stream, data.folders[0], phase.stage, one, is_cached=is_cached) for one in positions
        )
        measured = [seconds for seconds in times if seconds is not None]
        if not measured:
            return None
        mean += shares[is_cached] * statistics.median(measured)
    return mean


def _find_limit(gpu_seconds: float, cpu_seconds: float | None, workers: int) -> tuple[float, str]:
    """The seconds that a rank needs for a sample, and a sentence that says whether its GPU or its reader limits it."""
    if cpu_seconds is None:
        return gpu_seconds, "not counting data loading"
    reader_seconds = cpu_seconds / max(workers, 1)
    seconds = max(gpu_seconds, reader_seconds) if workers else gpu_seconds + reader_seconds
    if reader_seconds <= gpu_seconds:
        return seconds, "limited by the GPU"
    needed = math.ceil(cpu_seconds / gpu_seconds) if gpu_seconds else math.inf
    advice = f"; reading.workers={needed} would keep up" if needed <= MAX_ADVISED_WORKERS else ""
    return seconds, f"limited by data loading ({cpu_seconds:.2g} CPU seconds a sample on this machine){advice}"


def _describe_base(base: str) -> str:
    if Path(base).is_dir():
        size = sum(path.stat().st_size for path in Path(base).rglob("*.safetensors")) / 1e6
        return f"{base} ({size:,.0f} MB of weights)"
    if files.is_remote(base):
        return f"{base} (will be copied from its bucket)"
    if "/" not in base:
        return f"{base}, with random weights"
    return f"{base} (from the Hugging Face Hub; missing files will be downloaded)"
