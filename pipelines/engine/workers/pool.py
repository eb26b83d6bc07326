"""Worker pools: a worker in this process, or processes of this machine, each with its guard. For clusters see `ray_pool`."""

import os
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Protocol, runtime_checkable

from pipelines.engine.tasks import Done, Outcome, Task, Worker
from pipelines.engine.workers import worker_process
from pipelines.engine.workers.guard import Guard, describe_machine, memory_gib
from pipelines.engine.workers.sizing import Machine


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
        return completed_future(replace(outcome, value=describe_machine()) if isinstance(outcome, Done) else outcome)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        return completed_future(worker_process.attempt(self._loaded, task))

    def close(self) -> None:
        self._loaded = None


class LocalPool:
    """Processes of this machine, each with a guard in its own thread. A network process starts with the first call to it."""

    def __init__(self, workers: Sequence[Worker]) -> None:
        self.workers = workers
        gpus = _visible_gpus() if any((worker.networks or worker).gpus for worker in workers) else []
        self._guards: dict[int, Guard] = {}
        self._network_guards: list[Guard] = []
        gpus_taken = 0.0
        for numbers in groups(workers):
            networks = workers[numbers[0]].networks
            first, share = int(gpus_taken + 1e-6), (networks or workers[numbers[0]]).gpus
            visible = gpus[first : first + max(1, round(share))] if share else []
            gpus_taken += share
            environment = {"CUDA_VISIBLE_DEVICES": ",".join(visible)} if gpus else None
            network_guard = Guard(networks, environment) if networks else None
            self._network_guards += filter(None, [network_guard])
            self._guards |= {number: Guard(workers[number], environment, network_guard) for number in numbers}

    def start(self, number: int) -> Future[Outcome]:
        return self._guards[number].thread.submit(self._guards[number].start)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        return self._guards[number].thread.submit(self._guards[number].run, task)

    def close(self) -> None:
        for guard in (*self._guards.values(), *self._network_guards):
            guard.closing = True
        for guards in (self._guards.values(), self._network_guards):  # a worker's guard may still queue a call
            for guard in guards:
                guard.thread.submit(guard.close)
            for guard in guards:
                guard.thread.shutdown()


def groups(workers: Sequence[Worker]) -> list[list[int]]:
    """The numbers of the workers that share a network process, and so a machine. Any other worker is a group by itself."""
    found: dict[tuple[str, int], list[int]] = {}
    for number, worker in enumerate(workers):
        found.setdefault(("group", worker.group) if worker.networks else ("worker", number), []).append(number)
    return list(found.values())


def this_machine(*, with_gpus: bool) -> Machine:
    """The resources that this process may use. GPUs are counted only on request, because that imports torch."""
    gpus = len(_visible_gpus()) if with_gpus else 0
    return {"CPU": float(len(os.sched_getaffinity(0))), "GPU": float(gpus), "memory": memory_gib() * 2**30}


def _visible_gpus() -> list[str]:
    """The GPUs that this process may use, by their names in CUDA_VISIBLE_DEVICES."""
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return [name for name in visible.split(",") if name]
    import torch  # takes seconds

    return [str(number) for number in range(torch.cuda.device_count())]


def completed_future(outcome: Outcome) -> Future[Outcome]:
    """A future that has this result already."""
    future: Future[Outcome] = Future()
    future.set_result(outcome)
    return future
