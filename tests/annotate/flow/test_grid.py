"""Tracks that are followed on a small grid."""

import numpy as np

from worldreel.annotate.flow.frames import ClipFrames
from worldreel.annotate.flow.grid import FlowGrid
from worldreel.shared.clip import Flow
from worldreel.shared.geometry.flow import pixel_grid


def follow(forward: np.ndarray, backward: np.ndarray) -> FlowGrid:
    frames = ClipFrames(np.zeros((len(forward) + 1, *forward.shape[1:3], 3), np.uint8))
    return FlowGrid(frames, Flow(forward=forward, backward=backward, source="test"))


def test_warp_from_downsampled_flow_matches_the_full_resolution_warp() -> None:
    """The view zooms and pans, and its size is no multiple of the grid's."""
    size = (241, 371)
    center = np.float32([185, 120])
    pan = np.float32([1.5, -0.5])
    offsets = np.dstack(pixel_grid(size)) - center
    forward = 0.01 * offsets + pan
    backward = (offsets - pan) / 1.01 - offsets

    small = follow(np.stack([forward] * 2), np.stack([backward] * 2)).reduced()
    assert small.size == small.rgb.shape[1:3] == (121, 186)
    ((t, sides),) = small.from_both_sides([0, 2], size)

    assert t == 1
    for (_, _, at, trust), step in zip(sides, (backward, forward), strict=True):
        inner = np.s_[8:-8, 8:-8]
        np.testing.assert_allclose(np.dstack(at)[inner], (offsets + center + step)[inner], atol=0.02)
        assert trust[inner].min() > 0.99


def test_a_track_stays_unreliable_after_one_inconsistent_step() -> None:
    backward = np.zeros((2, 16, 16, 2), np.float32)
    forward = backward.copy()
    forward[0] = 3  # the backward flow of the first step does not undo this
    flow = follow(forward, backward)

    [(_, _, over_second_step)] = flow.origins(1, 2)
    _, (_, _, over_both_steps) = flow.origins(0, 2)

    assert over_second_step.min() > 0.99
    assert over_both_steps.max() < 0.01
