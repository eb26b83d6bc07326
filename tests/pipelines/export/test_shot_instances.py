"""Objects keep their IDs from one clip to the next."""

import zipfile
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import scene, shot
from tests.support.command import terminal_output
from worldreel.pipelines.export.shots.instances import link_instances
from worldreel.shared.clip import Flow, Motion


def objects(*left_edges: int, name: str = "person", missed_frames: int = 0) -> Motion:
    """Returns a clip's masks. Its objects are 10 pixels wide, and are numbered in the order of the arguments."""
    ids = np.zeros((5, 4, 60), np.int32)
    for instance_id, left in enumerate(left_edges, 1):
        ids[missed_frames:, :, left : left + 10] = instance_id
    return Motion.of_masks(ids > 0, "test", instances=ids, classes=[name] * len(left_edges))


def shot_ids(*motions: Motion | None, shift_px: float = 0) -> list[list[int]]:
    forward = np.full((1, 4, 60, 2), (shift_px, 0), np.float32)
    linked = link_instances(motions, lambda index: Flow(forward=forward, backward=-forward, source="test"))
    return [table[1:].tolist() for table in linked.id_tables]


def test_objects_keep_their_ids_whatever_their_order_in_each_clip() -> None:
    assert shot_ids(objects(0, 20), objects(40, 20, 0), objects(0, 40)) == [[1, 2], [3, 2, 1], [1, 3]]


def test_an_object_that_moves_to_its_neighbors_place_is_followed_by_flow() -> None:
    assert shot_ids(objects(10, 20), objects(20, 30), shift_px=10) == [[1, 2], [1, 2]]


def test_two_objects_never_get_the_same_id() -> None:
    assert sorted(shot_ids(objects(10), objects(5, 15))[1]) == [1, 2]


@pytest.mark.parametrize(("left", "name", "expected"), [(4, "car", 1), (8, "car", 2), (4, "dog", 2), (1, "truck", 1)])
def test_matching_instances_of_different_classes_needs_a_larger_overlap(left: int, name: str, expected: int) -> None:
    assert shot_ids(objects(0, name="car"), objects(left, name=name)) == [[1], [expected]]


def test_an_object_that_is_missed_at_the_seam_keeps_its_id() -> None:
    assert shot_ids(objects(0), objects(0, missed_frames=2)) == [[1], [1]]


def test_objects_are_not_matched_across_a_clip_without_masks() -> None:
    assert shot_ids(objects(0), None, objects(0)) == [[1], [], [2]]


def test_an_unnamed_object_gets_the_class_that_a_later_clip_detects() -> None:
    no_flow = np.zeros((1, 4, 60, 2), np.float32)
    motions = [objects(0, name=name) for name in ("", "dog", "")]

    linked = link_instances(motions, lambda index: Flow(forward=no_flow, backward=no_flow, source="test"))

    assert linked.classes == ("dog",)


@pytest.mark.slow
@pytest.mark.parametrize(("mask_value", "warns"), [(255, False), (256, True)])
def test_vipe_export_warns_if_instance_ids_need_16_bit_masks(mask_value: int, warns: bool, tmp_path: Path) -> None:
    clip = scene.tiny("lateral")
    instance_id = mask_value - 2  # the values 1 and 2 stand for the sky and for other moving pixels
    ids = np.zeros(clip.shape, np.int32)
    ids[0, :4, :4] = instance_id
    motion = replace(clip.motion, instances=ids, classes=("box",) * instance_id)
    out = shot.store([clip.with_(motion=motion)], tmp_path / "out")

    output = terminal_output("export", out, "--format=vipe", "--size=stored", "--workers=1", "--to", tmp_path / "to")

    png = zipfile.Path(tmp_path / "to" / "mask" / f"{clip.id}.zip", "00000.png").read_bytes()
    assert cv2.imdecode(np.frombuffer(png, np.uint8), cv2.IMREAD_UNCHANGED).max() == mask_value
    assert ("16-bit" in output) == warns


def test_an_object_is_matched_where_it_is_at_the_end_of_its_clip() -> None:
    ids = np.concatenate((objects(0).instances, objects(30).instances))
    walking = Motion.of_masks(ids > 0, "test", instances=ids, classes=["person"])

    assert shot_ids(walking, objects(0, 30)) == [[1], [2, 1]]
