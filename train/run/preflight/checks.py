"""Opens a run's data, and checks the run before it begins, so that it does not fail in its third hour.

The checks read a sample of every dataset, and compare the forecasts of `needs.py` with what the machine has.
`trials.py` then tries what the run will do later.
"""

import io
import logging
import shutil
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from dataclasses import replace
from importlib.util import find_spec

import pyarrow.parquet as pq
import torch

from ....shared import files, output
from ....shared.errors import InputError
from ....shared.files import local_copy
from ....shared.files.paths import AnyPath, BucketPath
from ....shared.output import kinds
from ....shared.process import compiler, device
from ... import bases
from ...config import ScheduledPhase, Size, TrainRecipe
from ...data import unlabeled, worker_count
from ...data.clips import Selection, check_current
from ...data.combined import CombinedSelection
from ...data.latent_cache import describe_bytes
from ...data.run_data import Data
from ...data.sample import check_size
from ...data.stream import Stream
from ...forecast import memory
from ...forecast.disk_space import missing_bytes
from ...forecast.needs import Needs, has_previews
from ...models.world_model import Models
from ...step import parallel
from ...step.parallel import World
from ..cache_folder import find_sharing_ranks
from ..checkpoint import checkpoints
from ..monitoring.log import check as check_trackers
from ..withheld import Withheld
from . import layout, remedies

log = logging.getLogger(__name__)

ROWS_PER_GROUP = 2_000
"""Rows of a selection that are read at once when a clip of a large one is sampled."""
MAX_READ_ATTEMPTS = 3
"""The number of a source's first clips that must all be unreadable for the source to count as unreadable."""
LARGE_RUN_PIXELS = 1e9
"""The total pixels of all samples above which a run takes hours on a CPU. The recipe `small` has a fifth of this."""


def is_long(recipe: TrainRecipe) -> bool:
    """Checks whether a run has so many pixels to process that even a small model would take hours on a CPU."""
    largest = max(size.frames * size.height * size.width for size in recipe.sizes)
    return recipe.num_samples(recipe.num_steps) * largest > LARGE_RUN_PIXELS


def check_device(recipe: TrainRecipe) -> None:
    """Reports the device. Raises InputError if a large run would use the CPU only because torch cannot use the GPU."""
    device.announce(is_large=is_long(recipe) or bases.is_published(recipe.model.base))


def check_kernels(recipe: TrainRecipe, rank_device: torch.device) -> None:
    """Raises InputError if the recipe needs a compiler or float8, and this machine lacks it.

    Every rank calls it. A dry run does not, because it may run on a login node.
    """
    if recipe.parallel.precision == "bfloat16" and parallel.is_old_gpu(rank_device):
        log.warning("In bfloat16, this GPU needs far more memory than estimated. Set parallel.precision=auto.")

    on_gpu = rank_device.type == "cuda"
    if recipe.adam.bits == 8:  # torchao compiles the optimizer's step
        compiler.check("adam.bits=8", "adam.bits=32", on_gpu=on_gpu)
    if not any(phase.stage.trains_transformer for phase in recipe.phases):
        return

    if recipe.parallel.compile:
        compiler.check("parallel.compile=true", "parallel.compile=false", on_gpu=on_gpu)
    if recipe.parallel.precision == "float8":
        parallel.check_float8(rank_device)


def check_machine(recipe: TrainRecipe, num_ranks: int) -> None:
    """Raises InputError if the recipe does not suit the number of ranks, or needs a missing package or login."""
    parallel.check(recipe.schedule, recipe.parallel, num_ranks)
    check_trackers(recipe.logging)
    if recipe.adam.bits == 8 and find_spec("torchao") is None:
        raise InputError("adam.bits=8 needs the package torchao: pip install torchao")


def check_folders(dataset_folders: Sequence[str], run_folder: str, *, unlabeled: bool) -> None:
    """Raises InputError if training cannot use the run folder or a dataset folder.

    For example, the run folder may hold other output, or a labeled dataset may not be curated or have changed since.
    """
    output.check(run_folder, kinds.TRAINING, inputs=dataset_folders)
    if not unlabeled:
        for folder in dataset_folders:
            check_current(folder)


def open_selection(
    recipe: TrainRecipe, dataset_folders: Sequence[str], run_folder: AnyPath | None = None, world: World | None = None
) -> Selection:
    """Opens the table of training clips: the curated clips of all datasets, or the videos in unlabeled tars."""
    if not recipe.unlabeled:
        selections = [_open_curated(folder, recipe, world) for folder in dataset_folders]
        if len(dataset_folders) == 1:
            return selections[0]
        return CombinedSelection(dict(zip(dataset_folders, selections)), recipe.mixture or {})

    if len(dataset_folders) > 1:
        raise InputError(
            f"unlabeled=true reads only one folder of tars, but {len(dataset_folders)} were given. "
            "Pass a folder that contains them all."
        )
    if run_folder is None or world is None:
        return Selection(unlabeled.selection(dataset_folders[0]))

    # Listing plain tars opens every video, so the first rank does it and saves the result for the others.
    path = run_folder / "tars.parquet"
    with world.together():
        if world.is_first:
            saved_table = pq.read_table(io.BytesIO(path.read_bytes())) if path.exists() else None
            table = unlabeled.selection(dataset_folders[0], saved_table)
            if saved_table is None or not table.equals(saved_table):  # another trainer may be reading it
                files.write_whole(path, lambda file: pq.write_table(table, file, row_group_size=ROWS_PER_GROUP))
    with world.together():
        local_path = local_copy.fetch(run_folder, [path.name]) / path.name
    return _open_shared(str(local_path), recipe, world)


def _open_curated(dataset_folder: str, recipe: TrainRecipe, world: World | None) -> Selection:
    """Opens a dataset's table of curated clips, after the first rank has checked that it matches the shards."""
    if world is None:
        absent_shards = check_current(dataset_folder)
    else:
        absent_shards = world.gather(world.on_first(lambda: check_current(dataset_folder)))[0]
    return _open_shared(dataset_folder, recipe, world, absent_shards)


def _open_shared(uri: str, recipe: TrainRecipe, world: World | None, absent_shards: Collection[str] = ()) -> Selection:
    """Opens a selection on every rank, so that the ranks and workers of a machine share one copy of it."""
    with world.together() if world else nullcontext():
        selection = Selection(uri, shards_elsewhere=recipe.shards_elsewhere, absent=absent_shards, is_shared=True)
    selection.unlink_shared_file()
    return selection


def open_stream(recipe: TrainRecipe, selection: Selection) -> Stream:
    """Builds the deterministic stream of training samples from the selected clips. Raises InputError if it is empty."""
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


def open_data(
    recipe: TrainRecipe,
    dataset_folders: tuple[str, ...],
    selection: Selection,
    machine: worker_count.Machine | None = None,
) -> Data:
    """Opens the training stream, and chooses the number of loader workers for a machine, by default this one."""
    stream = open_stream(recipe, selection)
    sizes = [size for _, size in stream.sources()]
    machine = machine or worker_count.Machine.here()
    workers = worker_count.choose(recipe.reading, sizes, recipe.largest_micro_batch, machine)
    return Data(
        folders=dataset_folders,
        selection=selection,
        stream=stream,
        reading=recipe.reading.changed(workers=workers.count),
        how_to_add_workers=workers.remedy,
        model=recipe.model,
    )


def leave_out(data: Data, recipe: TrainRecipe, withheld: Withheld) -> Data:
    """Returns the data without the withheld clips. Raises InputError if too few are left to train on."""
    if not withheld:
        return data

    selection = withheld.apply(data.selection, recipe)
    note = f"{data.withheld_note} {withheld.describe()}".strip()
    if not withheld.from_training:
        return replace(data, selection=selection, withheld_note=note)
    try:
        stream = open_stream(recipe, selection)
    except InputError:
        raise InputError(
            f"{', '.join(data.folders)}: too few clips are left to train on, or none of a dataset that `mixture` "
            f"names. {note} Leave out the folder that has only such clips, or add other clips."
        ) from None
    return replace(data, selection=selection, stream=stream, withheld_note=note)


def check_sizes(recipe: TrainRecipe) -> None:
    """Raises InputError for a size that the base would silently crop."""
    side = bases.find(recipe.model.base).side
    for size in recipe.sizes:
        check_size(size.frames, size.height, size.width, side, recipe.model.detail)


def check_disk(
    recipe: TrainRecipe,
    models: Models,
    run_folder: AnyPath,
    world: World | None = None,
    previews: Sequence[Size] = (),
    step: int = 0,
) -> None:
    """Raises InputError if the checkpoints after `step`, the model and the previews of these sizes have no room.

    With a `world`, every rank must call it.
    """
    needed, free = disk_gib(recipe, models, run_folder, world, previews, step)

    def fits(changed: TrainRecipe) -> bool:
        return disk_gib(changed, models, run_folder, None, previews if has_previews(changed) else (), step)[0] <= free

    with world.together() if world else nullcontext():
        if needed <= free:
            return
        if isinstance(run_folder, BucketPath):
            raise InputError(
                f"{local_copy.cache_folder()}: checkpoints and the model are written to this folder before they are "
                f"uploaded to {run_folder}. They need {needed:.1f} GiB there, but only {free:.1f} GiB are free. "
                "Set the environment variable XDG_CACHE_HOME to a folder on a larger disk."
            )
        contents = "the checkpoints, the previews and the model" if previews else "the checkpoints and the model"
        raise InputError(
            f"{run_folder}: {contents} need {describe_bytes(needed * 2**30)}, but only {describe_bytes(free * 2**30)} "
            f"are free. {remedies.for_disk(recipe, fits)}"
        )


def disk_gib(
    recipe: TrainRecipe,
    models: Models,
    run_folder: AnyPath,
    world: World | None = None,
    previews: Sequence[Size] = (),
    step: int = 0,
) -> tuple[float, float]:
    """Returns the disk space that a run still needs after `step`, and the free space of that disk, in GiB.

    For a run in a bucket, that is the disk of this machine's cache folder, in which files wait for their upload.
    """
    if isinstance(run_folder, BucketPath):
        needed_bytes = _upload_bytes(recipe, models, world, step)
        local_folder = local_copy.cache_folder()
    else:
        saved = checkpoints.list_committed(run_folder / "checkpoints")
        saved_bytes = {int(path.name): sum(files.sizes(path).values()) for path in saved}
        needed_bytes = missing_bytes(recipe, models, previews, step, saved_bytes)
        leftovers = checkpoints.list_half_written(run_folder / "checkpoints")
        if step == recipe.num_steps:  # a half-written model is deleted only by the export
            leftovers += run_folder.glob("model.partial")
        needed_bytes -= sum(sum(files.sizes(path).values()) for path in leftovers)
        local_folder = next(
            path for path in (run_folder / "checkpoints", run_folder, *run_folder.absolute().parents) if path.exists()
        )
    return needed_bytes / 2**30, shutil.disk_usage(local_folder).free / 2**30


def _upload_bytes(recipe: TrainRecipe, models: Models, world: World | None, step: int) -> float:
    """Estimates the local disk space that this machine needs to stage a checkpoint or the model for upload."""
    ranks = find_sharing_ranks(local_copy.cache_folder(), world) if world else [0]
    checkpoint = memory.checkpoint_bytes(recipe, models, step) if step < recipe.num_steps else 0.0
    num_writers = parallel.num_shards(recipe.parallel, world) if world else 1  # only the first replica writes
    checkpoint *= sum(rank < num_writers for rank in ranks) / num_writers
    return max(checkpoint, memory.model_bytes(models) if 0 in ranks else 0.0)


def check_data(schedule: Sequence[ScheduledPhase], data: Data, world: World, damaged: Collection[str] = ()) -> None:
    """Checks that each dataset can be read at each of its video sizes. The ranks divide the work.

    Every rank raises InputError if the first `MAX_READ_ATTEMPTS` samples of a dataset at one size are all unreadable.
    The clips in `damaged` do not count, because the run has already gone on without them.
    """
    parts = frozenset[str]().union(*(phase.stage.parts for phase in schedule))
    with world.together():
        for dataset, size in data.stream.sources()[world.rank :: world.size]:
            for number in range(MAX_READ_ATTEMPTS):
                failures = data.read(data.stream, [data.stream.position_of(dataset, size, number)], parts).failures
                if all(failure.clip_id in damaged for failure in failures):
                    break
            else:
                raise InputError(
                    f"None of the first {MAX_READ_ATTEMPTS} samples of the dataset `{dataset}` (size {size}) "
                    f"can be read. The last error was: {failures[0].reason}"
                )


def check_memory(needs: Needs) -> None:
    """Raises InputError if the run is forecast to need more GPU memory or main memory than there is.

    Training on a CPU is not checked.
    """
    if needs.world.device.type != "cuda":
        return

    gpu_bytes = layout.device_bytes(needs.world.device)
    needed_bytes = needs.gpu_bytes()
    log.debug("The run needs about %s of the GPU's %s.", describe_bytes(needed_bytes), describe_bytes(gpu_bytes))
    if needed_bytes > gpu_bytes:
        raise InputError(
            f"Weights, gradients, optimizer and activations take about {describe_bytes(needed_bytes)} on each GPU, "
            f"which has only {describe_bytes(gpu_bytes)}. {remedies.for_gpu(needs, gpu_bytes)}"
        )

    activity, needed_bytes = max(needs.host_bytes().items(), key=lambda entry: entry[1])
    if needed_bytes > needs.machine.memory_bytes:
        raise InputError(
            f"While it {activity}, the run takes about {describe_bytes(needed_bytes)} of this machine's main memory, "
            f"which has only {describe_bytes(needs.machine.memory_bytes)}. {remedies.for_host(needs, gpu_bytes)}"
        )
