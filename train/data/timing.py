"""Measures what a sample costs a loader worker on this machine, for the forecast of a run."""

import mmap
import statistics
import time
from dataclasses import dataclass

import torch
from torch import Tensor

from ...shared.process import heap
from ..config import Stage
from . import reader
from .stream import Stream

NUM_TIMED_SAMPLES = 5


@dataclass(frozen=True, kw_only=True)
class SampleCost:
    """The CPU time and the bytes that it takes to load one training sample, apart from reading its cached latents."""

    cpu_seconds: float
    read_bytes: float
    """The bytes that are read from the shard."""
    passed_bytes: float
    """The bytes that the worker passes to the training process."""


def measure(stream: Stream, dataset_folder: str, stage: Stage, *, is_cached: bool) -> SampleCost | None:
    """Times the loading of a few training samples, and returns the mean cost, or None if none can be read.

    With `is_cached`, they are loaded as if their latents were cached.
    """
    # A worker has one thread, and reuses the memory that it has freed.
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    heap.keep()
    try:
        costs = [
            _measure_sample(stream, dataset_folder, stage, step, is_cached) for step in range(NUM_TIMED_SAMPLES + 1)
        ]
    finally:
        torch.set_num_threads(num_threads)
        heap.release()

    costs = [cost for cost in costs[1:] if cost is not None]  # the first sample also pays for imports and fresh memory
    if not costs:
        return None
    return SampleCost(
        cpu_seconds=statistics.fmean(cost.cpu_seconds for cost in costs),
        read_bytes=statistics.fmean(cost.read_bytes for cost in costs),
        passed_bytes=statistics.fmean(cost.passed_bytes for cost in costs),
    )


def _measure_sample(stream: Stream, dataset_folder: str, stage: Stage, step: int, is_cached: bool) -> SampleCost | None:
    """Measures the CPU time and bytes needed to load a step's first sample. Returns None if it is unreadable."""
    started = time.process_time()
    stream.unusable_in_step(step)  # a worker computes this for each micro-batch, so it is timed too
    loaded, read_bytes = reader.read_as_in_step(
        stream, dataset_folder, stage, stream[step * stream.batch], is_cached=is_cached
    )
    if loaded.failures:
        return None

    passed_bytes = 0

    def copy_to_shared_memory(tensor: Tensor) -> Tensor:
        """Uses an anonymous mapping, because a machine that only plans the run may have a small /dev/shm."""
        nonlocal passed_bytes
        passed_bytes += tensor.nbytes
        if tensor.nbytes:
            with mmap.mmap(-1, tensor.nbytes) as shared_memory:
                shared_memory.write(tensor.contiguous().numpy().data)
        return tensor

    loaded.batch.map_tensors(copy_to_shared_memory)
    cpu_seconds = time.process_time() - started
    return SampleCost(cpu_seconds=cpu_seconds, read_bytes=float(read_bytes), passed_bytes=float(passed_bytes))
