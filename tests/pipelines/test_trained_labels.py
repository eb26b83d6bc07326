"""Every label that a recipe trains on reaches the batch, and `curate` looks at that very array."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch

from tests.support import curation, jointed
from tests.support.wrong_labels import write_run
from worldreel.curate import measure, select
from worldreel.curate.check import thresholds_of
from worldreel.curate.checks import Checks
from worldreel.curate.config import CurateRecipe
from worldreel.shared import camera
from worldreel.shared.clip import Points
from worldreel.shared.shards import members
from worldreel.train.config import Size
from worldreel.train.config.losses import FlowTerm
from worldreel.train.config.recipes import PAPER
from worldreel.train.data import reader
from worldreel.train.data.stream import Stream

pytestmark = pytest.mark.slow

SIZE = Size(frames=9, height=64, width=96)
JUDGED = {score for _, check in Checks() for score, thresholds in thresholds_of(check).items() if thresholds.active()}


def scale_frames(array, rng):
    return (array.T * rng.uniform(1.5, 3, len(array))).T.astype(array.dtype)


def shift(array, rng):
    return np.roll(array, rng.integers(20, 40), axis=2)


def shuffle_frames(array, rng):
    return array[[0, *rng.permutation(len(array) - 1) + 1]]


def mark_block(array, rng):
    return array | (np.arange(array.shape[2]) < rng.integers(30, 60))


TRAINED = {
    "depth.z": ("key_depth", scale_frames),
    "cameras.world_from_cam": ("world_from_cam", shuffle_frames),
    "cameras.intrinsics": ("intrinsics", scale_frames),
    "flow.forward": ("flow", scale_frames),
    "key_flow.forward": ("key_flow", scale_frames),
    "motion.dynamic": ("dynamic", shift),
    "points.p_cam": ("stored_points", scale_frames),
    "motion.sky": ("sky", mark_block),
    "motion.key_scene_flow": ("scene_flow", scale_frames),
}
"""For each stored array, the tensor of the batch that it becomes, and a gross damage."""
NOT_TARGETS = {
    *("overlay", "depth.confidence", "motion.unknown", "motion.attached", "motion.instances", "motion.scene_flow"),
    *("motion.scene_flow_valid", "motion.key_scene_flow_valid", "flow.backward", "key_flow.backward"),
    *("flow.uncertainty", "key_flow.uncertainty", "points.valid", "tracks.p_world", "tracks.visible", "tracks.valid"),
    *("motion.scene_flow_confidence", "motion.key_scene_flow_confidence"),
}
"""The stored arrays that only weight or group the targets, or that training does not read."""


@cache
def make_clip(is_estimated):
    clip = jointed.scene(0, action="walks", camera="traveling", frames=9, height=64, width=96).clip
    confidence = np.ones_like(clip.depth.z) if is_estimated else None
    motion = replace(clip.motion, sky=np.zeros(clip.shape, bool))
    p_cam = camera.pointmap(
        *map(torch.tensor, (clip.depth.z.astype(float), np.tile(np.eye(4), (9, 1, 1)), clip.cameras.intrinsics))
    )
    points = Points(p_cam=p_cam.float().numpy(), valid=clip.depth.valid, metric=True, source="plug-in")
    return clip.with_(depth=replace(clip.depth, confidence=confidence), motion=motion, points=points)


def damage(clip, path, seed):
    label, name = path.split(".")
    damaged = TRAINED[path][1](getattr(getattr(clip, label), name), np.random.default_rng(seed))
    return clip.with_(**{label: replace(getattr(clip, label), **{name: damaged})})


def read_batch(folder, clip):
    """Stores the clip without scores, so that `curate` keeps it, and reads the parts that the recipe asks for."""
    out = write_run(folder, clip.with_(scores={}))
    select.curate(out, curation.curate_recipe(CurateRecipe(), ["report.previews=0"]))
    stream = Stream(out, sizes=[SIZE], splits=("train", "validation", "test"))
    parts = frozenset().union(*(phase.stage.parts for phase in PAPER.phases), FlowTerm.parts)
    return reader.read(stream, out, parts, PAPER.reading, [0]).batch


def test_every_stored_array_is_classified():
    assert TRAINED.keys() | NOT_TARGETS >= members._COMPACT.keys()


@pytest.mark.parametrize("path", TRAINED)
def test_change_of_a_stored_label_changes_its_target(path, tmp_path):
    clip = make_clip(is_estimated=True)
    before, after = read_batch(tmp_path / "a", clip), read_batch(tmp_path / "b", damage(clip, path, seed=0))

    target = TRAINED[path][0]
    assert not torch.equal(getattr(before, target), getattr(after, target))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("is_estimated", [False, True])
@pytest.mark.parametrize("path", TRAINED)
def test_gross_damage_to_one_array_changes_a_score_that_has_a_threshold(path, is_estimated, seed):
    clip = make_clip(is_estimated)
    before, after = measure.scores(clip), measure.scores(damage(clip, path, seed))

    changes = {name: abs(after[name] - before[name]) for name in JUDGED & before.keys() & after.keys()}
    assert max(changes.values()) > 0.1
