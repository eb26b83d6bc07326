"""Tracks how far the iterators of `stream_clips` have read.

An *epoch* is one iteration over the stream. It is one pass, unless `with_epoch` or `repeat` gives it another length.
Each iterator has its own `Epoch`, which no other iterator changes. `Bookmarks` only say where the next one begins.
"""

import json
import logging
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch

from ...shared.errors import InputError
from .ranks import detect_rank
from .row_source import Reader

log = logging.getLogger(__name__)

MAX_WORKERS = 1024
"""The largest number of workers of one loader."""
MAX_LOCAL_RANKS = 64
"""The largest number of ranks that one process starts, and that therefore share its memory."""
_UNSET = -1
_ADVICE = (
    "take previews from a second stream, or give this one directly to torchdata's StatefulDataLoader "
    "and save that loader's state"
)
_RESTART = "instead of loading that state, call set_epoch(n) on the stream to begin the interrupted epoch again"
OLD_STATE = (
    "the loader's state is from an earlier release of worldreel, which gave this stream another order, so resuming "
    f"would repeat some clips and miss others; {_RESTART}"
)
_LATER_FIELDS = {"bookmark": 0, "moves_from": 0, "split": None}
"""The fields of `Progress` that the first release with states lacked, with their values for a state without them."""


@dataclass(kw_only=True)
class Progress:
    """How far one reader has come in its epoch. It is the stream's saved state."""

    start: int
    """The position at which the epoch began."""
    position: int
    bookmark: int = 0
    """Where the bookmark was when the state was saved. A preview takes it beyond `position`."""
    steps: int = 0
    """The items or batches that the whole pipeline has yielded in this epoch."""
    seed: int
    moves_from: int | None = None
    """The position from which each pass divides the clips anew. Before it, and with None, readers keep their clips."""
    rank: int
    worker: int
    num_readers: int
    division: str
    split: str | None
    """The stream's argument `split`. Earlier releases did not record it, and read all splits by default."""
    is_finished: bool = False
    """Whether the epoch is over, so that a resumed reader begins the next one."""

    def to_state(self) -> dict[str, Any]:
        """Returns a state that has the same keys as in the release that first had states.

        `torch.distributed.checkpoint` refuses a checkpoint that lacks a key, so `division` carries the later fields.
        """
        state = asdict(self)
        later_fields = {name: state.pop(name) for name in _LATER_FIELDS}
        return state | {"division": f"{self.division}\n{json.dumps(later_fields)}"}

    @classmethod
    def from_state(cls, state: Mapping[str, Any], *, shuffles_epochs: bool) -> "Progress":
        """Reads a saved state. `shuffles_epochs` says whether the stream has a `shuffle` stage and `with_epoch`.

        The first release with states ordered such a stream differently, so its unfinished epochs raise InputError.
        """
        division, _, appended = state["division"].partition("\n")
        later_fields = _LATER_FIELDS | json.loads(appended or "{}")
        has_first_order = later_fields.pop("mixes_passes", not appended)
        if has_first_order and shuffles_epochs and not state["is_finished"]:
            raise InputError(OLD_STATE)
        return cls(**{**state, **later_fields, "division": division})


@dataclass(frozen=True, kw_only=True)
class EpochRules:
    """What a pipeline's stages say about its epochs."""

    rows: int | None
    """The number of clips in an epoch, if `with_epoch` has set it."""
    passes: int
    """The number of passes that `repeat` has set."""
    moves_clips: bool
    """Whether each pass divides the clips anew among the readers."""


class Bookmarks:
    """Says where each reader begins its next epoch. It uses shared memory, because workers end with their epoch."""

    def __init__(self) -> None:
        readers = MAX_LOCAL_RANKS, 2, 1 + MAX_WORKERS  # see `_slot`
        self._positions = _make_shared(readers, 0)
        self._ends = _make_shared(readers, _UNSET)
        """Where each reader was when it last finished an epoch, if it did so since the last `set_epoch`."""
        self._pending_epochs = _make_shared(readers, _UNSET)
        """The epoch that each reader goes to when it next begins, instead of continuing."""
        self._torch_seeds = _make_shared((MAX_LOCAL_RANKS,), torch.initial_seed() % 2**63)
        """The seed that each rank uses if none was given. A resumed rank takes that of the interrupted run."""
        self._resumed_moves = _make_shared((MAX_LOCAL_RANKS,), _UNSET)
        """Whether the interrupted run moved clips, for each rank that has resumed one."""
        self._workers_began_at = _make_shared((), 0)
        self.last_set_epoch: int | None = None

    @property
    def workers_began_at(self) -> int:
        """The monotonic time at which loader workers last began an epoch, or 0 if they never have."""
        return int(self._workers_began_at)

    @property
    def rows_of_workers(self) -> int:
        """How far the loader workers have read together."""
        return int(self._positions[..., 1:].sum())

    def set_epoch(self, epoch: int, *, has_length: bool) -> None:
        """Tells this rank's readers to begin their next iteration at `epoch`, as when training resumes.

        `has_length` says whether `with_epoch` has set the length of an epoch. The readers then continue into the next
        epoch from the end of the last one, because a stage that drops clips may have read further than that length.
        """
        rank = detect_rank().rank % MAX_LOCAL_RANKS
        pending, ends = self._pending_epochs[rank], self._ends[rank]
        if has_length and self.last_set_epoch == epoch - 1:
            pending[pending != _UNSET] = epoch  # only the readers that have not begun the previous epoch
            self._positions[rank] = torch.where(ends == _UNSET, self._positions[rank], ends)  # this undoes previews
        else:
            pending[:] = epoch
        ends[:] = _UNSET
        self.last_set_epoch = epoch

    def find_start(self, reader: Reader, rules: EpochRules) -> Progress:
        """Returns the progress with which a new epoch of this reader would begin.

        With an epoch length, the reader continues where it stopped, and without one, it begins a new pass. A preceding
        `set_epoch` overrides both.
        """
        pass_length = reader.share.pass_length
        start = int(self._positions[_slot(reader)])
        pending_epoch = int(self._pending_epochs[_slot(reader)])
        if pending_epoch != _UNSET:
            start = pending_epoch * (rules.rows or rules.passes * pass_length)
        elif rules.rows is None:
            start += -start % pass_length

        # With an epoch length, a resumed pass may span several epochs. Another division would repeat some of its clips.
        resumed_moves = int(self._resumed_moves[_local_rank(reader)])
        moves_clips = resumed_moves if rules.rows and resumed_moves != _UNSET else rules.moves_clips

        return Progress(
            start=start,
            position=start,
            seed=int(self._torch_seeds[_local_rank(reader)]) if reader.seed is None else reader.seed,
            moves_from=0 if moves_clips else None,
            rank=reader.rank_info.rank,
            worker=reader.worker,
            num_readers=reader.share.num_readers,
            division=reader.division,
            split=reader.split,
        )

    def begin(self, reader: Reader, position: int) -> None:
        """Records that an epoch has begun at this position, which uses up a preceding `set_epoch`."""
        self._pending_epochs[_slot(reader)] = _UNSET
        self._positions[_slot(reader)] = position
        if reader.worker == 1:
            self._workers_began_at.fill_(time.monotonic_ns())

    def advance(self, reader: Reader, position: int) -> None:
        """Takes the bookmark along with an iterator. One that has been overtaken leaves it where it is."""
        if int(self._positions[_slot(reader)]) < position:
            self._positions[_slot(reader)] = position

    def finish(self, reader: Reader, position: int, *, is_old: bool) -> None:
        """Records the position at which an epoch has reached the length that `with_epoch` set.

        An epoch that began before the last `set_epoch` may be a held preview, so it cannot take the stream back.
        """
        if not is_old or position > self._ends[_slot(reader)]:
            self._ends[_slot(reader)] = position

    def save(self, reader: Reader, progress: Progress) -> Progress:
        return replace(progress, bookmark=int(self._positions[_slot(reader)]))

    def restore(self, reader: Reader, saved: Progress) -> None:
        """Goes back to a saved state. It may be that of another rank, because Lightning saves only the first's."""
        if saved.worker != reader.worker:
            raise InputError(
                "the stream's state was not saved by this loader worker; "
                "to resume with workers, save and load the state of torchdata's StatefulDataLoader"
            )
        _check_split(saved, reader)
        if saved.division != reader.division:
            log.warning(
                f"The stream's state was saved with {saved.division}, but the stream has {reader.division}. "
                "The present pass may therefore repeat some clips, and miss others."
            )

        undoes_previews = saved.is_finished and self._pending_epochs[_slot(reader)] != _UNSET
        self.begin(reader, saved.position if undoes_previews else max(saved.position, saved.bookmark))
        self._ends[_slot(reader)] = _UNSET
        self._resumed_moves[_local_rank(reader)] = saved.moves_from == 0
        if saved.rank == reader.rank_info.rank:
            self._torch_seeds[_local_rank(reader)] = saved.seed % 2**63


def _check_split(saved: Progress, reader: Reader) -> None:
    """Raises InputError unless a saved state is of the reader's split. Its positions would then mean other clips."""
    if saved.split is None and saved.division != reader.division:
        raise InputError(
            f"the stream's state was saved with {saved.division}, but the stream has {reader.division}. The release "
            "that saved it read all splits by default. To resume exactly, and keep reading held-out clips, pass "
            f'split="all" and use the same ranks and workers. Otherwise, {_RESTART}'
        )
    if saved.split not in (None, reader.split):
        raise InputError(
            f"the stream's state was saved with split={saved.split!r}, but the stream has split={reader.split!r}; "
            f"pass the same split or, {_RESTART}"
        )


def _make_shared(shape: tuple[int, ...], value: int) -> torch.Tensor:
    return torch.full(shape, value, dtype=torch.int64).share_memory_()


def _local_rank(reader: Reader) -> int:
    return reader.rank_info.rank % MAX_LOCAL_RANKS


def _slot(reader: Reader) -> tuple[int, int, int]:
    """Returns the index of a reader's bookmark.

    Accelerate's loaders have bookmarks of their own. They need the same position on all ranks, so a preview of the
    stream itself must not move them.
    """
    return _local_rank(reader), int(reader.rank_info.prepared is not None), reader.worker


class Epoch:
    """The position of one iterator.

    A new epoch takes its start from the bookmark only at its first item. So two iterators get different starts, and an
    iterator that is never used leaves no trace. Until then, `progress` says where it would begin.
    """

    def __init__(self, bookmarks: Bookmarks, reader: Reader, rules: EpochRules, saved: Progress | None) -> None:
        """Prepares a new epoch, or the rest of the `saved` one."""
        self._bookmarks = bookmarks
        self.reader = reader
        self.rules = rules

        if saved:
            bookmarks.restore(reader, saved)
        self.progress = bookmarks.find_start(reader, rules)
        self._has_begun = False
        self._set_epoch_at_start: int | None = None
        if saved and not saved.is_finished:
            self.progress = replace(
                saved,
                seed=self.progress.seed,
                rank=reader.rank_info.rank,
                num_readers=reader.share.num_readers,
                division=reader.division,
                split=reader.split,
            )
            self._has_begun = True

        self.last_read = self.progress.position - 1
        """The position of the latest row. It lies behind `progress` while a resumed epoch reads its rows again."""

    def begin(self) -> None:
        """Fixes the epoch's start, unless it has one, and moves the bookmark past it."""
        self._set_epoch_at_start = self._bookmarks.last_set_epoch
        if not self._has_begun:
            self.progress = self._bookmarks.find_start(self.reader, self.rules)
            self._bookmarks.begin(self.reader, self.progress.start + 1)
            self._has_begun = True

    def finish(self) -> None:
        """Records where an epoch with a length has ended."""
        is_old = self._set_epoch_at_start != self._bookmarks.last_set_epoch
        self._bookmarks.finish(self.reader, self.progress.position, is_old=is_old)

    def moves_clips(self, position: int) -> bool:
        return self.progress.moves_from is not None and position >= self.progress.moves_from

    def record_row(self, position: int) -> None:
        self.last_read = position
        if position >= self.progress.position:
            self._bookmarks.advance(self.reader, position + 1)
            self.progress.position = position + 1


class Iterators:
    """The iterators that one process has made of a stream, and of the pipelines that extend it."""

    def __init__(self, loaded: Progress | None = None) -> None:
        self.loaded = loaded
        """The saved progress from which the next iterator continues."""
        self.latest: Epoch | None = None
        """The epoch of the iterator that was used last."""
        self._used_at = 0
        self._held = WeakKeyDictionary[Iterator[Any], Epoch]()
        """The iterators to which the program still has a reference, as it has to that of its training loop."""
        self._recent = WeakSet[Epoch]()
        """The epochs that were made since one last finished."""

    def __reduce__(self) -> tuple[type, tuple[Progress | None]]:
        return Iterators, (self.loaded,)

    def add(self, iterator: Iterator[Any], epoch: Epoch) -> None:
        self._held[iterator] = epoch
        self._recent.add(epoch)
        self.record_use(epoch)

    def record_use(self, epoch: Epoch) -> None:
        self.latest = epoch
        self._used_at = time.monotonic_ns()
        if epoch.progress.is_finished:
            self._recent.clear()

    def find_training_epoch(self, loaders_iterator: Iterator[Any] | None) -> Epoch | None:
        """Returns the epoch of the training loop, as opposed to those of previews, or None before the first iterator.

        It is that of `loaders_iterator`, if a loader that saves its state reads the stream directly. Otherwise it is
        that of the iterator which was used last, unless that one was dropped before it came further than a held one.
        Raises InputError if it is held too, because either of them may then be the preview.
        """
        if loaders_iterator is not None and loaders_iterator in self._held:
            return self._held[loaders_iterator]

        held = list(self._held.values())
        others = [
            epoch for epoch in held if epoch in self._recent and epoch.progress.steps and epoch is not self.latest
        ]
        if not others or self.latest is None:
            return self.latest

        steps, other_steps = self.latest.progress.steps, others[-1].progress.steps
        is_dropped = self.latest not in held
        if is_dropped and steps <= other_steps:
            return others[-1]
        if 0 < steps < other_steps:
            raise InputError(f"several iterators read this stream, so it is unclear whose state to save; {_ADVICE}")
        if is_dropped or steps == other_steps:
            log.warning(
                f"Several iterators read this stream. The state is that of the last; if that is wrong, {_ADVICE}."
            )
        return self.latest

    def is_preview_beside_workers(self, epoch: Epoch, bookmarks: Bookmarks) -> bool:
        """Whether the training loop seems to read from loader workers, and not this epoch of the main process."""
        if not bookmarks.workers_began_at:
            return False
        if bookmarks.workers_began_at > self._used_at or epoch.progress.steps == 1:
            return True
        is_abandoned = not epoch.progress.is_finished and epoch not in self._held.values()
        return is_abandoned and epoch.progress.position <= bookmarks.rows_of_workers
