"""Depth and masks are resampled to a clip without inventing values."""

import numpy as np

from worldreel.pipelines.sources.imports.resampling import LabelResampler
from worldreel.shared.source_map import SourceMap

WHOLE_VIDEO = SourceMap.centered((120, 160), (60, 80))


def slanted_plane(height: int, width: int) -> np.ndarray:
    x, y = np.meshgrid((np.arange(width) + 0.5) / width, (np.arange(height) + 0.5) / height)
    return np.float32(1 / (1 + 0.5 * x + 0.3 * y))


def test_upsampling_the_depth_of_a_slanted_plane_is_exact():
    z = LabelResampler(WHOLE_VIDEO, (60, 80), (0, 0, 160, 120)).depth(slanted_plane(30, 40))

    np.testing.assert_allclose(z[1:-1, 1:-1], slanted_plane(60, 80)[1:-1, 1:-1], rtol=1e-5)


def test_depth_is_not_blended_across_edges_or_holes():
    z = np.tile(np.float32([0, 2, 9, 2]), (30, 10))

    resampled = LabelResampler(WHOLE_VIDEO, (60, 80), (0, 0, 160, 120)).depth(z)

    np.testing.assert_array_equal(resampled, z.repeat(2, 0).repeat(2, 1))


def test_pixels_outside_the_imported_maps_get_zero_depth_and_mask():
    resampler = LabelResampler(WHOLE_VIDEO, (60, 80), (0, 0, 152, 112))
    expected = np.pad(np.ones((56, 76)), (0, 4))

    np.testing.assert_array_equal(resampler.depth(np.ones((14, 19), np.float32)), expected)
    np.testing.assert_array_equal(resampler.mask(np.ones((14, 19), np.int32)), expected)
