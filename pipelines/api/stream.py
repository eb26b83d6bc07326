"""Implements `worldreel.stream_clips`, which streams a dataset's kept clips as a `webdataset` pipeline."""

import logging
import random
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain, islice
from typing import Any, SupportsInt

from torch.utils.data import get_worker_info
from webdataset.compat import FluidWrapper

from ...shared.errors import InputError
from .epochs import OLD_STATE, Bookmarks, Epoch, Iterators, Progress
from .folders import Folders
from .items import Item, ItemReader, WindowChoice
from .ranks import find_saving_iterator, find_starting_loader, is_lightning_fetching_ahead
from .row_source import RowSource
from .splits import Split
from .stages import Stages

log = logging.getLogger(__name__)

Handler = Callable[[Exception], bool]
_SAVING_ADVICE = "save the state of torchdata's StatefulDataLoader, and do not wrap the stream in a generator"
_MAX_EMPTY_PASSES = 20
"""A filter may drop a reader's whole share by chance. So a reader tries the clips of about this many whole passes."""


def stream_clips(
    out: Folders,
    *,
    split: Split = "train",
    frames: int | None = None,
    size: tuple[int, int] | None = None,
    labels: Collection[str] | None = None,
    weights: bool = False,
    partial_clips: bool = False,
    window: WindowChoice | None = None,
    shuffle: bool = False,
    seed: int | None = None,
    handler: Handler | None = None,
    rank: int | None = None,
    world_size: int | None = None,
) -> Any:  # webdataset has no type annotations
    """Streams the clips that `worldreel curate` kept, for datasets that are too large for `ClipDataset`.

    The result is a `webdataset` pipeline whose memory use does not grow with the number of clips. It takes the
    arguments of `ClipDataset` and yields the same items, by default those of the split `train`. But it ignores the
    clips' sampling weights.

    * `shuffle=True` gives each pass over the clips another order.
    * `seed` determines these orders and the random windows, and must be the same on all ranks. By default, it is the
      seed of `torch.manual_seed`, or 0 under Accelerate or with `rank`.
    * `handler` gets the InputError of a damaged clip, as in webdataset. If it returns True, another clip takes that
      clip's place. If it returns False, the present pass ends. By default, the error is raised.
    * `rank` and `world_size` choose this process's share of the clips, as for PyTorch's `DistributedSampler`. By
      default, they are those of the process group, or of the environment variables `RANK` and `WORLD_SIZE`.

    The stream divides the clips among all ranks and loader workers. If the clips do not divide evenly among the
    ranks, a few are repeated, so that every rank takes the same number of steps. Each rank and worker has the same
    clips in every pass, apart from these leftover ones. But if a shuffled stream has a `select` stage, then
    `with_epoch` and an endless `repeat` divide the clips anew for each pass, so that the selected clips are about
    equally frequent. A single pass of such a stream may repeat some clips and miss others.

    To drop clips, use `select` and `shuffle=True`. Otherwise, `with_epoch` and `repeat` repeat the clips of some ranks
    more often. Give all ranks of a sequence-parallel group the same `rank`. With `ClipDataset`, such a group needs one
    `seed`, and must call `set_epoch`. Call that on a `ClipDataset` too if you end epochs early, so that it goes through
    all random windows.

    A preview means reading a few batches ahead of training. Each iteration begins a new pass, so a preview costs the
    next epoch no clip. With `with_epoch`, it continues where the last iteration stopped instead. Preview the stream,
    and not its loader. `StatefulDataLoader` saves only its latest iteration, and if one rank previews a loader that
    Accelerate prepared, epochs repeat some clips and miss others until all ranks call `set_epoch`.

    To resume training at epoch `n`, call `set_epoch(n)` on all ranks, on the stream or on the loader that Accelerate
    prepared. With `with_epoch`, a call that follows `set_epoch(n - 1)` returns to the end of the last finished epoch,
    so the clips that were previewed since then are read again. If no epoch has finished between the two calls, the
    position does not change.

    To resume at any step, use `state_dict()` and `load_state_dict()`, which torchdata's `StatefulDataLoader` calls in
    each worker. After the stages `map`, `select`, `batched` and `with_epoch`, the stream reads no clip that it skips.
    After a stage that can hold clips back, such as `shuffle`, it reads the epoch's earlier clips again to skip them.
    If you call these two methods yourself, preview a second stream. Otherwise the preview's position may be saved, or
    the preview may use up the state that you have loaded. If a dataset of your own wraps the stream, let its `__iter__`
    return `map(function, stream)`, because a generator hides the start of an epoch.
    """
    ranks = None if rank is None or world_size is None else (rank, world_size)
    if (rank, world_size) != (None, None) and not (ranks and 0 <= ranks[0] < ranks[1]):
        raise InputError(f"rank is {rank} and world_size is {world_size}, expected both, and 0 <= rank < world_size")

    items = ItemReader(out, split, frames, size, labels, weights, window, partial_clips)
    items.keep_selection()
    return _ClipPipeline(items, RowSource(items, shuffle, seed, ranks), handler)


class _ClipPipeline(FluidWrapper):
    """A `webdataset` pipeline of clips that shuffles reproducibly, resumes at any step, and supports Accelerate."""

    def __init__(self, items: ItemReader, source: RowSource, handler: Handler | None) -> None:
        super().__init__(source)
        self._items = items
        self._source = source
        self._handler = handler

        # Each new stage makes a shallow copy of the pipeline, and all copies share these objects.
        self._bookmarks = Bookmarks()
        self._iterators = Iterators()

    @property
    def _stages(self) -> Stages:
        return Stages(self)

    def set_epoch(self, epoch: SupportsInt) -> None:
        """Makes the next iteration start at this epoch, also in a new process."""
        if find_starting_loader() is None:
            self._bookmarks.set_epoch(int(epoch), has_length=self.nsamples > 0)

    def state_dict(self) -> dict[str, Any]:
        """Returns how far the training loop has read, as a few numbers. It is empty before the first iteration."""
        if self._iterators.loaded:
            return self._iterators.loaded.to_state()

        epoch = self._find_epoch_to_save()
        if epoch is None and self._bookmarks.workers_began_at:
            raise InputError(f"loader workers read this stream, so {_SAVING_ADVICE}")
        return self._bookmarks.save(epoch.reader, epoch.progress).to_state() if epoch else {}

    def _find_epoch_to_save(self) -> Epoch | None:
        """Returns the training loop's epoch, or None if this process has not begun it."""
        if get_worker_info() is not None:
            return self._iterators.latest if self._has_worker_iterated() else None

        loaders_iterator = find_saving_iterator()
        epoch = self._iterators.find_training_epoch(loaders_iterator)
        if epoch and loaders_iterator is None and self._iterators.is_preview_beside_workers(epoch, self._bookmarks):
            return None
        return epoch

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration continue from a state that `state_dict` returned."""
        shuffles_epochs = self._stages.have_shuffle and self.nsamples > 0
        self._iterators.loaded = Progress.from_state(state, shuffles_epochs=shuffles_epochs) if state else None

    def __iter__(self) -> Iterator[Any]:
        # This is no generator, because a loader may ask for the state before it takes the first item.
        reader = self._source.find_reader(has_length=self.nsamples > 0)
        if reader.rank_info.lacks_position:
            raise InputError(OLD_STATE)

        saved, self._iterators.loaded = self._iterators.loaded, None
        epoch = Epoch(self._bookmarks, reader, self._stages.epoch_rules, saved)
        if epoch.progress.steps and reader.worker <= 1 and is_lightning_fetching_ahead():
            log.warning(
                "Lightning fetches one batch ahead, so a run that resumes within an epoch skips one batch. "
                "To resume exactly, use the loader of examples/resume_with_lightning.py."
            )

        iterator = self._run_epoch(epoch)
        self._iterators.add(iterator, epoch)
        return iterator

    iterator = __iter__

    def _has_worker_iterated(self) -> bool:
        """Whether this is a loader worker that has made an iterator itself, as opposed to inheriting one by a fork."""
        return self._iterators.latest is not None and self._iterators.latest.reader.worker > 0

    def _run_epoch(self, epoch: Epoch) -> Iterator[Any]:
        """Yields the rest of an epoch, and counts its steps."""
        epoch.begin()
        progress = epoch.progress
        if self._stages.are_unbuffered:
            outputs = self._repeat_stages(epoch, progress.position)
        else:  # a stage may have held clips back, which only the same input can restore
            outputs = islice(self._repeat_stages(epoch, progress.start), progress.steps, None)

        prepared = epoch.reader.rank_info.prepared
        if prepared and prepared.needs_tensors:
            outputs = map(_refuse_text, outputs)

        if progress.steps == self.nsamples:  # the state was saved at the epoch's last step
            epoch.finish()
        for output in islice(outputs, max(self.nsamples - progress.steps, 0) if self.nsamples > 0 else None):
            progress.steps += 1
            if progress.steps == self.nsamples:
                epoch.finish()
            self._iterators.record_use(epoch)
            yield output
        progress.is_finished = not progress.worker  # a worker's epoch lasts until the other workers have finished too
        self._iterators.record_use(epoch)

    def _repeat_stages(self, epoch: Epoch, position: int) -> Iterator[Any]:
        """Runs all stages anew for each repetition, as webdataset does. It gives up if they drop every clip."""
        progress = epoch.progress
        length = epoch.reader.share.pass_length
        if epoch.rules.rows and self._stages.span_passes:
            length += -length % epoch.rules.rows
        first_start = position - (position - progress.start) % length
        starts = range(first_start, progress.start + self.repetitions * length, length)

        last_with_output = 0
        for number, start in enumerate(starts):
            items = self._read(epoch, max(start, position), start + length)
            seed = f"{progress.seed} {progress.worker} {progress.start} {number}"
            for output in self._stages.run(items, epoch, seed):
                last_with_output = number
                yield output

            # A reader that has lost all its clips takes those of others. If it ended, the other ranks would wait.
            if self._stages.are_endless and not progress.steps and progress.moves_from is None:
                progress.moves_from = start + length
            if number - last_with_output == progress.num_readers:
                log.warning("The stream's stages have dropped every clip for a whole pass. Check their filters.")
            if number - last_with_output > _MAX_EMPTY_PASSES * progress.num_readers:
                return

    def _read(self, epoch: Epoch, start: int, end: int) -> Iterator[Item]:
        """Reads the clips at these positions. One that the handler skips is replaced, so all ranks take equal steps."""
        num_items = self._source.num_items
        share, seed = epoch.reader.share, epoch.progress.seed
        for position, row in self._source.iterate(share, seed, start, end, moves_clips=epoch.moves_clips(start)):
            epoch.record_row(position)
            pass_number = share.find_pass(position)
            offset = random.Random(f"{row['clip_id']} {pass_number}").randrange(num_items)
            substitutes = (self._source.read_row((offset + later) % num_items) for later in range(num_items))
            for candidate in chain([row], substitutes):
                try:
                    item = self._items.read(self._items.choose_window(candidate, seed, pass_number))
                    break
                except InputError as error:
                    self._items.check_current()  # an outdated selection is no fault of one clip
                    if self._handler is None:
                        remedy = "To skip such clips, pass handler=webdataset.warn_and_continue to stream_clips."
                        raise InputError(f"{str(error).rstrip('.')}. {remedy}") from None
                    if not self._handler(error):
                        return
            else:
                raise InputError(f"none of the {num_items} clips can be read; the handler has received the reasons")
            yield item | {"__key__": candidate["clip_id"]}


def _refuse_text(item: Any) -> Any:
    """Returns the sample unchanged, or raises InputError if it has strings, which Accelerate cannot send to ranks."""
    if isinstance(item, Mapping) and (texts := [name for name, value in item.items() if isinstance(value, str)]):
        raise InputError(
            f"an item has text ({', '.join(texts)}), which accelerate cannot send to other ranks; give the Accelerator "
            "`dataloader_config=DataLoaderConfiguration(dispatch_batches=False)`, "
            "or the loader a `collate_fn` that returns tensors"
        )
    return item
