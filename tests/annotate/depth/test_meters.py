"""Tests the check of a depth network's metric scale against the heights of people and cars."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import labeling, scene
from worldreel.annotate.depth import meters
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip, RawDepth


def align_clip_with_instance(name: str, rows: slice, columns: slice, z: float) -> AnnotatedClip:
    """Runs depth alignment on a clip of constant depth `z` that has one rectangular instance of the class `name`.

    The focal length is 60 pixels, so 34 rows at 3 m are 1.7 m.
    """
    clip = scene.tiny()
    ids = np.zeros(clip.shape, np.int32)
    ids[:, rows, columns] = 1
    depth = {"z": np.full(clip.shape, z, np.float32), "valid": np.ones(clip.shape, bool)}
    raw = RawDepth(**depth, metric=True, in_unit_of_cameras=True, source="network")
    cameras = replace(clip.cameras, metric=False)
    motion = replace(clip.motion, instances=ids, classes=(name,))
    return labeling.label(clip.with_(depth=None, raw_depth=raw, cameras=cameras, motion=motion), until="alignment")


@pytest.mark.parametrize(("z", "metric"), [(3.0, True), (2.4, True), (1.2, False), (6.0, False)])
def test_depth_stays_metric_only_if_it_gives_a_person_a_plausible_height(z: float, metric: bool) -> None:
    clip = align_clip_with_instance("person", slice(6, 40), slice(20, 30), z)
    assert clip.scores["depth_size_ratio"] == pytest.approx(z / 3)
    assert clip.depth.metric == clip.cameras.metric == shards.index_row(clip)["metric"] == metric
    assert not clip.scores.get("is_scale_guessed")


@pytest.mark.parametrize(
    ("name", "rows", "columns", "metric"),
    [
        ("car", slice(10, 30), slice(10, 50), False),
        ("person", slice(10, 30), slice(10, 50), True),  # lying, or half hidden
        ("person", slice(14, 48), slice(20, 30), True),  # cut off by the frame
        ("kite", slice(6, 40), slice(20, 30), True),
    ],
)
def test_metric_scale_is_refuted_only_by_upright_fully_visible_people_and_cars(
    name: str, rows: slice, columns: slice, metric: bool
) -> None:
    assert align_clip_with_instance(name, rows, columns, 1.0).depth.metric == metric


@pytest.mark.parametrize(
    ("name", "height_m", "is_metric"),
    [("truck", 0.2, False), ("truck", 1.8, True), ("truck", 2.6, True), ("dog", 2.0, False)],
)
def test_other_classes_can_refute_the_scale_but_never_confirm_or_change_it(name, height_m, is_metric) -> None:
    clip = align_clip_with_instance(name, slice(10, 30), slice(10, 50), z=3 * height_m)

    assert clip.depth.metric == is_metric
    assert ("depth_size_ratio" in clip.scores) == (not is_metric), "the score would mark the meters as checked"
    assert clip.depth.z == pytest.approx(3 * height_m, rel=0.01)


def test_person_decides_the_scale_beside_a_larger_toy() -> None:
    clip = align_clip_with_instance("person", slice(6, 40), slice(4, 14), 3.0)
    ids = clip.motion.instances.copy()
    ids[:, 3:45, 20:60] = 2
    clip = clip.with_(motion=replace(clip.motion, instances=ids, classes=("person", "truck")))
    depth = replace(clip.depth, z=np.where(ids == 2, np.float32(0.3), clip.depth.z))

    assert meters.measure_size_ratio(clip, depth) == pytest.approx(1, rel=0.02)


def test_plausible_dog_does_not_hide_an_impossible_truck() -> None:
    clip = align_clip_with_instance("truck", slice(6, 26), slice(3, 23), 0.6)
    ids = clip.motion.instances.copy()
    ids[:, 4:44, 26:60] = 2
    clip = clip.with_(motion=replace(clip.motion, instances=ids, classes=("truck", "dog")))

    assert meters.measure_size_ratio(clip, clip.depth) == pytest.approx(0.2 / 2.6, rel=0.02)


@pytest.mark.parametrize(("num_toys", "is_refuted"), [(1, False), (3, True)])
def test_the_majority_of_the_animals_decides_whether_the_scale_is_refuted(num_toys: int, is_refuted: bool) -> None:
    clip = align_clip_with_instance("sheep", slice(10, 30), slice(3, 16), 2.7)
    ids = np.zeros(clip.shape, np.int32)
    for instance in range(4):
        ids[:, 10:30, 3 + 15 * instance : 16 + 15 * instance] = instance + 1
    clip = clip.with_(motion=replace(clip.motion, instances=ids, classes=("sheep",) * 4))
    depth = replace(clip.depth, z=np.where((ids > 0) & (ids <= num_toys), np.float32(0.3), np.float32(2.7)))

    assert meters.measure_size_ratio(clip, depth) == (pytest.approx(0.1 / 0.9, rel=0.02) if is_refuted else None)
