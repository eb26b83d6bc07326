"""Projection between the cameras of a clip, against a scene whose truth uses none of our geometry."""

import numpy as np

from tests.support import scene
from worldreel.annotate.cameras.inputs.rough_depth import to_log
from worldreel.annotate.depth.views import PosedFrames
from worldreel.annotate.flow.frames import ClipFrames


def test_static_pixels_land_where_the_true_flow_ends_and_those_out_of_view_are_marked() -> None:
    truth = scene.clip("orbit", frames=5, height=48, width=72, focal=60.0)
    views = PosedFrames.of(ClipFrames(truth.rgb), truth.cameras)
    frames = np.arange(4)

    uv, log_z = views.project(views.upload(to_log(truth.depth.z[:4])), frames, frames + 1)

    ends = np.indices((72, 48)).T + 0.5 + truth.flow.forward
    is_static = ~truth.motion.dynamic[:4] & truth.depth.valid[:4]
    is_inside = ((ends > 0) & (ends < (72, 48))).all(-1)
    uv = uv.movedim(1, -1).numpy()
    assert (is_static & ~is_inside).any()
    np.testing.assert_allclose(uv[is_static], (ends * is_inside[..., None])[is_static], atol=1e-3)
    assert (np.isnan(log_z.numpy()) != is_inside)[is_static].all()


def test_a_point_behind_the_other_camera_is_out_of_view() -> None:
    poses = np.tile(np.eye(4), (2, 1, 1))
    poses[1, 2, 3] = 3
    frames = ClipFrames(np.zeros((2, 3, 3, 3), np.uint8))
    views = PosedFrames(frames=frames, size=(3, 3), world_from_cam=poses, intrinsics=np.tile((9, 9, 1.5, 1.5), (2, 1)))
    log_z = views.upload(np.log([2.0, 3.0, 5.0])[:, None, None] * np.ones((3, 3)))

    _, projected = views.project(log_z, 0, 1)

    np.testing.assert_allclose(projected[:, 1, 1].exp(), (np.nan, np.nan, 2), rtol=1e-5)
