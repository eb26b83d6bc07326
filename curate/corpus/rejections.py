"""Remembers which clips are rejected because of other clips, and why."""

from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa

from .lookup import search_sorted_hashes
from .sorted_rows import Hashes


class Rejections:
    """The clips that were rejected as duplicates, for their footage or by a cap, by the hashes of their IDs."""

    def __init__(self) -> None:
        self._by_reason: list[tuple[Hashes, str, pa.Array | None]] = []
        """For each reason: the sorted hashes of the rejected clips, its text, and the IDs of any originals."""
        self.counts: Counter[str] = Counter()
        """The number of clips for each kind of reason, such as `duplicates`."""

    def add(self, clips: Hashes, reason: str, originals: Sequence[str] | None = None) -> None:
        """Records one reason against these clips. `originals` has an ID for each, which is appended to the reason."""
        if not len(clips):
            return
        order = np.argsort(clips, kind="stable")
        ids = None if originals is None else pa.array(originals, pa.string()).take(order)
        self._by_reason.append((clips[order], reason, ids))
        self.counts[reason.partition(":")[0]] += len(clips)

    def find(self, clips: Hashes) -> Iterator[tuple[int, str]]:
        """Yields (index in `clips`, reason) for each of these clips that is rejected."""
        for hashes, reason, originals in self._by_reason:
            rows, indices = search_sorted_hashes(hashes, clips)
            ids = [""] * len(rows) if originals is None else originals.take(pa.array(indices)).to_pylist()
            yield from ((row, reason + original) for row, original in zip(rows.tolist(), ids))
