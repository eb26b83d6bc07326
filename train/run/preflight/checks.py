"""Checks before a long run begins, so that it does not fail in its third hour.

They read a sample of every source, compare the memory needed with the device's, run a step of every phase, and write and read a
checkpoint.
"""

import io
import itertools
import logging
import math
import os
import shutil
from collections.abc import Sequence
from importlib.util import find_spec

import pyarrow.parquet as pq
import torch
from torch import nn

from ....shared import files
from ....shared.errors import InputError
from ....shared.files import local_copy
from ....shared.files.paths import AnyPath, BucketPath
from ....shared.process import device, limits
from ... import bases
from ...config import TrainRecipe
from ...data import prompts, unlabeled
from ...data.clips import Selection, check_current
from ...data.combined import CombinedSelection
from ...data.noise import Noise
from ...data.reader import check_shared_memory, read
from ...data.sample import check_size
from ...data.stream import Stream
from ...encoding import text_encoders
from ...models.parts import Models
from ...step import parallel, stages
from ...step.costs import memory
from ...step.parallel import World
from ...step.update import unfreeze
from ..checkpoint.checkpoints import Checkpoints, find
from ..monitoring.log import check as check_trackers

log = logging.getLogger(__name__)

COUNTED_PROMPTS = 10_000
ROWS_PER_GROUP = 2_000
"""Rows of a selection that are read at once when a clip of a large one is drawn."""
MAX_READ_ATTEMPTS = 3
"""The number of a source's first clips that must all be unreadable for the source to count as unreadable."""
LARGE_RUN_PIXELS = 1e9
"""The total pixels of all samples above which a run takes hours on a CPU. The recipe `small` has a fifth of this."""


def check_device(recipe: TrainRecipe) -> None:
    """Names the device. Raises InputError if a large run would take the CPU because torch cannot use the GPU."""
    samples = sum(phase.steps * recipe.of_phase(phase).batch for phase in recipe.phases)
    pixels = samples * max(size.frames * size.height * size.width for size in recipe.sizes)
    device.announce(is_large=pixels > LARGE_RUN_PIXELS or bases.is_published(recipe.model.base))


def check_machine(recipe: TrainRecipe, num_ranks: int) -> None:
    """Checks what can be known without data and model. Raises InputError for the first problem."""
    parallel.check(recipe, num_ranks)
    check_trackers(recipe.logging)
    if recipe.adam.bits == 8 and find_spec("torchao") is None:
        raise InputError("adam.bits=8 needs the package torchao: pip install 'worldreel[float8]'")
    check_shared_memory(recipe.reading, recipe.sizes, recipe.largest_micro_batch)


def open_selection(
    recipe: TrainRecipe, outs: Sequence[str], run: AnyPath | None = None, world: World | None = None
) -> Selection:
    """The clips of all OUTs. Plain tars are listed into `run` by the first rank for all, because that opens every video."""
    if not recipe.unlabeled:
        selections = [
            Selection(out, shards_elsewhere=recipe.shards_elsewhere, absent=check_current(out)) for out in outs
        ]
        return selections[0] if len(outs) == 1 else CombinedSelection(dict(zip(outs, selections)), recipe.mixture or {})
    if len(outs) > 1:
        raise InputError(f"unlabeled=true: expected one folder of tars, found {len(outs)}; name a folder above them")
    if run is None or world is None:
        return Selection(unlabeled.selection(outs[0]))
    path = run / "tars.parquet"
    with world.together():
        if world.is_first:
            before = pq.read_table(io.BytesIO(path.read_bytes())) if path.exists() else None
            table = unlabeled.selection(outs[0], before)
            if before is None or not table.equals(before):  # another trainer may be reading it
                files.write_whole(path, lambda file: pq.write_table(table, file, row_group_size=ROWS_PER_GROUP))
    return Selection(local_copy.fetch(run, [path.name]) / path.name, shards_elsewhere=recipe.shards_elsewhere)


def open_stream(recipe: TrainRecipe, selection: Selection) -> Stream:
    """The samples of a run. Raises InputError if there are none."""
    return Stream(
        selection,
        seed=recipe.seed,
        batch=recipe.batch,
        sizes=recipe.sizes,
        mixture=recipe.mixture,
        splits=recipe.splits,
        partial_clips=recipe.partial_clips,
        motion_words=recipe.motion_words,
        augmentations=recipe.augmentations,
        conditions=recipe.model.conditions,
    )


def check_sizes(recipe: TrainRecipe) -> None:
    """Raises InputError for a size that the base would silently crop."""
    side = bases.find(recipe.model.base).side
    for size in recipe.sizes:
        check_size(size.frames, size.height, size.width, side, recipe.model.detail)


def describe_left_out(recipe: TrainRecipe, selection: Selection, stream: Stream, models: Models) -> dict[str, str]:
    """Sentences about unused, masked and enlarged clips, and about prompts that are not read whole, by their events' names."""
    sentences = {"unused_clips": stream.describe_unused(), "partial_clips": stream.describe_partial()}
    sentences["enlarged_clips"] = stream.enlarged.describe("sizes", is_annotated=not recipe.unlabeled)
    reads_prompts = "dit" in stages.networks(recipe.phases, models)
    if reads_prompts and isinstance(models.text, text_encoders.T5):  # `cache-text` counts those of a cache
        first = list(itertools.islice(prompts.of_selection(selection, recipe), COUNTED_PROMPTS))
        note = " (only the first clips were counted)" if len(first) == COUNTED_PROMPTS else ""
        if said := prompts.describe_long(set(first), models.text.fits):
            sentences["long_prompts"] = said + note
        if said := prompts.describe_unknown(set(first), models.text.unknown_words):
            sentences["unknown_words"] = said + note
    return {kind: sentence for kind, sentence in sentences.items() if sentence}


def check_disk(recipe: TrainRecipe, models: Models, folder: AnyPath) -> None:
    """Raises InputError if the checkpoints and the model have no room in the folder."""
    needed, free = disk_gib(recipe, models, folder)
    if needed > free:
        raise InputError(
            f"{folder}: {free:.1f} GiB are free, checkpoints and model take {needed:.1f}: use a larger disk, or checkpoints.keep=1"
        )


def disk_gib(recipe: TrainRecipe, models: Models, folder: AnyPath) -> tuple[float, float]:
    """The disk space that a run needs, and the free space where its checkpoints will be, in GiB. A bucket has no limit."""
    needed = memory.on_disk(recipe, models) / 2**30
    if isinstance(folder, BucketPath):
        return needed, math.inf
    there = next(path for path in (folder / "checkpoints", folder, *folder.absolute().parents) if path.exists())
    return needed, shutil.disk_usage(there).free / 2**30


def check_data(recipe: TrainRecipe, root: str, stream: Stream, world: World) -> None:
    """Reads one sample of every dataset at every size. Raises InputError for a source without a readable clip."""
    parts = frozenset[str]().union(*(phase.stage.parts for phase in recipe.phases))
    for dataset, size in stream.sources()[world.rank :: world.size]:
        for number in range(MAX_READ_ATTEMPTS):
            failures = read(stream, root, parts, recipe.reading, [stream.position_of(dataset, size, number)]).failures
            if not failures:
                break
        else:
            raise InputError(f"no clip of {dataset} at {size} can be read: {failures[0].reason}")


def check_memory(recipe: TrainRecipe, models: Models, world: World) -> None:
    """Raises InputError if a step needs more memory than the GPU has."""
    if world.device.type != "cuda":
        return
    needed = memory.of_step(recipe, models, world) / 2**30
    available = torch.cuda.get_device_properties(world.device).total_memory / 2**30
    log.debug("event=memory needs_gib=%.1f has_gib=%.1f", needed, available)
    if needed > available:
        raise InputError(
            f"weights, gradients, optimizer and activations take {needed:.0f} GiB on each GPU, which has {available:.0f}: "
            "use more ranks with parallel.mode=fsdp, adam.bits=8, parallel.offload, model.lora_rank, "
            "parallel.activation_checkpointing=full or parallel.sequence_parallel"
        )
    share = int(os.environ.get("LOCAL_WORLD_SIZE", 1)) / world.size
    on_host = share * memory.of_host(recipe, models) / 2**30
    has = limits.memory_gib()
    if on_host > has:
        raise InputError(
            f"with parallel.offload, weights, gradients and optimizer take {on_host:.0f} GiB of this machine's memory, "
            f"which has {has:.0f}: use adam.bits=8, model.lora_rank or more machines"
        )


def check_steps(
    recipe: TrainRecipe,
    root: str,
    stream: Stream,
    world: World,
    models: Models,
    trained: dict[str, nn.Module],
    folder: AnyPath,
) -> None:
    """Computes the gradient of every phase on the first samples, then saves and restores a checkpoint. Changes no weight.

    Raises InputError for a gradient that is not finite, and for a checkpoint that does not restore what was saved.
    """
    for phase in recipe.phases:
        of_phase = recipe.of_phase(phase)
        samples = stream.of_phase(recipe, phase)
        positions = samples.positions(0, world.data_rank, world.data_size)
        positions = positions[: of_phase.parallel.micro_batch]
        parameters = unfreeze(phase, models, trained)
        loaded = read(samples, root, phase.stage.parts, recipe.reading, positions)
        # a second micro-batch needs more memory: it runs beside the gradient of the first
        for _ in range(min(2, of_phase.num_micro_batches(world.size))):
            with parallel.attention(recipe.parallel, world.device):
                with parallel.precision(recipe.parallel, world.device):
                    noise = Noise(seed=recipe.seed, positions=loaded.positions)
                    losses = stages.loss(phase.stage, models, loaded.batch.to(world.device), noise)
                losses["total"].backward()
        norm = float(parallel.clip(parameters, recipe.adam.max_norm))
        for module in trained.values():
            module.zero_grad(set_to_none=True)
        if not math.isfinite(norm):
            raise InputError(f"{phase.stage.kind}: the gradient of {', '.join(loaded.batch.ids)} is not finite")
    _check_checkpoint(world, trained, folder / "preflight")


def _check_checkpoint(world: World, trained: dict[str, nn.Module], folder: AnyPath) -> None:
    parameters = dict(nn.ModuleDict(trained).named_parameters())
    originals = {name: parameter.detach().clone() for name, parameter in parameters.items()}
    checkpoints = Checkpoints(folder, world)
    checkpoints.save(trained, torch.optim.AdamW(parameters.values(), lr=0.0), {}, {"step": 0}, wait=True)
    with torch.no_grad():
        for parameter in parameters.values():
            parameter.zero_()
    checkpoints.restore(find(folder, 0, world), trained, None, {})
    for name, parameter in parameters.items():
        if not torch.equal(parallel.local(parameter), parallel.local(originals[name])):
            raise InputError(f"{folder}: {name} did not come back from a checkpoint as it was saved")
    world.wait()
    if world.is_first:
        files.remove_folder(folder)
