"""Worker pools: a worker in this process, or processes of this machine, each with its guard. For clusters see `ray_pool`."""

import itertools
import os
import re
import resource
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Protocol, runtime_checkable

from ....shared.errors import InputError
from ....shared.process import device, limits
from ..tasks import Done, Outcome, Task, Worker
from . import worker_process
from .guard import Guard, describe_machine
from .sizing import Machine

_FILES_PER_PROCESS = 9
"""The open files needed for each worker process: its guard holds five, and four more while it starts the process."""
_OTHER_FILES = 24
_USUAL_FILES = 1024


@runtime_checkable
class WorkerPool(Protocol):
    """Workers by number. Every call ends with an outcome, whatever happens to the worker."""

    @property
    def workers(self) -> Sequence[Worker]: ...

    def start(self, number: int) -> Future[Outcome]:
        """Starts or replaces a worker and loads its models: `Done` with `node` and `memory_gib` of its machine, and any `gpu`."""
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
        outcome = worker_process.attempt(self._loaded, task)
        if isinstance(outcome, Done) or not outcome.unloaded_stages:
            return completed_future(outcome)

        self.close()
        self.workers[0] = self.workers[0].with_stages(outcome.unloaded_stages)
        started = self.start(number)
        return self.submit(number, task) if isinstance(started.result(), Done) else started

    def close(self) -> None:
        self._loaded = None


class LocalPool:
    """Processes of this machine, each with a guard in its own thread. A network process starts with the first call to it."""

    def __init__(self, workers: Sequence[Worker]) -> None:
        """Raises InputError if this process may not open enough files for so many workers."""
        self.workers = workers
        _raise_file_limit(len(workers) + sum(workers[group[0]].networks is not None for group in groups(workers)))
        gpus = _visible_gpus() if any((worker.networks or worker).gpus for worker in workers) else []
        self._guards: dict[int, Guard] = {}
        self._network_guards: list[Guard] = []
        self._gpus: dict[int, str] = {}
        gpus_taken = 0.0
        for numbers in groups(workers):
            networks = workers[numbers[0]].networks
            first = int(gpus_taken + 1e-6)
            share = (networks or workers[numbers[0]]).gpus
            visible = gpus[first : first + max(1, round(share))] if share else []
            gpus_taken += share
            environment = {"CUDA_VISIBLE_DEVICES": ",".join(visible)} if gpus else None
            self._gpus |= dict.fromkeys(numbers, ",".join(visible))
            network_guard = Guard(networks, environment) if networks else None
            self._network_guards += filter(None, [network_guard])
            self._guards |= {number: Guard(workers[number], environment, network_guard) for number in numbers}

    def start(self, number: int) -> Future[Outcome]:
        guard = self._guards[number]
        return guard.thread.submit(lambda: _with_gpu(guard.start(), self._gpus[number]))

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        guard = self._guards[number]

        def run() -> Outcome:
            outcome = guard.run(task)
            return outcome if isinstance(outcome, Done) else _with_gpu(outcome, self._gpus[number])

        return guard.thread.submit(run)

    def close(self) -> None:
        for guard in (*self._guards.values(), *self._network_guards):
            guard.closing = True
        for guards in (self._guards.values(), self._network_guards):  # a worker's guard may still queue a call
            for guard in guards:
                guard.thread.submit(guard.close)
            for guard in guards:
                guard.thread.shutdown()


def _with_gpu(outcome: Outcome, gpu: str) -> Outcome:
    if isinstance(outcome, Done):
        return replace(outcome, value=outcome.value | {"gpu": gpu}) if gpu else outcome
    return replace(outcome, gpu=gpu)


def groups(workers: Sequence[Worker]) -> list[list[int]]:
    """The numbers of the workers that share a network process, and so a machine. Any other worker is a group by itself."""
    found: dict[tuple[str, int], list[int]] = {}
    for number, worker in enumerate(workers):
        found.setdefault(("group", worker.group) if worker.networks else ("worker", number), []).append(number)
    return list(found.values())


def this_machine(*, with_gpus: bool) -> Machine:
    """The resources that this process may use. GPUs are counted only on request, because that imports torch."""
    return {
        "CPU": float(limits.num_cores()),
        "GPU": float(len(_visible_gpus()) if with_gpus else 0),
        "memory": limits.memory_gib() * 2**30,
        "processes": float(_max_processes()),
    }


def _max_processes() -> int:
    """How many worker and network processes the hard limit of open files allows."""
    return max((resource.getrlimit(resource.RLIMIT_NOFILE)[1] - _OTHER_FILES) // _FILES_PER_PROCESS, 1)


def _raise_file_limit(num_processes: int) -> None:
    """Raises the soft limit of open files, so that the guards leave the usual number to the rest of this process."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = num_processes * _FILES_PER_PROCESS + _USUAL_FILES
    if num_processes > _max_processes():
        raise InputError(
            f"only {hard} files may be open at once (`ulimit -Hn`), which is enough for {_max_processes()} of {num_processes} "
            f"processes; raise that limit to {needed}, or ask for fewer workers"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(max(soft, needed), hard), hard))


def _visible_gpus() -> list[str]:
    """The GPUs that this process may use, by their names in CUDA_VISIBLE_DEVICES. An entry like -1 ends that list.

    A GPU that torch cannot use counts too, so that the command fails with the reason instead of taking the CPU.
    """
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        names = (name.strip() for name in visible.split(","))
        return list(itertools.takewhile(re.compile(r"\d+|(GPU|MIG)-.+").fullmatch, names))
    import torch  # takes seconds

    return [str(number) for number in range(torch.cuda.device_count() or len(device.cards()))]


def completed_future(outcome: Outcome) -> Future[Outcome]:
    """A future that has this result already."""
    future: Future[Outcome] = Future()
    future.set_result(outcome)
    return future
