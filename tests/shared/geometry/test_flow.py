"""Flow fields that are linear in the position can be chained in closed form."""

import numpy as np

from worldreel.shared.clip import Flow
from worldreel.shared.geometry import flow

POSITIONS = np.dstack(np.meshgrid(np.arange(30), np.arange(20))).astype(np.float32)
SHIFT = np.broadcast_to(np.float32([2.5, 1]), POSITIONS.shape).copy()
ZOOM = np.float32(-0.25) * POSITIONS
INSIDE = np.s_[:18, :26]


def test_the_second_field_is_read_where_the_first_ends() -> None:
    expected = 0.75 * (POSITIONS + SHIFT) - POSITIONS

    np.testing.assert_allclose(flow.chain(SHIFT, ZOOM)[INSIDE], expected[INSIDE], atol=1e-4)


def test_points_are_trusted_up_to_the_edge_of_the_image() -> None:
    label = Flow(forward=SHIFT[None], backward=-SHIFT[None], source="test")
    start = np.float32([[27.4, 27.6, 2.0, 2.0]]), np.float32([[2.0, 2.0, 18.9, 19.1]])

    ends, trust = flow.track_points(label, 0, 1, start)

    np.testing.assert_allclose(ends, (start[0] + 2.5, start[1] + 1))
    assert trust.tolist() == [[1, 0, 1, 0]]


def test_an_enlarged_warp_keeps_its_fixed_point() -> None:
    """A zoom about the image's corner is the same at every size."""
    u, v = flow.pixel_grid((10, 15))

    large = flow.upsample_coordinates((0.5 * u, 0.5 * v), (20, 30))

    np.testing.assert_allclose(np.dstack(large)[1:-1, 1:-1], 0.5 * (POSITIONS + 0.5)[1:-1, 1:-1], atol=1e-5)


def test_more_points_than_opencv_takes_in_a_row_are_read() -> None:
    u = np.linspace(0.5, 29.5, 70_000)[None]
    np.testing.assert_allclose(flow.read(POSITIONS[..., 0], u, np.ones_like(u)), u - 0.5, atol=1e-4)
