"""Given poses are refused with the right cause if they clearly do not fit their video, and only then."""

import itertools
from dataclasses import replace

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from tests.support import cards, labeling, scene
from tests.support.label_writers import write_trajectory
from worldreel.annotate.cameras.given.pose_fit import TrackedClip, check_poses
from worldreel.annotate.labels import Labels, RawCameras
from worldreel.pipelines import recipes
from worldreel.pipelines.evaluate.ground_truth import trajectories
from worldreel.pipelines.maintain.options import label_options
from worldreel.shared import config
from worldreel.shared.clip import RawDepth
from worldreel.shared.errors import InputError, UnreadInput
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
    check_poses([TrackedClip.of(clip, replace(clip.cameras, world_from_cam=world_from_cam))], "path.txt", convention)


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
    with pytest.raises(
        InputError, match=r"do not fit frames 0 to 12 .* is right\. If the poses are right, .*trust_poses"
    ):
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
        check_poses([track(true_poses(), "static"), wrong], "path.txt")
    check_poses([wrong, track(true_poses())], "path.txt")


def test_only_the_poses_of_keyframes_are_tested():
    keys = np.array((0, 5, 12))
    world_from_cam = shaken(10)
    world_from_cam[keys] = true_poses()[keys]

    check_poses([track(world_from_cam, keys=keys)], "path.txt")
    with pytest.raises(InputError, match="inverted"):
        check_poses([track(np.linalg.inv(world_from_cam), keys=keys)], "path.txt")


OPENGL = np.diag((1.0, -1, -1, 1))


def check_cards(clip, world_from_cam=None, z=None, **options) -> None:
    cameras = clip.cameras if world_from_cam is None else replace(clip.cameras, world_from_cam=world_from_cam)
    check_poses([TrackedClip.of(clip, cameras, z=z)], "path.txt", **options)


@pytest.mark.parametrize("drift", [0, 1e-4])
def test_fixed_camera_before_a_plain_backdrop_passes(drift):
    check_cards(cards.studio(), cards.path((drift, 0, 0), frames=17))


def test_fixed_poses_are_refused_if_the_whole_picture_moves():
    with pytest.raises(InputError, match="do not fit"):
        check_cards(cards.film(cards.ROOM, cards.path(turn_deg=(0, 1, 0))), cards.path())


def test_orbit_before_a_plain_backdrop_is_refused_only_with_wrong_axes():
    world_from_cam = cards.path(turn_deg=(0.8, 2, 0))
    world_from_cam[:, :3, 3] = (0, 0, 2) - 2 * world_from_cam[:, :3, 2]
    subject = cards.Card(1.7, (-0.4, 0.4), (-0.3, 0.3))
    clip = cards.film((cards.Card(4, contrast=0), subject), world_from_cam)
    assert TrackedClip.of(clip, clip.cameras).is_island

    check_cards(clip)
    with pytest.raises(InputError, match="seem to have OpenGL's axes"):
        check_cards(clip, world_from_cam @ OPENGL)


@pytest.mark.parametrize(("share", "has_depth"), [(0.8, False), (0.93, True)])
def test_poses_pass_if_they_explain_the_background_of_an_overtaking_bus(share, has_depth):
    clip = cards.bus(share)
    check_cards(clip, z=clip.depth.z if has_depth else None)


@pytest.mark.parametrize("unit", [1, 1000])
def test_depth_in_any_unit_reveals_axes_that_the_corners_alone_allow(unit):
    clip = cards.sidestep()
    misread = clip.cameras.world_from_cam @ OPENGL

    check_cards(clip, misread)
    with pytest.raises(InputError, match="seem to have OpenGL's axes"):
        check_cards(clip, misread, unit * clip.depth.z)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda z: 1000 * z,
        lambda z: 1 / z,
        lambda z: z * np.random.default_rng(0).lognormal(0, 0.3, z.shape).astype(np.float32),
        lambda z: 1 / (1 / z - 0.14),
    ],
    ids=["other unit", "disparity", "noisy", "shifted just as the reverse turn needs"],
)
def test_wrong_depth_refuses_no_true_poses(spoil):
    clip = cards.film(cards.ROOM, cards.path((-0.06, 0, 0), (0, 0.24, 0)))
    check_cards(clip, z=spoil(clip.depth.z))


@pytest.mark.parametrize(("spoil", "finding"), [(np.linalg.inv, "be inverted"), (lambda _: shaken(20), "contradict")])
def test_trusted_poses_that_do_not_fit_cause_only_a_warning(spoil, finding):
    with pytest.warns(UnreadInput, match=f"path.txt: the poses seem to {finding}.*are kept"):
        check_poses([track(spoil(true_poses()))], "path.txt", is_trusted=True)


def test_model_whose_depth_shows_wrong_axes_is_refused_unless_it_is_trusted():
    clip = cards.sidestep()
    cameras = replace(clip.cameras, world_from_cam=clip.cameras.world_from_cam @ OPENGL)
    depth = RawDepth(z=clip.depth.z, valid=clip.depth.valid, metric=False, source=cameras.source)

    def label(is_trusted: bool) -> None:
        output = Labels(raw_cameras=RawCameras(cameras=cameras, refine=False, is_trusted=is_trusted), raw_depth=depth)
        model = "depth={kind: external, command: [model]}"
        labeling.label(labeling.bare(clip), model, until="camera_flags", depth=lambda *_: output)

    with pytest.raises(InputError, match=r"depth\.trust_poses=true"):
        label(is_trusted=False)
    with pytest.warns(UnreadInput, match="OpenGL's axes"):
        label(is_trusted=True)


@pytest.mark.parametrize(
    ("section", "options"),
    [
        ("source", {"kind": "video"}),
        ("source", {"kind": "spatialvid"}),
        ("cameras", {"kind": "vipe"}),
        ("depth", {"kind": "external", "command": ["model"]}),
    ],
)
def test_trusting_poses_leaves_finished_clips_valid(section, options):
    before, after = (
        label_options(config.load(recipes.AnnotateRecipe, {section: options | {"trust_poses": is_trusted}}))
        for is_trusted in (False, True)
    )
    assert before == after
