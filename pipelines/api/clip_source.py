"""The first stage of `stream_clips`, which finds out who is reading, and loads that reader's clips."""

import os
import random
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import batched, chain, islice
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import get_worker_info
from webdataset.pipeline import DataPipeline

from ...shared.errors import InputError
from ...shared.shards.row_types import SelectionRow
from .items import Item, ItemReader
from .items.plan import Pick
from .ranks import PreparedLoader, RankInfo, describe_loader, describe_workers_loader, detect_rank, find_running_loader
from .shares import Epoch, Segment, Share

Handler = Callable[[Exception], bool]
_ROWS_AT_ONCE = 4096
"""A shuffled order jumps between the selection's row groups, so one look at each group serves many clips."""


@dataclass(frozen=True, kw_only=True)
class Reader:
    """A process that reads the stream."""

    rank_info: RankInfo
    worker: int
    """The loader worker, counted from 1. The main process has 0."""
    share: Share
    seed: int | None
    """The seed of its orders and windows, or None if that is the seed of torch."""
    needs_tensors: bool
    needs_equal_steps: bool
    """Whether other ranks would wait forever if it yielded fewer items than its share has."""
    split: str
    noun: str
    """What a message calls the things that are divided."""
    layout: str
    """What is divided among whom. Positions mean other clips if that changes."""


class _Member(NamedTuple):
    """One item of an element, before it is read."""

    item: int
    pick: Pick
    row: SelectionRow


class ClipSource:
    """Divides clips, not shards, so that all ranks get equally many."""

    def __init__(
        self, items: ItemReader, shuffle: bool, seed: int | None, ranks: tuple[int, int] | None, handler: Handler | None
    ) -> None:
        """`ranks` holds the rank and the number of ranks, if the user has chosen them."""
        self._items = items
        self._first_clips = np.cumsum([0, *items.counts])
        self._plan = items.plan
        self._num_elements = len(items.plan)
        self._checksum = 0
        for rows in items.rows():
            self._checksum = zlib.crc32("".join(rows["clip_id"].to_pylist()).encode(), self._checksum)
        self._checksum = zlib.crc32(items.plan.layout, self._checksum)
        self._shuffle = shuffle
        self._seed = seed
        self._ranks = ranks
        self._handler = handler
        self._senders: dict[int, tuple[RankInfo, PreparedLoader | None]] = {}
        """What the process that pickled this object had detected, by the ID of the process that unpickled it."""

    def __getstate__(self) -> tuple[dict[str, Any], tuple[RankInfo, PreparedLoader | None]]:
        return vars(self), self._detect()

    def __setstate__(self, state: tuple[dict[str, Any], tuple[RankInfo, PreparedLoader | None]]) -> None:
        attributes, detected = state
        vars(self).update(attributes, _senders={os.getpid(): detected})

    def find_accelerates_loader(self) -> tuple[Any, PreparedLoader | None]:
        """Returns the loader that Accelerate is iterating and its description, unless it reads another stream."""
        loader, dataset = find_running_loader()
        source = dataset.pipeline[0] if isinstance(dataset, DataPipeline) else None
        if loader is None or (isinstance(source, ClipSource) and source is not self):
            return None, None
        return loader, describe_loader(loader, is_direct=source is self)

    def _detect(self) -> tuple[RankInfo, PreparedLoader | None]:
        _, prepared = self.find_accelerates_loader()
        return detect_rank(), prepared

    def find_reader(self, length: int | None, repetitions: int) -> Reader:
        """Describes the calling process. The arguments are those of `Share`.

        Under Accelerate, which divides the data among the ranks itself, every rank gets all clips. Ranks without a
        process group do not wait for each other, so they repeat no clip, unless the user has chosen them.
        """
        worker = get_worker_info()
        rank_info, prepared = (worker and self._senders.get(os.getpid())) or self._detect()
        prepared = prepared if prepared and prepared.may_read_in(worker) else None
        divider = describe_workers_loader() or (prepared if prepared and prepared.num_ranks > 1 else None)
        rank, num_ranks = self._ranks or ((0, 1) if divider else (rank_info.rank, rank_info.num_ranks))

        noun = self._plan.noun
        is_padded = rank_info.is_in_group or self._ranks is not None or length is not None
        if num_ranks > self._num_elements and not is_padded:
            raise InputError(
                f"there are more readers than {noun}, {num_ranks} ranks for {self._num_elements} {noun}, "
                "so some ranks would get no data; use `.with_epoch(n)`, which repeats clips, or fewer ranks"
            )
        share = Share(
            num_clips=self._num_elements,
            shuffle=self._shuffle,
            rank=rank,
            num_ranks=num_ranks,
            is_padded=is_padded,
            worker=worker.id if worker else 0,
            num_workers=worker.num_workers if worker else 1,
            block=divider.items_per_step if divider and length is None else 1,
            length=length,
            repetitions=repetitions,
        )

        # Ranks that read the same clips need the same seed, and the seeds of torch often differ between them.
        seed = 0 if self._seed is None and (divider or self._ranks) else self._seed
        epochs = f"epochs of {length} clips" if length else f"repeat({repetitions})"
        return Reader(
            rank_info=rank_info,
            worker=worker.id + 1 if worker else 0,
            share=share,
            seed=seed,
            needs_tensors=prepared is not None and prepared.needs_tensors,
            needs_equal_steps=rank_info.is_in_group and num_ranks > 1 and not self._ranks,
            split=self._items.split,
            noun=noun,
            layout=f"{self._num_elements} {noun} (checksum {self._checksum:x}), {num_ranks} ranks, {share.num_workers} "
            f"readers each in turns of {share.block}, {epochs}, shuffle={self._shuffle} and seed={seed}",
        )

    def read(self, segment: Segment, epoch: Epoch) -> Iterator[tuple[int, Item]]:
        """Yields the segment's positions with their elements. It ends early if the handler says so."""
        # An iteration that was left early skips a pass, and its windows. Another order of windows brings them back.
        seed = epoch.seed + epoch.num_left
        division = segment.division if self._shuffle else None
        for position, members in zip(segment.positions, self._list_members(segment.clips, division)):
            items = []
            for member in members:
                if (item := self._read_or_replace(member, seed, segment.pass_number)) is None:
                    return
                items.append(item)
            yield position, self._items.collate(items)

    def _list_members(self, elements: Iterator[int], division: int | None) -> Iterator[list[_Member]]:
        """Yields the members of each of these elements."""
        for chunk in batched(elements, max(_ROWS_AT_ONCE // (self._plan.batch_size or 1), 1), strict=False):
            items = [self._plan.list_items(element, division) for element in chunk]
            members = self._look_up_items(list(chain.from_iterable(items)))
            yield from (list(islice(members, len(of_element))) for of_element in items)

    def _look_up_items(self, items: list[int]) -> Iterator[_Member]:
        picks = self._plan.list_picks(items)
        return map(_Member, items, picks, self._look_up([pick.clip for pick in picks]))

    def _read_or_replace(self, member: _Member, seed: int, pass_number: int) -> Item | None:
        """Reads an item. One that the handler skips is replaced, so that all ranks take equal steps."""
        start = random.Random(f"{member.row['clip_id']} {pass_number}").randrange(self._plan.num_items)
        substitutes = (next(self._look_up_items([item])) for item in self._plan.list_substitutes(member.item, start))
        for _, pick, candidate in chain([member], substitutes):
            try:
                item = self._items.read_pick(candidate, pick, seed, pass_number)
            except InputError as error:
                self._items.check_current()  # an outdated selection is no fault of one clip
                if self._handler is None:
                    remedy = "To skip such clips, pass handler=webdataset.warn_and_continue to stream_clips."
                    raise InputError(f"{str(error).rstrip('.')}. {remedy}") from None
                if not self._handler(error):
                    return None
            else:
                return item | {"__key__": candidate["clip_id"]}
        clips = "clips of one size" if self._plan.batch_size else f"{self._plan.num_clips} clips"
        raise InputError(f"none of the {clips} can be read; the handler has received the reasons")

    def _look_up(self, clips: Sequence[int]) -> Iterator[SelectionRow]:
        """Yields the rows of the clips with these numbers."""
        numbers = np.array(clips)
        group_of_clip = np.searchsorted(self._first_clips, numbers, "right") - 1
        groups = np.unique(group_of_clip).tolist()

        rows_by_group = {}
        for group, rows in zip(groups, self._items.rows(groups)):
            wanted = rows.take(numbers[group_of_clip == group] - self._first_clips[group])
            rows_by_group[group] = map(wanted.slice, range(len(wanted)), [1] * len(wanted))
        for group in group_of_clip.tolist():
            yield next(rows_by_group[group]).to_pylist()[0]
