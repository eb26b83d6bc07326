"""The guard supervises one worker process and reports why it failed. `tasks.RULES` decides what a failure costs.

It gives the process one task at a time, so that a death has one cause, and limits its time and memory. A guard is the
parent of its process, because only a parent learns which signal ended a process, and can kill it while it holds the
interpreter lock.

A network process has a guard too, which gives it one call at a time. Its failure in a call is a failure of the caller's
task.
"""

import contextlib
import dataclasses
import mmap
import os
import queue
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor
from multiprocessing import connection
from typing import Any

from ....shared import files
from ....shared.files import url_secrets
from ....shared.process import heartbeat, system
from ....shared.process.limits import memory_gib
from ..tasks import LOG_BYTES, TIME_LIMITS, Call, Done, Failure, Outcome, Task, Worker

_MODULE_LIST = re.compile(rb"^Extension modules: .*", re.MULTILINE)
"""The line with which Python ends its report of a crash. It can be longer than the log that is kept."""
_MODULE_LIST_BYTES = 1 << 15
_POLL_S = 0.25
"""The interval between two checks of memory and time."""
_STORAGE_TIMEOUT_S = 900.0
"""The time limit of a single read or write."""
_EXTERNAL_SIGNALS = {signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
"""A process that ends by one of these was killed from outside: programs do not raise them by their own fault."""
_BLAMED_MEMORY_SHARE = 0.5
"""A process that the kernel kills is blamed only if it held this share of the machine's memory. The kernel picks the
largest process, which may be one of many that fill the memory together."""
_CLOSING = Failure(kind="killed", message="the command ends")


@dataclasses.dataclass
class _Attempt:
    """Tracks the time that one task, or the loading of a worker's models, has used, in order to enforce its timeout."""

    name: str
    timeout_s: float
    option: str
    """The option of `fleet` that sets the timeout."""
    worked_s: float = 0.0
    """Seconds of work since the last progress, without the waits for storage and in the network process's queue."""
    num_calls: int = 0
    began: float = dataclasses.field(default_factory=time.monotonic)


@dataclasses.dataclass(order=True)
class _QueuedCall:
    """A worker's inference request in the priority queue of the shared model server. The oldest task goes first.

    Serving requests in order of arrival would keep the workers in lockstep: all would wait for the server at once, and
    then all would compete for the CPU.
    """

    began: float
    call: Call = dataclasses.field(compare=False)
    attempt: _Attempt = dataclasses.field(compare=False)
    outcome: Future[Outcome] = dataclasses.field(compare=False, default_factory=Future)


class Guard:
    """Supervises one worker process: starts it, sends it tasks, limits its time and memory, and explains its death.

    Use it from one thread only, such as its `thread`, because a process dies with the thread that started it.
    """

    def __init__(
        self, worker: Worker, environment: dict[str, str] | None = None, networks: "Guard | None" = None
    ) -> None:
        """Prepares the supervision of a worker process, without starting that process.

        If the worker's neural networks run in a shared process, `networks` is the supervisor of that process, which
        must not have started yet.
        """
        self._worker = worker
        self._environment = environment or {}
        self._networks = networks
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="guard")

        self._mailboxes: list[int] = []
        """The in-memory files for inference requests: a worker's own, or those of all workers that it serves."""
        if networks is not None:
            self._mailboxes.append(system.anonymous_file())
            networks._mailboxes.append(self._mailboxes[0])
        self._waiting = queue.PriorityQueue[_QueuedCall]()

        self._process: subprocess.Popen[bytes] | None = None
        self._loaded = worker
        """The description of the current process."""
        self._num_tasks = 0
        """The number of tasks that the current process has run."""
        self._max_mib = int(min(worker.limits.worker_gib, 0.8 * memory_gib()) * 1024)
        self._held_mib = 0
        """The memory of the process at the last check."""
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        self._log_start = 0
        """Where the output of the current task begins."""
        self._shared_file = tempfile.TemporaryFile()  # noqa: SIM115
        self._shared_file.truncate(heartbeat.NUM_BYTES)
        self._signs = mmap.mmap(self._shared_file.fileno(), heartbeat.NUM_BYTES)
        """Shared bytes, by which the process signals its progress, its stage, and that it is waiting for storage."""
        self.closing = False
        """Any thread may set this to interrupt the current task."""

    def start(self) -> Outcome:
        """Starts a process and waits for its models."""
        self._kill()
        return self._load(self._worker.at_first or self._worker)

    def _load(self, worker: Worker) -> Outcome:
        """Has the worker subprocess load its models, and waits for the outcome. Starts the subprocess if necessary."""
        if self._process is None:
            self._spawn()
        self._loaded = worker
        outcome = self._send_and_wait(worker, _Attempt("loading", worker.limits.start_timeout_s, "start_timeout_s"))
        if isinstance(outcome, Done):
            return dataclasses.replace(outcome, value=describe_machine())
        self._kill()
        return dataclasses.replace(outcome, starting=True)

    def run(self, task: Task) -> Outcome:
        """Runs one task in the worker subprocess, and returns its result or the reason for its failure.

        The subprocess is started on demand, and replaced by a fresh one after `fleet.recycle_after` tasks.
        """
        if self._num_tasks >= self._worker.limits.recycle_after:
            self._kill()
        is_ready = self._process is not None and task.kind in self._loaded.kinds
        if not is_ready:
            outcome = self._load(self._worker)
            if not isinstance(outcome, Done):
                return outcome

        self._num_tasks += 1
        began = time.monotonic()
        outcome = self._send_and_wait(task, _Attempt(f"{task.kind} {task.key}", task.timeout_s, TIME_LIMITS[task.kind]))
        if isinstance(outcome, Failure) and outcome.unloaded_stages:
            self._add_stages(outcome.unloaded_stages)
            return self.run(task)
        seconds = time.monotonic() - began
        return dataclasses.replace(outcome, seconds=seconds) if isinstance(outcome, Done) else outcome

    def read_stage(self) -> str:
        return heartbeat.read_stage(self._signs)

    def _add_stages(self, names: tuple[str, ...]) -> None:
        """Enables labeling stages that were not loaded at start-up, when a clip turns out to need them.

        Subprocesses that lack these stages are killed, and load them when they restart.
        """
        worker = self._worker.with_stages(names)
        if worker != self._worker:
            self._worker = worker
            self._kill()
        if self._networks is not None:
            self._networks.thread.submit(self._networks._add_stages, names).result()

    def _wait_for_turn(self, call: Call, attempt: _Attempt) -> Outcome:
        """Runs a call in this network process when its turn comes. Any thread may use this."""
        waiting = _QueuedCall(attempt.began, call, attempt)
        self._waiting.put(waiting)
        self.thread.submit(self._serve_oldest)
        return waiting.outcome.result()

    def _serve_oldest(self) -> None:
        oldest = self._waiting.get()
        try:
            oldest.outcome.set_result(self._serve(oldest.call, oldest.attempt))
        except Exception as error:
            oldest.outcome.set_exception(error)

    def _serve(self, call: Call, attempt: _Attempt) -> Outcome:
        """Runs one inference request on the model server, the subprocess that holds the networks for several workers.

        The server is restarted first if it has died, uses too much memory, or has served `fleet.recycle_after` tasks.
        """
        if self.closing:
            return _CLOSING

        is_new_task = attempt.num_calls == 0
        needs_recycling = is_new_task and self._num_tasks >= self._worker.limits.recycle_after
        is_healthy = self._process is not None and self._process.poll() is None and self._used_mib() <= self._max_mib
        if needs_recycling or not is_healthy:
            outcome = self.start()
            if not isinstance(outcome, Done):
                return outcome

        self._num_tasks += is_new_task
        attempt.num_calls += 1
        return self._send_and_wait(call, attempt)

    def close(self) -> None:
        """Kills the supervised process, and closes the files that it shared with this one."""
        self.closing = True
        self._kill()
        if self._networks is not None:
            os.close(self._mailboxes[0])
        self._signs.close()
        self._shared_file.close()
        self._log.close()

    def _spawn(self) -> None:
        """Starts the worker subprocess with a pipe for messages, a shared heartbeat, and a log file for its output."""
        self._pipe, worker_end = connection.Pipe()
        threads = str(self._worker.threads)
        path = dict.fromkeys(folder for folder in (*self._worker.path, *sys.path) if folder)
        environment = {
            "PYTHONPATH": os.pathsep.join(path),
            "PYTHONFAULTHANDLER": "1",
            **dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), threads),
        }

        inherited_fds = (self._shared_file.fileno(), worker_end.fileno())
        mailbox = str(self._mailboxes[0]) if self._networks else ""
        arguments = [str(os.getpid()), *map(str, inherited_fds), _users_python_path(), mailbox]
        self._process = launch_worker(
            arguments, (*inherited_fds, *self._mailboxes), self._log, os.environ | environment | self._environment
        )
        worker_end.close()
        self._num_tasks = self._held_mib = 0

    def _send_and_wait(self, message: Worker | Task | Call, attempt: _Attempt) -> Outcome:
        """Sends a message to the worker process and waits for its answer, while enforcing the time and memory limits.

        Meanwhile, it forwards the worker's inference requests to the process with the shared networks. Returns a
        `Failure` if the worker reports one, dies or exceeds a limit.
        """
        self._log_start = self._log.seek(0, os.SEEK_END)
        self._signs[heartbeat.WAITS] = 0
        oom_kills = system.count_oom_kills()
        waited_s = 0.0
        last_heartbeat = self._signs[heartbeat.MOVES]

        try:
            self._pipe.send(message)
            while not self.closing:
                began = time.monotonic()
                answer = self._pipe.recv() if self._pipe.poll(_POLL_S) else None
                seconds = time.monotonic() - began

                # Waiting for storage does not count as work, and any progress restarts the timeout.
                if self._signs[heartbeat.WAITS]:
                    waited_s += seconds
                else:
                    attempt.worked_s += seconds
                    waited_s = 0.0
                if self._signs[heartbeat.MOVES] != last_heartbeat:
                    attempt.worked_s = 0.0
                    last_heartbeat = self._signs[heartbeat.MOVES]

                if isinstance(answer, Failure) and answer.is_fatal:
                    self._kill()
                if isinstance(answer, Done | Failure):
                    return answer
                failure = self._check_limits(attempt, waited_s)
                if failure is None and answer is not None:
                    failure = self._forward(answer, attempt)
                if failure is not None:
                    return failure
            return _CLOSING
        except (EOFError, OSError):  # the pipe closes when the process ends
            return self._explain_death(attempt.name, oom_kills)

    def _check_limits(self, attempt: _Attempt, waited_s: float) -> Failure | None:
        """Kills the worker process and returns a failure if it has exceeded its memory or time limit.

        `waited_s` is the time for which it has been waiting for storage, which has a limit of its own.
        """
        self._held_mib = self._used_mib()
        if self._held_mib > self._max_mib:
            self._kill()
            is_option = self._max_mib == int(self._worker.limits.worker_gib * 1024)
            limit = "see fleet.worker_gib" if is_option else "80 % of this machine's memory; use a larger machine"
            reason = f"{attempt.name} took more than {self._max_mib} MiB of memory ({limit})"
            return Failure(kind="out of memory", message=reason, log=self._read_log())
        if attempt.worked_s > attempt.timeout_s:
            self._kill_with_stack()
            reason = f"{attempt.name} made no progress for {attempt.timeout_s:g} s (fleet.{attempt.option})"
            return Failure(kind="timeout", message=reason, log=self._read_log())
        if waited_s > _STORAGE_TIMEOUT_S:
            self._kill()
            return Failure(kind="storage", message=f"{attempt.name}: storage did not answer for {waited_s:.0f} s")
        return None

    def _forward(self, call: Call, attempt: _Attempt) -> Failure | None:
        """Has the process with the shared networks run an inference request, and tells the worker when it is done.

        If the request fails, the worker is killed, so that no labeling stage can ignore the failure.
        """
        assert self._networks is not None
        outcome = self._networks._wait_for_turn(call, attempt)
        if isinstance(outcome, Failure):
            self._kill()
            return outcome
        self._pipe.send(outcome)
        return None

    def _explain_death(self, name: str, oom_kills_before: int) -> Outcome:
        """Finds out whether a dead worker process ran out of memory, was killed from outside, or crashed."""
        process = self._process
        assert process is not None
        with contextlib.suppress(subprocess.TimeoutExpired):  # the pipe closes a moment before the process is gone
            process.wait(timeout=5)
        self._kill()

        status = process.returncode
        if status == -signal.SIGKILL and system.count_oom_kills() > oom_kills_before:
            filled_memory = self._held_mib > _BLAMED_MEMORY_SHARE * memory_gib() * 1024
            reason = f"{name} was killed by the system, which had no memory left; it held {self._held_mib} MiB"
            return Failure(
                kind="out of memory" if filled_memory else "no memory left", message=reason, log=self._read_log()
            )
        if -status in _EXTERNAL_SIGNALS:
            return Failure(kind="killed", message=f"{name}: its worker was killed by {signal.Signals(-status).name}")
        cause = signal.Signals(-status).name if status < 0 else f"exit status {status}"
        return Failure(kind="crash", message=f"{name} crashed its worker with {cause}", log=self._read_log())

    def _read_log(self) -> str:
        """Returns the tail of what the worker process logged during its current task, with URL credentials redacted."""
        end = self._log.seek(0, os.SEEK_END)
        self._log.seek(max(self._log_start, end - LOG_BYTES - _MODULE_LIST_BYTES))
        log = _MODULE_LIST.sub(b"", self._log.read())[-LOG_BYTES:].decode(errors="replace").strip()
        if end > 1 << 20:
            self._log.truncate(0)
        return url_secrets.redact(log)

    def _kill_with_stack(self) -> None:
        """Kills a process that hangs. SIGABRT makes it write its stack to the log first."""
        assert self._process is not None
        self._process.send_signal(signal.SIGABRT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout=2)
        self._kill()

    def _kill(self) -> None:
        process = self._process
        self._process = None
        if process is not None:
            system.kill_group(process.pid)
            process.wait()
            files.sweep_scratch(process.pid)

    def _used_mib(self) -> int:
        assert self._process is not None
        return system.resident_bytes(self._process.pid) >> 20


def launch_worker(
    arguments: list[str], descriptors: tuple[int, ...], log: Any, environment: dict[str, str]
) -> "subprocess.Popen[bytes]":
    """Runs `worker_process.start` in a new Python, which inherits the `descriptors` and writes to the file `log`."""
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "worldreel.pipelines.engine.workers.worker_process", *arguments],
        pass_fds=descriptors,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        env=environment,
        process_group=0,  # so that what the worker starts dies with it; a new session would hide it from Ray
    )


def _users_python_path() -> str:
    """PYTHONPATH without the packages of worldreel that Ray ships to a cluster."""
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return os.pathsep.join(folder for folder in folders if "_ray_pkg_" not in folder)


def describe_machine() -> dict[str, Any]:
    """Name and memory of the machine where this process runs."""
    return {"node": socket.gethostname(), "memory_gib": memory_gib()}
