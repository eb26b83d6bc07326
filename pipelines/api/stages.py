"""Runs the `webdataset` stages that a user has added to `stream_clips`, so that they lose and repeat no clip."""

import math
import random
from collections.abc import Iterable, Iterator
from itertools import chain, islice, takewhile
from typing import Any

from webdataset import filters

_MAPS = (filters.map, filters.map_dict, filters.map_tuple, filters.to_tuple)
_PER_ITEM = (*_MAPS, filters.select)


class Stages:
    """The stages of a pipeline that follow its source of clips."""

    def __init__(self, pipeline: Any) -> None:  # webdataset has no type annotations
        self._invoke = pipeline.invoke
        self._stages = pipeline.pipeline[1:]
        unbuffered = takewhile(lambda stage: _is_filter(stage, *_PER_ITEM, filters.batched), reversed(self._stages))
        self._num_buffered = len(self._stages) - len(list(unbuffered))
        """The number of stages up to the last one that may hold clips back between two steps."""

    @property
    def are_unbuffered(self) -> bool:
        """Whether a stream can resume at the next unread clip."""
        return not self._num_buffered

    @property
    def keep_places(self) -> bool:
        """Whether each output is made of the input with the same number."""
        return all(_is_filter(stage, *_MAPS) for stage in self._stages)

    @property
    def clips_per_step(self) -> int:
        """How many clips make one output, if no stage drops any."""
        batch_sizes = []
        for stage in self._stages:
            if _is_filter(stage, filters.batched):
                batch_sizes.append(_batch_size(stage))
            elif _is_filter(stage, filters.unbatched, filters.unlisted):
                batch_sizes = batch_sizes[:-1]
        return math.prod(batch_sizes)

    def run(self, segments: Iterable[Iterator[Any]], seed: str) -> Iterator[Any]:
        """Passes the items of consecutive segments through all stages. `seed` is for `shuffle` stages that have none.

        Stages that hold clips back start anew for each segment, so that they hold none when the epoch ends.
        """
        rng = random.Random(seed)

        def run_stages(stages: list[Any], items: Iterator[Any]) -> Iterator[Any]:
            for stage in stages:
                items = self._run_stage(stage, items, rng)
            return items

        buffered, unbuffered = self._stages[: self._num_buffered], self._stages[self._num_buffered :]
        return run_stages(unbuffered, chain.from_iterable(run_stages(buffered, items) for items in segments))

    def _run_stage(self, stage: Any, inputs: Iterator[Any], rng: random.Random) -> Iterator[Any]:
        if _is_filter(stage, filters.batched):
            return _run_in_chunks(stage, inputs, _batch_size(stage))

        # webdataset would seed the order by the clock. Under Accelerate, all ranks must see the same order.
        if _is_filter(stage, filters.shuffle) and stage.kw.get("rng") is None and stage.kw.get("seed") is None:
            stage = filters.shuffle(*stage.args, **stage.kw | {"rng": rng})
        return iter(self._invoke(stage, inputs))


def _run_in_chunks(stage: Any, inputs: Iterator[Any], size: int) -> Iterator[Any]:
    """Runs `batched` on one batch at a time, because it would read a clip ahead."""
    for first in inputs:
        yield from stage(chain([first], islice(inputs, size - 1)))


def _batch_size(stage: Any) -> int:
    return stage.args[0] if stage.args else stage.kw.get("batchsize", 1)


def _is_filter(stage: Any, *kinds: Any) -> bool:
    """Whether a stage of a pipeline was made by one of these filters of webdataset."""
    return isinstance(stage, filters.FilterFunction) and any(stage.f is kind().f for kind in kinds)
