"""Decides which epoch an iteration over `stream_clips` reads, and lets all workers of a loader read the same one.

A rank's passes follow each other in one endless sequence of *places*. An *epoch* is a span of these places.
"""

import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import psutil
import torch
from pydantic import TypeAdapter

from ...shared.process.system import locked
from .ranks import RankInfo
from .shares import Epoch, Share

log = logging.getLogger(__name__)

_SHARED_BYTES = 2**19
"""Enough for the schedules of a hundred ranks, which share this memory if one process has started them."""
_NO_RANK = -1
"""The key of the schedule of a process that is no rank, or not yet."""
_REMEMBERED_TEAMS = 8


@dataclass(kw_only=True)
class Cursor:
    """Says where a rank's next epoch begins."""

    next: Epoch
    held_by: Literal["user", "loader", ""] = ""
    """Who has called `set_epoch`, as long as that epoch has not been read to its end. Until then, it is repeated."""
    running: int | None = None
    """The start of the latest epoch, if it has not been read to its end."""

    def begin(self, share: Share) -> Epoch:
        """Returns the epoch of a new iteration, and moves on as if that iteration will be left early."""
        if self.held_by:
            epoch = replace(self.next, start=self.next.number * share.span)
        else:
            start = self.next.start if share.has_length else share.round_up_to_pass(self.next.start)
            epoch = replace(self.next, start=start, num_left=self.next.num_left + (self.running is not None))

        self.next = replace(epoch, start=share.find_start_after_leaving(epoch))
        self.running = epoch.start
        if share.is_endless:
            self.finish(epoch, share)
        return epoch

    def finish(self, epoch: Epoch, share: Share) -> None:
        """Makes the next epoch follow this one, unless another one has been set or begun since."""
        if epoch.start == (self.next.number * share.span if self.held_by else self.running):
            self.next = replace(self.next, start=epoch.start + share.span)
            self.held_by = ""
            self.running = None

    def hold(self, number: int, by: Literal["user", "loader"]) -> None:
        self.next = Epoch(number=number, is_set=True, seed=self.next.seed)
        self.held_by = by
        self.running = None


@dataclass(kw_only=True)
class _Team:
    """The workers of one iteration over a loader."""

    key: tuple[int, ...]
    epoch: Epoch
    members: int = 0
    """A bit for each worker that has begun."""
    num_finished: int = 0


@dataclass(kw_only=True)
class Schedule:
    """All that a rank and its loader workers remember together."""

    cursor: Cursor
    loaders_count: int = 0
    """The number that `set_epoch` got last."""
    num_repeats: int = 0
    """How often the epoch that was set has been begun."""
    teams: list[_Team] = field(default_factory=list)
    workers_began_at: int = 0
    last_worker: int | None = None
    """The process ID of the worker that began last."""

    def set_epoch(self, number: int) -> None:
        self.cursor.hold(number, "user")
        self.loaders_count = number
        self.num_repeats = 0

    def follow_loader(self, count: int, *, may_move_on: bool) -> None:
        """Follows the count of finished epochs that a loader of Accelerate passes to `set_epoch` whenever it starts.

        The count knows nothing of an epoch that the user has set or restored on the stream, so only its change counts.
        If it stands still, the last iteration was left early. `may_move_on` says whether the ranks' items still fit
        together if only some of them begin another pass. Otherwise each start of the loader begins the next epoch,
        whatever else a rank has read.
        """
        change, self.loaders_count = count - self.loaders_count, count
        if self.cursor.held_by == "user":
            self.cursor.held_by = "loader"
        elif change or not self.cursor.next.is_set:
            self.cursor.hold(max(self.cursor.next.number + change, 0), "loader")
        elif self.cursor.running is not None or not self.cursor.held_by:
            if may_move_on:
                self.cursor.held_by = ""
            else:
                self.cursor.hold(self.cursor.next.number + 1, "loader")

    def begin(self, share: Share, key: tuple[int, ...], cursor: Cursor | None = None) -> Epoch:
        """Returns the epoch of a new iteration. The first worker of the loader iteration `key` decides for the others.

        It then begins at `cursor`, if that is given and the user has not set another epoch.
        """
        bit = 1 << share.worker
        team = self._find_team(key)
        if team is None or team.members & bit:  # a program that seeds torch anew gives its workers the same key again
            if cursor and self.cursor.held_by != "user":
                self.cursor = cursor
            team = _Team(key=key, epoch=self.cursor.begin(share))
            self.teams = [*self.teams[1 - _REMEMBERED_TEAMS :], team]
            self._warn_of_repeats(share)
        team.members |= bit
        return team.epoch

    def finish(self, share: Share, key: tuple[int, ...], epoch: Epoch) -> None:
        """Records that a reader has reached the end of its epoch. The rank has when all its workers have."""
        team = self._find_team(key)
        if team and team.epoch == epoch:
            team.num_finished += 1
        if share.num_workers == 1 or (team and team.num_finished == share.num_workers):
            self.cursor.finish(epoch, share)

    def restore(self, saved: Cursor, *, is_finished: bool) -> None:
        """Goes back to a saved cursor. An epoch that the user has set in the meantime stays the next one."""
        if self.cursor.held_by == "user":
            self.cursor.next = replace(self.cursor.next, seed=saved.next.seed)
            return
        is_held_by_loader = self.cursor.held_by == "loader"
        self.cursor = replace(saved)
        if is_held_by_loader and is_finished and not saved.held_by:  # the loader has begun the following epoch
            self.cursor.hold(saved.next.number + 1, "loader")

    def record_worker(self) -> None:
        self.workers_began_at = time.monotonic_ns()
        self.last_worker = os.getpid()

    def have_workers_read_since(self, time_ns: int) -> bool:
        """Whether loader workers have begun after this monotonic time, or are still there to read on."""
        return self.workers_began_at > time_ns or (self.last_worker is not None and psutil.pid_exists(self.last_worker))

    def _find_team(self, key: tuple[int, ...]) -> _Team | None:
        return next((team for team in reversed(self.teams) if team.key == key), None)

    def _warn_of_repeats(self, share: Share) -> None:
        self.num_repeats += 1
        if self.cursor.held_by == "user" and self.num_repeats == 4 and share.rank == 0:
            log.warning(
                f"The stream begins epoch {self.cursor.next.number} for the fourth time, with the same clips. "
                "A loop that ends its epochs early must call set_epoch before each of them."
            )


_SCHEDULES = TypeAdapter(dict[int, Schedule])


class SharedSchedules:
    """Keeps each rank's schedule in shared memory, because loader workers end with their epoch."""

    def __init__(self, seed: int) -> None:
        self._memory = torch.zeros(_SHARED_BYTES, dtype=torch.uint8).share_memory_()
        self._write({_NO_RANK: Schedule(cursor=Cursor(next=Epoch(seed=seed)))})

    def __setstate__(self, state: dict[str, torch.Tensor]) -> None:
        self._memory = state["_memory"].share_memory_()  # a plain pickle has copied it

    @contextmanager
    def open(self, rank_info: RankInfo) -> Iterator[Schedule]:
        """Gives exclusive access to a rank's schedule. It begins as a copy of that from before the ranks started."""
        rank = rank_info.rank if rank_info.num_ranks > 1 else _NO_RANK
        path = Path(tempfile.gettempdir(), f"worldreel-{os.getuid()}-stream.lock")
        with path.open("a") as lock, locked(lock.fileno()):
            schedules = self._read()
            if rank not in schedules:
                schedules[rank] = self._read()[_NO_RANK]
            yield schedules[rank]
            self._write(schedules)

    def _read(self) -> dict[int, Schedule]:
        return _SCHEDULES.validate_json(self._memory.numpy().tobytes().partition(b"\0")[0])

    def _write(self, schedules: dict[int, Schedule]) -> None:
        data = _SCHEDULES.dump_json(schedules) + b"\0"
        self._memory.numpy().data[: len(data)] = data
