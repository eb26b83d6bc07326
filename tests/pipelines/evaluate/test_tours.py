"""The judge of camera paths reads the camera from the frames."""

import numpy as np
import pytest

from worldreel.annotate.datasets.synthetic import rooms
from worldreel.pipelines.evaluate.model import camera_control

SIZE = {"frames": 17, "height": 128, "width": 192}


@pytest.mark.slow
def test_photometric_alignment_recovers_the_videos_camera_even_if_another_path_was_requested():
    requested = rooms.clip(2, **SIZE, path=0)
    taken = rooms.clip(2, **SIZE, path=3)
    assert camera_control._angle(requested.cameras.world_from_cam[-1], taken.cameras.world_from_cam[-1]) > 5

    for clip in (requested, taken):
        estimated_pose = camera_control.locate_last_camera(clip.rgb, requested)
        assert camera_control._angle(estimated_pose, clip.cameras.world_from_cam[-1]) < 0.5

    still = camera_control.locate_last_camera(requested.rgb[:1].repeat(3, 0), requested)
    np.testing.assert_allclose(still, np.eye(4), atol=1e-3)
