"""`worldreel train --dry-run`: the data, memory and time that a run would need. It loads no weights and writes nothing."""

import math
import statistics
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pyarrow as pa
import torch
from huggingface_hub import try_to_load_from_cache

from ....shared import files
from ....shared.files import paths
from ...config import Autoencoder, Rendering, TrainRecipe
from ...config.run import ScheduledPhase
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
from . import checks

TFLOPS = 384.0
"""TFLOP/s that one H200 reached on the 5B transformer (tests/benchmarks/bench_step.py)."""
TIMED_SAMPLES = 3
MAX_ADVISED_WORKERS = 32
"""Few machines have more cores for each GPU."""


def report(
    recipe: TrainRecipe,
    root: str | Sequence[str],
    run: str,
    gpus: int,
    table: pa.Table | None = None,
    typed: Command | None = None,
) -> str:
    """Lines about data, base model, memory, disk and the time of each stage. Raises InputError for what a run would refuse.

    `table` is the selection, if there is none in `root` yet.
    """
    checks.check_machine(recipe, gpus)
    outs = (root,) if isinstance(root, str) else tuple(root)
    selection = checks.open_selection(recipe, outs) if table is None else Selection(table)
    stream = checks.open_stream(recipe, selection)
    back_to = typed.back_to if typed else None
    request = Request(recipe=recipe, outs=outs, selection=stream.hash, run=paths.of(run), back_to=back_to, typed=typed)
    if not request.is_done():
        recipe = request.start().record.recipe
    pinned = pins.read(paths.of(run))
    if recipe.model.base not in pinned and Path(recipe.model.base).is_dir():  # other bases would have to be downloaded
        integrity.check_base(recipe.model)
    recipe = pins.locate(recipe, paths.of(run), pinned)
    data = Data(folders=outs, selection=selection, stream=stream, reading=recipe.reading, model=recipe.model)
    if recipe.validation.prompts:
        previews.read_examples(recipe.validation.prompts, recipe.clip_sizes, data)
    checks.check_sizes(recipe)
    steps_by_size = Counter(stream.size(step) for step in range(1000))
    sizes = ", ".join(f"{size} in {count / 10:.0f} % of the steps" for size, count in steps_by_size.most_common())
    lines = [f"data    {', '.join(outs)}: {stream.num_clips} clips; {sizes}; {stream.describe_shares()}"]
    with torch.device("meta"):
        models = parts.build(recipe.model)
    lines += [f"        {note}" for note in checks.describe_left_out(recipe, selection, stream, models).values()]
    counts = supervision.count_pixels(recipe, outs[0], selection) if table is None else {}
    heading, *losses = supervision.describe(recipe, selection, stream, counts)
    lines += [f"taught  {heading}", *(f"        {line}" for line in losses)]
    lines.append(_describe_base(recipe.model.base))
    world = World(rank=0, size=gpus, device=torch.device("cuda"), group=None)
    needed = f"memory  about {memory.of_step(recipe, models, world) / 2**30:.0f} GiB on each of {gpus} GPUs"
    if recipe.parallel.offload:
        needed += f", {memory.of_host(recipe, models) / 2**30:.0f} on their hosts together"
    if recipe.validation.prompts or recipe.logging.sample_every:
        needed += f"; {memory.of_video(recipe, models, world) / 2**30:.0f} while it makes a video"
    lines.append(needed)
    disk, free = checks.disk_gib(recipe, models, paths.of(run))
    room = "" if files.is_remote(run) else f"; {free:.0f} are free"
    lines.append(
        f"disk    about {disk:.0f} GiB in {run}, for {recipe.checkpoints.keep} checkpoints and the model{room}"
    )
    num_uncached = stream.num_clips
    for phase in recipe.schedule:
        trained = stages.networks([phase.options], models)
        samples = len(phase.steps) * phase.batch
        per_sample = sum(flops.per_sample(models, trained, size) * n for size, n in steps_by_size.items()) / 1000
        gpu_seconds = per_sample / (TFLOPS * 1e12)
        num_cached = 0
        if recipe.latent_cache and not recipe.reading.keep and not isinstance(phase.stage, Autoencoder | Rendering):
            num_cached = max(0, samples - num_uncached)
            num_uncached = max(0, num_uncached - samples)
        cpu_seconds = _time_reader(recipe, data, phase, num_cached / samples) if table is None else None
        seconds, limit = _find_limit(gpu_seconds, cpu_seconds, recipe.reading.workers)
        hours = seconds * samples / gpus / 3600
        lines.append(f"stage   {phase.stage.kind}: {len(phase.steps)} steps, {samples} samples, {hours:.1f} h on H200s")
        lines.append(f"        {limit}")
    return "\n".join(lines)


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
        return gpu_seconds, "without the reader's time, because no sample can be read yet"
    reader_seconds = cpu_seconds / max(workers, 1)
    seconds = max(gpu_seconds, reader_seconds) if workers else gpu_seconds + reader_seconds
    times = f"a sample takes {gpu_seconds:.2g} s on the GPU, and {cpu_seconds:.2g} CPU s to read on this machine"
    if reader_seconds <= gpu_seconds:
        return seconds, f"the GPU is the limit: {times}"
    needed = math.ceil(cpu_seconds / gpu_seconds) if gpu_seconds else math.inf
    advice = f"; reading.workers={needed} would keep up" if needed <= MAX_ADVISED_WORKERS else ""
    return seconds, f"the reader is the limit: {times}{advice}"


def _describe_base(base: str) -> str:
    if Path(base).is_dir():
        size = sum(path.stat().st_size for path in Path(base).rglob("*.safetensors")) / 1e9
        return f"model   {base}: {size:.1f} GB of weights in this folder"
    if files.is_remote(base):
        return f"model   {base}: is read from its bucket"
    if "/" not in base:
        return f"model   {base}: random weights, nothing to load"
    is_cached = isinstance(try_to_load_from_cache(base, "transformer/config.json"), str)
    return f"model   {base}: {'in the cache of the hub' if is_cached else 'will be downloaded from the hub'}"
