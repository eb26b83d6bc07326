"""`worldreel train --dry-run`: the data, memory and time that a run would need. It loads no weights and writes nothing."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pyarrow as pa
import torch
from huggingface_hub import try_to_load_from_cache

from ...shared import files
from ...shared.files import paths
from ..checkpoint import pins
from ..config import TrainRecipe
from ..costs import flops, memory
from ..data import taught
from ..data.clips import Selection
from ..models import parts
from ..monitoring import preview
from ..request import Command, Request
from ..step import stages
from ..step.parallel import World
from . import checks

TFLOPS = 384.0
"""TFLOP/s that one H200 reached on the 5B transformer (tests/benchmarks/bench_step.py)."""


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
    recipe = pins.locate(recipe, paths.of(run), pins.read(paths.of(run)))
    if recipe.validation.prompts:
        preview.examples(recipe, outs[0], stream)
    checks.check_sizes(recipe)
    steps_by_size = Counter(stream.size(step) for step in range(1000))
    sizes = ", ".join(f"{size} in {count / 10:.0f} % of the steps" for size, count in steps_by_size.most_common())
    lines = [f"data    {', '.join(outs)}: {stream.num_clips} clips; {sizes}; {stream.describe_shares()}"]
    with torch.device("meta"):
        models = parts.build(recipe.model)
    lines += [f"        {note}" for note in checks.describe_left_out(recipe, selection, stream, models).values()]
    counts = taught.count_pixels(recipe, outs[0], selection) if table is None else {}
    heading, *losses = taught.describe(recipe, selection, stream, counts)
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
    for phase in recipe.phases:
        trained = stages.networks([phase], models)
        samples = phase.steps * recipe.of_phase(phase).batch
        per_sample = sum(flops.per_sample(models, trained, size) * n for size, n in steps_by_size.items()) / 1000
        hours = per_sample * samples / (gpus * TFLOPS * 1e12) / 3600
        lines.append(f"stage   {phase.stage.kind}: {phase.steps} steps, {samples} samples, {hours:.1f} h on H200s")
    return "\n".join(lines)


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
