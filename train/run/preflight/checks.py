"""Opens a run's data, and checks the run before it begins, so that it does not fail in its third hour.

The checks read a sample of every dataset, compare the needed memory and disk space with what there is, compute a
gradient for every phase, and write and read a checkpoint.
"""

import io
import logging
import os
import shutil
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path

import pyarrow.parquet as pq
import torch

from ....shared import files, output
from ....shared.errors import InputError
from ....shared.files import local_copy
from ....shared.files.paths import AnyPath, BucketPath
from ....shared.output import kinds
from ....shared.process import compiler, device, limits
from ... import bases
from ...config import ScheduledPhase, TrainRecipe
from ...data import unlabeled, worker_count
from ...data.clips import Selection, check_current
from ...data.combined import CombinedSelection
from ...data.noise import Noise
from ...data.sample import check_size
from ...data.stream import Stream
from ...models.world_model import Models
from ...step import parallel, stages
from ...step.costs import memory
from ...step.networks import Networks
from ...step.parallel import World
from ..cache_folder import find_sharing_ranks
from ..checkpoint.checkpoints import Checkpoints, find
from ..data import Data
from ..monitoring.log import check as check_trackers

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
    if (
        files.is_remote(run_folder)
        and Path(run_folder, "recipe.yaml").exists()
        and not files.exists(files.join(run_folder, "recipe.yaml"))
    ):
        advice = "To resume the run, copy that folder to the bucket. To start a new run, rename that folder."
        raise InputError(
            f"{run_folder}: an earlier release wrote this run to the local folder {Path(run_folder)}. {advice}"
        )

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


def check_sizes(recipe: TrainRecipe) -> None:
    """Raises InputError for a size that the base would silently crop."""
    side = bases.find(recipe.model.base).side
    for size in recipe.sizes:
        check_size(size.frames, size.height, size.width, side, recipe.model.detail)


def check_disk(recipe: TrainRecipe, models: Models, run_folder: AnyPath, world: World | None = None) -> None:
    """Raises InputError if the checkpoints and the model have no room. With a `world`, every rank must call it."""
    needed, free = disk_gib(recipe, models, run_folder, world)
    with world.together() if world else nullcontext():
        if needed <= free:
            return
        if isinstance(run_folder, BucketPath):
            raise InputError(
                f"{local_copy.cache_folder()}: checkpoints and the model are written to this folder before they are "
                f"uploaded to {run_folder}. They need {needed:.1f} GiB there, but only {free:.1f} GiB are free. "
                "Set the environment variable XDG_CACHE_HOME to a folder on a larger disk."
            )
        raise InputError(
            f"{run_folder}: the checkpoints and the model need {needed:.1f} GiB, but only {free:.1f} GiB are free. "
            "Use a larger disk, or keep fewer checkpoints with `--set checkpoints.keep=1`."
        )


def disk_gib(
    recipe: TrainRecipe, models: Models, run_folder: AnyPath, world: World | None = None
) -> tuple[float, float]:
    """Returns the disk space that a run needs, and the free space of that disk, in GiB.

    For a run in a bucket, that is the disk of this machine's cache folder, in which files wait for their upload.
    """
    if isinstance(run_folder, BucketPath):
        needed_bytes = _upload_bytes(recipe, models, world)
        local_folder = local_copy.cache_folder()
    else:
        needed_bytes = memory.on_disk(recipe, models)
        local_folder = next(
            path for path in (run_folder / "checkpoints", run_folder, *run_folder.absolute().parents) if path.exists()
        )
    return needed_bytes / 2**30, shutil.disk_usage(local_folder).free / 2**30


def _upload_bytes(recipe: TrainRecipe, models: Models, world: World | None) -> float:
    """Estimates the local disk space that this machine needs to stage a checkpoint or the model for upload."""
    ranks = find_sharing_ranks(local_copy.cache_folder(), world) if world else [0]
    checkpoint = memory.checkpoint_bytes(recipe, models)
    num_writers = parallel.num_shards(recipe.parallel, world) if world else 1  # only the first replica writes
    checkpoint *= sum(rank < num_writers for rank in ranks) / num_writers
    return max(checkpoint, memory.model_bytes(models) if 0 in ranks else 0.0)


def check_data(schedule: Sequence[ScheduledPhase], data: Data, world: World) -> None:
    """Checks that each dataset can be read at each of its video sizes. The ranks divide the work.

    Every rank raises InputError if the first `MAX_READ_ATTEMPTS` samples of a dataset at one size are all unreadable.
    """
    parts = frozenset[str]().union(*(phase.stage.parts for phase in schedule))
    with world.together():
        for dataset, size in data.stream.sources()[world.rank :: world.size]:
            for number in range(MAX_READ_ATTEMPTS):
                failures = data.read(data.stream, [data.stream.position_of(dataset, size, number)], parts).failures
                if not failures:
                    break
            else:
                raise InputError(
                    f"None of the first {MAX_READ_ATTEMPTS} samples of the dataset `{dataset}` (size {size}) "
                    f"can be read. The last error was: {failures[0].reason}"
                )


def check_memory(recipe: TrainRecipe, models: Models, world: World) -> None:
    """Raises InputError if a training step is estimated to need more GPU memory than there is.

    With CPU offloading, host memory is checked too. Training on a CPU is not checked.
    """
    if world.device.type != "cuda":
        return

    needed_gib = memory.of_step(recipe, models, world) / 2**30
    available_gib = torch.cuda.get_device_properties(world.device).total_memory / 2**30
    log.debug("A step needs about %.1f GiB of the GPU's %.1f GiB.", needed_gib, available_gib)
    if needed_gib > available_gib:
        raise InputError(
            f"Weights, gradients, optimizer and activations take about {needed_gib:.0f} GiB on each GPU, "
            f"which has only {available_gib:.0f} GiB. {_advise_on_memory(recipe, world)}"
        )

    share = int(os.environ.get("LOCAL_WORLD_SIZE", 1)) / parallel.num_shards(recipe.parallel, world)
    host_needed = share * memory.of_host(recipe, models) / 2**30
    host_available = limits.memory_gib()
    if host_needed > host_available:
        remedy = (
            "Use more machines" if recipe.parallel.mode != "hybrid" else "Use parallel.mode=fsdp on several machines"
        )
        raise InputError(
            "With parallel.offload, weights, "
            f"gradients and optimizer take {host_needed:.0f} GiB of this machine's memory, "
            f"which has only {host_available:.0f} GiB. {remedy}, or set adam.bits=8 or model.lora_rank=64."
        )


def _advise_on_memory(recipe: TrainRecipe, world: World) -> str:
    """Says how to need less memory on each GPU. More GPUs help only if the model is sharded over all of them."""
    has_replicas = parallel.num_shards(recipe.parallel, world) < world.size
    remedy = "Shard the model over all GPUs with parallel.mode=fsdp" if has_replicas else "Use more GPUs"
    return (
        f"{remedy}, or set one of parallel.activation_checkpointing=full, adam.bits=8, model.lora_rank=64 and "
        "parallel.offload=true. docs/train.md explains these options."
    )


def check_gradients(recipe: TrainRecipe, data: Data, networks: Networks) -> None:
    """Runs a trial forward and backward pass for every training phase, without an optimizer step.

    Raises InputError if a pass runs out of GPU memory, or if its gradient is not finite.
    """
    world = networks.world
    for phase in recipe.schedule:
        # Real steps run beside the optimizer's state and the moving averages, which do not exist yet.
        reserved_bytes = memory.optimizer_bytes(recipe, phase.stage, networks.models, world)
        reserved_bytes += memory.average_bytes(recipe, networks.models, world)
        try:
            reservation = torch.empty(int(reserved_bytes), dtype=torch.uint8, device=world.device)
            _check_gradient(phase, data, networks)
            del reservation
        except torch.OutOfMemoryError:
            raise InputError(
                f"The GPU ran out of memory in a trial step of the stage `{phase.stage.kind}`, which reserved "
                f"{reserved_bytes / 2**30:.1f} GiB for the optimizer. {_advise_on_memory(recipe, world)}"
            ) from None


def _check_gradient(phase: ScheduledPhase, data: Data, networks: Networks) -> None:
    """Computes the gradient of one phase and discards it. Raises InputError if it is not finite."""
    world = networks.world
    stream = data.stream_of(phase)
    parameters = networks.unfreeze(phase.stage)
    with world.together():
        loaded = data.read(stream, _trial_positions(phase, stream, world), phase.stage.parts)
    noise = Noise(seed=stream.seed, positions=loaded.positions)

    # A second micro-batch needs more memory, because it runs beside the gradient of the first.
    for is_last in (False, True) if phase.num_micro_batches(world.data_size) > 1 else (True,):
        batch = loaded.batch.to(world.device)
        with networks.accumulating(is_last=is_last):
            with networks.autocast():
                losses = stages.loss(phase.stage, networks.models, batch, noise)
            losses["total"].backward()

    if not parallel.clip(parameters, 1.0).isfinite():
        raise InputError(
            f"In a trial step of the stage `{phase.stage.kind}`, the gradient is not finite. Inspect the labels of "
            f"these clips with `worldreel look`: {', '.join(loaded.batch.ids)}"
        )
    networks.zero_grad()


def _trial_positions(phase: ScheduledPhase, stream: Stream, world: World) -> Sequence[int]:
    """Chooses the samples of the trial step before training, and returns their positions in the stream.

    They are those of the first step. On a GPU, samples of the largest size are preferred, to test the peak memory.
    """
    largest = memory.largest_size([stream.size(0), *(size for _, size in stream.sources())])
    if largest == stream.size(0) or world.device.type == "cpu":
        return stream.positions(0, world.data_rank, world.data_size)[: phase.micro_batch]
    dataset = next(dataset for dataset, size in stream.sources() if size == largest)
    return [stream.position_of(dataset, largest, number) for number in range(phase.micro_batch)]


def check_checkpoint(networks: Networks, folder: AnyPath) -> None:
    """Tests checkpointing by saving, zeroing and restoring the weights. Raises InputError if a weight has changed.

    `folder` receives the test checkpoint, and is deleted if the test passes. Every rank must call it.
    """
    world = networks.world
    trained = networks.trained
    parameters = networks.parameters()
    originals = networks.copy_parameters()

    checkpoints = Checkpoints(folder, world)
    checkpoints.save(trained, torch.optim.AdamW(parameters.values(), lr=0.0), {}, {"step": 0}, wait=True)
    with torch.no_grad():
        for parameter in parameters.values():
            parameter.zero_()
    saved = find(folder, 0, world)

    with world.together():
        checkpoints.restore(saved, trained, None, {})
        for name, parameter in parameters.items():
            if not torch.equal(parallel.local(parameter), parallel.local(originals[name])):
                raise InputError(
                    f"{folder}: a test checkpoint was saved and loaded again, and the tensor {name} had changed. "
                    "Check this storage, or put the run folder elsewhere."
                )

    world.on_first(lambda: files.remove_folder(folder))
