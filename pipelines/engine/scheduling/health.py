"""Tells the fault of a machine from the fault of a task.

A task that fails is tried on other machines, and uses up no attempt there. If it succeeds, each machine that failed it
gets a strike, and a machine with several strikes in a row is faulty. If it has failed on two machines, its next attempt
is decisive, and goes to a worker that is known to be sound. With only one machine, every attempt is decisive.

A machine may cut videos well and have a broken GPU, so each kind of task has its own `Health`.
"""

import time
from collections import Counter, OrderedDict
from collections.abc import Callable

from ..tasks import RULES, Failure, Pending

_MAX_STRIKES = 3
_TRIALS = 2
"""The number of machines on which a task fails before its decisive attempt."""
_FIRST_TRIALS = 8
"""The number of such machines while none has finished a task, so that none is known to be sound."""


class Health:
    """What the machines have done with the tasks of one kind. Machines are known by their names."""

    def __init__(self, expects_workers: Callable[[], bool]) -> None:
        """`expects_workers` says whether workers are starting that may be on further machines."""
        self._expects_workers = expects_workers
        self.workers = OrderedDict[str, set[int]]()
        """The started workers of each machine. The machine with the latest success is the last."""
        self._succeeded: dict[str | int, float] = {}
        """The time of the last success of each machine and of each worker."""
        self._strikes = Counter[str]()
        self._num_trials = 0
        """The number of running attempts that are not decisive."""

    def join(self, worker: int, machine: str) -> None:
        if machine not in self.workers:
            self.workers[machine] = set()
            self.workers.move_to_end(machine, last=False)
        self.workers[machine].add(worker)

    def leave(self, worker: int, machine: str) -> None:
        self._succeeded.pop(worker, None)
        self.workers[machine].remove(worker)
        if not self.workers[machine]:
            del self.workers[machine]

    def is_faulty(self, machine: str) -> bool:
        return self._strikes[machine] >= _MAX_STRIKES

    def is_sound(self, machine: str) -> bool:
        return machine in self._succeeded and not self._strikes[machine]

    def may_retry(self, worker: int, machine: str, pending: Pending) -> bool:
        """Whether this worker may get a task that has failed."""
        if not self._is_suspect(pending):
            return machine not in pending.failed_on or self.workers.keys() <= pending.failed_on.keys()
        if self._succeeded.get(worker, 0.0) > max(when for when, _ in pending.failed_on.values()):
            return True
        is_latest = machine == next(reversed(self.workers))
        return is_latest and not self._num_trials and not self._awaits_others(machine)

    def begin(self, machine: str, pending: Pending) -> None:
        """Notes that an attempt begins, and sets whether it is decisive."""
        is_only = len(self.workers) == 1 and not self._awaits_others(machine)
        pending.is_decisive = (is_only or self._is_suspect(pending)) and not self.is_faulty(machine)
        self._num_trials += not pending.is_decisive

    def end(self, pending: Pending) -> None:
        self._num_trials -= not pending.is_decisive

    def count_success(self, worker: int, machine: str, pending: Pending) -> dict[str, Failure]:
        """Returns the faulty machines among those that have failed this task, each with its failure."""
        self._succeeded[worker] = self._succeeded[machine] = time.monotonic()
        self._strikes[machine] = 0
        self.workers.move_to_end(machine)
        for other, (when, _) in pending.failed_on.items():
            self._strikes[other] += self._succeeded.get(other, 0.0) < when
        return {other: failure for other, (_, failure) in pending.failed_on.items() if self.is_faulty(other)}

    def _is_suspect(self, pending: Pending) -> bool:
        """Whether a task has failed on enough machines, or on all, in a way that may be its own fault."""
        trials = sum(RULES[failure.kind].blames for _, failure in pending.failed_on.values())
        if trials >= (_TRIALS if self._succeeded else _FIRST_TRIALS):
            return True
        return trials > 0 and self.workers.keys() <= pending.failed_on.keys()

    def _awaits_others(self, machine: str) -> bool:
        """A faulty machine may be the first to start. So one that is not known to be sound decides nothing yet."""
        return not self.is_sound(machine) and self._expects_workers()
