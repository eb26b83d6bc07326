"""A camera path whose intrinsics have another unit is converted or refused."""

import numpy as np
import pytest

from worldreel.shared.errors import InputError
from worldreel.train.inputs.camera import paths

PIXELS = np.array((110, 110, 64, 36))
SIDES = np.array((128, 72, 128, 72))


def _fit(folder, intrinsics, *, has_depth=True):
    poses = np.tile(np.eye(4), (2, 1, 1))
    poses[1, :3, 3] = 0.5, 0, 0.25
    depth = {"depth": np.full((2, 72, 128), 4.0)} if has_depth else {}
    np.savez(folder / "path.npz", poses=poses, intrinsics=intrinsics, **depth)
    return paths.fit(paths.read(str(folder / "path.npz")), 9, 72, 128)


@pytest.mark.parametrize("has_depth", [True, False])
@pytest.mark.parametrize("intrinsics", [PIXELS / SIDES, PIXELS / 4, PIXELS * 1.5])
def test_normalized_or_resized_intrinsics_give_the_same_path(tmp_path, intrinsics, has_depth):
    expected = _fit(tmp_path, PIXELS, has_depth=has_depth)
    np.testing.assert_allclose(_fit(tmp_path, intrinsics, has_depth=has_depth), expected, atol=1e-6)


@pytest.mark.parametrize(("center", "warns"), [((66, 34), False), ((64, 20), True)])
def test_the_intrinsics_of_a_cropped_image_are_kept(tmp_path, caplog, center, warns):
    intrinsics = np.array((110, 110, *center))
    np.testing.assert_allclose(_fit(tmp_path, intrinsics)[0, 16:], intrinsics / SIDES)
    assert ("far from the center" in caplog.text) == warns


@pytest.mark.parametrize("intrinsics", [(0.86, 1.53, 64, 36), (500, 500, 0.5, 0.5)])
def test_intrinsics_with_mixed_units_are_refused(tmp_path, intrinsics):
    with pytest.raises(InputError, match="give a field of view of"):
        _fit(tmp_path, intrinsics)


@pytest.mark.parametrize("side", [128, 72])
def test_intrinsics_that_are_divided_by_one_side_get_a_warning(tmp_path, caplog, side):
    _fit(tmp_path, PIXELS / side)
    assert "far from the center" in caplog.text
