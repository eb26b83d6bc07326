"""The nearest known pixel, which is sought in a part of the image only."""

import numpy as np
import pytest

from worldreel.shared.geometry.nearest import nearest


@pytest.mark.parametrize("within_px", [3.5, np.inf])
def test_nearest_pixel_search_matches_brute_force(within_px: float) -> None:
    known = np.random.default_rng(0).random((70, 90)) < 0.02
    wanted = np.zeros((70, 90), bool)
    wanted[30:45, 60:] = True

    matched, source = nearest(known, wanted, within_px)

    distances = np.linalg.norm(np.argwhere(wanted)[:, None] - np.argwhere(known), axis=-1).min(1)
    assert np.array_equal(np.transpose(matched), np.argwhere(wanted)[distances < within_px])
    assert known[source].all()
    np.testing.assert_allclose(np.hypot(*np.subtract(matched, source)), distances[distances < within_px], rtol=0.05)


def test_a_far_pixel_is_found_unless_the_distance_is_limited() -> None:
    known, wanted = np.zeros((2, 70, 90), bool)
    known[2, 3] = wanted[60, 80] = True
    assert np.ravel(nearest(known, wanted)).tolist() == [60, 80, 2, 3]
    assert not np.size(nearest(known, wanted, 20.0))
    assert not np.size(nearest(np.zeros_like(known), wanted))


@pytest.mark.parametrize("within_px", [3.5, 4.0])
def test_a_limited_search_reaches_as_far_on_every_side_of_a_small_mask(within_px: float) -> None:
    known = np.zeros((30, 40), bool)
    known[10:14, 20:23] = True

    (rows, columns), _ = nearest(known, ~known, within_px)

    assert (rows.min(), rows.max(), columns.min(), columns.max()) == (7, 16, 17, 25)
