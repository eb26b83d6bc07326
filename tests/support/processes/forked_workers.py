"""Forks the engine's workers and the trainer's loader workers, which would otherwise spend seconds on imports.

A forked worker has worldreel and torch loaded already. Tests of a worker's start, its memory or its plug-ins therefore
need the mark `fresh_workers`.
"""

import fcntl
import os
import sys
from multiprocessing import popen_forkserver, reduction
from subprocess import TimeoutExpired

import pytest
from torch.utils.data import DataLoader

from tests.support.processes import forked
from worldreel.pipelines.engine.workers import guard, worker_process


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    forked.start_server()
    monkeypatch.setattr(guard, "launch_worker", _ForkedWorker)
    if reader := sys.modules.get("worldreel.train.data.reader"):
        monkeypatch.setattr(reader, "DataLoader", _make_loader)


def _make_loader(samples, **options):
    context = forked.CONTEXT if options.get("num_workers") else None
    return DataLoader(samples, **options | {"multiprocessing_context": context})


class _ForkedWorker(popen_forkserver.Popen):
    """A worker process with the methods of `subprocess.Popen` that its guard uses."""

    def __init__(self, arguments, descriptors, log, environment):
        sources = {1: log.fileno(), 2: log.fileno()} | {number: number for number in descriptors}
        inherited = {number: _Descriptor(source) for number, source in sources.items()}
        receiver, sender = forked.CONTEXT.Pipe(duplex=False)
        with receiver, sender:
            super().__init__(forked.CONTEXT.Process(target=_main, args=(arguments, inherited, environment, sender)))
            sender.close()
            receiver.recv()  # the guard may kill the worker's process group as soon as this returns

    def wait(self, timeout=None):
        if (status := super().wait(timeout)) is None:
            raise TimeoutExpired("worker", timeout)
        return status

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)


class _Descriptor:
    """Passes a file descriptor to a process that is being started."""

    def __init__(self, number):
        self._number = number

    def __reduce__(self):
        return _receive, (reduction.DupFd(self._number),)


def _receive(duplicate):
    return duplicate.detach()


def _main(arguments, inherited, environment, ready):
    """Gives this process what `guard.launch_worker` would, and runs the worker."""
    os.setpgid(0, 0)
    with ready:
        ready.send(None)

    # The descriptors must get the numbers that they have in the guard, so first move them out of each other's way.
    moved = {number: fcntl.fcntl(source, fcntl.F_DUPFD, max(inherited) + 1) for number, source in inherited.items()}
    for source in inherited.values():
        os.close(source)
    for number, source in moved.items():
        os.dup2(source, number)
        os.close(source)

    sys.path[:0] = environment["PYTHONPATH"].split(os.pathsep)
    _, *other_arguments = arguments  # the parent is the fork server
    forked.run_here(environment, worker_process.start, ([str(os.getppid()), *other_arguments],))
