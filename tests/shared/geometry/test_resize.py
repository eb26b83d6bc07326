"""Frames, labels and intrinsics stay aligned through a resize, and the pixels that releases chose stay chosen."""

import numpy as np
import pytest

from worldreel.shared.geometry.resize import Resize
from worldreel.shared.source_map import SourceMap


@pytest.mark.parametrize(
    ("source", "size", "resized", "corner"),
    [
        ((1080, 1920), (480, 720), (480, 853), (0, 66)),
        ((272, 640), (144, 336), (144, 339), (0, 1)),
        ((64, 48), (96, 128), (171, 128), (37, 0)),
    ],
)
def test_labels_and_intrinsics_get_the_same_resize_and_crop_as_video_frames(source, size, resized, corner):
    resize = Resize.covering(source, size)
    assert (resize.resized, resize.corner) == (resized, corner)

    mapping = SourceMap.centered(source, size)
    intrinsics = (500.0, 510.0, 30.0, 20.0)
    np.testing.assert_allclose(resize.intrinsics(np.array(intrinsics)), mapping.clip_intrinsics(intrinsics, size))

    centers = np.stack(np.meshgrid(np.arange(source[1]), np.arange(source[0])), -1) + 0.5
    expected = mapping.to_source(np.stack(np.meshgrid(np.arange(size[1]), np.arange(size[0])), -1) + 0.5, size)
    assert np.abs(resize.nearest(centers) - expected).max() <= 0.5 + 1e-9


def test_a_tie_between_two_pixels_goes_to_the_second():
    resize = Resize.covering((14, 14), (9, 9))
    assert resize.nearest(np.tile(np.arange(14), (14, 1)))[0, 4] == 7


def test_flow_is_in_pixels_of_the_new_size():
    resize = Resize.covering((8, 12), (4, 4))
    flow = np.full((8, 12, 2), (2, -4), np.float32)
    assert (resize.flow(flow) == (1, -2)).all()
    assert (resize.nearest_flow(flow[None]) == (1, -2)).all()


def test_depth_is_not_blended_across_an_edge():
    z = np.repeat(np.float32([[1, 1, 5, 5]]), 4, axis=0)
    assert set(Resize.covering((4, 4), (7, 7)).depth(z).round(4).flat) == {1, 5}
