"""A dataset's intrinsics are the clip's calibration if the dataset has no poses."""

import numpy as np
import pytest

from worldreel.annotate.datasets.dataset import Facts, Frame, Scene
from worldreel.annotate.datasets.importing import clips
from worldreel.annotate.ingest.cut import Cut
from worldreel.shared.errors import UnreadInput

INTRINSICS = np.array((100.0, 104.0, 50.0, 30.0))


class SceneWithoutPoses(Scene):
    facts = Facts(uri="scene", licence="", fps=8.0, height=64, width=96, shots=(np.arange(5),))
    zoom_per_frame = 1.0
    intrinsics = INTRINSICS

    def frame(self, number):
        rgb = np.random.default_rng(number).integers(0, 255, (64, 96, 3), np.uint8)
        zoom = self.zoom_per_frame**number
        return Frame(rgb=rgb, intrinsics=self.intrinsics * (zoom, zoom, 1, 1))


def load_at_half_size(scene):
    cut = Cut(frames=5, min_frames=5, height=32, width=48)
    return clips.load(scene, clips.cut_scene(scene, cut, {})[0], cut, "dataset")


def test_constant_intrinsics_become_the_calibration_of_the_resized_frames():
    np.testing.assert_allclose(load_at_half_size(SceneWithoutPoses()).known_intrinsics, INTRINSICS / 2)


def test_intrinsics_of_a_zoom_are_reported_and_not_used():
    scene = SceneWithoutPoses()
    scene.zoom_per_frame = 1.01
    with pytest.warns(UnreadInput, match="intrinsics that change within a clip"):
        assert load_at_half_size(scene).known_intrinsics is None


@pytest.mark.parametrize(
    "intrinsics",
    [np.zeros(4), INTRINSICS / (96, 64, 96, 64), INTRINSICS / 2, INTRINSICS * 4, INTRINSICS * (0, 0, 1, 1)],
    ids=["placeholder", "normalized", "of smaller frames", "of larger frames", "no focal length"],
)
def test_impossible_intrinsics_are_reported_and_not_used(intrinsics):
    scene = SceneWithoutPoses()
    scene.intrinsics = intrinsics
    with pytest.warns(UnreadInput, match="do not seem to fit its frames"):
        assert load_at_half_size(scene).known_intrinsics is None
