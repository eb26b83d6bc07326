"""Resizing stacks of images."""

import numpy as np
import pytest

from worldreel.shared.geometry import stacks


@pytest.mark.parametrize("dtype", [bool, np.uint8, np.int32, np.int64])
def test_masks_and_ids_keep_their_values_and_type(dtype: type) -> None:
    """OpenCV reads int64, NumPy's default, as int32, and leaves an output array of that type unwritten."""
    small = np.arange(12).reshape(2, 2, 3).astype(dtype)

    resized = stacks.resized_mask(small.repeat(2, 1).repeat(2, 2), (2, 3))

    np.testing.assert_array_equal(resized, small, strict=True)
