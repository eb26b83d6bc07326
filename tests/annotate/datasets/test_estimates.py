"""Labels that another tool has estimated keep their values, and are judged like our own estimates."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import curation, labeling, scene
from worldreel.annotate.cameras.given.pose_fit import TrackedClip, check_poses
from worldreel.annotate.datasets.importing import estimates
from worldreel.curate import measure
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip, Instances, RawDepth
from worldreel.shared.config.store import Store
from worldreel.shared.errors import InputError
from worldreel.shared.geometry import poses
from worldreel.shared.labels.weights import LabelWeights
from worldreel.shared.scale import SCALE_SOURCES

WRONG_PATCH = np.s_[:, 14:48, 8:53]
"""8% of the image."""
SKY = np.s_[:, :6]
PARKED_CAR = np.s_[:, 14:40, 120:150]
FILE_FROM_FIRST = poses.pose(poses.rotation(np.array([0.5, 0.1, 0.8, -0.3])), np.array([3.0, -1.0, 2.0]))


def render(kind: str = "lateral") -> AnnotatedClip:
    return scene.clip(kind, frames=13, height=120, width=160, focal=150.0)


def imported(truth: AnnotatedClip, world_from_cam: np.ndarray | None = None, instances=None, **labels) -> AnnotatedClip:
    cameras = replace(truth.cameras, source="tool")
    if world_from_cam is not None:
        cameras = replace(cameras, world_from_cam=world_from_cam)
    clip = labeling.bare(truth, instances=instances and replace(instances, source="tool"))
    check_poses([TrackedClip.of(clip, cameras)], "walk.npz")
    return estimates.attach(clip, cameras, file_id="walk", **labels)


def depth_with_wrong_patch() -> np.ndarray:
    z = render().depth.z.copy()
    z[WRONG_PATCH] /= 2
    return z


@pytest.fixture(scope="module")
def labeled() -> AnnotatedClip:
    """Annotates a clip from imported labels: exact poses, depth with one wrong patch, and sky and object masks."""
    truth = render()
    ids = truth.motion.dynamic.astype(np.int32)
    ids[PARKED_CAR] = 2
    sky = np.zeros(truth.shape, bool)
    sky[SKY] = True
    instances = Instances(ids=ids, classes=("box", "car"), sky=sky, source="tool")
    file_poses = FILE_FROM_FIRST @ truth.cameras.world_from_cam
    return labeling.label(imported(truth, file_poses, z=depth_with_wrong_patch(), instances=instances))


@pytest.mark.slow
class TestImportedLabels:
    """Annotation keeps the labels that another tool estimated, and down-weights depth that is wrong."""

    def test_depth_and_cameras_keep_their_values(self, labeled):
        valid = labeled.depth.valid

        np.testing.assert_array_equal(labeled.depth.z[valid], depth_with_wrong_patch()[valid])
        np.testing.assert_allclose(labeled.cameras.world_from_cam, render().cameras.world_from_cam, atol=1e-9)

    def test_the_first_pose_of_the_file_is_recorded(self, labeled):
        assert labeled.has_given_cameras
        np.testing.assert_allclose(labeled.provenance["import"]["first_pose"], FILE_FROM_FIRST, atol=1e-9)

    def test_a_wrong_patch_of_depth_fails_no_check(self, labeled):
        verdicts = curation.judge({**labeled.scores, **measure.scores(labeled)})

        assert [reason for outcome, reason in verdicts.values() if outcome == "fail"] == []

    def test_a_wrong_patch_of_depth_gets_less_than_half_the_weight(self, labeled):
        weight = LabelWeights(labeled).depth()
        is_right = labeled.depth.valid.copy()
        is_right[WRONG_PATCH] = False

        assert weight[WRONG_PATCH].mean() < weight[is_right].mean() / 2

    def test_only_the_sky_loses_its_depth(self, labeled):
        assert not labeled.depth.valid[SKY].any()
        assert (labeled.depth.valid | labeled.motion.sky).all()

    def test_a_mask_is_dynamic_only_if_its_object_moves(self, labeled):
        assert labeled.motion.classes == ("box", "car")
        assert labeled.motion.dynamic[render().motion.dynamic].mean() > 0.9
        assert not labeled.motion.dynamic[PARKED_CAR].any()


@pytest.mark.slow
def test_refining_imported_depth_improves_a_wrong_patch_and_keeps_the_cameras():
    truth = render()

    clip = labeling.label(imported(truth, z=depth_with_wrong_patch(), refine=True), until="alignment")

    assert np.median((clip.depth.z / truth.depth.z)[WRONG_PATCH]) > 0.65
    np.testing.assert_allclose(clip.cameras.world_from_cam, truth.cameras.world_from_cam, atol=1e-9)


@pytest.mark.slow
def test_depth_estimated_jointly_with_cameras_gets_a_confidence_map():
    truth = scene.tiny()
    depth = RawDepth(z=truth.depth.z, valid=truth.depth.valid, metric=False, in_unit_of_cameras=True, source="vipe")

    clip = labeling.label(truth.with_(depth=None, raw_depth=depth))

    assert clip.depth.confidence is not None


@pytest.mark.slow
@pytest.mark.parametrize("scale_source", SCALE_SOURCES)
def test_origin_of_an_imported_metric_scale_survives_shard_encoding(scale_source):
    truth = scene.tiny(frames=5)
    clip = labeling.label(imported(truth, z=truth.depth.z, scale_source=scale_source))

    stored = shards.decode(clip.id, shards.encode(clip, Store()))

    assert stored.depth.scale_source == stored.cameras.scale_source == scale_source


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "is_poor_fit"), [("static", False), ("lateral", True)])
def test_constant_imported_poses_are_flagged_as_a_poor_fit_if_the_camera_moves(kind, is_poor_fit):
    """The poses are exchanged after the import, which would refuse them in so clear a case."""
    clip = imported(render(kind))
    constant_cameras = replace(clip.cameras, world_from_cam=np.tile(np.eye(4), (13, 1, 1)))

    clip = labeling.label(clip.with_(cameras=constant_cameras), until="camera_flags")

    assert ("poor_fit" in clip.cameras.flags) == is_poor_fit


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lateral", "pure_rotation"])
@pytest.mark.parametrize("file_from_first", [np.eye(4), FILE_FROM_FIRST])
def test_import_accepts_correct_poses_and_rejects_inverted_poses(kind, file_from_first):
    truth = render(kind)
    file_poses = file_from_first @ truth.cameras.world_from_cam

    imported(truth, file_poses)

    with pytest.raises(InputError, match=r"walk\.npz: the poses seem to be inverted"):
        imported(truth, poses.inverse(file_poses), z=truth.depth.z)


@pytest.mark.slow
@pytest.mark.parametrize("drift", [-1e-5, 1e-5])
def test_inverted_pose_check_accepts_a_fixed_camera_with_a_large_passing_object(drift):
    """The lower half of the image slides like a train, which a tiny drift of the poses could explain as parallax."""
    truth = render("static")
    rgb = truth.rgb.copy()
    world_from_cam = truth.cameras.world_from_cam.copy()
    for t in range(len(rgb)):
        rgb[t, 55:] = np.roll(truth.rgb[0, 55:], 2 * t, axis=1)
        world_from_cam[t, 0, 3] = drift * t

    assert imported(truth.with_(rgb=rgb), world_from_cam).cameras is not None


def test_inverted_pose_check_accepts_frames_without_texture():
    truth = scene.tiny()

    assert imported(truth.with_(rgb=np.zeros_like(truth.rgb))).cameras is not None


@pytest.mark.slow
def test_an_imported_sky_gets_no_triangulated_depth():
    truth = render().cut(0, 4)
    sky = np.zeros(truth.shape, bool)
    sky[:, :40] = True
    instances = Instances(ids=np.zeros(truth.shape, np.int32), sky=sky, source="tool")

    clip = labeling.label(imported(truth, instances=instances), until="alignment")

    assert not clip.depth.valid[sky].any()


@pytest.mark.slow
def test_depth_that_jumps_in_one_frame_of_a_fixed_camera_gets_a_low_confidence():
    truth = render("static").cut(0, 8)
    z = truth.depth.z.copy()
    z[WRONG_PATCH][1] /= 2

    clip = labeling.label(imported(truth, z=z), until="alignment")

    confidence = clip.depth.confidence[WRONG_PATCH].mean((1, 2))

    assert confidence[1] < 0.75 * confidence[-1]
