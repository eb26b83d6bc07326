"""The cameras of an external model are tested, solved for a calibration, and refined where the flow improves them."""

from dataclasses import replace

import cv2
import numpy as np
import pytest

from tests.support import labeling, scene
from tests.support.labeling import jittered, step_errors
from worldreel.annotate.cameras.between_keyframes import bend_through_keyframes, solve_between_keyframes
from worldreel.annotate.labels import Labels, RawCameras
from worldreel.shared.clip import RawDepth
from worldreel.shared.errors import InputError
from worldreel.shared.geometry import poses

UNIT = 40.0
MODEL_FROM_FIRST = poses.pose(cv2.Rodrigues(np.array((0.5, 1.0, -0.7)))[0], np.array((3.0, -1, 2)))


def render(kind="handheld"):
    return scene.clip(kind, frames=13, height=128, width=192, focal=180.0)


def scaled(world_from_cam, unit):
    return poses.pose(world_from_cam[:, :3, :3], unit * world_from_cam[:, :3, 3])


def adopt(truth, world_from_cam, *options, key="depth", focal=1.0, refine=True, calibration=None, is_trusted=False):
    """Returns the cameras, in meters, that the plan makes of a model's. Under `depth`, the model has exact depth."""
    intrinsics = truth.cameras.intrinsics.copy()
    intrinsics[:, :2] *= np.reshape(focal, (-1, 1))
    world_from_cam = MODEL_FROM_FIRST @ scaled(world_from_cam, UNIT)
    cameras = replace(truth.cameras, world_from_cam=world_from_cam, intrinsics=intrinsics, focal_source="network")
    depth = RawDepth(z=UNIT * truth.depth.z, valid=truth.depth.valid, metric=False, source=cameras.source)
    raw_cameras = RawCameras(cameras=cameras, refine=refine, is_trusted=is_trusted)
    output = Labels(raw_cameras=raw_cameras, raw_depth=depth if key == "depth" else None)

    adopted = labeling.label(
        labeling.bare(truth, known_intrinsics=calibration),
        f"{key}={{kind: external, command: [model]}}",
        *options,
        until="camera_flags",
        **{key: lambda *_: output},
    ).cameras
    return replace(adopted, world_from_cam=scaled(adopted.world_from_cam, 1 / UNIT))


@pytest.mark.parametrize(
    ("kind", "degrees", "key"),
    [("handheld", 0.1, "depth"), ("handheld", 0.4, "cameras"), ("pure_rotation", 0.4, "depth")],
)
def test_jitter_falls_to_a_fifth_in_the_unit_of_the_model_with_one_focal_length(kind, degrees, key):
    truth = render(kind).cameras.world_from_cam
    given = jittered(truth, degrees)

    cameras = adopt(render(kind), given, key=key, focal=1 + 0.01 * np.sin(2 * np.arange(13)))

    np.testing.assert_array_less(step_errors(cameras.world_from_cam, truth), step_errors(given, truth) / 5)
    assert np.ptp(cameras.intrinsics, axis=0).max() < 1e-9


@pytest.mark.parametrize(("degrees", "refine"), [(0, True), (0.4, False)])
def test_cameras_stay_if_they_are_exact_or_refinement_is_off(degrees, refine):
    given = jittered(render().cameras.world_from_cam, degrees)

    cameras = adopt(render(), given, refine=refine)

    np.testing.assert_allclose(cameras.world_from_cam, np.linalg.inv(given[0]) @ given, atol=1e-9)
    np.testing.assert_allclose(cameras.intrinsics, render().cameras.intrinsics)


def test_fixed_camera_becomes_exactly_still():
    cameras = adopt(render("static"), jittered(render("static").cameras.world_from_cam, 0.1))

    assert (cameras.world_from_cam == np.eye(4)).all()
    assert cameras.flags == ("static_camera", "focal_weak")


@pytest.mark.parametrize("num_hidden", [3, 13])
def test_cameras_of_the_model_stay_where_the_frames_show_nothing(num_hidden):
    truth = render().cameras.world_from_cam
    given = jittered(truth, 0.1)
    rgb = render().rgb.copy()
    rgb[-num_hidden:] = 0

    cameras = adopt(render().with_(rgb=rgb), given)

    errors, given_errors = (step_errors(path[-4:], truth[-4:]) for path in (cameras.world_from_cam, given))
    np.testing.assert_array_less(errors, 1.2 * given_errors)


def test_wrong_focal_length_of_a_model_is_corrected():
    truth = render("pure_rotation")

    cameras = adopt(truth, truth.cameras.world_from_cam, focal=1.3)

    np.testing.assert_allclose(cameras.intrinsics[:, 0], 180, rtol=0.05)


def test_crowd_before_a_fixed_camera_does_not_change_the_focal_length():
    truth = render("static")
    strips = np.hsplit(truth.rgb[0], 8)
    speeds = np.random.default_rng(0).integers(-2, 3, (8, 2))
    rgb = [np.hstack([np.roll(strip, t * speed, (0, 1)) for strip, speed in zip(strips, speeds)]) for t in range(13)]

    cameras = adopt(truth.with_(rgb=np.stack(rgb)), jittered(truth.cameras.world_from_cam, 0.4), key="cameras")

    np.testing.assert_allclose(cameras.intrinsics, truth.cameras.intrinsics)


def test_zoom_survives_refinement():
    zoom = np.linspace(1, 1.25, 13)
    warps = [cv2.getRotationMatrix2D((95.5, 63.5), 0, factor) for factor in zoom]
    rgb = np.stack([cv2.warpAffine(frame, warp, (192, 128)) for frame, warp in zip(render().rgb, warps)])
    truth = render().cameras.world_from_cam

    cameras = adopt(render().with_(rgb=rgb), jittered(truth, 0.4), key="cameras", focal=zoom)

    np.testing.assert_allclose(cameras.intrinsics[:, 0], 180 * zoom, rtol=0.02)
    assert step_errors(cameras.world_from_cam, truth)[0] < 0.05


@pytest.mark.parametrize(
    ("options", "how"),
    [
        (["cameras.horizontal_fov_deg=56.144974"], {}),
        ([], {"key": "cameras", "refine": False, "calibration": np.array((180.0, 180, 96, 64))}),
    ],
)
def test_calibration_is_stored_and_the_poses_are_solved_for_it(options, how):
    """A model whose focal length is 15 % too long explains the same flow by smaller rotations."""
    truth = render().cameras.world_from_cam
    rotations = [cv2.Rodrigues(cv2.Rodrigues(pose[:3, :3])[0] / 1.15)[0] for pose in truth]
    given = poses.pose(np.stack(rotations), truth[:, :3, 3])

    cameras = adopt(render(), given, *options, focal=1.15, **how)

    np.testing.assert_allclose(cameras.intrinsics, render().cameras.intrinsics)
    assert cameras.focal_source == "given"
    assert step_errors(cameras.world_from_cam, truth)[0] < step_errors(given, truth)[0] / 3


def test_model_that_writes_other_axes_is_refused():
    with pytest.raises(InputError, match=r"OpenGL's axes.*Correct the script"):
        adopt(render(), render().cameras.world_from_cam @ np.diag((1, -1, -1, 1)))


def test_exact_path_between_keyframes_gets_their_world_and_unit():
    solved = render().cameras.world_from_cam
    truth = MODEL_FROM_FIRST @ scaled(solved, UNIT)
    keys = np.array((0, 3, 12))
    given = jittered(truth, 10)
    given[keys] = truth[keys]

    np.testing.assert_allclose(bend_through_keyframes(solved, given, keys, 3 * np.arange(13)), truth, atol=1e-9)


def test_cut_between_keyframes_is_flagged():
    truth = render().cut(0, 5)
    rgb = np.concatenate(
        (truth.rgb[:3], scene.clip("orbit", frames=2, height=128, width=192, focal=90.0, seed=1).rgb[[0, 1, 1]])
    )

    cameras = solve_between_keyframes(labeling.bare(truth.with_(rgb=rgb)), truth.cameras, np.array((0, 5)))

    assert "tracking_lost" in cameras.flags
