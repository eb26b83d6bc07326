"""Decides how many loader workers each rank starts, from the cores and the memory of its machine."""

import math
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from ...shared.errors import InputError
from ...shared.process import limits
from ..config import Reading, Size
from .loader_workers import SHARED_MEMORY
from .targets import placeholder

CORE_SHARE = 0.75
"""The share of a rank's cores that its workers get. The rest runs the training process and its threads."""
MEMORY_SHARE = 0.5
"""The share of the main memory that workers may take. Checkpoints pass through the rest."""
MAX_WORKERS = 16
"""More workers would decode samples faster than the training process can receive them."""
_IDLE_WORKER_BYTES = 2**30
_BATCHES_WHILE_DECODING = 2
"""The memory that a worker needs to decode a micro-batch, in multiples of the result."""
_BATCHES_IN_TRAINER = 2
"""The training process keeps this many micro-batches in shared memory: the current one, and the one before it."""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The resources that the ranks of one machine divide among themselves."""

    num_ranks: int
    num_cores: int
    memory_bytes: float
    shared_memory_bytes: float
    """The free shared memory, through which workers send their batches."""

    @classmethod
    def here(cls) -> "Machine":
        """Describes the machine of this process, within the limits of its container or its Slurm job."""
        has_limit = SHARED_MEMORY.exists()
        return cls(
            num_ranks=int(os.environ.get("LOCAL_WORLD_SIZE", 1)),
            num_cores=limits.num_cores(),
            memory_bytes=limits.memory_gib() * 2**30,
            shared_memory_bytes=shutil.disk_usage(SHARED_MEMORY).free if has_limit else math.inf,
        )


@dataclass(frozen=True)
class WorkerCount:
    """The number of loader workers of each rank, and what the user can do to get more."""

    count: int
    remedy: str = ""


def choose(reading: Reading, sizes: Sequence[Size], micro_batch: int, machine: Machine) -> WorkerCount:
    """Chooses the number of data loader workers per rank: the configured number, or else as many as fit the machine.

    It is 0 if the samples are cached on the training device (`reading.keep`). Raises InputError if the configured
    number needs more shared memory than there is.
    """
    if reading.keep:
        return WorkerCount(0)
    tensor_bytes = _measure_tensors(sizes, micro_batch)
    limit = _most_workers(reading, tensor_bytes, machine)
    if reading.workers is None:
        return limit

    _check_shared_memory(reading.workers * machine.num_ranks, reading.prefetch * sum(tensor_bytes), machine)
    if reading.workers < limit.count:
        return WorkerCount(reading.workers, f"Start more loader workers with `--set reading.workers={limit.count}`.")
    return WorkerCount(reading.workers, limit.remedy)


def _most_workers(reading: Reading, tensor_bytes: Sequence[float], machine: Machine) -> WorkerCount:
    """Returns the most data loader workers per rank that the machine's cores, RAM and shared memory allow.

    The count is at most `MAX_WORKERS`. Below that, it comes with advice on the resource that limits it.
    """
    by_cores = max(1, int(CORE_SHARE * machine.num_cores / machine.num_ranks))

    batch_bytes = sum(tensor_bytes)
    worker_bytes = _worker_bytes(reading, tensor_bytes) + reading.memory_gb * 2**30
    by_memory = max(1, int(MEMORY_SHARE * machine.memory_bytes / machine.num_ranks / worker_bytes))

    num_shared_batches = machine.shared_memory_bytes / machine.num_ranks / batch_bytes - _BATCHES_IN_TRAINER
    by_shared_memory = int(min(MAX_WORKERS, max(0, num_shared_batches / reading.prefetch)))

    candidates = [
        WorkerCount(MAX_WORKERS),
        WorkerCount(by_cores, "Give the job more CPU cores, so that more loader workers can run."),
        WorkerCount(by_memory, "Give the job more main memory, so that more loader workers can run."),
        WorkerCount(
            by_shared_memory,
            f"Enlarge {SHARED_MEMORY} (`docker run --shm-size`), so that more loader workers can run.",
        ),
    ]
    return min(candidates, key=lambda candidate: candidate.count)


def loader_bytes(reading: Reading, sizes: Sequence[Size], micro_batch: int, num_workers: int) -> float:
    """Estimates the main memory of one rank's data loader, without the samples that it keeps for later epochs."""
    tensor_bytes = _measure_tensors(sizes, micro_batch)
    if not num_workers:
        return _BATCHES_WHILE_DECODING * sum(tensor_bytes)
    return num_workers * _worker_bytes(reading, tensor_bytes) + _BATCHES_IN_TRAINER * sum(tensor_bytes)


def _worker_bytes(reading: Reading, tensor_bytes: Sequence[float]) -> float:
    """Estimates the main memory of one worker, with the micro-batches that it has decoded in advance."""
    # Batches wait for a GPU in pinned memory, where torch rounds each tensor up to a power of two.
    pinned_bytes = sum(2 ** math.ceil(math.log2(num_bytes)) for num_bytes in tensor_bytes if num_bytes)
    return _IDLE_WORKER_BYTES + reading.prefetch * pinned_bytes + _BATCHES_WHILE_DECODING * sum(tensor_bytes)


def _check_shared_memory(num_workers: int, bytes_per_worker: float, machine: Machine) -> None:
    """Raises InputError if the batches that the data loader workers prefetch do not fit into /dev/shm."""
    needed_bytes = num_workers * bytes_per_worker
    if needed_bytes > machine.shared_memory_bytes:
        raise InputError(
            f"{SHARED_MEMORY} has {machine.shared_memory_bytes / 1e6:.0f} MB free, "
            f"but {num_workers} data loading workers need {needed_bytes / 1e6:.0f} MB. Start the container with more "
            f"(docker run --shm-size={max(8, math.ceil(needed_bytes / 1e9))}g), or lower reading.workers."
        )


def _measure_tensors(sizes: Sequence[Size], micro_batch: int) -> list[float]:
    """Returns the bytes of each tensor of the largest micro-batch.

    It measures a small sample and scales the result, because a sample of the full size can take gigabytes.
    """
    largest = max(sizes, key=lambda size: size.frames * size.height * size.width)
    side = 64
    small_sample = placeholder(largest.frames, side, side, id="any")
    scale = micro_batch * largest.height * largest.width / side**2
    return [scale * value.nbytes for value in vars(small_sample).values() if isinstance(value, Tensor)]
