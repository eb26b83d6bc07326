"""Implements `worldreel.stream_clips`, which streams a dataset's kept clips as a `webdataset` pipeline."""

import logging
import math
import os
import random
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import chain, islice
from typing import Any

from webdataset import filters
from webdataset.compat import FluidWrapper

from ...shared.errors import InputError
from ...shared.shards.selection import check_current
from .items import Item, ItemReader, Split, WindowChoice
from .ranks import is_accelerate_starting_pass, is_lightning_fetching_ahead
from .row_source import Progress, Rows, RowSource

log = logging.getLogger(__name__)

Handler = Callable[[Exception], bool]
_UNBUFFERED = (filters.map, filters.map_dict, filters.map_tuple, filters.to_tuple, filters.select, filters.batched)
"""The stages that hold no clip back between two steps, so that a stream can resume at the next unread clip."""
_SAVING_ADVICE = "save the state of torchdata's StatefulDataLoader, and do not wrap the stream in a generator"
_MAX_EMPTY_PASSES = 20
"""A filter may drop a reader's whole share by chance. So a reader tries the clips of about this many whole passes."""


def stream_clips(
    out: str | os.PathLike[str],
    *,
    split: Split | None = None,
    frames: int | None = None,
    size: tuple[int, int] | None = None,
    labels: Collection[str] | None = None,
    weights: bool = False,
    partial_clips: bool = False,
    window: WindowChoice = "first",
    shuffle: bool = False,
    seed: int | None = None,
    handler: Handler | None = None,
    rank: int | None = None,
    world_size: int | None = None,
) -> Any:  # webdataset has no type annotations
    """Streams the clips that `worldreel curate` kept, for datasets that are too large for `ClipDataset`.

    The result is a `webdataset` pipeline whose memory use does not grow with the number of clips. It takes the
    arguments of `ClipDataset` and yields the same items, but it ignores the clips' sampling weights.

    * `shuffle=True` gives each pass over the clips another order, and another division among ranks and workers.
    * `seed` determines these orders and the random windows, and must be the same on all ranks. By default, it is the
      seed of `torch.manual_seed`, or 0 under Accelerate or with `rank`.
    * `handler` gets the InputError of a damaged clip, as in webdataset. If it returns True, another clip takes that
      clip's place. If it returns False, the present pass ends. By default, the error is raised.
    * `rank` and `world_size` choose this process's share of the clips, as for PyTorch's `DistributedSampler`. By
      default, they are those of the process group, or of the environment variables `RANK` and `WORLD_SIZE`.

    The stream divides the clips among all ranks and loader workers. If the clips do not divide evenly among the
    ranks, a few are repeated, so that every rank takes the same number of steps. To resume training at epoch `n`,
    call `set_epoch(n)` on the stream, or on the loader that Accelerate prepared.

    To resume at any step, use `state_dict()` and `load_state_dict()`, which torchdata's `StatefulDataLoader` calls in
    each worker. After the stages `map`, `select`, `batched` and `with_epoch`, the stream reads no clip that it skips.
    After a stage that can hold clips back, such as `shuffle`, it reads the epoch's earlier clips again to skip them.
    """
    ranks = None if rank is None or world_size is None else (rank, world_size)
    if (rank, world_size) != (None, None) and not (ranks and 0 <= ranks[0] < ranks[1]):
        raise InputError(f"rank is {rank} and world_size is {world_size}, expected both, and 0 <= rank < world_size")

    items = ItemReader(os.fspath(out), split, frames, size, labels, weights, window, partial_clips)
    items.keep_selection()
    return _ClipPipeline(items, RowSource(items, shuffle, seed, ranks), handler)


class _ClipPipeline(FluidWrapper):
    """A `webdataset` pipeline of clips that shuffles reproducibly, resumes at any step, and supports Accelerate."""

    def __init__(self, items: ItemReader, source: RowSource, handler: Handler | None) -> None:
        super().__init__(source)
        self._items = items
        self._source = source
        self._handler = handler

    def set_epoch(self, epoch: int) -> None:
        """Makes the next iteration start at this epoch, also in a new process."""
        if not is_accelerate_starting_pass():
            self._source.set_epoch(epoch, has_length=self.nsamples > 0)

    def state_dict(self) -> dict[str, Any]:
        """Returns how far this process has read, as a few numbers. It is empty before the first iteration."""
        progress = self._source.loaded or self._source.progress
        if progress is None and self._source.has_workers:
            raise InputError(f"loader workers read this stream, so {_SAVING_ADVICE}")
        return asdict(progress) if progress else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration continue from a state that `state_dict` returned."""
        self._source.loaded = Progress(**state) if state else None

    def __iter__(self) -> Iterator[Any]:
        # This is no generator, because a loader may ask for the state before it takes the first item.
        epoch_rows = self._count_epoch_inputs(self.pipeline)
        is_predictable = self._has_only(*_UNBUFFERED, filters.shuffle) and self.repetitions == sys.maxsize
        rewinds = not self._has_only(*_UNBUFFERED)
        multiple_of = epoch_rows if epoch_rows and is_predictable else 1  # so that no batch is cut within an epoch
        progress, repetitions = self._source.begin(
            epoch_rows, self.repetitions, multiple_of=multiple_of, rewinds=rewinds
        )
        if progress.steps and progress.worker <= 1 and is_lightning_fetching_ahead():
            log.warning(
                "Lightning fetches one batch ahead, so a run that resumes within an epoch skips one batch. "
                "To resume exactly, use the loader of examples/resume_with_lightning.py."
            )

        outputs = islice(self._repeat_stages(repetitions, progress), progress.steps if rewinds else 0, None)
        prepared = self._source.find_rank_info().prepared
        return self._count_steps(
            map(_refuse_text, outputs) if prepared and prepared.needs_tensors else outputs, progress
        )

    iterator = __iter__

    def _has_only(self, *kinds: Any) -> bool:
        return all(any(_is_filter(stage, kind) for kind in kinds) for stage in self.pipeline[1:])

    def _repeat_stages(self, repetitions: Iterator[Rows], progress: Progress) -> Iterator[Any]:
        """Runs all stages anew for each repetition, as webdataset does. It gives up if they drop every clip."""
        last_with_output = 0
        for number, rows in enumerate(repetitions):
            outputs = self._read(rows, progress.seed)
            for index in range(1, len(self.pipeline)):
                outputs = self._run_stage(
                    index, outputs, f"{progress.seed} {progress.worker} {progress.start} {number}"
                )
            for output in outputs:
                last_with_output = number
                yield output
            if number - last_with_output == progress.num_readers:
                log.warning("The stream's stages have dropped every clip for a whole pass. Check their filters.")
            if number - last_with_output > _MAX_EMPTY_PASSES * progress.num_readers:
                return

    def _count_steps(self, outputs: Iterator[Any], progress: Progress) -> Iterator[Any]:
        """Yields the rest of an epoch, and counts its steps in `progress`."""
        if not progress.steps and self._source.has_pending_epoch(progress):  # `set_epoch` came after `iter`
            yield from self
            return
        for output in islice(outputs, max(self.nsamples - progress.steps, 0) if self.nsamples > 0 else None):
            progress.steps += 1
            self._source.progress = progress  # another iterator, such as a preview, may have replaced it
            yield output
        progress.is_finished = not progress.worker  # a worker's epoch lasts until the other workers have finished too

    def _read(self, rows: Rows, seed: int) -> Iterator[Item]:
        """Reads the clip of each row. A clip that the handler skips is replaced, so that all ranks take equal steps."""
        num_items = self._source.num_items
        for row, pass_number in rows:
            offset = random.Random(f"{row['clip_id']} {pass_number}").randrange(num_items)
            substitutes = (self._source.read_row((offset + later) % num_items) for later in range(num_items))
            for candidate in chain([row], substitutes):
                try:
                    item = self._items.read(self._items.choose_window(candidate, seed, pass_number))
                    break
                except InputError as error:
                    check_current(self._items.dataset_folder)  # an outdated selection is no fault of one clip
                    if self._handler is None:
                        remedy = "To skip such clips, pass handler=webdataset.warn_and_continue to stream_clips."
                        raise InputError(f"{str(error).rstrip('.')}. {remedy}") from None
                    if not self._handler(error):
                        return
            else:
                raise InputError(f"none of the {num_items} clips can be read; the handler has received the reasons")
            yield item | {"__key__": candidate["clip_id"]}

    def _run_stage(self, index: int, inputs: Iterator[Any], seed: str) -> Iterator[Any]:
        """Runs a stage. One that reads ahead gets its input in chunks, so that it loses no clip when an epoch ends."""
        stage = self.pipeline[index]
        if _is_filter(stage, filters.batched):
            return _run_in_chunks(stage, inputs, _batch_size(stage))
        if not _is_filter(stage, filters.shuffle):
            return iter(self.invoke(stage, inputs))

        # webdataset would seed the order by the clock. Under Accelerate, all ranks must see the same order.
        if stage.kw.get("rng") is None and stage.kw.get("seed") is None:
            stage = filters.shuffle(*stage.args, **stage.kw | {"rng": random.Random(seed)})
        chunk_size = self._count_epoch_inputs(self.pipeline[index:])
        return stage(inputs) if chunk_size is None else _run_in_chunks(stage, inputs, chunk_size)

    def _count_epoch_inputs(self, stages: Sequence[Any]) -> int | None:
        """Returns how many inputs these last stages take in an epoch, or None if `with_epoch` has set no length.

        After a `batched` stage, that length counts batches. The result assumes that no stage drops clips.
        """
        if self.nsamples <= 0:
            return None

        batch_sizes = []
        for stage in stages:
            if _is_filter(stage, filters.batched):
                batch_sizes.append(_batch_size(stage))
            elif _is_filter(stage, filters.unbatched) or _is_filter(stage, filters.unlisted):
                batch_sizes = batch_sizes[:-1]
        return self.nsamples * math.prod(batch_sizes)


def _run_in_chunks(stage: Any, inputs: Iterator[Any], size: int) -> Iterator[Any]:
    for first in inputs:
        yield from stage(chain([first], islice(inputs, size - 1)))


def _batch_size(stage: Any) -> int:
    return stage.args[0] if stage.args else stage.kw.get("batchsize", 1)


def _is_filter(stage: Any, kind: Any) -> bool:
    """Whether a stage of a pipeline was made by this filter of webdataset."""
    return isinstance(stage, filters.FilterFunction) and stage.f is kind().f


def _refuse_text(item: Any) -> Any:
    """Returns the sample unchanged, or raises InputError if it has strings, which Accelerate cannot send to ranks."""
    if isinstance(item, Mapping) and (texts := [name for name, value in item.items() if isinstance(value, str)]):
        raise InputError(
            f"an item has text ({', '.join(texts)}), which accelerate cannot send to other ranks; give the Accelerator "
            "`dataloader_config=DataLoaderConfiguration(dispatch_batches=False)`, "
            "or the loader a `collate_fn` that returns tensors"
        )
    return item
