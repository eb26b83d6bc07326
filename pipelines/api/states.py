"""The state that `stream_clips` saves, and the rule that says whose position it is."""

import json
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any
from weakref import WeakSet

from torch.utils.data import get_worker_info

from ...shared.errors import InputError
from .clip_source import Reader
from .epochs import Cursor
from .shares import Epoch, Share

_FORMAT = "worldreel 2\n"
_PLAIN_FIELDS = ("position", "steps", "is_finished", "rank", "worker", "num_readers")
SAVING_ADVICE = (
    "Save the state inside the loop, and take previews from a second stream. "
    "Or give the stream directly to torchdata's StatefulDataLoader, and save that loader's state."
)


@dataclass(kw_only=True, eq=False)
class Progress:
    """How far one iterator has come."""

    reader: Reader
    team: tuple[int, ...] = ()
    """What the workers of one iteration over a loader have in common."""
    epoch: Epoch | None = None
    """None until the iterator has begun."""
    position: int = 0
    steps: int = 0
    """The items or batches that the whole pipeline has yielded."""
    is_finished: bool = False
    used_at: int = field(default_factory=time.monotonic_ns)


@dataclass(frozen=True, kw_only=True)
class State:
    """A reader's progress, with all that is needed to continue it, or else to begin its epoch again."""

    epoch: Epoch | None
    position: int
    steps: int
    is_finished: bool
    cursor: Cursor
    rank: int
    worker: int
    num_readers: int
    span: int
    split: str
    layout: str

    @classmethod
    def of(cls, progress: Progress, cursor: Cursor) -> "State":
        reader, share = progress.reader, progress.reader.share
        return cls(
            epoch=progress.epoch,
            position=progress.position,
            steps=progress.steps,
            is_finished=progress.is_finished,
            cursor=cursor,
            rank=reader.rank_info.rank,
            worker=reader.worker,
            num_readers=share.num_ranks * share.num_workers,
            span=share.span,
            split=reader.split,
            layout=reader.layout,
        )

    def to_dict(self) -> dict[str, Any]:
        """Adds no key to those of earlier releases, because `torch.distributed.checkpoint` refuses a missing one."""
        fields = asdict(self)
        plain = {name: fields.pop(name) for name in _PLAIN_FIELDS}
        epoch = self.epoch or self.cursor.next
        return plain | {"start": epoch.start, "seed": epoch.seed, "division": _FORMAT + json.dumps(fields)}

    @classmethod
    def from_dict(cls, saved: Mapping[str, Any], reader: Reader) -> "State":
        """Reads a saved state. That of an earlier release, whose order was another, says only which epoch it was in."""
        plain = {name: saved[name] for name in _PLAIN_FIELDS}
        if saved["division"].startswith(_FORMAT):
            fields = json.loads(saved["division"].removeprefix(_FORMAT))
            epoch, cursor = fields.pop("epoch"), fields.pop("cursor")
            cursor["next"] = Epoch(**cursor["next"])
            return cls(epoch=epoch and Epoch(**epoch), cursor=Cursor(**cursor), **fields, **plain)

        share = reader.share
        passes = 1 if share.is_endless else share.repetitions
        span = share.length or passes * math.ceil(share.num_clips / saved["num_readers"])
        epoch = Epoch(start=saved["position" if share.is_endless else "start"], seed=saved["seed"] % 2**63)
        layout = "an earlier release of worldreel"
        return cls(epoch=epoch, cursor=Cursor(next=epoch), span=span, split=reader.split, layout=layout, **plain)

    def check_reader(self, reader: Reader) -> None:
        """Raises InputError if the state cannot be this reader's."""
        if self.worker != reader.worker:
            raise InputError(
                "the stream's state was not saved by this loader worker; "
                "to resume with workers, save and load the state of torchdata's StatefulDataLoader"
            )
        if self.split != reader.split:
            raise InputError(
                f"the stream's state was saved with split={self.split!r}, but the stream has split={reader.split!r}; "
                "pass the same split, or call set_epoch(n) instead of loading that state"
            )

    def with_seed(self, seed: int) -> "State":
        cursor = replace(self.cursor, next=replace(self.cursor.next, seed=seed))
        return replace(self, epoch=self.epoch and replace(self.epoch, seed=seed), cursor=cursor)

    def find_restart(self, share: Share) -> Cursor:
        """Returns the cursor from which readers with another layout begin the interrupted epoch, or the next one."""
        cursor = replace(self.cursor, running=None)
        number = (self.epoch or cursor.next).start // self.span + self.is_finished
        return replace(cursor, next=replace(cursor.next, start=number * share.span))


class StreamIterator(Iterator[Any]):
    """One iteration over a stream."""

    def __init__(self, outputs: Iterator[Any], progress: Progress, iterators: "Iterators") -> None:
        self._outputs = outputs
        self.progress = progress
        self._iterators = iterators

    def __next__(self) -> Any:
        self.progress.used_at = time.monotonic_ns()
        self._iterators.latest = self.progress
        self._iterators.chosen = None
        return next(self._outputs)

    def state_dict(self) -> None:
        """torchdata calls this just before the stream's `state_dict`, and so says which iterator it means."""
        self._iterators.chosen = self.progress

    def load_state_dict(self, state: None) -> None:
        """torchdata calls `state_dict` only on an object that has this method too."""


class Iterators:
    """The iterators that one process has made of a stream, and of the pipelines that extend it."""

    def __init__(self, loaded: Mapping[str, Any] | None = None) -> None:
        self.loaded = loaded
        """The saved state from which the next iterator continues."""
        self.latest: Progress | None = None
        self.chosen: Progress | None = None
        """The iterator whose state torchdata is saving."""
        self._held = WeakSet[StreamIterator]()
        """The iterators to which the program still has a reference, as it has to that of a running loop."""
        self._num_teams = 0

    def __reduce__(self) -> tuple[type, tuple[Mapping[str, Any] | None]]:
        return Iterators, (self.loaded,)

    def add(self, outputs: Iterator[Any], progress: Progress) -> StreamIterator:
        iterator = StreamIterator(outputs, progress, self)
        self._held.add(iterator)
        self.latest, self.chosen = progress, None
        return iterator

    def name_next_team(self) -> tuple[int, ...]:
        """Returns what this worker's next iteration has in common with those of its loader's other workers."""
        worker = get_worker_info()
        assert worker is not None
        self._num_teams += 1  # persistent workers keep their seed
        return worker.seed - worker.id, worker.num_workers, self._num_teams

    def check_latest(self) -> None:
        """Raises InputError unless the iterator that was used last is the only one that a state could mean."""
        held = [iterator.progress for iterator in self._held]
        if any(other is not self.latest and other.epoch and not other.is_finished for other in held):
            raise InputError(f"several iterators read this stream, so its position is unclear. {SAVING_ADVICE}")
        if self.latest and self.latest.epoch and not self.latest.is_finished and self.latest not in held:
            raise InputError(
                "the stream's last iteration was left early, so it is unclear whether it was training or a preview. "
                + SAVING_ADVICE
            )
