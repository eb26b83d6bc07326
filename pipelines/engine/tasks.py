"""Defines the messages between the scheduler and its workers, and the retry policy for each kind of failure.

Messages hold paths and numbers, never pixels.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from .config import Fleet

LOG_BYTES = 4000
"""A failure keeps this much of the worker's last output. A traceback may be four times as long."""

TaskKind = Literal["pack", "annotate", "cut", "describe", "process"]
TIME_LIMITS: dict[TaskKind, str] = {
    "pack": "video_timeout_s",
    "annotate": "clip_timeout_s",
    "cut": "video_timeout_s",
    "describe": "clip_timeout_s",
    "process": "clip_timeout_s",
}
"""The options of `fleet` that limit the time in which a task makes no progress."""
FailureKind = Literal[
    "refused",  # by an InputError: the data are not what they should be
    "exception",
    "crash",  # the task ended its worker process
    "timeout",
    "out of memory",  # the task took more than its worker may have
    "killed",  # someone ended the worker process, and its guard saw it
    "no memory left",  # the system ended the worker process, which was not the one that filled the memory
    "vanished",  # the worker is gone with its guard: a machine died
    "storage",  # denied, full, out of reach
]


@dataclass(frozen=True, kw_only=True)
class RetryRule:
    """The retry policy for one kind of task failure, such as a crash or a timeout."""

    blames: bool = False
    """Whether the failure counts against the video or clip. It is then stored, and still counts after resuming."""
    attempts: int | None = None
    """The number of such failures after which retries end.

    With None, `fleet.attempts` applies, or for storage errors the time limit `fleet.storage_patience_s`.
    """
    then: FailureKind | None = None
    """The kind as which further failures count after `attempts`.

    With None, a task that is not to blame is postponed until the command is repeated.
    """
    wait_s: float = 0.0
    """The wait before the second attempt. It doubles before each further one, up to `MAX_WAIT_S`."""
    alone: bool = False
    """Whether the next attempt gets a machine to itself, or a GPU if only that was full."""
    starts: int = 10
    """A worker that fails to start this often in a row is left out of a cluster, or stops a local command."""


RULES: dict[FailureKind, RetryRule] = {
    "refused": RetryRule(blames=True, attempts=1, starts=1),
    "exception": RetryRule(blames=True, starts=3),
    "crash": RetryRule(blames=True, starts=3),
    "timeout": RetryRule(blames=True, starts=3),
    "out of memory": RetryRule(blames=True, alone=True, starts=3),
    "killed": RetryRule(attempts=10, then="crash"),
    "no memory left": RetryRule(attempts=10, wait_s=1.0, alone=True),
    "vanished": RetryRule(attempts=10),
    "storage": RetryRule(wait_s=1.0),
}
MAX_WAIT_S = 30.0


@dataclass(frozen=True, kw_only=True)
class Task:
    """One unit of work that the scheduler sends to a worker process.

    In `annotate`, a task cuts a video into clips, labels a clip, captions or embeds a clip, or packs a shard. Work that
    other commands run through `cpu_workers`, such as exporting a clip, has the kind `process`.
    """

    kind: TaskKind
    key: str
    """The key of the video, the clip or the tar."""
    batch: str
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """A `TypedDict`: one of `dataset.task_arguments` for `annotate`, or one that another command declares."""
    timeout_s: float
    num_bytes: int = 0
    """The estimated memory of the task."""
    num_clips: int = 1
    """The number of clips that the task adds to the progress bar of `cpu_workers`."""


@dataclass(frozen=True, kw_only=True)
class Done:
    """The task succeeded: its files are written."""

    value: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Failure:
    """Describes why a task or the start of a worker failed. Its `kind` selects the retry policy in `RULES`."""

    kind: FailureKind
    message: str
    """What went wrong, in one sentence."""
    log: str = ""
    """The worker's last output, or the traceback."""
    is_fatal: bool = False
    """Whether the process that reported the failure must be replaced, for example because CUDA is broken in it."""
    is_gpu_full: bool = False
    """Whether the memory that ran out was a GPU's, and not the machine's."""
    starting: bool = False
    """Whether the worker failed while it loaded its models, so that the task was not tried."""
    unloaded_stages: tuple[str, ...] = ()
    """The stages that the worker must load before it can run the task. The pool handles such a failure itself."""
    node: str = ""
    """The name of the machine, if a cluster reports the failure."""
    gpu: str = ""
    """The worker's GPU, as CUDA_VISIBLE_DEVICES names it on its machine; empty if it has none."""


Outcome = Done | Failure


class StagesNotLoaded(Exception):
    """Raised if a clip needs labeling stages that its worker has not loaded.

    A worker skips a stage, such as depth, if the videos are expected to come with that label. After this error, the
    pool restarts the worker with the stage. A network that fails to load is then a failed start, not a failed clip.
    """

    def __init__(self, names: Collection[str]) -> None:
        super().__init__(f"these stages are not loaded: {', '.join(names)}")
        self.names = tuple(names)


class Device(NamedTuple):
    """A GPU of a cluster machine, or the whole machine for CPU tasks. The scheduler tracks failures by device."""

    node: str
    gpu: str = ""

    def __str__(self) -> str:
        return f"GPU {self.gpu} of {self.node}" if self.gpu else self.node

    def covers(self, other: "Device") -> bool:
        """Whether `other` is this device, or a GPU of this machine."""
        return self.node == other.node and self.gpu in ("", other.gpu)


@dataclass(kw_only=True, eq=False)
class PendingTask:
    """An unfinished task with the history of its failed attempts, which decides whether and where it is retried."""

    task: Task
    uri: str
    """The URI of the video, or the name of the shard to pack. It is empty outside of `annotate`."""
    failures: list[Failure] = field(default_factory=list)
    """The failures that count against the task, including those from before `annotate` resumed."""
    blameless_failures: Counter[FailureKind] = field(default_factory=Counter)
    """How often the task failed in this command through no fault of its own."""
    failed_on: dict[Device, tuple[float, Failure]] = field(default_factory=dict)
    """The devices that may be at fault, each with the time and the failure of the task there. See `health`."""
    is_decisive: bool = True
    """Whether a failure of the latest attempt counts against the task, instead of possibly against its device."""
    waits_since: float | None = None
    """The time at which storage became unavailable for the task."""
    alone: bool = False
    """Whether the next attempt needs a machine to itself."""
    needs_only_gpu: bool = False
    """Whether one GPU to itself is enough for a task that must run `alone`."""
    began: float = 0.0
    """The start time of the last attempt."""

    def room_on(self, device: Device) -> Device:
        """Returns what must be empty for this task to run `alone` on a device: that GPU, or its whole machine."""
        return device if self.needs_only_gpu else Device(device.node)


def is_given_up(failures: list[Failure], fleet: Fleet) -> bool:
    """Returns whether these failures have used up all attempts of a video or clip."""
    return bool(failures) and len(failures) >= (RULES[failures[-1].kind].attempts or fleet.attempts)


def wait_before(kind: FailureKind, times: int) -> float:
    """Returns the exponential backoff in seconds after this many failures of this kind."""
    doublings = min(times - 1, 64)  # a float overflows after 1,023
    return min(RULES[kind].wait_s * 2.0**doublings, MAX_WAIT_S)


@dataclass(frozen=True, kw_only=True)
class Worker:
    """Specifies a worker process: the class that runs its tasks, and the cores, GPUs and memory that it needs."""

    factory: str
    """The class to instantiate with `arguments`, as `module:Class`. The instance is called with each task."""
    arguments: dict[str, Any] = field(default_factory=dict)
    path: tuple[str, ...] = ()
    """Folders that are added to the module search path."""
    kinds: frozenset[TaskKind] = frozenset(("pack", "annotate", "cut"))
    """The kinds of tasks that the worker accepts."""
    at_first: "Worker | None" = None
    """A worker without models that the process runs until a task needs them.

    It starts cutting videos at once, so the first clips are ready when the other workers have loaded their models.
    """
    threads: int = 1
    """The threads of torch and other libraries. The recipe fixes it, so that sums do not depend on the machine."""
    cpus: float = 1.0
    gpus: float = 0.0
    memory_bytes: int = 0
    """The estimated memory of the worker while it annotates a clip."""
    networks: "Worker | None" = None
    """The process that runs the neural networks for all workers of the same `group`.

    Its `cpus` and `gpus` are reserved for the whole group.
    """
    group: int = 0
    limits: Fleet = field(default_factory=Fleet)

    def with_stages(self, names: Collection[str]) -> "Worker":
        """Returns the description of a worker that no longer skips these stages."""
        skipped = tuple(name for name in self.arguments["skipped_stages"] if name not in names)
        return replace(self, arguments=self.arguments | {"skipped_stages": skipped})
