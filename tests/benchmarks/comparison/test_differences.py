"""Stores two records, loads them again, and checks how their differences are described."""

import numpy as np
import pytest

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.differences import list_differences

LARGE = np.zeros(100 * record.SAMPLE_SIZE, np.float32)


@pytest.fixture
def differences(tmp_path):
    def store_and_compare(before, after):
        loaded = []
        for seen in before, after:
            record.save(seen, tmp_path)
            loaded.append(record.load(tmp_path))
        return list_differences(*loaded)

    return store_and_compare


def with_last_value(array, value):
    return np.append(array[:-1], array.dtype.type(value))


@pytest.mark.parametrize(
    ("before", "after", "description"),
    [
        (np.ones(4), np.array([1, 1, 2.0, 4]), "2 of 4 values differ, by 2 on average and up to 3 (mean magnitude 1)"),
        (np.zeros(4, bool), np.arange(4) == 0, "1 of 4 values differ (0.00% were true, 25.00% are)"),
        (LARGE, with_last_value(LARGE, 1e-30), "very few values differ"),
        (np.zeros(1), -np.zeros(1), "the values are equal, but their bytes differ"),
        (np.zeros((2, 3)), np.zeros((3, 2)), "was float64[2, 3], is float64[3, 2]"),
        (np.zeros(2, np.int32), np.zeros(2, np.float32), "was int32[2], is float32[2]"),
        (["depth"], [], 'was ["depth"], is []'),
        (0.5, float("nan"), "was 0.5, is NaN"),
    ],
)
def test_any_change_of_a_value_is_described(differences, before, after, description):
    assert differences({"clip": {"x": before}}, {"clip": {"x": after}}) == {"clip": [f"x: {description}"]}


def test_equal_values_do_not_differ_even_if_they_are_nan(differences):
    seen = {"clip": {"array": np.array([np.nan, 1]), "score": float("nan"), "empty": np.zeros(0)}}
    assert differences(seen, seen) == {}


def test_what_only_one_version_has_is_a_difference(differences):
    found = differences({"old": {}, "both": {"x": 1}}, {"new": {}, "both": {"y": 2}})
    assert found == {"old": ["is gone"], "both": ["x: is gone, was 1", "y: is new, 2"], "new": ["is new"]}
