"""Decides whether a failure was caused by the task or by its device, which is a GPU or, for CPU tasks, a machine.

A failed task is retried elsewhere without using up an attempt. If it succeeds, each device on which it failed gets a
strike, and several strikes in a row mark a device as faulty. After failures in two places, the next attempt goes to a
worker that is known to work, and is "decisive": its failure counts against the task. With only one device and no others
expected, the first attempt is already decisive.

Other machines are tried before other GPUs of the same machine, because those may all fail together. A machine may cut
videos well and fail at labeling, so each kind of task has its own `Health`.
"""

import time
from collections import Counter, OrderedDict
from collections.abc import Callable

from ...engine.tasks import RULES, Device, Failure, PendingTask

_MAX_STRIKES = 3
_TRIALS = 2
"""The number of places in which a task fails before its decisive attempt."""
_FIRST_TRIALS = 8
"""The number of such places while no device has finished a task, so that none is known to be sound."""


class Health:
    """Tracks the successes and failures of one kind of task on each device, to tell bad devices from bad tasks."""

    def __init__(self, expects_workers: Callable[[], bool]) -> None:
        """Starts tracking the failures of GPUs and machines, with no worker registered yet.

        `expects_workers` says whether workers are still starting, which may add further devices.
        """
        self._expects_workers = expects_workers
        self.workers = OrderedDict[Device, set[int]]()
        """The started workers of each device. The device with the latest success is the last."""
        self.running = Counter[Device]()
        """The number of running attempts on each device."""
        self._nodes = Counter[str]()
        """The number of started workers of each machine that has any."""
        self._succeeded: dict[Device | int, float] = {}
        """The time of the last success of each device and of each worker."""
        self._strikes = Counter[Device]()
        self._num_trials = 0
        """The number of running attempts that are not decisive."""

    def join(self, worker: int, device: Device) -> None:
        if device not in self.workers:
            self.workers[device] = set()
            self.workers.move_to_end(device, last=False)
        self.workers[device].add(worker)
        self._nodes[device.node] += 1

    def leave(self, worker: int, device: Device) -> None:
        """Unregisters a worker, and also its device and its machine if they have no other worker."""
        self._succeeded.pop(worker, None)
        self.workers[device].remove(worker)
        if not self.workers[device]:
            del self.workers[device]
        self._nodes[device.node] -= 1
        if not self._nodes[device.node]:
            del self._nodes[device.node]

    def is_faulty(self, device: Device) -> bool:
        return self._strikes[device] >= _MAX_STRIKES

    def is_sound(self, device: Device) -> bool:
        """Returns whether a device has finished a task, and has not been blamed for a failure since."""
        return device in self._succeeded and not self._strikes[device]

    def may_retry(self, worker: int, device: Device, pending: PendingTask) -> bool:
        """Returns whether a failed task may be retried on this worker, whose GPU or machine is `device`.

        Retries are placed so as to tell faulty hardware from a faulty task. They first go to untried devices,
        preferably on other machines. After failures in several places, they go to hardware that has recently worked.
        """
        if not self._is_suspect(pending):
            if self._has_failed_everywhere(pending):
                return True
            failed_nodes = {failed.node for failed in pending.failed_on}
            return device not in pending.failed_on and (
                device.node not in failed_nodes or self._nodes.keys() <= failed_nodes
            )

        # Use a worker that has succeeded since the task's last failure, or else the device with the latest success.
        if self._succeeded.get(worker, 0.0) > max(failed_at for failed_at, _ in pending.failed_on.values()):
            return True
        is_latest = device == next(reversed(self.workers))
        return is_latest and not self._num_trials and not self._awaits_others(device)

    def begin(self, device: Device, pending: PendingTask) -> None:
        """Registers the start of an attempt, and decides whether its failure would count against the task."""
        is_only = len(self.workers) == 1 and not self._awaits_others(device)
        pending.is_decisive = (is_only or self._is_suspect(pending)) and not self.is_faulty(device)
        self._num_trials += not pending.is_decisive
        self.running[device] += 1

    def end(self, device: Device, pending: PendingTask) -> None:
        self._num_trials -= not pending.is_decisive
        self.running[device] -= 1

    def count_success(self, worker: int, device: Device, pending: PendingTask) -> dict[Device, Failure]:
        """Records that a task succeeded on `device`, and returns the GPUs or machines that this shows to be faulty.

        The task itself is evidently fine, so its earlier failures count against the devices where they happened.
        Several such failures in a row make a device faulty. The result maps each to the task's failure there.
        """
        self._succeeded[worker] = self._succeeded[device] = time.monotonic()
        self._strikes[device] = 0
        self.workers.move_to_end(device)

        # A device that has finished any task since the failure is not blamed.
        for other, (failed_at, _) in pending.failed_on.items():
            self._strikes[other] += self._succeeded.get(other, 0.0) < failed_at
        return {other: failure for other, (_, failure) in pending.failed_on.items() if self.is_faulty(other)}

    def _is_suspect(self, pending: PendingTask) -> bool:
        """Returns whether a task has failed on enough machines or GPUs to suspect the task, not the hardware."""
        failed_devices = [device for device, (_, failure) in pending.failed_on.items() if RULES[failure.kind].blames]
        failed_nodes = {device.node for device in failed_devices}
        num_trials = len(failed_nodes)
        if self._succeeded and self._nodes.keys() <= failed_nodes:
            num_trials = len(failed_devices)
        if num_trials >= (_TRIALS if self._succeeded else _FIRST_TRIALS):
            return True
        return num_trials > 0 and self._has_failed_everywhere(pending)

    def _has_failed_everywhere(self, pending: PendingTask) -> bool:
        return self.workers.keys() <= pending.failed_on.keys()

    def _awaits_others(self, device: Device) -> bool:
        """Returns whether an unproven device must wait for others to start before its failures count against tasks."""
        return not self.is_sound(device) and self._expects_workers()
