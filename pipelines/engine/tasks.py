"""What travels between the scheduler and its workers (paths and numbers, never pixels), and what a failed task costs: `RULES`."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Literal

from pipelines.engine.config import Fleet

LOG_BYTES = 4000
"""A failure keeps at most this much of the worker's last output."""

TaskKind = Literal["pack", "annotate", "cut"]
"""Most urgent first: a task near the end of its shard frees the disk."""
TIME_LIMITS: dict[TaskKind, str] = {"pack": "video_timeout_s", "annotate": "clip_timeout_s", "cut": "video_timeout_s"}
"""The options of `fleet` that limit the time in which a task makes no progress."""
FailureKind = Literal[
    "refused",  # by a ValueError: the data are not what they should be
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
class Rule:
    """What a failure of one kind costs, and when its task is tried again."""

    blames: bool = False
    """True: the video or clip is at fault. The attempt is written down and counts in later runs, too."""
    attempts: int | None = None
    """After so many failures of this kind the task is given up. None: `fleet.attempts`; for storage, `fleet.storage_patience_s`."""
    then: FailureKind | None = None
    """What further failures count as. None: the task is set aside, and the next run tries it again."""
    wait_s: float = 0.0
    """Before the second attempt. Doubled before each further one, up to `MAX_WAIT_S`."""
    alone: bool = False
    """True: the next attempt has a machine for itself."""
    starts: int = 10
    """So many failures of this kind in a row while a worker starts end the run. No video or clip is blamed for them."""


RULES: dict[FailureKind, Rule] = {
    "refused": Rule(blames=True, attempts=1, starts=1),
    "exception": Rule(blames=True, starts=3),
    "crash": Rule(blames=True, starts=3),
    "timeout": Rule(blames=True, starts=3),
    "out of memory": Rule(blames=True, alone=True, starts=3),
    "killed": Rule(attempts=10, then="crash"),
    "no memory left": Rule(attempts=10, wait_s=1.0, alone=True),
    "vanished": Rule(attempts=10),
    "storage": Rule(wait_s=1.0),
}
MAX_WAIT_S = 30.0


@dataclass(frozen=True, kw_only=True)
class Task:
    """One thing to do: cut and screen a video, annotate a clip, or pack a shard."""

    kind: TaskKind
    key: str
    """Of the video, the clip or the shard."""
    shard: str
    arguments: dict[str, Any] = field(default_factory=dict)
    timeout_s: float
    num_bytes: int = 0
    """Estimated memory."""


@dataclass(frozen=True, kw_only=True)
class Done:
    """The task succeeded: its files are written."""

    value: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Failure:
    """What a guard or a pool saw. `RULES` says what follows from it."""

    kind: FailureKind
    message: str
    """One sentence."""
    log: str = ""
    """The worker's last output, or the traceback."""
    starting: bool = False
    """True: the worker could not load its models, so the task was not tried."""


Outcome = Done | Failure


@dataclass(kw_only=True, eq=False)
class Pending:
    """A task that is not finished, and what happened to it so far."""

    task: Task
    uri: str
    """Of the video."""
    failures: list[Failure] = field(default_factory=list)
    """Those that blame it, of earlier runs too."""
    accidents: Counter[FailureKind] = field(default_factory=Counter)
    """How often it failed in this run through no fault of its own."""
    waits_since: float | None = None
    """When storage became unavailable for it."""
    alone: bool = False
    """Its next attempt needs a machine for itself."""
    began: float = 0.0
    """When its last attempt began."""


def is_given_up(failures: list[Failure], fleet: Fleet) -> bool:
    """Whether a video or clip that is to blame for these failures has no attempt left."""
    return bool(failures) and len(failures) >= (RULES[failures[-1].kind].attempts or fleet.attempts)


def wait_before(kind: FailureKind, times: int) -> float:
    """Seconds before the next attempt, after so many failures of this kind."""
    return min(RULES[kind].wait_s * 2.0 ** (times - 1), MAX_WAIT_S)


@dataclass(frozen=True, kw_only=True)
class Worker:
    """Describes a worker process: its code, and the resources it needs."""

    factory: str
    """`module:Class`. Called with `arguments`; the instance is called with each task and returns numbers and strings."""
    arguments: dict[str, Any] = field(default_factory=dict)
    path: tuple[str, ...] = ()
    """Folders that are added to the module search path."""
    kinds: frozenset[TaskKind] = frozenset(("pack", "annotate", "cut"))
    """Tasks that it accepts."""
    at_first: "Worker | None" = None
    """What it is until it gets a task that this one does not accept. Without models it begins to cut at once, and the first clips
    are there when other workers have loaded theirs."""
    threads: int = 1
    """Of torch and other libraries. The recipe fixes it, so that sums do not depend on the machine."""
    cpus: float = 1.0
    gpus: float = 0.0
    memory_bytes: int = 0
    """An estimate of the memory that it needs while it annotates a clip."""
    gpu_bytes: int = 0
    """An estimate of the GPU memory that it needs; 0 if that is not known."""
    limits: Fleet = field(default_factory=Fleet)
