"""A region of any shape is fixed if its outline stays while the scene moves. It is a graphic if it never changes."""

import cv2
import numpy as np
import pytest

from tests.support import disturbances
from tests.support.disturbances import overlaid, panning
from worldreel.annotate.fixed import regions
from worldreel.annotate.fixed.edges import EdgeStatistics, to_small_gray
from worldreel.annotate.ingest import overlays

SIZE = (160, 240)
Y, X = np.indices(SIZE)
SHAPES = {
    "wavy banner": 128 + 9 * np.sin(X / 22) < Y,
    "slanted banner": Y > 110 + X / 7,
    "disk in the middle": np.hypot(Y - 80, X - 120) < 25,
    "corner": X + Y > 330,
}


@pytest.fixture(scope="module")
def scene():
    return panning(13, *SIZE)


def find(frames):
    return regions.find(EdgeStatistics(to_small_gray(frames)))


def paint(frames, shape, gray=240):
    return np.where(shape[..., None], np.uint8(gray), frames)


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("gray", [20, 240])
def test_graphic_of_any_outline_is_an_overlay(shape, gray, scene):
    mask = overlays.find(paint(scene, SHAPES[shape], gray), 8.0)

    assert mask[:, SHAPES[shape]].mean() > 0.98
    assert (mask & ~SHAPES[shape]).mean() < 0.03


@pytest.mark.parametrize("gray", [0, 255], ids=["black gripper", "overexposed ground"])
def test_clipped_region_is_no_graphic_although_it_cannot_change(gray, scene):
    found = find(paint(scene, SHAPES["wavy banner"], gray))

    assert not found.graphics.any()
    assert found.objects.any() == (gray == 0)


def test_graphic_before_a_fixed_camera_is_not_fixed(scene):
    assert not np.any(find(paint(scene[[0] * 13], SHAPES["wavy banner"])))


def test_hood_that_reflects_the_scene_is_an_object(scene):
    frames, covered = overlaid(scene, disturbances.hood)

    found = find(frames)

    assert found.objects[covered[0]].mean() > 0.95
    assert not found.graphics.any()


@pytest.mark.parametrize(("words", "is_graphic"), [("", False), ("Live from Oslo", True)])
def test_band_along_the_top_may_be_the_sky_unless_something_is_written_on_it(words, is_graphic, scene):
    frames = paint(scene, Y < 32)
    for frame in frames:
        cv2.putText(frame, words, (20, 22), 0, 0.6, (0, 0, 0), 2)

    assert find(frames).graphics.any() == is_graphic


@pytest.mark.parametrize(("drift_px", "is_graphic"), [(0.15, False), (0, True)], ids=["distant hills", "drawing"])
def test_band_along_the_top_is_no_graphic_if_its_details_drift(drift_px, is_graphic, scene):
    frames = paint(scene, Y < 50, gray=200)
    for t, frame in enumerate(frames):
        below_ridge = ((Y - 36 - 6 * np.sin(X / 9) + drift_px * t) / 2).clip(0, 1)
        frame[:50] = (200 - 90 * below_ridge)[:50, :, None]

    found = find(frames)

    assert found.graphics.any() == is_graphic
    assert not found.objects.any()


def test_background_beside_a_large_moving_person_is_not_fixed(scene):
    """Less than the largest graphic stands still, and it has fixed edges everywhere."""
    frames = np.stack([np.where((60 + 3 * t > X)[..., None], scene[0], scene[t, ::-1]) for t in range(13)])

    assert not np.any(find(frames))


def test_wall_that_touches_a_banner_is_no_part_of_it(scene):
    frames = scene.copy()
    for t, frame in enumerate(frames):
        frame[:, : 40 + 3 * t] = 100

    graphics = find(paint(frames, SHAPES["wavy banner"])).graphics

    assert graphics[SHAPES["wavy banner"]].mean() > 0.9
    assert not graphics[:110].any()


@pytest.mark.parametrize(("shape", "is_object"), [("corner", True), ("disk in the middle", False)])
def test_glossy_object_must_reach_in_from_the_border(shape, is_object, scene):
    """A subject that the camera follows stays in the middle."""
    frames = np.where(SHAPES[shape][..., None], np.uint8(10 + 0.1 * scene[:, ::-1]), scene)

    assert find(frames).objects.any() == is_object
