"""Which pixels are dynamic: instances move or rest as a whole, and what has no class is found by its motion."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import ndimage

from tests.support import scene
from tests.support.labeling import bare, label
from tests.support.networks.true_masks import TrueMasks, telling
from worldreel.annotate.datasets.synthetic.raycast import cast, centers
from worldreel.annotate.flow import warping
from worldreel.annotate.flow.fields import read
from worldreel.annotate.instances.tracking import iou
from worldreel.shared.clip import AnnotatedClip, Instances, RawDepth

SIZE = {"frames": 9, "height": 96, "width": 128, "focal": 120.0}


def found(
    ground_truth: AnnotatedClip, moves: np.ndarray, masks: TrueMasks | None = None, **given: object
) -> AnnotatedClip:
    """With true cameras and masks, and evidence that says `moves`."""
    clip = bare(
        ground_truth, cameras=ground_truth.cameras, flow=ground_truth.flow, key_flow=ground_truth.key_flow, **given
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


def test_instances_of_a_dataset_are_judged_by_its_depth() -> None:
    ground_truth = scene.clip("orbit", **SIZE)
    ids = with_parked_car(ground_truth).ids
    motion = label(ground_truth.with_(motion=None, instances=Instances(ids=ids, source="dataset"))).motion
    assert motion.source == "rigid(dis), dataset"
    assert iou(motion.dynamic, ids == 1) > 0.85
    assert not motion.dynamic[ids == 2].any()


@pytest.mark.slow
def test_an_instance_that_does_not_get_anywhere_rests() -> None:
    """Leaves that rustle, or a spectator who sways, before a still camera."""
    ground_truth = scene.clip("static", **SIZE)
    instances = with_parked_car(ground_truth)
    motion = found(ground_truth, (instances.ids > 0) & (np.arange(128) >= 8), instances=instances).motion
    assert (motion.dynamic == (instances.ids == 1)).all()
    assert motion.unknown[instances.ids == 2].all()


@pytest.mark.slow
def test_objects_without_a_class_keep_their_ids_where_evidence_is_missing() -> None:
    ground_truth = scene.clip("many_moving", **SIZE)
    has_evidence = ~np.isin(np.arange(9), (3, 4))[:, None, None]
    motion = found(ground_truth, ground_truth.motion.dynamic & has_evidence).motion
    true = ground_truth.motion.instances
    assert motion.classes == ("",) * true.max()
    for instance in range(1, true.max() + 1):
        assert len({np.bincount(ids[mask]).argmax() for ids, mask in zip(motion.instances, true == instance)}) == 1
    assert iou(motion.dynamic, ground_truth.motion.dynamic) > 0.9


def test_nothing_is_segmented_where_nothing_moves() -> None:
    ground_truth = scene.clip("many_moving", **SIZE)
    masks = TrueMasks(ground_truth)
    clip = found(ground_truth, np.zeros(ground_truth.shape, bool), masks)
    assert not clip.motion.instances.any()
    assert not clip.motion.dynamic.any()
    assert clip.scores["motion_mask_stability"] == 1
    assert not masks.asked


@pytest.mark.slow
def test_an_object_that_comes_to_rest_keeps_its_id() -> None:
    ground_truth = scene.clip("lateral", **SIZE | {"frames": 25})
    box = ground_truth.motion.dynamic
    motion = found(ground_truth, box & (np.arange(25) < 10)[:, None, None]).motion
    assert motion.dynamic[:8].any((1, 2)).all()
    assert not motion.dynamic[14:].any()
    assert iou(motion.instances == 1, box) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("region", [np.s_[:, 84:], np.s_[:, 70:85, 5:25]], ids=["road", "plain wall"])
def test_evidence_without_an_object_is_not_motion(region: tuple[slice, ...]) -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    failed = np.zeros(ground_truth.shape, bool)
    failed[region] = True
    dynamic = found(ground_truth, ground_truth.motion.dynamic | failed).motion.dynamic
    assert iou(dynamic, ground_truth.motion.dynamic) > 0.9
    assert not dynamic[failed & ~ground_truth.motion.dynamic].any()


def test_a_part_that_the_detector_misses_for_a_moment_joins_its_instance() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    box = ground_truth.motion.dynamic
    parts = ground_truth.motion.instances.copy()
    parts[4, int(np.nonzero(box[4])[0].mean()) :] *= 2
    masks = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=parts)))
    detected = Instances(ids=(parts == 1).astype(np.int32), classes=("person",), source="detector")
    motion = found(ground_truth, box, masks, instances=detected).motion
    assert motion.classes == ("person",)
    assert iou(motion.instances[4] == 1, box[4]) > 0.95


@pytest.mark.slow
def test_an_overlay_is_not_dynamic() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    overlay = np.zeros(ground_truth.shape, bool)
    overlay[:, :48] = True
    dynamic = label(bare(ground_truth, cameras=ground_truth.cameras, overlay=overlay), until="dynamic").motion.dynamic
    assert ground_truth.motion.dynamic[overlay].any()
    assert dynamic.any()
    assert not dynamic[overlay].any()


@pytest.mark.slow
def test_an_object_that_a_static_depth_explains_is_not_dynamic() -> None:
    """The evidence is wrong about a piece of furniture, and SAM segments it."""
    ground_truth = scene.clip("orbit", **SIZE)
    box = ground_truth.motion.dynamic
    ids = ground_truth.motion.instances.copy()
    ids[:, 20:45, 8:35] = np.where(box[:, 20:45, 8:35], 1, 2)
    masks = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=ids)))
    motion = found(ground_truth, ids > 0, masks).motion
    assert iou(motion.dynamic, box) > 0.9
    assert motion.classes == ("",)


@pytest.mark.slow
def test_an_instance_stays_dynamic_while_its_evidence_fails() -> None:
    ground_truth = scene.clip("lateral", **SIZE | {"frames": 25})
    box = ground_truth.motion.dynamic
    person = Instances(ids=ground_truth.motion.instances, source="detector")
    has_evidence = (np.abs(np.arange(25) - 12) > 6)[:, None, None]
    assert (found(ground_truth, box & has_evidence, instances=person).motion.dynamic == box).all()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_sam_takes_nothing_from_a_cloth_that_waves_by_less_than_a_pixel(seed: int) -> None:
    """Its folds change their shade, so that its colors fit its flow hardly better than they fit a static surface."""
    still = scene.clip("static", **SIZE)
    rng = np.random.default_rng(seed)
    cloth = np.zeros(still.shape, np.int32)
    cloth[:, 10:40, 10:50] = 1
    u, v = warping.pixel_grid(still.shape[1:])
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
def test_motion_without_an_instance_is_unknown_and_is_not_labeled_static() -> None:
    """The evidence points at a region that SAM does not accept as an object, as happens with a blurred arm."""
    ground_truth = scene.clip("lateral", **SIZE)
    box = ground_truth.motion.dynamic
    missed = np.zeros(ground_truth.shape, bool)
    missed[:, 70:85, 5:25] = True
    raw = RawDepth(z=ground_truth.depth.z, valid=ground_truth.depth.valid, metric=True, source="network")
    given = {name: getattr(ground_truth, name) for name in ("cameras", "flow", "key_flow")}
    clip = label(bare(ground_truth, raw_depth=raw, **given), dynamic=telling(box | missed, TrueMasks(ground_truth)))
    motion = clip.motion
    rest = ~missed & ~ndimage.binary_dilation(box, np.ones((1, 11, 11), bool))
    assert motion.unknown[missed].all()
    assert not motion.scene_flow_valid[missed[:-1]].any()
    assert not motion.key_scene_flow_valid[missed[:-1:4]].any()
    assert clip.depth.confidence[missed].max() < 0.2 < np.median(clip.depth.confidence[rest])
    assert not motion.unknown[rest].any()
    assert motion.scene_flow_valid[(rest & clip.depth.valid)[:-1]].all()
    assert not motion.unknown[motion.dynamic].any()


def test_a_limb_that_the_mask_lost_joins_its_instance() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    box = ground_truth.motion.dynamic
    trunk = box & np.roll(box, 5, axis=2)
    person = Instances(ids=trunk.astype(np.int32), classes=("person",), source="detector")
    nothing_new = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=person.ids)))
    motion = found(ground_truth, box, nothing_new, instances=person).motion
    assert (motion.dynamic & (motion.instances == 1))[box & ~trunk].mean() > 0.9
    assert motion.dynamic[~box].mean() < 0.002


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "moves"), [("follow", True), ("lateral", False)])
def test_an_instance_that_keeps_its_size_and_place_before_a_traveling_camera_moves(kind: str, moves: bool) -> None:
    """No pixel has evidence of motion. In `lateral` it is a piece of furniture, which parallax carries out of the image."""
    options = SIZE | {"frames": 49, "height": 48, "width": 64, "focal": 60.0}
    ground_truth = scene.clip(kind, **options)
    world = scene.build(kind, seed=0, **options)
    is_furniture = np.stack([cast(world, t, centers(48, 64)).body.reshape(48, 64) == 1 for t in range(49)])
    mask = ground_truth.motion.dynamic if moves else is_furniture
    assert mask.any((1, 2)).sum() > 40
    raw = RawDepth(**vars(ground_truth.depth), in_unit_of_cameras=True)
    instances = Instances(ids=mask.astype(np.int32), classes=("truck",), source="detector")
    motion = found(ground_truth, np.zeros(mask.shape, bool), instances=instances, raw_depth=raw).motion
    assert (motion.dynamic == (mask & moves)).all()


@pytest.mark.slow
def test_an_object_that_the_depth_network_misplaces_is_static() -> None:
    ground_truth = scene.clip("lateral", **SIZE)
    roof = np.zeros(ground_truth.shape, np.int32)
    roof[:, 10:40, 10:45] = 1
    z = ground_truth.depth.z / np.where(roof, np.float32(5), np.float32(1))
    raw = RawDepth(z=z, valid=z > 0, metric=True, source="network")
    masks = TrueMasks(ground_truth.with_(motion=replace(ground_truth.motion, instances=roof)))
    assert not found(ground_truth, np.zeros(roof.shape, bool), masks, raw_depth=raw).motion.dynamic.any()
