"""The forward-backward test, on vectors whose results were computed by hand."""

import math

import numpy as np
import pytest
import torch

from worldreel.shared.geometry.round_trip import RoundTrip

pytestmark = pytest.mark.parametrize("array", [np.array, torch.tensor], ids=["numpy", "torch"])


def miss_by(errors_px: list[float], length_px: float, array) -> RoundTrip:
    """Returns flow along (0.6, 0.8), whose backward flow is too short by these errors."""
    back = [[0.6 * (error - length_px), 0.8 * (error - length_px)] for error in errors_px]
    return RoundTrip(array([0.6 * length_px, 0.8 * length_px]), array(back))


def test_the_error_is_the_distance_from_the_start(array) -> None:
    assert miss_by([0, 1.5, -2], 10, array).error_px.tolist() == pytest.approx([0, 1.5, 2], abs=1e-5)


@pytest.mark.parametrize(("length_px", "threshold_px"), [(0, 0.711), (10, 1.49)])
def test_longer_flow_may_miss_by_more(array, length_px: float, threshold_px: float) -> None:
    trip = miss_by([threshold_px - 0.01, threshold_px + 0.01], length_px, array)
    assert trip.is_consistent().tolist() == [True, False]


def test_trust_falls_with_the_squared_error(array) -> None:
    assert miss_by([0, 3], 10, array).trust().tolist() == pytest.approx([1, math.exp(-9 / 1.5)], rel=1e-4)


@pytest.mark.parametrize(
    ("length_px", "scale", "threshold_px"), [(10, 1, 1), (10, 2, 0.5), (100, 1, 1.5), (100, 2, 1.25)]
)
def test_accuracy_is_judged_at_the_reference_size(array, length_px: float, scale: float, threshold_px: float) -> None:
    trip = miss_by([threshold_px - 0.01, threshold_px + 0.01], length_px, array)
    assert trip.is_accurate(scale).tolist() == [True, False]
