"""Projection between the cameras of a clip."""

import tracemalloc

import numpy as np

from worldreel.annotate.depth.views import PosedFrames


def test_projecting_between_frames_does_not_hold_memory_quadratic_in_the_frame_count() -> None:
    count = 200
    frames = PosedFrames(
        rgb=np.zeros((count, 2, 2, 3), np.uint8),
        world_from_cam=np.tile(np.eye(4), (count, 1, 1)),
        intrinsics=np.ones((count, 4)),
    )

    tracemalloc.start()
    for t in range(count):
        frames.project(np.zeros((2, 2), np.float32), t, 0)
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    all_pairs_bytes = count * count * 2 * 9 * 4
    assert held_bytes < 0.6 * all_pairs_bytes
