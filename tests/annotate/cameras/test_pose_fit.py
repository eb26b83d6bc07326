"""Given poses are refused with the right cause if they clearly do not fit their video, and only then."""

import itertools
from dataclasses import replace

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from tests.support import scene
from tests.support.label_writers import write_trajectory
from worldreel.annotate.cameras.pose_fit import TrackedClip, check_clips, check_poses
from worldreel.pipelines.evaluate.ground_truth import trajectories
from worldreel.shared.errors import InputError
from worldreel.shared.label_files import open_labels

WORDS = (("camera-to-world", "world-to-camera"), ("opencv", "opengl"), ("xyzw", "wxyz"))
TUM, *OTHER_CONVENTIONS = map(" ".join, itertools.product(*WORDS))


def render(kind: str = "orbit"):
    return scene.clip(kind, frames=13, height=96, width=128, focal=120.0)


def true_poses() -> np.ndarray:
    """Returns the poses in a tilted and shifted world frame."""
    file_from_first = np.eye(4)
    file_from_first[:3] = np.column_stack((Rotation.from_rotvec((0.5, 1.0, -0.7)).as_matrix(), (3, -1, 2)))
    return file_from_first @ render().cameras.world_from_cam


def shaken(degrees: float, first_frame: int = 0) -> np.ndarray:
    world_from_cam = true_poses()
    angles = np.random.default_rng(0).normal(0, degrees, (13 - first_frame, 3))
    world_from_cam[first_frame:, :3, :3] @= Rotation.from_rotvec(angles, degrees=True).as_matrix()
    return world_from_cam


def check(world_from_cam, convention=None, kind: str = "orbit") -> None:
    clip = render(kind)
    check_poses(clip, replace(clip.cameras, world_from_cam=world_from_cam), "path.txt", convention)


@pytest.mark.parametrize(
    ("written", "assumed"), [*((other, TUM) for other in OTHER_CONVENTIONS), (TUM, OTHER_CONVENTIONS[-1])]
)
def test_wrong_convention_is_refused_and_the_named_one_gives_the_true_poses(tmp_path, written, assumed):
    labels = open_labels(str(write_trajectory(tmp_path / "path.txt", true_poses(), written))).with_convention(assumed)

    with pytest.raises(InputError, match=f"path.txt: the poses seem to .*`poses_convention` to `{written}`"):
        check(labels.world_from_cam, labels.convention)

    stated = labels.with_convention(written)
    np.testing.assert_allclose(stated.world_from_cam, true_poses(), atol=1e-9)
    check(stated.world_from_cam, stated.convention)


@pytest.mark.parametrize(("written", "stated"), [("wxyz", ""), ("xyzw", "xyzw")])
def test_header_gives_the_order_of_the_quaternion_unless_the_user_does(tmp_path, written, stated):
    path = write_trajectory(tmp_path / "path.txt", true_poses(), written, header="time x y z qw qx qy qz")
    np.testing.assert_allclose(open_labels(str(path)).with_convention(stated).world_from_cam, true_poses(), atol=1e-9)


@pytest.mark.parametrize("words", ["blender", "opengl opencv"])
def test_unknown_or_opposite_words_are_refused(tmp_path, words):
    with pytest.raises(InputError, match="opencv or opengl"):
        open_labels(str(write_trajectory(tmp_path / "path.txt", true_poses(), TUM))).with_convention(words)


def test_poses_that_fit_in_no_convention_are_refused_unless_the_camera_is_fixed():
    with pytest.raises(InputError, match=r"do not fit frames 0 to 12 .* is right\.$"):
        check(shaken(20))

    check(shaken(20), kind="static")


@pytest.mark.parametrize(("degrees", "first_frame"), [(0.4, 0), (20, 8)], ids=["jitter", "lost near the end"])
def test_poses_that_are_only_slightly_or_partly_wrong_are_left_to_curation(degrees, first_frame):
    check(shaken(degrees, first_frame))


def test_evaluation_believes_the_header_of_a_trajectory_too(tmp_path):
    path = write_trajectory(tmp_path / "path.txt", true_poses(), "wxyz", header="time x y z qw qx qy qz")
    np.testing.assert_allclose(trajectories.read(str(path)), true_poses(), atol=1e-9)


def track(world_from_cam, kind: str = "orbit", keys=None) -> TrackedClip:
    return TrackedClip.of(render(kind), replace(render(kind).cameras, world_from_cam=world_from_cam), keys)


@pytest.mark.parametrize("spoil", [np.linalg.inv, lambda _: shaken(10)])
def test_one_clip_refuses_its_video_unless_another_one_fits(spoil):
    wrong = track(spoil(true_poses()))
    with pytest.raises(InputError):
        check_clips([track(true_poses(), "static"), wrong], "path.txt")
    check_clips([wrong, track(true_poses())], "path.txt")


def test_only_the_poses_of_keyframes_are_tested():
    keys = np.array((0, 5, 12))
    world_from_cam = shaken(10)
    world_from_cam[keys] = true_poses()[keys]

    check_clips([track(world_from_cam, keys=keys)], "path.txt")
    with pytest.raises(InputError, match="inverted"):
        check_clips([track(np.linalg.inv(world_from_cam), keys=keys)], "path.txt")
