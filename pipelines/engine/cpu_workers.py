"""Runs the CPU work of a command on many clips: on all cores of this machine, or on a Ray cluster."""

import os
import pkgutil
import socket
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import chain, islice
from typing import Any

from ...shared import files
from ...shared.errors import InputError
from ...shared.files import buckets
from ...shared.output import Output
from ...shared.process import messages
from ...shared.process.terminal import number
from . import keys
from .config import Fleet
from .parallel import map_tasks
from .ray_pool import RayPool
from .tasks import Outcome, Task, Worker
from .workers.pool import InlinePool, LocalPool, WorkerPool, this_machine
from .workers.sizing import count_default_workers

_LIMITS = Fleet(attempts=2)
"""One retry is enough, because a repeated command tries its failed clips again."""
_WORKER_BYTES = 2 << 30
"""The estimated peak memory of a worker that holds one clip with all its labels."""

TaskRunner = Callable[[Task], dict[str, Any]]


def make_task(key: str, arguments: Mapping[str, Any], *, num_clips: int = 1) -> Task:
    """Creates a task for `CpuWorkers`. Its key must be unique, and appears in error messages."""
    timeout_s = _LIMITS.clip_timeout_s
    return Task(kind="process", key=key, batch="", arguments=arguments, timeout_s=timeout_s, num_clips=num_clips)


class CpuWorkers:
    """Runs a command's tasks in parallel on CPUs, and shows a progress bar. Use it as a context manager."""

    def __init__(
        self,
        factory: Callable[..., TaskRunner],
        arguments: dict[str, Any],
        *,
        activity: str | None,
        unit: str = "clip",
        total_clips: int | None = None,
        workers: int | None = None,
        address: str | None = None,
        inputs: Sequence[str] = (),
        outputs: Sequence[Output] = (),
        max_inline_clips: int = 1,
    ) -> None:
        """Configures a pool of CPU worker processes. None of them starts before there is a task for it.

        Args:
            factory: A class that each worker imports and instantiates once. The instance is called with each task.
            arguments: The keyword arguments of `factory`. Paths must be absolute.
            activity: The first word of the progress line, such as "Exporting". None shows no progress.
            unit: What the progress line counts, if not clips.
            total_clips: The number of clips at which the progress bar is full, if it is known.
            workers: The number of workers. The default is one per core, as far as memory allows. With 1 and no
                cluster, this process does the work.
            address: The address of a Ray cluster. By default, the workers run on this machine.
            inputs: The files and folders that every machine of the cluster must be able to read. The workers
                get the keys for a bucket only if it is among these or the `outputs`.
            outputs: The folders to which the workers write.
            max_inline_clips: By default, this process does a job of at most this many clips itself, because a new
                process takes about a second to start.
        """
        self._factory = f"{factory.__module__}:{factory.__qualname__}"
        self._arguments = arguments
        self._activity = activity
        self._unit = unit
        self._total_clips = total_clips
        self._num_workers = workers
        self._address = address
        self._inputs = inputs
        self._outputs = outputs
        self._max_inline_clips = max_inline_clips

        self._cleanup = ExitStack()
        self._bar = self._cleanup.enter_context(messages.ProgressBar())
        self._pool: WorkerPool | None = None
        self._follow_ups = deque[Task]()
        self._num_done = 0

    def __enter__(self) -> "CpuWorkers":
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def run(self, tasks: Iterable[Task]) -> Iterator[tuple[Task, Outcome]]:
        """Runs tasks in parallel, and yields each with its result or failure as soon as it finishes.

        A task is retried if its worker crashes or is lost.

        Raises:
            InputError: If the workers cannot start, for example because their machine does not see a folder.
            StorageError: If storage stays unavailable.
        """
        tasks = iter(tasks)
        first_tasks = list(islice(tasks, self._max_inline_clips + 1))
        if not first_tasks:
            return

        pool = self._pool or self._choose_pool(first_tasks)
        self.advance(0)
        for task, outcome in map_tasks(pool, chain(first_tasks, tasks), self._follow_ups):
            yield task, outcome
            self.advance(task.num_clips)

    def add(self, task: Task) -> None:
        """Adds a task to the current `run`, ahead of the tasks that wait."""
        self._follow_ups.append(task)

    def advance(self, num_clips: int) -> None:
        """Advances the progress bar by `num_clips`, for example for skipped clips. Finished tasks do so themselves."""
        self._num_done += num_clips
        if self._activity is None:
            return
        if self._total_clips is None:
            count = number(self._num_done, self._unit)
        else:
            count = f"{self._num_done:,} of {number(self._total_clips, self._unit)}"
        self._bar.update(f"{self._activity}: {count} done", self._num_done, self._total_clips)

    def _choose_pool(self, first_tasks: Sequence[Task]) -> WorkerPool:
        """Creates the pool that runs the tasks: on a Ray cluster, in local subprocesses, or in this process.

        This process is used if there is no cluster, and either one worker was requested, or no number was requested and
        the job is tiny.
        """
        # Clips that are already done count too: the last clip of a large job may be one that crashes its process.
        num_clips = self._num_done + sum(task.num_clips for task in first_tasks)
        is_tiny = max(num_clips, len(first_tasks)) <= self._max_inline_clips
        if self._address is None and (self._num_workers == 1 or (self._num_workers is None and is_tiny)):
            self._use_one_thread()
            return InlinePool(Worker(factory=self._factory, arguments=self._arguments))

        arguments = {
            "factory": self._factory,
            "arguments": self._arguments,
            "required_paths": self._prepare_required_paths() if self._address else {},
            "storage_patience_s": buckets.patience_seconds,
        }
        worker = Worker(
            factory=f"{__name__}:{load_runner.__name__}",
            arguments=arguments,
            kinds=frozenset(["process"]),
            memory_bytes=_WORKER_BYTES,
            limits=_LIMITS,
        )
        needed_keys = keys.for_storage(*self._inputs, *(target.folder for target in self._outputs))
        self._pool = start_pool(worker, self._num_workers, self._address, needed_keys)
        self._cleanup.callback(self._pool.close)
        return self._pool

    def _use_one_thread(self) -> None:
        """Limits torch to one thread until cleanup, so that floating-point sums match those of a worker process."""
        if torch := sys.modules.get("torch"):
            self._cleanup.callback(torch.set_num_threads, torch.get_num_threads())
            torch.set_num_threads(1)
            return

        # Importing torch takes seconds. If a task needs it, it reads these variables then.
        for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"):
            if name in os.environ:
                self._cleanup.callback(os.environ.update, {name: os.environ[name]})
            else:
                self._cleanup.callback(os.environ.pop, name)
            os.environ[name] = "1"

    def _prepare_required_paths(self) -> dict[str, str]:
        """Returns the paths that each cluster machine must see, to prove that inputs and outputs are on a shared disk.

        An input path maps to itself. An output folder maps to a marker file, which this method writes into it. Cloud
        buckets are not checked.
        """
        required_paths = {path: path for path in map(files.absolute, self._inputs) if os.path.exists(path)}
        for target in self._outputs:
            if not files.is_remote(target.folder):
                # Another machine may have a folder of the same name on its own disk, but it cannot have this new file.
                marker = files.absolute(files.join(target.staging(), "shared"))
                files.write_whole(marker, b"")
                required_paths[target.folder] = marker
        return required_paths


def start_pool(
    worker: Worker, workers: int | None, address: str | None, needed_keys: frozenset[str] = keys.NONE
) -> WorkerPool:
    """Creates a pool of worker processes, locally or on Ray. By default, it has as many as cores and memory allow."""
    if address is None:
        return LocalPool([worker] * (workers or count_default_workers([this_machine(with_gpus=False)], worker)))
    pool = RayPool(address)
    pool.keys = needed_keys
    pool.workers = [worker] * (workers or count_default_workers(pool.machines(), worker))
    return pool


def load_runner(
    *, factory: str, arguments: dict[str, Any], required_paths: dict[str, str], storage_patience_s: float
) -> TaskRunner:
    """Creates the object that runs tasks in a new worker process, by calling the class `factory` with `arguments`.

    Raises InputError if this machine does not see one of the `required_paths`, which must be on a shared disk.
    """
    for name, path in required_paths.items():
        if not os.path.exists(path):
            raise InputError(
                f"{name}: the machine {socket.gethostname()} of the cluster does not see the same files at this path; "
                "use a disk that all machines share, or a bucket"
            )

    # `map_tasks` stops at the first storage error, so the worker itself waits for a bucket to recover.
    buckets.patience_seconds = storage_patience_s
    os.environ["OPENCV_FOR_THREADS_NUM"] = "1"  # otherwise, every worker starts a thread for each core
    return pkgutil.resolve_name(factory)(**arguments)
