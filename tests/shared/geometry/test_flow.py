"""Flow fields that are linear in the position can be chained in closed form."""

import numpy as np

from worldreel.shared.geometry import flow

POSITIONS = np.dstack(np.meshgrid(np.arange(30), np.arange(20))).astype(np.float32)
SHIFT = np.broadcast_to(np.float32([2.5, 1]), POSITIONS.shape).copy()
ZOOM = np.float32(-0.25) * POSITIONS
INSIDE = np.s_[:18, :26]


def test_the_second_field_is_read_where_the_first_ends() -> None:
    expected = 0.75 * (POSITIONS + SHIFT) - POSITIONS

    np.testing.assert_allclose(flow.chain(SHIFT, ZOOM)[INSIDE], expected[INSIDE], atol=1e-4)
