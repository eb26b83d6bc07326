"""The pure function that orders the clips of a pass."""

from itertools import product

import pytest

from worldreel.pipelines.api.order import order_clips

either_order = pytest.mark.parametrize("shuffle", [False, True])


@either_order
def test_ranks_with_one_division_have_all_clips_in_equal_shares_whatever_their_seeds_and_epochs(shuffle):
    for num_clips, num_ranks, division in product([1, 2, 11, 12], [1, 2, 3, 5], [0, 7]):
        shares = [
            order_clips(
                num_clips, shuffle=shuffle, seed=rank, epoch=3 * rank, rank=rank, num_ranks=num_ranks, division=division
            ).tolist()
            for rank in range(num_ranks)
        ]
        assert {clip for share in shares for clip in share} == set(range(num_clips))
        assert {len(share) for share in shares} == {-(-num_clips // num_ranks)}


@either_order
def test_every_clip_comes_first_in_some_epoch_of_every_rank(shuffle):
    for rank in range(3):
        orders = (order_clips(12, shuffle=shuffle, seed=0, epoch=epoch, rank=rank, num_ranks=3) for epoch in range(100))
        assert {order[0] for order in orders} == set(range(12))


def test_the_order_never_changes_because_saved_states_depend_on_it():
    assert order_clips(8, shuffle=False, seed=1, epoch=0).tolist() == list(range(8))
    assert order_clips(8, shuffle=False, seed=1, epoch=1).tolist() == [5, 6, 7, 0, 1, 2, 3, 4]
    assert order_clips(8, shuffle=True, seed=1, epoch=2).tolist() == [2, 1, 6, 7, 4, 5, 0, 3]
