"""The readers' law: what all ranks together must have read. It knows only the clips and windows that a test wrote."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

Sample = tuple[str, int]
"""A clip's ID, and the first frame of the window."""


def name_sample(item: Mapping[str, Any]) -> Sample:
    return item["id"], int(item["source_frames"][0])


def check_pass(by_rank: Sequence[Sequence[Sample]], clips: Iterable[str], *, multiple: int | None = None) -> None:
    """Each clip occurs once, apart from the padding to a `multiple`, and all ranks take equally many steps."""
    counts = Counter(clip for samples in by_rank for clip, _ in samples)
    assert counts.keys() == set(clips)
    assert counts.total() == len(counts) + -len(counts) % (multiple or len(by_rank))
    assert len({len(samples) for samples in by_rank}) == 1


def check_epochs(epochs: Sequence[Sequence[Sequence[Sample]]], clips: Sequence[str], starts: Sequence[int]) -> None:
    """Consecutive shuffled epochs, as many as a clip has windows, are passes in new orders that show every window."""
    assert len(epochs) == len(starts)
    for by_rank in epochs:
        check_pass(by_rank, clips)
    assert len({tuple(clip for samples in by_rank for clip, _ in samples) for by_rank in epochs}) == len(epochs)
    seen = {sample for by_rank in epochs for samples in by_rank for sample in samples}
    assert seen == {(clip, start) for clip in clips for start in starts}
