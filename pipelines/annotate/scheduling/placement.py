"""Assigns tasks to workers. The time that one assignment takes does not grow with the number of workers."""

import heapq
import time
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from ...engine.config import Fleet
from ...engine.tasks import TIME_LIMITS, Device, PendingTask, Task, TaskKind, Worker
from ...engine.workers.sizing import count_gpus
from .backlog import Backlog
from .health import Health

_RETRIES_OFFERED = 8
"""A worker is offered this many of the tasks of a kind that wait for another machine."""


@dataclass(eq=False)
class Machine:
    """The scheduler's view of one machine: its running tasks, their estimated memory, and its idle workers."""

    name: str
    memory_gib: float
    tasks: Counter[TaskKind] = field(default_factory=Counter)
    num_bytes: int = 0
    idle: set[int] = field(default_factory=set)
    """The workers that have started and have no task."""
    blocked: set[int] = field(default_factory=set)
    """The idle workers that must wait until a task of this machine ends."""

    def count(self, pending: PendingTask, change: int) -> None:
        self.tasks[pending.task.kind] += change
        self.num_bytes += change * pending.task.num_bytes


class Placement:
    """Assigns waiting tasks to idle workers, given the machines' memory and the devices' earlier failures."""

    def __init__(self, fleet: Fleet, *, on_cluster: bool) -> None:
        """Sets up empty task queues, and the bookkeeping of workers and machines for assigning those tasks."""
        self._fleet = fleet
        self._on_cluster = on_cluster
        self.workers: Sequence[Worker] = ()
        self.has_several_gpus = False
        self._gpu_of: dict[int, str] = {}
        self.machines: dict[str, Machine] = {}
        self.machine_of: dict[int, Machine] = {}
        """The machine of each worker that has started."""
        self.health = {kind: Health(partial(self.expects_workers, kind)) for kind in TIME_LIMITS}

        self.backlog = Backlog(fleet.clips_per_shard)
        self._alone = deque[PendingTask]()
        """Tasks that need a machine or a GPU to themselves."""
        self._running_alone: dict[int, Device] = {}
        """For each worker that runs such a task, the machine or the GPU that it has to itself."""
        self._largest: dict[TaskKind, Device] = {}
        """For each kind of task, the device that runs the tasks of `_alone`."""
        self._retries = defaultdict[TaskKind, deque[PendingTask]](deque)
        """Tasks that may have failed by the fault of a device."""
        self._starting = defaultdict[TaskKind, OrderedDict[int, float]](OrderedDict)
        """For each kind of task, the workers that are starting, and since when."""
        self._to_ask = set[int]()
        """The idle workers for which something has changed."""
        self._resting = defaultdict[frozenset[TaskKind], list[int]](list)
        """Heaps of the idle workers that wait for the backlog, by the kinds that they accept."""

    def set_workers(self, workers: Sequence[Worker]) -> None:
        self.workers = workers
        self.has_several_gpus = count_gpus(list(workers)) > 1

    def device_of(self, worker: int, kind: TaskKind) -> Device:
        """The device that a started worker uses for this kind of task."""
        return Device(self.machine_of[worker].name, self._gpu_of[worker] if kind == "annotate" else "")

    def add(self, pending: PendingTask) -> None:
        if pending.alone:
            self._alone.append(pending)
        elif pending.failed_on:
            self._retries[pending.task.kind].append(pending)
        else:
            self.backlog.add(pending)

    def count_waiting(self) -> int:
        """The number of waiting tasks, without the clips of long videos."""
        return self.backlog.count_urgent() + len(self._alone) + sum(map(len, self._retries.values()))

    @property
    def is_starting(self) -> bool:
        return any(self._starting.values())

    def expects_workers(self, kind: TaskKind) -> bool:
        """Tells whether more machines or GPUs may soon be available for this kind of task, as workers are starting.

        Workers that have exceeded the start timeout do not count, because a full cluster may never start them.
        """
        newest = next(reversed(self._starting[kind].values()), None)
        has_devices = self._on_cluster or (self.has_several_gpus and kind == "annotate")
        return has_devices and newest is not None and time.monotonic() - newest < self._fleet.start_timeout_s

    def expect(self, worker: int) -> None:
        """Notes that a worker is being started."""
        self.leave(worker)
        for kind in self.workers[worker].kinds:
            self._starting[kind][worker] = time.monotonic()

    def join(self, worker: int, name: str, memory_gib: float, gpu: str) -> None:
        """Registers a worker that has started on the machine `name`, and makes it available for tasks."""
        self.leave(worker)
        machine = self.machine_of[worker] = self.machines.setdefault(name, Machine(name, memory_gib))
        self._gpu_of[worker] = gpu
        for kind in self.workers[worker].kinds:
            self.health[kind].join(worker, self.device_of(worker, kind))
        machine.idle.add(worker)
        self._to_ask.add(worker)

    def leave(self, worker: int) -> None:
        """Unregisters an idle or starting worker, so that it gets no more tasks."""
        machine = self.machine_of.get(worker)
        for kind in self.workers[worker].kinds:
            self._starting[kind].pop(worker, None)
            if machine is not None:
                self.health[kind].leave(worker, self.device_of(worker, kind))
                machine.idle.discard(worker)
        self.machine_of.pop(worker, None)

    def release(self, worker: int, pending: PendingTask) -> None:
        """Marks a worker as idle after its task, and wakes the workers that were waiting for room on its machine."""
        machine = self.machine_of[worker]
        machine.count(pending, -1)
        self._running_alone.pop(worker, None)
        self.health[pending.task.kind].end(self.device_of(worker, pending.task.kind), pending)
        machine.idle.add(worker)
        self._to_ask |= {worker, *machine.blocked}
        machine.blocked.clear()

    def reconsider(self) -> None:
        """Marks the idle workers that may now be able to take a task, so that the next `assign` checks them again.

        It visits every machine, which is too slow to do after every task.
        """
        self._largest.clear()
        has_retries = bool(self._alone) or any(self._retries.values())
        if has_retries:
            self._resting.clear()
        for machine in self.machines.values():
            self._to_ask |= machine.idle if has_retries else machine.blocked
            machine.blocked.clear()

    def assign(self) -> Iterator[tuple[int, PendingTask]]:
        """Assigns waiting tasks to idle workers as far as memory allows.

        Yields each pair, and marks its worker busy.
        """
        for worker in self._candidates():
            machine = self.machine_of.get(worker)
            if machine is None or worker not in machine.idle:
                continue

            kinds = self.workers[worker].kinds
            if (pending := self._take_next_task(worker, machine)) is not None:
                machine.idle.remove(worker)
                machine.count(pending, 1)
                self.health[pending.task.kind].begin(self.device_of(worker, pending.task.kind), pending)
                yield worker, pending
            elif any(map(self.backlog.has, kinds)):
                machine.blocked.add(worker)
            else:
                heapq.heappush(self._resting[kinds], worker)

    def _candidates(self) -> Iterator[int]:
        """Yields the idle workers whose situation has changed, and then other idle workers while tasks are waiting."""
        yield from sorted(self._to_ask)
        self._to_ask.clear()
        for kinds, resting in self._resting.items():
            while resting and any(map(self.backlog.has, kinds)):
                yield heapq.heappop(resting)

    def _take_next_task(self, worker: int, machine: Machine) -> PendingTask | None:
        """Takes the most urgent waiting task that this worker can run now, or returns None.

        Retries after an out-of-memory error come first, then other retries, and then new tasks.
        """
        kinds = self.workers[worker].kinds
        if self.workers[worker].at_first and self.is_starting:
            kinds -= {"annotate"}  # this worker begins without models, and leaves labeling to the others

        # No other clip is labeled where an out-of-memory task is retried, or where it is about to be.
        own_device = self.device_of(worker, "annotate")
        fits = partial(self._fits, machine)
        if any(room.covers(own_device) for room in self._running_alone.values()):
            kinds -= {"annotate"}
        elif self._alone and (largest := self._find_largest(self._alone[0].task.kind)) and largest.node == machine.name:
            room = self._alone[0].room_on(largest)
            if self._may_run_alone(worker, self._alone[0], largest):
                self._running_alone[worker] = room
                return self._alone.popleft()
            if room.covers(own_device):
                kinds -= {"annotate"}
            else:  # the other GPUs must leave it enough main memory
                fits = partial(self._fits, machine, reserved_bytes=self._alone[0].task.num_bytes)

        for kind in kinds & self._retries.keys():
            device = self.device_of(worker, kind)
            for pending in islice(self._retries[kind], _RETRIES_OFFERED):
                if self.health[kind].may_retry(worker, device, pending) and fits(pending.task):
                    self._retries[kind].remove(pending)
                    return pending
        return self.backlog.take(kinds, fits)

    def _may_run_alone(self, worker: int, pending: PendingTask, device: Device) -> bool:
        """Tells whether this worker can retry an out-of-memory task on `device` now, as the other clips have ended."""
        kind = pending.task.kind
        if kind not in self.workers[worker].kinds or self.device_of(worker, kind) != device:
            return False
        machine = self.machine_of[worker]
        if pending.room_on(device).gpu:
            return not self.health["annotate"].running[device] and self._fits(machine, pending.task)
        return not machine.tasks["annotate"]

    def _find_largest(self, kind: TaskKind) -> Device | None:
        """Returns a device of the machine with the most RAM, where out-of-memory tasks of this kind are retried.

        A device that is known to work is preferred even to one with more RAM. Returns None if no worker has started.
        """
        health = self.health[kind]
        if kind not in self._largest and health.workers:
            self._largest[kind] = max(
                health.workers,
                key=lambda device: (health.is_sound(device), self.machines[device.node].memory_gib, device),
            )
        return self._largest.get(kind)

    def _fits(self, machine: Machine, task: Task, reserved_bytes: int = 0) -> bool:
        """Whether the tasks of a machine stay within its memory, less what is reserved. One task always runs."""
        limit = (self._fleet.in_flight_gib or machine.memory_gib / 2) * 2**30
        used_bytes = machine.num_bytes + reserved_bytes
        return used_bytes == 0 or used_bytes + task.num_bytes <= limit
