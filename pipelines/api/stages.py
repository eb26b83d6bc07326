"""Runs the `webdataset` stages that a user has added to `stream_clips`, so that they lose and repeat no clip."""

import math
import random
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from webdataset import filters

from .epochs import Epoch, EpochRules

_UNBUFFERED = (filters.map, filters.map_dict, filters.map_tuple, filters.to_tuple, filters.select, filters.batched)


class Stages:
    """The stages of a pipeline that follow its source of clips."""

    def __init__(self, pipeline: Any) -> None:  # webdataset has no type annotations
        self._pipeline = pipeline
        self._stages = pipeline.pipeline[1:]

    @property
    def are_unbuffered(self) -> bool:
        """Whether no stage holds a clip back between two steps, so that a stream can resume at the next unread clip."""
        return self._has_only(*_UNBUFFERED)

    @property
    def span_passes(self) -> bool:
        """Whether the stages can run on from one pass to the next, so that no batch is cut within an epoch."""
        return self._has_only(*_UNBUFFERED, filters.shuffle) and self.are_endless

    @property
    def are_endless(self) -> bool:
        """Whether the stages repeat without end, as they do after `repeat()` and `with_epoch`."""
        return self._pipeline.repetitions == sys.maxsize

    @property
    def epoch_rules(self) -> EpochRules:
        """An endless stream with a filter moves its clips. Otherwise a reader that keeps few would repeat them more."""
        has_filter = any(_is_filter(stage, filters.select) for stage in self._stages)
        return EpochRules(
            rows=self.count_epoch_inputs(),
            passes=1 if self.are_endless else self._pipeline.repetitions,
            moves_clips=self.are_endless and has_filter,
        )

    @property
    def have_shuffle(self) -> bool:
        return any(_is_filter(stage, filters.shuffle) for stage in self._stages)

    def _has_only(self, *kinds: Any) -> bool:
        return all(any(_is_filter(stage, kind) for kind in kinds) for stage in self._stages)

    def count_epoch_inputs(self, index: int = 0) -> int | None:
        """Returns how many inputs the stage at `index` takes in an epoch, or None if `with_epoch` has set no length.

        After a `batched` stage, that length counts batches. The result assumes that no stage drops clips.
        """
        if self._pipeline.nsamples <= 0:
            return None

        batch_sizes = []
        for stage in self._stages[index:]:
            if _is_filter(stage, filters.batched):
                batch_sizes.append(_batch_size(stage))
            elif _is_filter(stage, filters.unbatched) or _is_filter(stage, filters.unlisted):
                batch_sizes = batch_sizes[:-1]
        return self._pipeline.nsamples * math.prod(batch_sizes)

    def run(self, items: Iterator[Any], epoch: Epoch, seed: str) -> Iterator[Any]:
        """Passes the items through all stages. `seed` is for the `shuffle` stages that have none."""
        for index in range(len(self._stages)):
            items = self._run_stage(index, items, epoch, seed)
        return items

    def _run_stage(self, index: int, inputs: Iterator[Any], epoch: Epoch, seed: str) -> Iterator[Any]:
        """Runs a stage. One that reads ahead gets its input in chunks, so that it loses no clip when an epoch ends."""
        stage = self._stages[index]
        if _is_filter(stage, filters.batched):
            return _run_in_chunks(stage, inputs, _batch_size(stage))
        if not _is_filter(stage, filters.shuffle):
            return iter(self._pipeline.invoke(stage, inputs))

        # webdataset would seed the order by the clock. Under Accelerate, all ranks must see the same order.
        if _is_unseeded_shuffle(stage):
            stage = filters.shuffle(*stage.args, **stage.kw | {"rng": random.Random(seed)})
        chunk_size = self.count_epoch_inputs(index)
        if chunk_size is None:
            return stage(inputs)
        if self.span_passes:
            stage = partial(_run_in_passes, stage, epoch)
        return _run_in_chunks(stage, inputs, chunk_size)


def _run_in_chunks(stage: Any, inputs: Iterator[Any], size: int) -> Iterator[Any]:
    for first in inputs:
        yield from stage(chain([first], islice(inputs, size - 1)))


def _run_in_passes(stage: Any, epoch: Epoch, inputs: Iterator[Any]) -> Iterator[Any]:
    """Ends a stage's input with each pass, so that its buffer does not fill with copies of the same clips."""

    def take_rest_of_pass(first: Any) -> Iterator[Any]:
        last_position = epoch.reader.share.find_end_of_pass(epoch.last_read) - 1
        for item in chain([first], inputs):
            yield item
            if epoch.last_read >= last_position:
                return

    for first in inputs:
        yield from stage(take_rest_of_pass(first))


def _batch_size(stage: Any) -> int:
    return stage.args[0] if stage.args else stage.kw.get("batchsize", 1)


def _is_filter(stage: Any, kind: Any) -> bool:
    """Whether a stage of a pipeline was made by this filter of webdataset."""
    return isinstance(stage, filters.FilterFunction) and stage.f is kind().f


def _is_unseeded_shuffle(stage: Any) -> bool:
    return _is_filter(stage, filters.shuffle) and stage.kw.get("rng") is None and stage.kw.get("seed") is None
