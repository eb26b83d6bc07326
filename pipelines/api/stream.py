"""Implements `worldreel.stream_clips`, which streams a dataset's kept clips as a `webdataset` pipeline."""

import logging
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any, SupportsInt

import torch
from torch.utils.data import get_worker_info
from webdataset.compat import FluidWrapper

from ...shared.errors import InputError
from .clip_source import ClipSource, Handler, Reader
from .epochs import Cursor, SharedSchedules
from .folders import MixedFolders
from .items import Item, ItemReader, Sizes, WindowChoice
from .ranks import LoaderCalls, detect_rank, is_lightning_loaded
from .shares import Epoch, Segment
from .splits import Split
from .stages import Stages
from .states import SAVING_ADVICE, Iterators, Progress, State

log = logging.getLogger(__name__)

_MAX_EMPTY_PASSES = 20
"""A filter may drop a reader's whole share by chance. So a reader tries the clips of about this many whole passes."""


def stream_clips(
    out: MixedFolders,
    *,
    split: Split = "train",
    frames: int | None = None,
    size: Sizes | None = None,
    fps: tuple[float, float] | None = None,
    labels: Collection[str] | None = None,
    weights: bool = False,
    normalize: bool = False,
    partial_clips: bool = False,
    batch_size: int | None = None,
    window: WindowChoice | None = None,
    shuffle: bool = False,
    seed: int | None = None,
    handler: Handler | None = None,
    rank: int | None = None,
    world_size: int | None = None,
) -> Any:  # webdataset has no type annotations
    """Streams the clips that `worldreel curate` kept, for datasets that are too large for `ClipDataset`.

    The result is a `webdataset` pipeline. It takes the arguments of `ClipDataset` and yields the same items. An epoch
    has each item once, divided among all ranks and loader workers, so multiply your loss by the item's `weight`. A few
    items are repeated if the ranks would otherwise take unequal numbers of steps. With `batch_size`, whole batches are
    divided, repeated and counted.

    * `shuffle=True` gives each epoch another order, and other batches.
    * `seed` determines these orders and the random windows. By default, it is the seed of `torch.manual_seed`, or 0
      with `rank` or if Accelerate divides the clips.
    * `handler` gets the InputError of a damaged clip, as in webdataset. If it returns True, another clip takes that
      clip's place. If it returns False, the present pass ends. By default, the error is raised.
    * `rank` and `world_size` choose this process's share, as for `DistributedSampler`. By default, they come from the
      process group, or from `RANK` and `WORLD_SIZE`. Give all ranks of a sequence-parallel group the same `rank`.

    **Call `set_epoch(n)` on all ranks before each epoch.** Every iteration then reads epoch `n`, until one has reached
    its end. Each epoch divides the clips anew among the ranks. Without `shuffle`, it begins at another clip, so that
    `drop_last` does not always drop the same ones. Without `set_epoch`, each iteration reads a new epoch, but each
    rank keeps its clips. Accelerate calls `set_epoch` for you.

    `with_epoch(n)` gives each worker `n` steps in an epoch, which continues where the last finished one ended. A stage
    that drops clips, such as `select`, needs it in distributed training. Other clips then fill the epoch.

    To resume at any step, use `state_dict()` and `load_state_dict()`, which torchdata's `StatefulDataLoader` calls in
    each worker. After a stage that holds clips back, such as `shuffle`, resuming reads the epoch's earlier clips again.
    If the clips, the arguments or the numbers of ranks and workers have changed, the epoch begins again with a warning.
    If you call `state_dict` yourself, do so inside the loop. It refuses if the position could be that of a preview.
    If a dataset of your own wraps the stream, let its `__iter__` return `map(function, stream)`, not a generator.
    """
    ranks = None if rank is None or world_size is None else (rank, world_size)
    if (rank, world_size) != (None, None) and not (ranks and 0 <= ranks[0] < ranks[1]):
        raise InputError(f"rank is {rank} and world_size is {world_size}, expected both, and 0 <= rank < world_size")

    items = ItemReader(out, split, frames, size, labels, weights, window, partial_clips, fps, normalize, batch_size)
    items.keep_selection()
    return _ClipPipeline(ClipSource(items, shuffle, seed, ranks, handler))


class _ClipPipeline(FluidWrapper):
    """A `webdataset` pipeline of clips that shuffles reproducibly, resumes at any step, and supports Accelerate."""

    saves_trained_batches = False
    """A loader sets it if its state leaves out the batch that Lightning has fetched ahead."""

    def __init__(self, source: ClipSource) -> None:
        super().__init__(source)

        # Each new stage makes a shallow copy of the pipeline, and all copies share these objects.
        self._source = source
        self._schedules = SharedSchedules(torch.initial_seed() % 2**63)
        self._iterators = Iterators()
        self._loader_calls = LoaderCalls()

    def set_epoch(self, epoch: SupportsInt) -> None:
        """Makes the following iterations read this epoch, until one has reached its end."""
        loader, prepared = self._source.find_accelerates_loader()
        with self._schedules.open(detect_rank()) as schedule:
            if prepared is None or not self._loader_calls.is_from(loader, int(epoch)):
                schedule.set_epoch(int(epoch))
                return

            stages = Stages(self)
            keeps_places = stages.keep_places if self._find_reader().share.shuffle else stages.are_unbuffered
            may_move_on = prepared.num_ranks == 1 or (keeps_places and self.repetitions == 1)
            schedule.follow_loader(int(epoch), may_move_on=may_move_on)

    def state_dict(self) -> dict[str, Any]:
        """Returns how far the training loop has read, as a few numbers. It is empty before the first iteration."""
        if self._iterators.loaded:
            return dict(self._iterators.loaded)

        chosen, self._iterators.chosen = self._iterators.chosen, None
        progress = chosen or self._iterators.latest
        is_worker = get_worker_info() is not None
        if is_worker and not (progress and progress.reader.worker):  # it has only inherited iterators, by a fork
            return {}

        with self._schedules.open(progress.reader.rank_info if progress else detect_rank()) as schedule:
            if not (chosen or is_worker):
                if schedule.have_workers_read_since(progress.used_at if progress else 0):
                    raise InputError(f"loader workers read this stream, and only they know its state. {SAVING_ADVICE}")
                self._iterators.check_latest()
            return State.of(progress, schedule.cursor).to_dict() if progress else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration continue from a state that `state_dict` returned."""
        self._iterators.loaded = dict(state)

    def __iter__(self) -> Iterator[Any]:
        # This is no generator, because a loader may ask for the state before it takes the first item.
        progress = Progress(reader=self._find_reader())
        saved, self._iterators.loaded = self._iterators.loaded, None
        restart = self._restore(progress, State.from_dict(saved, progress.reader)) if saved else None

        if progress.reader.worker:
            progress.team = self._iterators.name_next_team()
            with self._schedules.open(progress.reader.rank_info) as schedule:
                schedule.record_worker()
                progress.epoch = progress.epoch or schedule.begin(progress.reader.share, progress.team, restart)
        elif restart:
            with self._schedules.open(progress.reader.rank_info) as schedule:
                schedule.restore(restart, is_finished=False)
        return self._iterators.add(self._run_epoch(progress), progress)

    iterator = __iter__

    def _find_reader(self) -> Reader:
        length = self.nsamples * Stages(self).clips_per_step if self.nsamples > 0 else None
        return self._source.find_reader(length, self.repetitions)

    def _restore(self, progress: Progress, saved: State) -> Cursor | None:
        """Continues a saved state. If its position means other clips now, returns where to begin again instead."""
        reader = progress.reader
        saved.check_reader(reader)
        if saved.layout != reader.layout:
            if reader.worker <= 1:
                log.warning(
                    f"The stream's state was saved with {saved.layout}, but the stream has {reader.layout}. "
                    "So the interrupted epoch begins again, and repeats the clips that it had read."
                )
            return saved.find_restart(reader.share)

        with self._schedules.open(reader.rank_info) as schedule:
            if saved.rank != reader.rank_info.rank:  # Lightning saves only the first rank's state
                saved = saved.with_seed(schedule.cursor.next.seed)
            schedule.restore(saved.cursor, is_finished=saved.is_finished)
            if saved.epoch and reader.worker:  # torchdata's state does not show a worker whether its epoch has ended
                schedule.cursor.finish(saved.epoch, reader.share)

        if not saved.is_finished:
            progress.epoch, progress.position, progress.steps = saved.epoch, saved.position, saved.steps
        is_fetched_ahead = is_lightning_loaded() and not (hasattr(self, "__len__") or self.saves_trained_batches)
        if is_fetched_ahead and progress.steps and reader.worker <= 1:
            log.warning(
                "If Lightning reads this stream, it fetches one batch ahead, so a run that resumes within an epoch "
                "skips one batch. To resume exactly, use the loader of examples/resume_with_lightning.py."
            )
        return None

    def _run_epoch(self, progress: Progress) -> Iterator[Any]:
        """Yields the rest of an epoch, and counts its steps. An iterator that is never used begins no epoch."""
        if progress.epoch is None:
            progress.reader = self._find_reader()
            with self._schedules.open(progress.reader.rank_info) as schedule:
                progress.epoch = schedule.begin(progress.reader.share, progress.team)
        reader, epoch = progress.reader, progress.epoch
        _warn_of_padding(reader, epoch)

        def finish() -> None:
            with self._schedules.open(reader.rank_info) as schedule:
                schedule.finish(reader.share, progress.team, epoch)

        outputs = self._run_stages(progress, epoch if reader.seed is None else replace(epoch, seed=reader.seed))
        if reader.needs_tensors:
            outputs = map(_refuse_text, outputs)
        for output in islice(outputs, self.nsamples - progress.steps if self.nsamples > 0 else None):
            progress.steps += 1
            if progress.steps == self.nsamples:  # a loop that knows the length does not ask for more
                finish()
            yield output

        if progress.steps != self.nsamples:
            finish()
        progress.is_finished = not reader.worker  # a worker's epoch lasts until the other workers have finished too

    def _run_stages(self, progress: Progress, epoch: Epoch) -> Iterator[Any]:
        """Yields what the stages make of the reader's clips, from its present step on."""
        stages, reader = Stages(self), progress.reader
        share = reader.share
        has_end = not (share.has_length or share.is_endless)
        num_skipped = 0 if stages.are_unbuffered else progress.steps  # only the same input refills a stage's buffer
        last_with_output = first = progress.position if stages.are_unbuffered else 0

        def read(segment: Segment) -> Iterator[Item]:
            for position, item in self._source.read(segment, epoch):
                progress.position = position + 1
                yield item

        def read_segments() -> Iterator[Iterator[Item]]:
            patience = _MAX_EMPTY_PASSES * share.num_clips * stages.clips_per_step
            for segment in share.list_segments(epoch, first):
                if not has_end and segment.positions.start - last_with_output > patience:
                    problem = "the stream's stages have dropped every clip of a reader for many passes"
                    if share.has_length or reader.needs_equal_steps:
                        raise InputError(f"{problem}. Check their filters, and pass shuffle=True.")
                    log.warning(f"One reader ends, because {problem}.")
                    return
                yield read(segment)

        seed = f"{epoch.seed} {share.rank} {share.worker} {epoch.start}"
        for number, output in enumerate(stages.run(read_segments(), seed)):
            last_with_output = progress.position
            if number >= num_skipped:
                yield output


def _warn_of_padding(reader: Reader, epoch: Epoch) -> None:
    share = reader.share
    num_repeated = -share.num_clips % share.num_ranks
    if num_repeated and share.is_padded and not (share.has_length or share.rank or share.worker or epoch.start):
        log.warning(
            f"{share.num_clips} {reader.noun} do not divide among {share.num_ranks} ranks, so each pass repeats "
            f"{num_repeated} of the {reader.noun}. This gives every rank the same number of steps, so that distributed "
            "training does not hang."
        )


def _refuse_text(item: Any) -> Any:
    """Returns the sample unchanged, or raises InputError if it has strings, which Accelerate cannot send to ranks."""
    if isinstance(item, Mapping) and (texts := [name for name, value in item.items() if isinstance(value, str)]):
        raise InputError(
            f"an item has text ({', '.join(texts)}), which accelerate cannot send to other ranks; give the Accelerator "
            "`dataloader_config=DataLoaderConfiguration(dispatch_batches=False)`, "
            "or the loader a `collate_fn` that returns tensors"
        )
    return item
