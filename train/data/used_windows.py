"""Lists the distinct windows that a range of steps will sample, without looking at each of its millions of samples."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from jaxtyping import Int64

from .stream import SampledWindow, Stream
from .window import Window

_POSITIONS_AT_ONCE = 1 << 18
_REPEATS_PER_WINDOW = 16
"""The number of consecutive repeats, per possible window, after which the search for a clip's windows ends.

Only a very rare augmentation can be missed in this way.
"""


@dataclass(frozen=True)
class StreamRange:
    """A range of consecutive training steps, together with the stream from which they take their samples."""

    stream: Stream
    steps: range

    @property
    def positions(self) -> range:
        return range(self.steps.start * self.stream.batch, self.steps.stop * self.stream.batch)


@dataclass(frozen=True)
class FirstUse:
    """The first training sample with a given frame range and augmentation, and the range of steps that has it."""

    range_index: int
    sample: SampledWindow


class UsedWindows:
    """Lists the distinct samples that training will use, clip by clip, so that their latents can be encoded ahead.

    Item i holds the first use of each combination of a frame range and augmentations of the i-th clip.
    """

    def __init__(self, ranges: Sequence[StreamRange], share: int = 0, num_shares: int = 1) -> None:
        """Every clip belongs to exactly one of `num_shares` shares, so ranks can divide the work among themselves."""
        self._ranges = ranges
        self._samples = [_sort_samples_by_row(stream_range, share, num_shares) for stream_range in ranges]
        self._rows = np.unique(np.concatenate([rows for rows, _ in self._samples]))

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> list[FirstUse]:
        row = self._rows[index]
        first_uses: dict[Window, FirstUse] = {}
        for range_index, (rows, positions) in enumerate(self._samples):
            first, last = np.searchsorted(rows, [row, row + 1])
            for sample in _distinct_samples(self._ranges[range_index].stream, positions[first:last]):
                first_uses.setdefault(sample.window, FirstUse(range_index, sample))
        return list(first_uses.values())


def _sort_samples_by_row(
    stream_range: StreamRange, share: int, num_shares: int
) -> tuple[Int64[np.ndarray, " n"], Int64[np.ndarray, " n"]]:
    """Groups the samples of a range of training steps by clip, for the clips with `row % num_shares == share`.

    Returns each sample's row in the clip table and its position in the stream, sorted by row and then by position.
    """
    row_chunks = []
    position_chunks = []
    for first in stream_range.positions[::_POSITIONS_AT_ONCE]:
        positions = np.arange(first, min(first + _POSITIONS_AT_ONCE, stream_range.positions.stop))
        rows = stream_range.stream.rows_at(positions)
        is_in_share = rows % num_shares == share
        row_chunks.append(rows[is_in_share])
        position_chunks.append(positions[is_in_share])

    rows = np.concatenate(row_chunks)
    order = np.argsort(rows, kind="stable")
    return rows[order], np.concatenate(position_chunks)[order]


def _distinct_samples(stream: Stream, positions: Int64[np.ndarray, " n"]) -> Iterator[SampledWindow]:
    """Yields one clip's training samples, skipping those that repeat an earlier frame range and augmentation.

    `positions` are the places in the stream at which the clip is sampled. The search ends early once all combinations
    have appeared, or after many repeats in a row.
    """
    num_variants = math.prod(1 + augmentation.variants for augmentation in stream.augmentations.values())
    seen_windows: set[Window] = set()
    num_possible = 0
    num_repeats = 0
    for position in positions:
        sample = stream[int(position)]
        if not seen_windows:
            num_possible = num_variants * len(stream.at_each_window(sample))

        if sample.window in seen_windows:
            num_repeats += 1
        else:
            num_repeats = 0
            seen_windows.add(sample.window)
            yield sample

        if len(seen_windows) == num_possible or num_repeats > _REPEATS_PER_WINDOW * num_possible:
            return
