"""Says which clips one reader of `stream_clips` gets in an epoch. It has no state and does no I/O.

A *reader* is a loader worker, or a rank's main process. The workers of a rank take its places in turns, and a reader's
*position* counts only its own places in the epoch. A *clip* stands here for any element of the reader's plan, such as a
batch.
"""

import random
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import numpy as np
from jaxtyping import UInt32

from .order import find_stride, order_clips

_ENDLESS_PASSES = 1_000_003
"""How many passes apart the epochs of an endless stream begin. It is a prime, so they begin with other windows."""


@dataclass(frozen=True, kw_only=True)
class Epoch:
    """All that decides the clips and windows of one iteration, apart from the stream's arguments and its readers."""

    start: int = 0
    """The first place of the epoch, in the endless sequence of its rank's passes."""
    number: int = 0
    """The epoch that was set last. All ranks agree on it, whereas a preview can take one rank to another `start`."""
    is_set: bool = False
    seed: int
    num_left: int = 0
    """How many iterations were left early since then."""


@dataclass(frozen=True, kw_only=True)
class Segment:
    """The part of one pass that a reader gets in an epoch."""

    pass_number: int
    division: int
    """What all ranks agree on about this pass. It decides their clips, and which of them form a batch."""
    positions: range
    clips: Iterator[int]


@dataclass(frozen=True, kw_only=True)
class Share:
    """One reader's part of a stream."""

    num_clips: int
    shuffle: bool
    rank: int
    num_ranks: int
    is_padded: bool
    """Whether clips are repeated to give all ranks equally many."""
    worker: int
    num_workers: int
    block: int
    """How many consecutive places a worker takes in its turn."""
    length: int | None
    """The number of clips of each reader in an epoch, if `with_epoch` has set it."""
    repetitions: int
    """The number of passes in an epoch that has no length."""

    @property
    def has_length(self) -> bool:
        return self.length is not None

    @property
    def is_endless(self) -> bool:
        return self.length is None and self.repetitions == sys.maxsize

    @property
    def pass_length(self) -> int:
        return len(range(0 if self.is_padded else self.rank, self.num_clips, self.num_ranks))

    @property
    def span(self) -> int:
        """The number of the rank's places in an epoch."""
        if self.length is not None:
            return self.length * self.num_workers
        return self.pass_length * (_ENDLESS_PASSES if self.is_endless else self.repetitions)

    def round_up_to_pass(self, place: int) -> int:
        return place + -place % self.pass_length

    def find_start_after_leaving(self, epoch: Epoch) -> int:
        """Returns where the next epoch begins if this one is left early, as by a preview or by a loop with `break`.

        It is a place from which the following epochs have every clip, and that gives such a loop other clips.
        """
        if self.has_length and not self.shuffle:
            return epoch.start + find_stride(self.pass_length)
        return self.round_up_to_pass(epoch.start + self.span)

    def list_segments(self, epoch: Epoch, position: int) -> Iterator[Segment]:
        """Yields this reader's clips from a position on.

        An epoch with a length needs more clips than its span has if a stage drops some. Those of the next epoch would
        then be read twice in a row, so the rest comes from passes of its own, which divide the clips anew.
        """
        first_spare = random.Random(epoch.start).getrandbits(48)
        while (offset := self._find_offset(position)) < self.span or self.has_length:
            if offset < self.span:
                pass_number, index = divmod(epoch.start + offset, self.pass_length)
                division = self._choose_division(epoch, pass_number)
                end = min(offset - index + self.pass_length, self.span)
            else:
                num_spare, index = divmod(offset - self.span, self.pass_length)
                pass_number = division = first_spare + num_spare
                end = offset - index + self.pass_length

            positions = range(position, self._count_own(end))
            clips = self._pick_clips(epoch.seed, pass_number, division, positions, offset - index)
            yield Segment(pass_number=pass_number, division=division, positions=positions, clips=clips)
            position = positions.stop

    def _choose_division(self, epoch: Epoch, pass_number: int) -> int:
        """Returns the division of a pass among the ranks. It uses only what all ranks agree on, whatever they read."""
        if not (self.shuffle or epoch.is_set):
            return 0
        if self.shuffle and self.num_ranks == self.block == 1:  # no other rank could disagree
            return pass_number
        if self.span % self.pass_length:  # epochs share passes, which must not change their division halfway
            return min(pass_number, ((epoch.number + 1) * self.span - 1) // self.pass_length)
        return pass_number + (epoch.number * self.span) // self.pass_length - epoch.start // self.pass_length

    def _pick_clips(self, seed: int, pass_number: int, division: int, positions: range, first: int) -> Iterator[int]:
        """Yields the clips at these positions of a pass that begins at the offset `first`."""
        order = self._order_pass(seed, pass_number, division)
        for position in positions:
            yield int(order[self._find_offset(position) - first])

    def _order_pass(self, seed: int, pass_number: int, division: int) -> UInt32[np.ndarray, " N"]:
        arrange = partial(order_clips, shuffle=self.shuffle, seed=seed, rank=self.rank, num_ranks=self.num_ranks)
        if self.block == 1 or pass_number == division or not self.shuffle:
            return arrange(self.num_clips, epoch=pass_number, division=division)

        # Accelerate chooses a clip's rank by its place in a block, so only the division may change that place.
        order = arrange(self.num_clips, epoch=division)
        for place in range(self.block):
            clips = order[place :: self.block]
            clips[:] = clips[order_clips(len(clips), shuffle=True, seed=seed + place, epoch=pass_number)]
        return order

    def _find_offset(self, position: int) -> int:
        """Returns how many of the rank's places in the epoch come before this position."""
        turns, rest = divmod(position, self.block)
        return (turns * self.num_workers + self.worker) * self.block + rest

    def _count_own(self, offset: int) -> int:
        """Returns how many of the epoch's places before this offset belong to this reader."""
        turns, rest = divmod(offset, self.num_workers * self.block)
        return turns * self.block + min(max(rest - self.worker * self.block, 0), self.block)
