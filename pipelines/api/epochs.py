"""Tracks how far the iterators of `stream_clips` have read.

An *epoch* is one iteration over the stream. It is one pass, unless `with_epoch` or `repeat` gives it another length.
Each iterator has its own `Epoch`, which no other iterator changes. `Bookmarks` only say where the next one begins.
"""

import logging
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any
from weakref import WeakKeyDictionary

import torch

from ...shared.errors import InputError
from .ranks import detect_rank
from .row_source import LAYOUT_OF_PASS, UNMIXED, Reader

log = logging.getLogger(__name__)

MAX_WORKERS = 1024
"""The largest number of workers of one loader."""
MAX_LOCAL_RANKS = 64
"""The largest number of ranks that one process starts, and that therefore share its memory."""
_UNSET = -1


@dataclass(kw_only=True)
class Progress:
    """How far one reader has come in its epoch. It is the stream's saved state."""

    start: int
    """The position at which the epoch began."""
    position: int
    steps: int = 0
    """The items or batches that the whole pipeline has yielded in this epoch."""
    seed: int
    layout: int
    """The layout of the epoch's first pass."""
    borrows_from: int | None = None
    """The position from which the reader takes the clips of others, because the stages have dropped all its own."""
    mixes_passes: bool = False
    """Whether a `shuffle` stage keeps its buffer from one pass to the next."""
    rank: int
    worker: int
    num_readers: int
    division: str
    is_finished: bool = False
    """Whether the epoch is over, so that a resumed reader begins the next one."""

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> "Progress":
        """Reads a saved state. One of the release that first had states continues by that release's rules."""
        first_rules: dict[str, Any] = {"layout": LAYOUT_OF_PASS, "mixes_passes": True}
        return cls(**first_rules | dict(state))


class Bookmarks:
    """Says where each reader begins its next epoch. It uses shared memory, because workers end with their epoch.

    Previews and abandoned iterators move the positions of some readers only. The layout therefore never follows from a
    position, but only from what all ranks are told: `set_epoch`, or a saved state.
    """

    def __init__(self) -> None:
        readers = MAX_LOCAL_RANKS, 2, 1 + MAX_WORKERS  # see `_slot`
        self._positions = _make_shared(readers, 0)
        self._pending_epochs = _make_shared(readers, _UNSET)
        """The epoch that each reader goes to when it next begins, instead of continuing."""
        self._torch_seeds = _make_shared((MAX_LOCAL_RANKS,), torch.initial_seed() % 2**63)
        """The seed that each rank uses if none was given. A resumed rank takes that of the interrupted run."""
        self._resumed_layouts = _make_shared((MAX_LOCAL_RANKS,), UNMIXED)
        """The layout of the state that each rank has loaded, if any."""
        self._announced_layouts = _make_shared((MAX_LOCAL_RANKS,), _UNSET)
        """Carries `_layout` to persistent workers."""

        self._layout: int | None = None
        """The layout that was last set. The workers of a loader all get their copy of it when they are started."""
        self._epoch: int | None = None
        """The epoch that was last set."""

    @property
    def has_workers(self) -> bool:
        """Whether loader workers have read the stream."""
        return bool(self._positions[..., 1:].any())

    def set_epoch(self, epoch: int, *, has_length: bool) -> None:
        """Tells this rank's readers to begin their next iteration at `epoch`, as when training resumes.

        `has_length` says whether `with_epoch` has set the length of an epoch. The readers then continue into the next
        epoch from where they are, because a stage that drops clips may have read further than that length.
        """
        pending = self._pending_epochs[detect_rank().rank % MAX_LOCAL_RANKS]
        if has_length and self._epoch == epoch - 1:
            pending[pending != _UNSET] = epoch  # only the readers that have not begun the previous epoch
        else:
            pending[:] = epoch
        self._epoch = epoch

    def set_layout(self, layout: int) -> None:
        """Divides the clips anew for all later epochs of this rank. Every rank must make the same call."""
        self._layout = layout
        self._announced_layouts[detect_rank().rank % MAX_LOCAL_RANKS] = layout

    def receive_layout(self, reader: Reader) -> None:
        """Tells a persistent worker of the layout that was set since it was started."""
        announced = int(self._announced_layouts[_local_rank(reader)])
        if announced != _UNSET:
            self._layout = announced

    def find_start(self, reader: Reader, epoch_rows: int | None, epoch_passes: int) -> Progress:
        """Returns the progress with which a new epoch of this reader would begin.

        With an epoch length `epoch_rows`, the reader continues where it stopped, and without one, it begins a new pass.
        A preceding `set_epoch` overrides both. `epoch_passes` is the number of passes that `repeat` has set.
        """
        pass_length = reader.share.pass_length
        start = int(self._positions[_slot(reader)])
        pending_epoch = int(self._pending_epochs[_slot(reader)])
        if pending_epoch != _UNSET:
            start = pending_epoch * (epoch_rows or epoch_passes * pass_length)
        elif epoch_rows is None:
            start += -start % pass_length

        return Progress(
            start=start,
            position=start,
            seed=int(self._torch_seeds[_local_rank(reader)]) if reader.seed is None else reader.seed,
            layout=self._find_layout(reader, epoch_passes, has_length=epoch_rows is not None),
            rank=reader.rank_info.rank,
            worker=reader.worker,
            num_readers=reader.share.num_readers,
            division=reader.division,
        )

    def _find_layout(self, reader: Reader, epoch_passes: int, *, has_length: bool) -> int:
        resumed = int(self._resumed_layouts[_local_rank(reader)])
        if has_length:  # a pass may span several epochs, and another layout would repeat some of its clips
            return LAYOUT_OF_PASS if resumed == LAYOUT_OF_PASS else UNMIXED
        if self._layout is not None:
            return self._layout * epoch_passes
        return max(resumed, 0)

    def begin(self, reader: Reader, position: int) -> None:
        """Records that an epoch has begun at this position, which uses up a preceding `set_epoch`."""
        self._pending_epochs[_slot(reader)] = _UNSET
        self.move(reader, position)

    def move(self, reader: Reader, position: int) -> None:
        self._positions[_slot(reader)] = position

    def restore(self, reader: Reader, saved: Progress) -> None:
        """Goes back to a saved state. It may be that of another rank, because Lightning saves only the first's."""
        if saved.worker != reader.worker:
            raise InputError(
                "the stream's state was not saved by this loader worker; "
                "to resume with workers, save and load the state of torchdata's StatefulDataLoader"
            )
        if saved.division != reader.division:
            log.warning(
                f"The stream's state was saved with {saved.division}, but the stream has {reader.division}. "
                "The present pass may therefore repeat some clips, and miss others."
            )

        self.begin(reader, saved.position)
        self._resumed_layouts[_local_rank(reader)] = saved.layout
        if saved.rank == reader.rank_info.rank:
            self._torch_seeds[_local_rank(reader)] = saved.seed % 2**63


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

    def __init__(
        self, bookmarks: Bookmarks, reader: Reader, epoch_rows: int | None, epoch_passes: int, saved: Progress | None
    ) -> None:
        """Prepares a new epoch, or the rest of the `saved` one. `Bookmarks.find_start` explains the other arguments."""
        self._bookmarks = bookmarks
        self.reader = reader
        self.epoch_rows = epoch_rows
        self._epoch_passes = epoch_passes

        if saved:
            bookmarks.restore(reader, saved)
        self.progress = bookmarks.find_start(reader, epoch_rows, epoch_passes)
        self._has_begun = False
        if saved and not saved.is_finished:
            self.progress = replace(
                saved,
                seed=self.progress.seed,
                rank=reader.rank_info.rank,
                num_readers=reader.share.num_readers,
                division=reader.division,
            )
            self._has_begun = True

        self.last_read = self.progress.position - 1
        """The position of the latest row. It lies behind `progress` while a resumed epoch reads its rows again."""
        self.used_at = 0

    @property
    def number(self) -> int:
        """The number for which `set_epoch` goes to this epoch, if the stream has no epoch length."""
        return self.progress.start // (self._epoch_passes * self.reader.share.pass_length)

    def begin(self) -> None:
        """Fixes the epoch's start, unless it has one, and moves the bookmark past it."""
        if not self._has_begun:
            self.progress = self._bookmarks.find_start(self.reader, self.epoch_rows, self._epoch_passes)
            self._bookmarks.begin(self.reader, self.progress.start + 1)
            self._has_begun = True

    def begin_unmixed(self) -> None:
        """Begins as the releases without a saved state did. They had one layout, and `set_epoch` ignored `repeat`."""
        self._epoch_passes = 1
        self.begin()
        self.progress.layout = UNMIXED

    def find_layout(self, position: int) -> int:
        """Returns the layout at a position. Readers agree on how far a pass is from the start of their epoch."""
        progress = self.progress
        if progress.borrows_from is not None and position >= progress.borrows_from:
            return LAYOUT_OF_PASS
        if progress.layout in (UNMIXED, LAYOUT_OF_PASS):
            return progress.layout
        return progress.layout + (position - progress.start) // self.reader.share.pass_length

    def record_row(self, position: int) -> None:
        self.last_read = position
        if position >= self.progress.position:
            self.progress.position = position + 1
            self._bookmarks.move(self.reader, position + 1)


class Iterators:
    """The iterators that one process has made of a stream, and of the pipelines that extend it."""

    def __init__(self, loaded: Progress | None = None) -> None:
        self.loaded = loaded
        """The saved progress from which the next iterator continues."""
        self.latest: Epoch | None = None
        """The epoch of the iterator that was used last."""
        self._held = WeakKeyDictionary[Iterator[Any], Epoch]()
        """The iterators to which the program still has a reference, as it has to that of its training loop."""

    def __reduce__(self) -> tuple[type, tuple[Progress | None]]:
        return Iterators, (self.loaded,)

    def add(self, iterator: Iterator[Any], epoch: Epoch) -> None:
        self._held[iterator] = epoch
        self.record_use(epoch)

    def record_use(self, epoch: Epoch) -> None:
        epoch.used_at = time.monotonic_ns()
        self.latest = epoch

    def find_training_epoch(self, loaders_iterator: Iterator[Any] | None) -> Epoch | None:
        """Returns the epoch of the training loop, as opposed to those of previews, or None before the first iterator.

        It is that of `loaders_iterator`, if a loader that saves its state reads the stream directly. Otherwise it is
        that of the held iterator which was used last. Raises InputError if another one has come as far.
        """
        if loaders_iterator is not None and loaders_iterator in self._held:
            return self._held[loaders_iterator]

        held = list(self._held.values())
        if not held or self.latest is None:
            return self.latest

        training = max(held, key=lambda epoch: epoch.used_at)
        steps = training.progress.steps
        others = [epoch.progress for epoch in held if epoch is not training and not epoch.progress.is_finished]
        if any(other.steps >= max(steps, 1) for other in others) or self.latest.progress.steps > steps:
            raise InputError(
                "several iterators read this stream, so it is unclear whose state to save; take previews from a second "
                "stream, or give this one directly to torchdata's StatefulDataLoader and save that loader's state"
            )
        return training
