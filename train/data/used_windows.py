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
    """A range of training steps, and the deterministic sequence of samples (`stream`) that fills their batches."""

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
    """Lists the windows that training will sample, so that their VAE latents can be computed in advance.

    A window is a range of a clip's frames, with its augmentations. Item i lists the distinct windows of the i-th clip,
    each with the first training sample that uses it.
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
    """Finds the clip of each sample in a range of training steps, and sorts the samples by clip and then by time.

    Returns two arrays: the clip's row in the clip table, and the sample's position in the training order. So that ranks
    can divide the work, only clips with `row % num_shares == share` are included.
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
    """Yields the training samples that are drawn from one clip, without duplicates (same frames and augmentations).

    `stream` is the sequence of all training samples, and `positions` are the indices of this clip's samples in it. The
    search ends early once every possible sample has appeared, or after many duplicates in a row.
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
