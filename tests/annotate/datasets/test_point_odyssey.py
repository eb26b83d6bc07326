"""Tests the PointOdyssey reader against an exact scene, including the known pitfalls of the dataset."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import labeling
from tests.support.miniatures import drawing, imported
from tests.support.miniatures import point_odyssey as miniature
from worldreel.annotate.datasets.importing import clips as importing
from worldreel.annotate.datasets.importing import selfcheck
from worldreel.annotate.datasets.readers.point_odyssey import PointOdyssey
from worldreel.shared import shards
from worldreel.shared.errors import InputError


def test_pointodyssey_images_depth_and_cameras_match_the_ground_truth(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    truth = drawing.true()

    clip = imported.clip(PointOdyssey(), tmp_path, 30.0)

    assert imported.point_error_mm(clip, truth) < 20
    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.clip.cameras.intrinsics, rtol=1e-6)
    assert clip.depth.metric
    assert clip.licence == "CC-BY-NC-SA-4.0"
    assert clip.frames.tolist() == list(range(drawing.FRAMES))
    assert np.abs(clip.rgb.astype(int) - truth.clip.rgb).mean() < 6


def test_pointodyssey_motion_masks_and_sparse_scene_flow_are_derived_from_point_tracks(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    truth = drawing.true()

    clip = imported.clip(PointOdyssey(), tmp_path, 30.0)

    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)

    has_scene_flow = clip.motion.scene_flow_valid & clip.motion.dynamic[:-1]
    assert has_scene_flow.sum() > 20, "tracks lend their displacement to the pixels that they lie on"
    # a track is up to half a pixel away from the center of its pixel, on a body that rotates
    assert imported.scene_flow_error_mm(clip, truth) < 3


def test_pointodyssey_tracks_keep_their_positions_and_visibility_through_import_and_storage(tmp_path: Path) -> None:
    truth = drawing.true()
    _, visible, _ = drawing.tracks(truth)
    valids = np.ones(visible.shape, bool)
    valids[1, 10:40] = False
    miniature.write(tmp_path, valids=valids)

    clip = imported.clip(PointOdyssey(), tmp_path, 30.0)

    assert imported.track_error_mm(clip, truth) < 0.01

    ever_visible = (visible & valids).any(0)
    np.testing.assert_array_equal(clip.tracks.valid, valids[:, ever_visible])
    assert not clip.tracks.p_world[~clip.tracks.valid].any()
    assert not (clip.tracks.visible & ~(visible & valids)[:, ever_visible]).any()
    assert (clip.tracks.visible == (visible & valids)[:, ever_visible]).mean() > 0.9, "all but those at the border"

    stored = shards.decode(clip.id, shards.encode(clip, shards.Store()))
    np.testing.assert_allclose(stored.tracks.p_world, clip.tracks.p_world, atol=1e-5)
    np.testing.assert_array_equal(stored.tracks.visible, clip.tracks.visible)


def test_point_tracks_follow_the_frame_rate_crop_and_track_limit_of_the_clip(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    whole = imported.clip(PointOdyssey(), tmp_path, 30.0)
    size = {"frames": 3, "width": drawing.WIDTH // 2}
    cropped = imported.clip(PointOdyssey(max_tracks=50), tmp_path, 15.0, **size)

    assert cropped.tracks.p_world.shape == (3, 50, 3)

    is_kept = (whole.tracks.p_world[0, :, None] == cropped.tracks.p_world[0]).all(-1).any(1)
    assert is_kept.sum() == 50, "the same points, whatever the crop"
    np.testing.assert_array_equal(cropped.tracks.p_world, whole.tracks.p_world[::2, is_kept])

    p_cam = np.einsum(
        "tij,tnj->tni",
        np.linalg.inv(cropped.cameras.world_from_cam),
        np.pad(cropped.tracks.p_world, ((0, 0), (0, 0), (0, 1)), constant_values=1),
    )
    k = cropped.cameras.intrinsics
    u = k[:, None, 0] * p_cam[..., 0] / p_cam[..., 2] + k[:, None, 2]
    assert cropped.tracks.visible.any(0).all()
    assert ((u >= 0) & (u <= drawing.WIDTH // 2))[cropped.tracks.visible].all()
    assert imported.clip(PointOdyssey(max_tracks=0), tmp_path, 30.0).tracks is None


@pytest.mark.parametrize("jitter_m", [0.0, 0.002])
def test_object_whose_tracks_stand_still_or_only_jitter_is_not_dynamic(tmp_path: Path, jitter_m: float) -> None:
    """Motion below 10 mm, or below half a percent of the depth, counts as rounding error."""
    truth = drawing.true()
    p_world, visible, _ = drawing.tracks(truth)
    still = p_world[:1] + np.random.default_rng(0).uniform(-jitter_m, jitter_m, p_world.shape)
    miniature.write(tmp_path, trajs_3d=still.astype(np.float32), visibs=visible)

    clip = imported.clip(PointOdyssey(), tmp_path, 30.0)

    assert clip.motion.instances.any()
    assert not clip.motion.dynamic.any()


def test_pointodyssey_sky_value_65535_is_invalid_depth(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    clip = imported.clip(PointOdyssey(max_range_m=5000), tmp_path, 30.0)

    assert not clip.depth.valid[:, 0, :4].any(), "65535 is 1000 m exactly: a test for more than 1000 m misses it"
    assert not clip.depth.valid[:, 1, :4].any()
    assert clip.depth.z.max() < 100


def test_half_a_quantization_step_compensates_for_truncated_depth(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    truth = drawing.true()

    clip = imported.clip(PointOdyssey(), tmp_path, 30.0)
    error = (clip.depth.z - truth.z)[clip.depth.valid]

    assert abs(error.mean()) < 0.001
    assert np.abs(error).max() < 0.0078


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"trajs_3d": np.zeros((5, 0, 3), np.float32)}, "trajs_3d is empty"),
        ({"trajs_3d": np.array([None])}, "trajs_3d is empty"),
        ({"trajs_3d": None}, "trajs_3d is empty"),
        ({"visibilities": np.zeros(5)}, "v1.0"),
        ({"extrinsics": np.tile(np.eye(4), (5, 1, 1)) * 2}, "not a rotation"),
    ],
)
def test_pointodyssey_rejects_missing_tracks_the_old_format_and_invalid_poses(
    tmp_path: Path, changes: dict[str, object], message: str
) -> None:
    miniature.write(tmp_path, **changes)

    with pytest.raises(InputError, match=message) as refusal:
        imported.only_scene(PointOdyssey(), tmp_path)
    assert str(tmp_path) in str(refusal.value)


def test_known_broken_scenes_are_excluded_and_the_list_can_be_changed(tmp_path: Path) -> None:
    miniature.write(tmp_path, "gso_in_big")

    with pytest.raises(InputError, match=r"excluded .*tracks are missing"):
        imported.only_scene(PointOdyssey(), tmp_path)
    assert imported.only_scene(PointOdyssey(exclude=()), tmp_path).facts.width == drawing.WIDTH


def test_depth_that_disagrees_with_the_tracks_is_rejected_with_its_relative_error(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    for path in (folder / "depths").iterdir():
        raw = cv2.imread(str(path), cv2.IMREAD_UNCHANGED)
        cv2.imwrite(str(path), (raw * 1.05).astype(np.uint16))

    with pytest.raises(InputError, match=r"depth is [45]\.\d% away from its tracks"):
        selfcheck.check_scene(imported.only_scene(PointOdyssey(), tmp_path))


def test_pointodyssey_inverted_poses_are_rejected(tmp_path: Path) -> None:
    truth = drawing.true()
    miniature.write(tmp_path, extrinsics=truth.world_from_cam)

    with pytest.raises(InputError, match=r"poses are inverted|away from"):
        selfcheck.check_scene(imported.only_scene(PointOdyssey(), tmp_path))


def test_pointodyssey_clips_do_not_span_a_frame_without_depth(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    (folder / "depths/depth_00002.png").unlink()
    scene = imported.only_scene(PointOdyssey(), tmp_path)

    spans = importing.cut_scene(scene, imported.cut(30.0, frames=2), {})

    assert [span.frames.tolist() for span in spans] == [[0, 1], [3, 4]]

    (refused,) = importing.cut_scene(scene, imported.cut(30.0), {})
    assert "without a gap" in refused.reason


def test_annotation_densifies_sparse_scene_flow_and_keeps_the_values_from_tracks(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    truth = drawing.true()

    clip = imported.clip(PointOdyssey(), tmp_path, 30.0)
    labeled = labeling.label(clip.with_(flow=truth.clip.flow, key_flow=truth.clip.key_flow))
    has_scene_flow = clip.motion.scene_flow_valid

    np.testing.assert_array_equal(labeled.motion.scene_flow[has_scene_flow], clip.motion.scene_flow[has_scene_flow])
    np.testing.assert_array_equal(labeled.motion.dynamic, truth.clip.motion.dynamic)

    moving = labeled.motion.dynamic[:-1]
    assert (labeled.motion.scene_flow_valid & moving).sum() > 2 * (has_scene_flow & moving).sum()
    assert labeled.motion.key_scene_flow_valid.any()
    assert imported.scene_flow_error_mm(labeled, truth) < 25
