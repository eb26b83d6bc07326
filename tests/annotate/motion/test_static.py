"""Tests that nothing is trained as static, or as a moving object, unless the video shows it."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
from scipy import ndimage

from tests.support import jointed, scene
from tests.support.labeling import bare, grid, jittered, label
from tests.support.networks.true_masks import telling
from worldreel.annotate.motion.static.unconfirmed import find_unconfirmed
from worldreel.shared.clip import AnnotatedClip, Instances, RawDepth
from worldreel.shared.labels.weights import LabelWeights

SIZE = {"frames": 17, "height": 48, "width": 64, "focal": 60.0}
PATCH = np.s_[:, 12:36, 2:16]
"""A part of the room's wall."""


def unconfirmed(
    truth: AnnotatedClip,
    nearness: np.ndarray | None = None,
    person: np.ndarray | None = None,
    *,
    finds_box: bool = True,
) -> np.ndarray:
    """Finds the unconfirmed pixels with true cameras and flow. Without `finds_box`, no motion has been found yet."""
    nothing = np.zeros(truth.shape, bool)
    instances = None if person is None else Instances(ids=person.astype(np.int32), classes=("person",), source="test")
    dynamic = truth.motion.dynamic if finds_box else nothing
    found = find_unconfirmed(
        truth,
        grid(truth),
        np.zeros(truth.shape, np.float32) if nearness is None else nearness,
        instances,
        dynamic=dynamic,
        unknown=nothing,
        excluded=nothing,
    )
    return found & ~dynamic


def patch_of(truth: AnnotatedClip, region: tuple[slice, ...] = PATCH) -> np.ndarray:
    mask = np.zeros(truth.shape, bool)
    mask[region] = True
    return mask & ~truth.motion.dynamic


def test_person_who_stands_before_a_fixed_camera_is_static() -> None:
    truth = scene.clip("static", **SIZE)
    assert not unconfirmed(truth, person=patch_of(truth)).any()


def test_person_who_fills_the_frame_is_unknown_because_the_camera_may_move_along() -> None:
    truth = scene.clip("static", **SIZE)
    person = patch_of(truth, np.s_[:, :, 2:])
    assert unconfirmed(truth, person=person)[person].all()


def test_person_is_unknown_if_most_of_the_background_contradicts_the_fixed_camera() -> None:
    truth = scene.clip("static", **SIZE)
    person = patch_of(truth)
    drift = (patch_of(truth, np.s_[:, :, 22:])[1:, ..., None] * (0, 1)).astype(np.float32)
    flow = replace(truth.flow, forward=truth.flow.forward + drift, backward=truth.flow.backward - drift)

    assert unconfirmed(truth.with_(flow=flow), person=person)[person].all()


@pytest.mark.parametrize(
    ("depth_factor", "is_static"), [(1.1, True), (0.5, False), (np.inf, False)], ids=["confirms", "contradicts", "none"]
)
def test_person_beside_a_traveling_camera_is_static_only_if_parallax_confirms_the_network(
    depth_factor: float, is_static: bool
) -> None:
    truth = scene.clip("lateral", **SIZE)
    person = patch_of(truth, np.s_[:, 20:30, 4:10])
    nearness = np.isfinite(depth_factor) / (truth.depth.z * np.where(person, np.float32(depth_factor), 1))

    assert unconfirmed(truth, nearness, person)[person].mean() == (0 if is_static else 1)


def test_large_region_whose_parallax_contradicts_the_network_is_unknown() -> None:
    truth = scene.clip("lateral", **SIZE)
    region = patch_of(truth, np.s_[:, :12, 24:56])

    found = unconfirmed(truth, np.where(region, np.float32(4), 1) / truth.depth.z)

    assert found[region].mean() > 0.9
    assert found[~region].mean() < 0.1


@pytest.mark.parametrize("kind", ["lateral", "orbit", "dolly", "handheld"])
def test_room_stays_static_with_a_network_that_flattens_and_distorts_it(kind: str) -> None:
    truth = scene.clip(kind, **SIZE)
    waves = 1 + 0.15 * np.sin(np.arange(SIZE["width"], dtype=np.float32) / 6)
    assert unconfirmed(truth, waves / np.sqrt(truth.depth.z)).mean() < 0.05


def test_far_mountain_stays_static_although_it_keeps_its_place_and_the_network_puts_it_too_near() -> None:
    truth = scene.clip("lateral", **SIZE)
    mountain = patch_of(truth, np.s_[:, :10])
    poses = np.tile(np.eye(4), (len(truth.rgb), 1, 1))
    poses[:, 0, 3] = 0.1 * np.arange(len(poses))
    backward = ((0.1 * SIZE["focal"] / truth.depth.z * ~mountain)[1:, ..., None] * (1, 0)).astype(np.float32)
    landscape = truth.with_(
        rgb=np.where(mountain[..., None], truth.rgb[0], truth.rgb),
        cameras=replace(truth.cameras, world_from_cam=poses),
        flow=replace(truth.flow, forward=-backward, backward=backward),
    )
    nearness = 1 / np.where(mountain, 3 * np.median(truth.depth.z), truth.depth.z)

    assert unconfirmed(landscape, nearness)[mountain].mean() < 0.1


def test_nothing_is_static_if_the_cameras_explain_only_one_of_two_large_parts() -> None:
    truth = scene.clip("lateral", **SIZE)
    drift = (patch_of(truth)[1:, ..., None] * (0, 0.6)).astype(np.float32)
    flow = replace(truth.flow, forward=truth.flow.forward + drift, backward=truth.flow.backward - drift)

    assert (unconfirmed(truth.with_(flow=flow)) | truth.motion.dynamic).all()


@pytest.mark.slow
def test_flow_that_slips_is_no_second_motion_if_the_features_stand_still() -> None:
    truth = scene.clip("lateral", frames=5, height=240, width=320, focal=300.0)
    slip = (patch_of(truth, np.s_[:, :, :130])[1:, ..., None] * (0, 8)).astype(np.float32)
    flow = replace(truth.flow, forward=truth.flow.forward + slip, backward=truth.flow.backward - slip)

    assert unconfirmed(truth.with_(flow=flow)).mean() < 0.5

    # The same flow is a second motion if the frames really show it.
    rgb = truth.rgb.copy()
    for t, frame in enumerate(rgb):
        frame[:, :130] = np.roll(frame[:, :130], 8 * t, axis=0)
    assert unconfirmed(truth.with_(flow=flow, rgb=rgb))[~truth.motion.dynamic].all()


def test_noisy_poses_are_no_second_motion() -> None:
    truth = scene.clip("lateral", **SIZE)
    cameras = replace(truth.cameras, world_from_cam=jittered(truth.cameras.world_from_cam, degrees=1))
    assert unconfirmed(truth.with_(cameras=cameras), 1 / truth.depth.z).mean() < 0.1


def test_followed_box_is_unknown_without_any_network() -> None:
    truth = scene.clip("follow", **SIZE)
    box = truth.motion.dynamic

    found = unconfirmed(truth, finds_box=False)

    assert found[box].mean() > 0.95
    assert found[~ndimage.binary_dilation(box, np.ones((1, 7, 7), bool))].mean() < 0.02


@pytest.mark.slow
def test_followed_walker_is_not_trained_as_static_where_a_post_disturbs_the_flow() -> None:
    truth = jointed.scene(0, action="passes_post", camera="following", frames=9).clip
    clip = label(bare(truth, cameras=truth.cameras), until="dynamic")
    assert LabelWeights(clip).is_static[truth.motion.dynamic].mean() < 0.15


@pytest.mark.slow
def test_followed_box_that_the_motion_network_misses_has_no_loss_weight() -> None:
    truth = scene.clip("follow", **SIZE)
    box = truth.motion.dynamic
    raw = RawDepth(z=truth.depth.z, valid=truth.depth.valid, metric=True, source="network")
    clip = bare(truth, cameras=truth.cameras, flow=truth.flow, key_flow=truth.key_flow, raw_depth=raw)

    weights = LabelWeights(label(clip, dynamic=telling(np.zeros_like(box), None)))

    for weight in (weights.dynamic()[:-1], weights.depth()[:-1], weights.scene_flow().across):
        assert (weight[box[:-1]] > 0).mean() < 0.05
        assert (weight[~box[:-1]] > 0).mean() > 0.8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("opacity", "flags", "is_object"), [(0.35, None, False), (1.0, None, True), (0.35, "static_camera", True)]
)
def test_shape_that_stays_in_the_image_is_no_object_if_the_scene_shows_through_and_the_camera_moves(
    opacity: float, flags: str | None, is_object: bool
) -> None:
    truth = scene.clip("lateral", frames=17, height=96, width=128, focal=120.0)
    letters = np.zeros(truth.shape[1:], np.uint8)
    cv2.putText(letters, "stock", (20, 28), cv2.FONT_HERSHEY_DUPLEX, 1, 1, 3)
    alpha = opacity * letters[..., None]
    marked = truth.with_(rgb=(truth.rgb * (1 - alpha) + 255 * alpha).astype(np.uint8))
    mark = np.broadcast_to(letters > 0, truth.shape)
    clip = bare(marked, cameras=replace(truth.cameras, degenerate=flags), flow=truth.flow, key_flow=truth.key_flow)
    stage = telling(mark, None)

    motion = label(clip, until="dynamic", dynamic=stage).motion

    assert (motion.dynamic if is_object else motion.unknown)[mark].mean() > 0.95
