"""The tasks that wait for a worker, and which of them is next."""

import random
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection
from itertools import islice

from ...engine.tasks import PendingTask, Task, TaskKind

_NUM_CANDIDATES = 4
"""The next task is picked at random from this many at the head of its queue.

Otherwise, a task that always takes the scheduler down would block the others after every restart.
"""
_MAX_CLIPS = 50_000
"""No video is cut while this many clips wait. It bounds the scheduler's memory."""


class Backlog:
    """The priority queue of the labeling pipeline's tasks that wait for a worker.

    Packing labeled clips into shards comes first, because it frees disk space. Next come labeling the clips of short
    videos, splitting more videos into clips, and labeling the clips of long videos. If several long videos wait, the
    last two share the workers' time.
    """

    def __init__(self, max_short: int) -> None:
        """Creates empty task queues.

        A video counts as short while at most `max_short` of its clips wait for labeling.
        """
        self._max_short = max_short
        self._packs: deque[PendingTask] = deque()
        self._cuts: deque[PendingTask] = deque()
        self._short = OrderedDict[str, deque[PendingTask]]()
        self._long = OrderedDict[str, deque[PendingTask]]()
        """The waiting clips of short and of long videos, by the URI of their video."""
        self._counts = Counter[TaskKind]()
        self._cut_lead_s = 0.0
        """How many more seconds workers have spent on cutting than on other tasks. While it is positive, clips of long
        videos may go first. Otherwise, all long videos would be cut before any is labeled."""

    def add(self, pending: PendingTask) -> None:
        """Queues a task for the workers.

        A retried task goes to the front, because later clips cannot be written to their shard until it is done.
        """
        kind = pending.task.kind
        self._counts[kind] += 1
        if kind == "annotate":
            queue = self._long.get(pending.uri) or self._short.setdefault(pending.uri, deque())
        elif kind == "pack":
            queue = self._packs
        else:
            queue = self._cuts
        queue.insert(0 if pending.began else len(queue), pending)

        # A video counts as long once too many of its clips wait.
        if kind == "annotate" and pending.uri in self._short:
            if len(queue) > self._max_short:
                self._long[pending.uri] = self._short.pop(pending.uri)
            elif pending.began:
                self._short.move_to_end(pending.uri, last=False)

    def count_time(self, kind: TaskKind, seconds: float) -> None:
        self._cut_lead_s = max(self._cut_lead_s + (seconds if kind == "cut" else -seconds), 0.0)

    def count_urgent(self) -> int:
        """Counts the waiting tasks, except clips of long videos, which must not keep later batches from starting."""
        return self._counts.total() - sum(map(len, self._long.values()))

    def has(self, kind: TaskKind) -> bool:
        """Whether a task of this kind may be taken now."""
        return self._counts[kind] > 0 and (kind != "cut" or self._counts["annotate"] < _MAX_CLIPS)

    def take(self, kinds: Collection[TaskKind], fits: Callable[[Task], bool]) -> PendingTask | None:
        """Pops a task for an idle worker, or returns None if there is no suitable one.

        It is picked at random among the first few of the highest priority. `kinds` are the kinds of task that the
        worker accepts, and `fits` says whether its machine has enough memory for a task.
        """
        short_videos = list(islice(self._short.values(), _NUM_CANDIDATES))
        clips = random.choice(short_videos) if short_videos else min(self._long.values(), key=len, default=deque())
        cuts = self._cuts if self.has("cut") else deque()

        # Cutting goes before the clips of a single long video, which must not keep short videos waiting.
        is_labeling_behind = self._cut_lead_s > 0 and len(self._long) > 1
        queues = (self._packs, clips, cuts) if short_videos or is_labeling_behind else (self._packs, cuts, clips)

        for queue in queues:
            if not (queue and queue[0].task.kind in kinds and fits(queue[0].task)):
                continue
            pending = queue[random.randrange(min(len(queue), _NUM_CANDIDATES))]
            queue.remove(pending)
            self._counts[pending.task.kind] -= 1

            # A long video counts as short again once few enough of its clips wait.
            if queue is clips and len(queue) == self._max_short:
                self._short[pending.uri] = self._long.pop(pending.uri)
            elif queue is clips and not queue:
                del self._short[pending.uri]
            return pending
        return None
