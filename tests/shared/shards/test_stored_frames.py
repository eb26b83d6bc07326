"""Calls that need the same clips are run together, so that few clips are decoded."""

import itertools

import numpy as np
import pytest

from worldreel.shared.shards import stored_frames

_RENAMED = np.random.default_rng(0).permutation(1000).tolist()


@pytest.mark.parametrize(
    ("pairs", "max_decoded"),
    [
        ([(first + a, first + b) for first in range(0, 1000, 5) for a, b in itertools.combinations(range(5), 2)], 1200),
        ([(0, clip) for clip in range(1, 1000)], 1100),
        (list(itertools.combinations(range(100), 2)), 900),
    ],
    ids=["small groups", "one intro", "all pairs"],
)
def test_batches_have_each_call_once_and_decode_few_clips(pairs: list[tuple[int, int]], max_decoded: int) -> None:
    calls = [stored_frames._Call(f"{a} {b}", [_RENAMED[a], _RENAMED[b]], ()) for a, b in pairs]
    groups = list(stored_frames._group(sorted(calls, key=lambda call: call.clips)))

    assert sorted(call for group, _ in groups for call in group) == sorted(calls)
    assert all(clips == {clip for call in group for clip in call.clips} for group, clips in groups)
    assert sum(len(clips) for _, clips in groups) <= max_decoded
