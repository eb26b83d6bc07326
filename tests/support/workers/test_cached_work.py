"""The cache of the tests reuses a result only where computing it again would give the same."""

import itertools
from pathlib import Path
from unittest.mock import Mock, create_autospec

import numpy as np
import pytest
import torch

from tests.support.workers.cached_work import cached, cached_reader


def counted_negation() -> Mock:
    return create_autospec(lambda values: None, side_effect=lambda values: -values)


@pytest.mark.parametrize("library", [np, torch])
def test_a_result_is_reused_only_for_arrays_of_equal_values_type_and_shape(library) -> None:
    negate = counted_negation()
    from_cache = cached(negate)
    for _ in range(5):
        from_cache(library.zeros(4, dtype=library.float32))
    assert negate.call_count == 2

    from_cache(library.ones(4, dtype=library.float32))
    from_cache(library.zeros(4, dtype=library.int32))
    from_cache(library.zeros((2, 2), dtype=library.float32))
    assert negate.call_count == 5


def test_a_caller_cannot_change_what_the_next_one_gets() -> None:
    from_cache = cached(counted_negation())
    for _ in range(4):
        result = from_cache(np.ones(1))
        assert result == -1
        result += 5


def test_a_function_that_is_not_deterministic_fails_the_test() -> None:
    numbers = itertools.count()
    from_cache = cached(lambda: next(numbers))
    from_cache()
    with pytest.raises(pytest.fail.Exception, match="two results"):
        from_cache()


def test_a_folder_is_read_again_after_a_file_has_changed(tmp_path: Path) -> None:
    read = cached_reader(lambda folder: (folder / "file").read_text())
    for text in "aaab":
        (tmp_path / "file").write_text(text)
        assert read(tmp_path) == text
