"""Code that treats the labels of a clip one by one forgets none. A new array fails here until it is handled."""

import re
from dataclasses import replace
from fnmatch import fnmatch
from pathlib import Path

import numpy as np

from tests.support.every_array import HEIGHT, WIDTH, assert_same_arrays, enlarged, find_arrays, render, room
from worldreel.annotate.joining.result import Placement
from worldreel.pipelines.api.items.labels import LABELS as ITEM_LABELS
from worldreel.pipelines.evaluate.audit import dependents
from worldreel.pipelines.export.shots.lens import Undistortion
from worldreel.pipelines.export.shots.placing import place_clip
from worldreel.shared.arrays import ARRAYS
from worldreel.shared.clip import STORED_LABELS, AnnotatedClip
from worldreel.shared.labels import exclusions, similarity
from worldreel.shared.labels.weights import LabelWeights, WindowExclusions
from worldreel.shared.shards import Store, members

NOT_IN_ITEMS = {"flow.uncertainty", "key_flow.uncertainty", "input_image"}
"""The stored arrays that no label of `ClipDataset` reads by itself."""


def stored_clip() -> AnnotatedClip:
    return render(room(frames=5)).with_(raw_depth=None, instances=None)


def test_placing_a_clip_in_its_shot_moves_every_array_that_it_keeps():
    clip = stored_clip()
    larger = render(enlarged(room(frames=5), 2.0))
    expected = similarity.transform(larger, clip.cameras.world_from_cam[-1])
    placement = Placement(
        world_from_cam=expected.cameras.world_from_cam,
        intrinsics=expected.cameras.intrinsics,
        depth_factors=np.full((5, 1, 1), 2, np.float32),
    )

    placed = place_clip(clip, placement, None, metric=True)

    assert_same_arrays(placed, expected.with_(raw_depth=None, instances=None, points=None, tracks=None))


def test_undistorting_a_clip_resamples_every_map():
    clip = stored_clip()
    before = find_arrays(clip)
    after = find_arrays(Undistortion(clip.cameras.intrinsics[0], -0.3, (HEIGHT, WIDTH)).apply(clip))

    maps = [name for name, array in before.items() if array.shape[1:3] == (HEIGHT, WIDTH)]
    assert [name for name in maps if np.array_equal(before[name], after[name])] == []


def test_repair_of_the_cameras_keeps_no_array_that_depends_on_the_old_ones(monkeypatch):
    monkeypatch.setattr(dependents.measure, "scores", lambda _: {})
    monkeypatch.setattr(dependents, "_measure_confidence", lambda clip: clip.depth)
    original = stored_clip()
    moved = similarity.transform(original, original.cameras.world_from_cam[-1], 2.0)
    repaired = original.with_(cameras=moved.cameras, depth=replace(original.depth, z=moved.depth.z))

    before, after = find_arrays(original), find_arrays(dependents.update(repaired, original))

    dependent = [name for name, array in find_arrays(moved).items() if not np.array_equal(array, before[name])]
    assert [name for name in dependent if after.get(name) is before[name]] == []


def test_training_gets_no_label_of_a_clip_if_curation_excludes_them_all():
    clip = LabelWeights(stored_clip(), WindowExclusions(labels=frozenset(exclusions.LABELS))).clip
    remaining = {name for name in STORED_LABELS if getattr(clip, name) is not None}
    assert remaining == {"tracks"}  # they are no training target


def test_python_api_offers_every_stored_array():
    parts = {part for label in ITEM_LABELS.values() for part in label.members}
    stored = [name for name, spec in ARRAYS.items() if spec.codec]
    assert {name for name in stored if not members.is_requested(f"{name}.wrz", parts)} == NOT_IN_ITEMS


def test_reference_describes_every_member_of_a_shard():
    page = (Path(__file__).parents[2] / "docs/reference/data-format.md").read_text()
    first_cells = " ".join(re.findall(r"^\| (`.*?) \|", page, re.MULTILINE))
    patterns = re.findall(r"`(.*?)`", first_cells)

    suffixes = members.encode(stored_clip(), Store())
    assert [suffix for suffix in suffixes if not any(fnmatch(suffix, pattern) for pattern in patterns)] == []
