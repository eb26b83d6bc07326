"""Tests motion masks: instances are dynamic or static as a whole, and objects without a class are found by motion."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
from scipy import ndimage

from tests.support import scene
from tests.support.labeling import bare, label
from tests.support.networks.true_masks import TrueMasks, telling
from worldreel.annotate.datasets.synthetic import worlds
from worldreel.annotate.datasets.synthetic.raycast import cast, centers
from worldreel.annotate.instances.tracking import iou
from worldreel.shared import camera
from worldreel.shared.clip import AnnotatedClip, Instances, RawDepth
from worldreel.shared.geometry import stacks
from worldreel.shared.geometry.flow import pixel_grid, read
from worldreel.shared.shards import codecs

SIZE = {"frames": 9, "height": 96, "width": 128, "focal": 120.0}


def segment_motion(
    ground_truth: AnnotatedClip, moves: np.ndarray, masks: TrueMasks | None = None, **labels: object
) -> AnnotatedClip:
    """Computes motion masks with true cameras and flow, a fake SAM, and a fake motion network that predicts `moves`."""
    clip = bare(
        ground_truth, cameras=ground_truth.cameras, flow=ground_truth.flow, key_flow=ground_truth.key_flow, **labels
    )
    return label(clip, until="dynamic", dynamic=telling(moves, masks or TrueMasks(ground_truth)))


def with_parked_car(ground_truth: AnnotatedClip) -> Instances:
    ids = ground_truth.motion.instances.copy()
    ids[:, 75:, :30] = np.where(ids[:, 75:, :30] == 0, 2, ids[:, 75:, :30])
    return Instances(ids=ids, classes=("person", "car"), source="detector")


@pytest.mark.slow
def test_a_parked_car_is_not_dynamic_and_keeps_its_class() -> None:
    ground_truth = scene.clip("orbit", **SIZE)
    instances = with_parked_car(ground_truth)

    motion = label(bare(ground_truth, cameras=ground_truth.cameras, instances=instances), until="dynamic").motion

    assert motion.dynamic[instances.ids == 1].all()
    assert not motion.dynamic[instances.ids == 2].any()
    assert motion.classes == ("person", "car")


@pytest.mark.parametrize("has_judged_motion", [False, True])
def test_region_outside_imported_masks_is_unknown_if_they_have_judged_its_motion(has_judged_motion: bool) -> None:
    """An export of worldreel has judged all pixels, whereas ViPE's own masks may simply lack an object."""
    truth = scene.clip("lateral", **SIZE)
    region, corner = np.zeros((2, *truth.shape), bool)
    region[:, 70:85, 5:25] = corner[:, :4, :4] = True
    instances = Instances(ids=truth.motion.instances, source="vipe", unknown=corner, is_complete=has_judged_motion)
    clip = bare(truth, cameras=truth.cameras, flow=truth.flow, key_flow=truth.key_flow, instances=instances)

    motion = label(clip, until="dynamic", dynamic=telling(truth.motion.dynamic | region, None)).motion

    assert motion.dynamic[truth.motion.dynamic].all()
    assert (motion.unknown if has_judged_motion else motion.dynamic)[:, 72:83, 7:23].all()


def test_dataset_instances_are_classified_as_moving_or_static_by_ground_truth_depth() -> None:
    ground_truth = scene.clip("orbit", **SIZE)
    ids = with_parked_car(ground_truth).ids
    motion = label(ground_truth.with_(motion=None, instances=Instances(ids=ids, source="dataset"))).motion
    assert motion.source == "rigid(dis), dataset"
    assert iou(motion.dynamic, ids == 1) > 0.85
    assert not motion.dynamic[ids == 2].any()


@pytest.mark.slow
def test_instance_with_predicted_motion_but_no_displacement_is_unknown_rather_than_dynamic() -> None:
    """Examples are rustling leaves, or a swaying spectator, in front of a fixed camera."""
    ground_truth = scene.clip("static", **SIZE)
    instances = with_parked_car(ground_truth)

    motion = segment_motion(ground_truth, (instances.ids > 0) & (np.arange(128) >= 8), instances=instances).motion

    assert (motion.dynamic == (instances.ids == 1)).all()
    assert motion.unknown[instances.ids == 2].all()


@pytest.mark.slow
def test_objects_found_by_motion_keep_their_ids_across_frames_without_predicted_motion() -> None:
    ground_truth = scene.clip("many_moving", **SIZE)
    has_evidence = ~np.isin(np.arange(9), (3, 4))[:, None, None]

    motion = segment_motion(ground_truth, ground_truth.motion.dynamic & has_evidence).motion

    true_ids = ground_truth.motion.instances
    assert motion.classes == ("",) * true_ids.max()
    for instance in range(1, true_ids.max() + 1):
        assert len({np.bincount(ids[mask]).argmax() for ids, mask in zip(motion.instances, true_ids == instance)}) == 1
    assert iou(motion.dynamic, ground_truth.motion.dynamic) > 0.9


@pytest.mark.slow
def test_sam_is_not_prompted_and_masks_are_empty_if_no_motion_is_predicted() -> None:
    ground_truth = scene.clip("many_moving", **SIZE)
    masks = TrueMasks(ground_truth)

    clip = segment_motion(ground_truth, np.zeros(ground_truth.shape, bool), masks)

    assert not clip.motion.instances.any()
    assert not clip.motion.dynamic.any()
    assert clip.scores["motion_mask_stability"] == 1
    assert not masks.calls


@pytest.mark.slow
def test_object_that_stops_moving_becomes_static_but_keeps_its_instance_id() -> None:
    ground_truth = scene.clip("lateral", **SIZE | {"frames": 25})
    object_mask = ground_truth.motion.dynamic

    motion = segment_motion(ground_truth, object_mask & (np.arange(25) < 10)[:, None, None]).motion

    assert motion.dynamic[:8].any((1, 2)).all()
    assert not motion.dynamic[14:].any()
    assert iou(motion.instances == 1, object_mask) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("region", [np.s_[:, 84:], np.s_[:, 70:85, 5:25]], ids=["road", "plain wall"])
def test_false_motion_on_a_road_or_wall_is_left_out_of_the_motion_mask(region: tuple[slice, ...]) -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    false_motion = np.zeros(ground_truth.shape, bool)
    false_motion[region] = True

    dynamic = segment_motion(ground_truth, ground_truth.motion.dynamic | false_motion).motion.dynamic

    assert iou(dynamic, ground_truth.motion.dynamic) > 0.9
    assert not dynamic[false_motion & ~ground_truth.motion.dynamic].any()


def test_object_part_that_the_detector_misses_in_one_frame_is_merged_into_its_instance() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    object_mask = ground_truth.motion.dynamic
    parts = ground_truth.motion.instances.copy()
    parts[4, int(np.nonzero(object_mask[4])[0].mean()) :] *= 2
    masks = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=parts)))
    detected = Instances(ids=(parts == 1).astype(np.int32), classes=("person",), source="detector")

    motion = segment_motion(ground_truth, object_mask, masks, instances=detected).motion

    assert motion.classes == ("person",)
    assert iou(motion.instances[4] == 1, object_mask[4]) > 0.95


@pytest.mark.slow
def test_motion_mask_excludes_pixels_under_an_overlay() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    overlay = np.zeros(ground_truth.shape, bool)
    overlay[:, :48] = True

    dynamic = label(bare(ground_truth, cameras=ground_truth.cameras, overlay=overlay), until="dynamic").motion.dynamic

    assert ground_truth.motion.dynamic[overlay].any()
    assert dynamic.any()
    assert not dynamic[overlay].any()


@pytest.mark.slow
def test_static_object_with_falsely_predicted_motion_is_not_labeled_dynamic() -> None:
    """The motion network fires on furniture, and SAM segments it, but a static depth explains its colors."""
    ground_truth = scene.clip("orbit", **SIZE)
    object_mask = ground_truth.motion.dynamic
    ids = ground_truth.motion.instances.copy()
    ids[:, 20:45, 8:35] = np.where(object_mask[:, 20:45, 8:35], 1, 2)
    masks = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=ids)))

    motion = segment_motion(ground_truth, ids > 0, masks).motion

    assert iou(motion.dynamic, object_mask) > 0.9
    assert motion.classes == ("",)


@pytest.mark.slow
def test_instance_stays_dynamic_through_a_gap_in_the_predicted_motion() -> None:
    ground_truth = scene.clip("lateral", **SIZE | {"frames": 25})
    object_mask = ground_truth.motion.dynamic
    person = Instances(ids=ground_truth.motion.instances, source="detector")
    has_evidence = (np.abs(np.arange(25) - 12) > 6)[:, None, None]
    assert (
        segment_motion(ground_truth, object_mask & has_evidence, instances=person).motion.dynamic == object_mask
    ).all()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_cloth_with_subpixel_motion_is_dynamic_both_with_and_without_sam(seed: int) -> None:
    """The folds change their shade, so the cloth's colors fit its flow hardly better than they fit a static surface."""
    still = scene.clip("static", **SIZE)
    rng = np.random.default_rng(seed)
    cloth = np.zeros(still.shape, np.int32)
    cloth[:, 10:40, 10:50] = 1

    u, v = pixel_grid(still.shape[1:])
    phases = u / 9 + 0.7 * np.arange(9)[:, None, None] + rng.uniform(0, 6)
    shifts = (0.3 * np.sin(phases) * cloth).astype(np.float32)
    shades = 1 + 0.1 * np.cos(phases) * cloth
    rgb = np.stack([read(still.rgb[0], u - shift, v) for shift in shifts]) * shades[..., None]
    steps = np.stack((np.diff(shifts, axis=0), np.zeros_like(shifts[1:])), -1)
    waving = still.with_(
        rgb=rgb.clip(0, 255).astype(np.uint8),
        flow=replace(still.flow, forward=steps, backward=-steps),
        motion=replace(still.motion, instances=cloth),
    )
    clip = bare(waving, cameras=waving.cameras, flow=waving.flow, key_flow=waving.key_flow)

    for segment in (None, TrueMasks(waving)):
        stage = replace(telling(cloth > 0, segment), still_px=0)
        assert iou(label(clip, until="dynamic", dynamic=stage).motion.dynamic, cloth > 0) > 0.95


@pytest.mark.slow
def test_moving_region_that_sam_rejects_is_labeled_unknown_rather_than_static() -> None:
    """Such a region, for example a blurred arm, gets no valid scene flow and a low depth confidence."""
    ground_truth = scene.clip("lateral", **SIZE)
    object_mask = ground_truth.motion.dynamic
    missed = np.zeros(ground_truth.shape, bool)
    missed[:, 70:85, 5:25] = True
    raw = RawDepth(z=ground_truth.depth.z, valid=ground_truth.depth.valid, metric=True, source="network")
    labels = {name: getattr(ground_truth, name) for name in ("cameras", "flow", "key_flow")}

    clip = label(
        bare(ground_truth, raw_depth=raw, **labels), dynamic=telling(object_mask | missed, TrueMasks(ground_truth))
    )

    motion = clip.motion
    background = ~missed & ~ndimage.binary_dilation(object_mask, np.ones((1, 11, 11), bool))
    assert motion.unknown[missed].all()
    assert not motion.scene_flow_valid[missed[:-1]].any()
    assert not motion.key_scene_flow_valid[missed[:-1:4]].any()
    assert clip.depth.confidence[missed].max() < 0.2 < np.median(clip.depth.confidence[background])

    # The background and the moving object are unaffected.
    assert not motion.unknown[background].any()
    assert motion.scene_flow_valid[(background & clip.depth.valid)[:-1]].all()
    assert not motion.unknown[motion.dynamic].any()


def test_instance_mask_grows_over_an_adjoining_moving_limb() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    object_mask = ground_truth.motion.dynamic
    trunk = object_mask & np.roll(object_mask, 5, axis=2)
    person = Instances(ids=trunk.astype(np.int32), classes=("person",), source="detector")
    nothing_new = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=person.ids)))

    motion = segment_motion(ground_truth, object_mask, nothing_new, instances=person).motion

    assert (motion.dynamic & (motion.instances == 1))[object_mask & ~trunk].mean() > 0.9
    assert motion.dynamic[~object_mask].mean() < 0.002


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "moves"), [("follow", True), ("lateral", False)])
def test_instance_that_travels_with_the_camera_is_dynamic_even_without_predicted_motion(kind: str, moves: bool) -> None:
    """In `follow` the instance keeps its size and place in the image. In `lateral` it is static furniture."""
    options = SIZE | {"frames": 49, "height": 48, "width": 64, "focal": 60.0}
    ground_truth = scene.clip(kind, **options)
    world = scene.build(kind, seed=0, **options)
    is_furniture = np.stack([cast(world, t, centers(48, 64)).body.reshape(48, 64) == 1 for t in range(49)])
    mask = ground_truth.motion.dynamic if moves else is_furniture
    assert mask.any((1, 2)).sum() > 40
    raw = RawDepth(**vars(ground_truth.depth), in_unit_of_cameras=True)
    instances = Instances(ids=mask.astype(np.int32), classes=("truck",), source="detector")

    motion = segment_motion(ground_truth, np.zeros(mask.shape, bool), instances=instances, raw_depth=raw).motion

    assert (motion.dynamic == (mask & moves)).all()


@pytest.mark.slow
def test_wrong_network_depth_does_not_make_a_static_object_dynamic() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    roof = np.zeros(ground_truth.shape, np.int32)
    roof[:, 10:40, 10:45] = 1
    z = ground_truth.depth.z / np.where(roof, np.float32(5), np.float32(1))
    raw = RawDepth(z=z, valid=z > 0, metric=True, source="network")
    masks = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=roof)))

    assert not segment_motion(ground_truth, np.zeros(roof.shape, bool), masks, raw_depth=raw).motion.dynamic.any()


@pytest.mark.slow
@pytest.mark.release
def test_fast_objects_with_little_texture_stay_dynamic_although_their_flow_is_imprecise() -> None:
    truth = worlds.clip(1, frames=49, height=160, width=240)
    rgb = np.stack([cv2.resize(frame, (360, 240)) for frame in codecs.decode_rgb(codecs.encode_rgb(truth.rgb, 24.0))])
    clip = AnnotatedClip(id="fast", rgb=rgb, fps=24.0, source="fast", frames=truth.frames)

    motion = label(clip, until="dynamic").motion

    assert iou(stacks.resized_mask(motion.dynamic, truth.shape[1:]), truth.motion.dynamic) > 0.7


def test_the_motion_network_gets_the_intrinsics_of_its_reduced_frames() -> None:
    truth = scene.clip("lateral", frames=3, height=160, width=240, focal=200.0)
    seen = []

    def weigh(rgb, cameras, flow):
        seen.append((rgb.shape[1:3], cameras.intrinsics))
        return np.full(rgb.shape[:3], -5, np.float32)

    stage = replace(telling(truth.motion.dynamic, TrueMasks(truth)), weigh=weigh)
    label(bare(truth, cameras=truth.cameras, flow=truth.flow), until="dynamic", dynamic=stage)

    ((size, intrinsics),) = seen
    assert size != truth.shape[1:]
    np.testing.assert_allclose(intrinsics, camera.resized(truth.cameras.intrinsics, truth.shape[1:], size))
