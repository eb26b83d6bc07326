"""Maps from few samples have the edges of the dense maps, and never mix an object's motion with its background's."""

import numpy as np
import pytest

from worldreel.annotate.drivers import sparse_maps

HEIGHT, WIDTH = 62, 90


def make_maps(seed, num_objects):
    """Returns the maps (1 h w 5) of discs in front of a wall, and each pixel's object. Every other disc is flush."""
    random = np.random.default_rng(seed)
    rows, columns = np.mgrid[:HEIGHT, :WIDTH]
    ids = np.zeros((HEIGHT, WIDTH), int)
    for number in range(1, num_objects + 1):
        row, column, radius = random.uniform((0, 0, 5), (HEIGHT, WIDTH, 12))
        ids[np.hypot(rows - row, columns - column) < radius] = number
    z = (5 + 0.01 * rows + 0.02 * columns) / (1 + ids % 2)
    return np.stack((z, np.ones_like(z), 0.05 * ids, -0.02 * ids, 0 * z), -1)[None], ids


def sample(dense, is_wanted=True):
    """Returns the maps that are built from samples of the dense ones, and how often each pixel was sampled."""
    counts = np.zeros(dense.shape[:3], int)

    def ask(pixels):
        np.add.at(counts, tuple(pixels.T), 1)
        return dense[tuple(pixels.T)]

    return sparse_maps.sample_maps(ask, np.broadcast_to(is_wanted, counts.shape)), counts


@pytest.mark.parametrize("seed", range(10))
def test_edges_are_where_the_dense_maps_have_them(seed):
    dense, ids = make_maps(seed, 2)
    maps, counts = sample(dense)

    is_wrong = np.abs(maps - dense).max(-1) > 1e-4
    assert is_wrong.sum() < 0.01 * (ids > 0).sum(), "only the tip of a disc can lie between the samples"
    assert counts.max() == 1


@pytest.mark.parametrize("seed", range(10))
def test_too_many_edges_cost_no_more_and_still_mix_no_motions(seed):
    dense, _ = make_maps(seed, 40)
    maps, counts = sample(dense)

    assert 0.25 < counts.mean() < 0.28
    ids = maps[..., 2] / 0.05
    np.testing.assert_allclose(ids, ids.round(), atol=1e-3)
    assert (ids.round() == (dense[..., 2] / 0.05).round()).mean() > 0.9


def test_moving_object_keeps_its_edges_among_too_many_static_ones():
    dense, ids = make_maps(0, 1)
    dense[..., 0] *= 1 + 0.3 * (np.arange(WIDTH) // 4 % 2)
    np.testing.assert_allclose(sample(dense)[0][0, ..., 2], 0.05 * ids, atol=1e-6)


@pytest.mark.parametrize(("num_objects", "is_wanted"), [(0, True), (5, False)])
def test_smooth_or_unwanted_pixels_get_only_the_grid(num_objects, is_wanted):
    assert sample(make_maps(0, num_objects)[0], is_wanted)[1].sum() == 22 * 31


def test_surface_at_a_flat_angle_is_interpolated_without_steps():
    dense, _ = make_maps(0, 0)
    dense[..., 0] = 1 + np.arange(HEIGHT)[:, None]
    np.testing.assert_allclose(sample(dense)[0], dense, atol=1e-4)
