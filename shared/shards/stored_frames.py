"""Computes functions of the frames of stored clips, such as whether two show the same footage.

Decoding takes most of the time. So calls that need the same clips form a batch, which any worker can run.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache, cached_property, lru_cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Int64

from .. import files, shards
from ..clip import AnnotatedClip
from ..config import digest
from ..errors import InputError
from ..process import limits, messages
from .duplicate_search_cache import Answer, DuplicateSearchCache
from .fingerprints import FINGERPRINTS
from .row_types import IndexRow

COLUMNS = (*FINGERPRINTS.names, "source", "shard", "parts", "source_pixels")
"""The columns of the index that a search for common footage needs."""
_CLIPS_PER_BATCH = 32
_CALLS_PER_BATCH = 256
_CACHED_CLIPS = 96
"""The number of prepared clips that a process keeps for later batches. Downscaled frames take about 1 MB a clip."""
_MIN_CALLS_FOR_PROGRESS = 100
_MIN_CALLS_FOR_WORKERS = 500
"""Threads of this process finish fewer calls about as soon as workers that must start first."""


class Computation(NamedTuple):
    """What to compute from the frames of clips. Its functions are sent to workers, so they must be a module's own."""

    name: str
    """The name of its cache, with a version that must change whenever the results would."""
    activity: str
    """The beginning of the progress line."""
    prepare: Callable[[AnnotatedClip], Any]
    """Reduces a clip to what `function` needs of it."""
    function: Callable[..., Answer]
    """Takes the prepared clips of a call, and then its arguments."""


@dataclass(frozen=True)
class _Location:
    folder: str
    key: str
    row: IndexRow = field(compare=False)


class _Call(NamedTuple):
    key: str
    clips: list[int]
    arguments: tuple[Any, ...]


class Batch(NamedTuple):
    """Calls of one computation, and where their clips are stored."""

    computation: Computation
    calls: list[_Call]
    clips: dict[int, _Location]


class BatchResult(NamedTuple):
    answers: dict[str, Answer | None]
    """The result of each call by its key, or None if one of its clips cannot be read."""
    errors: dict[int, str]
    """Why each of those clips cannot be read."""


MapBatches = Callable[[Iterable[Batch]], Iterable[BatchResult]]
"""Has `BatchRunner`s in other processes run the batches, and yields their results in any order."""


class BatchRunner:
    """Runs batches in this process."""

    def __init__(self, num_threads: int) -> None:
        self._num_threads = num_threads
        self._load = lru_cache(_CACHED_CLIPS)(_load)

    def __call__(self, batch: Batch) -> BatchResult:
        def load(location: _Location) -> tuple[Any, str]:
            return self._load(location, batch.computation.prepare)

        def answer(call: _Call) -> Answer | None:
            if not errors.keys().isdisjoint(call.clips):
                return None
            return batch.computation.function(*(loaded[clip][0] for clip in call.clips), *call.arguments)

        with ThreadPoolExecutor(self._num_threads) as threads:
            loaded = dict(zip(batch.clips, threads.map(load, batch.clips.values())))
            errors = {clip: error for clip, (_, error) in loaded.items() if error}
            answers = dict(zip((call.key for call in batch.calls), threads.map(answer, batch.calls)))
        return BatchResult(answers, errors)


def _load(location: _Location, prepare: Callable[[AnnotatedClip], Any]) -> tuple[Any, str]:
    """Returns the prepared clip, or why it cannot be read. The exception itself would keep the clip's bytes alive."""
    try:
        clip = shards.read_clip(location.folder, location.row, ["rgb"])
    except InputError as error:
        return None, str(error)
    return prepare(clip), ""


class StoredFrames:
    """Knows where the frames of clips are stored, and caches what is computed from them."""

    def __init__(self, cache_folders: Sequence[str], *, may_write: bool, map_batches: MapBatches | None) -> None:
        """Results that these dataset folders cache are reused, and `may_write` adds more to the first one.

        `map_batches` gets the large computations. Without it, threads of this process do all the work.
        """
        self._cache_folders = cache_folders
        self._may_write = may_write
        self._map_batches = map_batches
        self._runner = BatchRunner(limits.num_cores())
        self._find_shards = cache(lambda folder: files.absolute(shards.folder_of(folder)))
        self._tables: list[pa.Table] = []
        self._folders: list[str] = []
        self.errors: dict[int, str] = {}
        """Why each clip that was needed could not be read."""

    def add(self, table: pa.Table, dataset_folder: str) -> Int64[np.ndarray, " N"]:
        """Registers index rows, before the first `compute`. Returns each clip's number, or -1 if it has no frames."""
        parts = _video_parts(table["parts"].combine_chunks())
        with_frames = np.flatnonzero(parts.value_lengths().to_numpy() > 1)
        numbers = np.full(len(table), -1, np.int64)
        numbers[with_frames] = len(self._folders) + np.arange(len(with_frames))
        self._tables.append(table.select(["clip_id", "shard"]).append_column("parts", parts).take(with_frames))
        self._folders += [self._find_shards(dataset_folder)] * len(with_frames)
        return numbers

    def key(self, clip: int) -> str:
        """Returns a clip's cache key: its ID and the size of its stored frames. New labels do not change it."""
        return self._locate(clip).key

    def compute(
        self, computation: Computation, clips: Sequence[list[int]], arguments: Sequence[tuple[Any, ...]]
    ) -> Iterator[tuple[int, Answer]]:
        """Makes one call for each list of `clips`, with its `arguments`, which may be numbers or arrays.

        Yields the position and the result of each call whose clips can be read, in any order.
        """
        key_of = cache(self.key)
        positions = defaultdict[str, list[int]](list)  # a mixture or a merged folder may have a clip twice
        for position, (own_clips, own_arguments) in enumerate(zip(clips, arguments, strict=True)):
            hashes = (digest(np.asarray(argument).tolist()) for argument in own_arguments)
            positions[" ".join([*map(key_of, own_clips), *hashes])].append(position)

        def run(keys: list[str]) -> Iterator[tuple[str, Answer]]:
            calls = [_Call(key, clips[positions[key][0]], arguments[positions[key][0]]) for key in keys]
            return self._run(computation, calls)

        known = DuplicateSearchCache(self._cache_folders, computation.name, may_write=self._may_write)
        for key, answer in known.answer(positions, run):
            yield from ((position, answer) for position in positions[key])

    def _run(self, computation: Computation, calls: list[_Call]) -> Iterator[tuple[str, Answer]]:
        """Runs calls in batches, yields their keys and results, and shows the time that is left."""
        batches = (
            Batch(computation, group, {clip: self._locate(clip) for clip in clips}) for group, clips in _group(calls)
        )
        map_batches = self._map_batches if len(calls) >= _MIN_CALLS_FOR_WORKERS else None
        start, num_done = time.monotonic(), 0
        with messages.ProgressBar() as bar:
            for result in map_batches(batches) if map_batches else map(self._runner, batches):
                self.errors |= result.errors
                yield from ((key, answer) for key, answer in result.answers.items() if answer is not None)

                num_done += len(result.answers)
                if len(calls) >= _MIN_CALLS_FOR_PROGRESS:
                    left = messages.duration((time.monotonic() - start) / num_done * (len(calls) - num_done))
                    text = f"{computation.activity}: {num_done:,} of {len(calls):,} done, {left} left"
                    bar.update(text, num_done, len(calls))

    @cached_property
    def _rows(self) -> pa.Table:
        return pa.concat_tables(self._tables)

    def _locate(self, clip: int) -> _Location:
        row = self._rows.slice(clip, 1).to_pylist()[0]
        size = sum(part["size"] for part in row["parts"] if part["name"] != "json")
        return _Location(self._folders[clip], f"{row['clip_id']}:{size}", row)


def _group(calls: list[_Call]) -> Iterator[tuple[list[_Call], set[int]]]:
    """Splits calls into groups that need few clips, and yields each with its clips.

    The Cuthill-McKee order puts clips that are needed together near each other. The matrix of all pairs is then walked
    in tiles, so that a clip with many partners is decoded once for a tile, and not once for each partner.
    """
    from scipy.sparse import csgraph, csr_array

    ends = np.array([(call.clips[0], call.clips[-1]) for call in calls])
    clips, pairs = np.unique(ends, return_inverse=True)
    graph = csr_array((np.ones(len(pairs)), tuple(pairs.T)), shape=(len(clips), len(clips)))
    ranks = np.sort(np.argsort(csgraph.reverse_cuthill_mckee(graph))[pairs])
    tiles = ranks // (_CLIPS_PER_BATCH // 2)

    group, needed = list[_Call](), set[int]()
    for position in np.lexsort((*ranks.T, *tiles.T)).tolist():
        call = calls[position]
        if len(group) == _CALLS_PER_BATCH or len(needed.union(call.clips)) > _CLIPS_PER_BATCH:
            yield group, needed
            group, needed = [], set()
        group.append(call)
        needed.update(call.clips)
    yield group, needed


def _video_parts(parts: pa.ListArray) -> pa.ListArray:
    """Reduces each clip's list of stored files to its metadata and its RGB frames."""
    flat = parts.flatten()
    is_needed = pc.match_substring_regex(flat.field("name"), r"^(json|rgb)(\.|$)")  # pyright: ignore[reportAttributeAccessIssue]
    counts = np.bincount(parts.value_parent_indices().filter(is_needed).to_numpy(), minlength=len(parts))
    return pa.ListArray.from_arrays(pa.array(np.r_[0, counts.cumsum()], pa.int32()), flat.filter(is_needed))
