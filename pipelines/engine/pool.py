"""Worker pools: a worker in this process, or processes of this machine, each with its guard. For clusters see `ray_pool`."""

import math
import os
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Protocol, runtime_checkable

from pipelines.engine import worker_process
from pipelines.engine.config import Fleet
from pipelines.engine.guard import Guard, describe_machine, memory_gib
from pipelines.engine.tasks import Done, Outcome, Task, Worker

Machine = dict[str, float]
"""The resources of a machine under Ray's names: `CPU`, `GPU`, and `memory` in bytes. This machine also has `gpu_memory`, the bytes
of its smallest GPU, which Ray does not report."""

_WORKERS_PER_UNKNOWN_GPU = 2
_USABLE_SHARE = 0.8
"""The share of a GPU machine's cores and memory that is given to annotating workers. The rest cuts videos and packs shards."""


@runtime_checkable
class WorkerPool(Protocol):
    """Workers by number. Every call ends with an outcome, whatever happens to the worker."""

    @property
    def workers(self) -> Sequence[Worker]: ...

    def start(self, number: int) -> Future[Outcome]:
        """Starts or replaces a worker and loads its models: `Done` with `node` and `memory_gib` of its machine."""
        ...

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        """Runs a task on a worker that has started and is idle."""
        ...

    def close(self) -> None:
        """Ends every worker."""
        ...


class InlinePool:
    """One worker in this process, without a guard: for debugging."""

    def __init__(self, worker: Worker) -> None:
        self.workers = [worker]
        self._loaded: Any = None

    def start(self, number: int) -> Future[Outcome]:
        self._loaded, outcome = worker_process.load(self.workers[0])
        return _finished(replace(outcome, value=describe_machine()) if isinstance(outcome, Done) else outcome)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        return _finished(worker_process.attempt(self._loaded, task))

    def close(self) -> None:
        self._loaded = None


class LocalPool:
    """Processes of this machine, each with a guard in its own thread."""

    def __init__(self, workers: Sequence[Worker]) -> None:
        self.workers = workers
        gpus = _visible_gpus() if any(worker.gpus for worker in workers) else []
        self._guards, self._threads, gpus_taken = [], [], 0.0
        for worker in workers:
            first = int(gpus_taken + 1e-6)
            visible = gpus[first : first + max(1, round(worker.gpus))] if worker.gpus else []
            gpus_taken += worker.gpus
            self._guards.append(Guard(worker, {"CUDA_VISIBLE_DEVICES": ",".join(visible)} if gpus else None))
            self._threads.append(ThreadPoolExecutor(1, thread_name_prefix="guard"))

    def start(self, number: int) -> Future[Outcome]:
        return self._threads[number].submit(self._guards[number].start)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        return self._threads[number].submit(self._guards[number].run, task)

    def close(self) -> None:
        for guard in self._guards:
            guard.closing = True
        for guard, thread in zip(self._guards, self._threads):
            thread.submit(guard.close)
        for thread in self._threads:
            thread.shutdown()


def this_machine(*, with_gpus: bool) -> Machine:
    """The resources that this process may use. GPUs are counted only on request, because that imports torch."""
    machine = {"CPU": float(len(os.sched_getaffinity(0))), "GPU": 0.0, "memory": memory_gib() * 2**30}
    if with_gpus and (gpus := _visible_gpus()):
        machine |= {"GPU": float(len(gpus)), "gpu_memory": _gpu_memory()}
    return machine


def fit_workers(
    annotator: Worker, assistant: Worker, fleet: Fleet, machines: list[Machine], *, grows: bool
) -> list[Worker]:
    """As many annotating workers as fit on the machines. On GPU machines, assistants cut and pack on the remaining cores; without
    GPUs, the last annotating worker begins as an assistant.

    If the cluster `grows`, `fleet.workers` may exceed what fits now. Otherwise this raises ValueError if no worker fits, or fewer
    than `fleet.workers`.
    """
    cpus = fleet.cpus or annotator.cpus
    per_gpu = fleet.workers_per_gpu or min(
        (_workers_per_gpu(annotator, cpus, machine) for machine in machines if machine.get("GPU")),
        default=_WORKERS_PER_UNKNOWN_GPU,
    )
    gpus = annotator.gpus / per_gpu
    fit = sum(_count_fitting(machine, cpus, gpus) for machine in machines)
    needed = f"a worker needs {cpus:g} CPUs and {gpus:.2g} GPUs"
    available = ", ".join(f"{m.get('CPU', 0):g} CPUs and {m.get('GPU', 0):g} GPUs" for m in machines)
    if fit == 0 and not grows:
        raise ValueError(
            f"{needed}, but only these are available: {available}; choose a smaller recipe, lower fleet.cpus, or give the "
            "--address of a cluster"
        )
    if fleet.workers and fleet.workers > fit and not grows:
        advice = f"raise fleet.workers_per_gpu (now {per_gpu}) if the GPU has the memory, " if gpus else ""
        raise ValueError(
            f"fleet.workers is {fleet.workers} and {needed}, but only {fit} fit on {available}; "
            f"{advice}lower fleet.workers, or lower fleet.cpus"
        )
    count = fleet.workers or max(fit, 1)
    annotator = replace(annotator, cpus=cpus, gpus=gpus)
    if not gpus:
        begins_light = count > 1 and not grows  # on a cluster that grows, the others may come late
        last = replace(annotator, at_first=assistant) if begins_light else annotator
        return [annotator] * (count - 1) + [last]
    cpus_left = int(sum(machine.get("CPU", 0) for machine in machines) - count * cpus)
    num_assistants = fleet.cpu_workers or max(cpus_left, 0)
    if num_assistants and count <= fit:  # otherwise assistants may find no room, and annotators must do everything
        annotator = replace(annotator, kinds=frozenset(("annotate",)))
    return [annotator] * count + [assistant] * num_assistants


def _workers_per_gpu(worker: Worker, cpus: float, machine: Machine) -> int:
    """How many workers can share the GPUs that one of them asks for. More workers keep a GPU busier, as long as they fit."""
    if not (worker.gpu_bytes and machine.get("gpu_memory")):
        return _WORKERS_PER_UNKNOWN_GPU
    per_machine = _USABLE_SHARE * min(machine["CPU"] / cpus, machine["memory"] / worker.memory_bytes)
    per_gpu = min(per_machine / machine["GPU"], machine["gpu_memory"] / worker.gpu_bytes)
    return max(1, math.floor(per_gpu * worker.gpus))


def _count_fitting(machine: Machine, cpus: float, gpus: float) -> int:
    by_cpu = machine.get("CPU", 0.0) / cpus
    return math.floor(1e-6 + (min(by_cpu, machine.get("GPU", 0.0) / gpus) if gpus else by_cpu))


def _gpu_memory() -> float:
    """The bytes of the smallest GPU; 0 if torch sees none."""
    import torch

    numbers = range(torch.cuda.device_count() if torch.cuda.is_available() else 0)
    return float(min((torch.cuda.get_device_properties(number).total_memory for number in numbers), default=0))


def _visible_gpus() -> list[str]:
    """The GPUs that this process may use, by their names in CUDA_VISIBLE_DEVICES."""
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return [name for name in visible.split(",") if name]
    import torch  # takes seconds

    return [str(number) for number in range(torch.cuda.device_count())]


def _finished(outcome: Outcome) -> Future[Outcome]:
    future: Future[Outcome] = Future()
    future.set_result(outcome)
    return future
