"""Near neighbors among perceptual hashes, against comparing all with all."""

import numpy as np
import pytest

from worldreel.curate.corpus.duplicates.hashes import group_alike


@pytest.mark.parametrize("distance", [0, 1, 2, 3])
def test_perceptual_hash_grouping_matches_brute_force_clustering(distance: int) -> None:
    rng = np.random.default_rng(distance)
    base = rng.integers(0, 2**63, 12, dtype=np.uint64)
    phash = base[rng.integers(0, 12, 240)]
    for _ in range(3):  # up to three bits off, anywhere
        phash = phash ^ np.where(
            rng.random(240) < 0.5, np.uint64(1) << rng.integers(0, 64, 240, dtype=np.uint64), np.uint64(0)
        )

    # Repeated squaring of the adjacency matrix gives its transitive closure.
    connected = np.bitwise_count(phash[:, None] ^ phash) <= distance
    for _ in range(8):
        connected = connected @ connected

    group = group_alike(phash, distance)

    assert ((group[:, None] == group) == connected).all()
    assert 12 <= len(set(group)) < 240


def test_hash_grouping_handles_zero_or_one_hash() -> None:
    assert group_alike(np.zeros(0, np.uint64), 3).tolist() == []
    assert group_alike(np.ones(1, np.uint64), 3).tolist() == [0]
