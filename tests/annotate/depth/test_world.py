"""One world from exact depth with the errors that networks make, before still, turning and moving cameras."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from annotate.depth import alignment
from annotate.depth.moge2 import Loaded, MoGe2
from annotate.flow import slots as flow_slots
from annotate.flow.dis import Dis
from annotate.flow.pairs import PairFlows
from annotate.motion.options import Motion
from shared.clip import AnnotatedClip, RawDepth
from tests import scene
from tests.stand_in import StandIn

FLAGS = {"static": "static_camera", "pure_rotation": "rotation_only"}


@cache
def labeled(kind: str, every: int) -> tuple[AnnotatedClip, AnnotatedClip, np.ndarray]:
    """The truth, what comes of the network's depth with cameras in another unit, and what the network said."""
    truth = scene.clip(kind, frames=25, height=120, width=160, focal=150.0)
    world_from_cam = truth.cameras.world_from_cam.copy()
    world_from_cam[:, :3, 3] /= 2
    cameras = replace(truth.cameras, world_from_cam=world_from_cam, metric=False, degenerate=FLAGS.get(kind))
    flow = PairFlows(truth.rgb, Dis().load())
    bare = truth.with_(depth=None, cameras=None, motion=None, flow=None, key_flow=None)
    network = StandIn(truth.rgb, truth.depth.z, 150.0)
    seen = Loaded(MoGe2(every=every), network)(flow_slots.fill_flow(bare, flow), flow)
    return truth, Motion().load()(alignment.join(seen.with_(cameras=cameras), flow), flow), network.answer()


def joined(truth: AnnotatedClip, z: np.ndarray, **labels: object) -> AnnotatedClip:
    """The clip with this depth, as a network would give it, in place of the true one."""
    raw = RawDepth(z=z, valid=truth.depth.valid, metric=True, source="network")
    return alignment.join(truth.with_(depth=raw, **labels), PairFlows(truth.rgb, Dis().load()))


def abs_rel(z: np.ndarray, truth: np.ndarray, where: np.ndarray) -> float:
    ratio = z[where] / truth[where]
    return float(np.abs(ratio / np.median(ratio) - 1).mean())


@pytest.mark.parametrize(
    ("kind", "every"), [("static", 1), ("static", 6), ("pure_rotation", 1), ("lateral", 1), ("lateral", 6)]
)
def test_the_join_halves_the_networks_error(kind, every):
    truth, clip, said = labeled(kind, every)
    still, z = ~truth.motion.dynamic & clip.depth.valid, truth.depth.z
    assert abs_rel(clip.depth.z, z, still) < abs_rel(said, z, still) / 2
    assert still.sum() > 0.95 * (~truth.motion.dynamic).sum()
    scales = [np.median(clip.depth.z[t][still[t]] / z[t][still[t]]) for t in range(len(z))]
    assert np.std(np.log(scales)) < 0.01
    assert np.median(scales) == pytest.approx(1, abs=0.05)  # meters, the cameras' too
    assert clip.cameras.metric

    movers = truth.motion.dynamic[:-1]
    kept = movers & clip.motion.scene_flow_valid
    assert kept.sum() > 0.75 * movers.sum()
    error = np.linalg.norm(clip.motion.scene_flow - truth.motion.scene_flow, axis=-1)[kept].mean()
    path = np.linalg.norm(truth.motion.scene_flow, axis=-1)[movers].mean() * len(movers)
    assert error < 0.05 * path


def test_a_still_background_is_still():
    _, clip, _ = labeled("static", 1)
    rests = ~clip.motion.dynamic.any(0)
    z = np.where(clip.depth.valid, clip.depth.z, np.nan)[:, rests]
    assert np.isfinite(z).mean() > 0.95
    assert np.nanmax(np.nanmax(z, axis=0) - np.nanmin(z, axis=0)) == 0


def test_true_cameras_keep_their_meters():
    truth = scene.clip("lateral", frames=9, height=120, width=160, focal=150.0)
    clip = joined(truth, truth.depth.z / 2)
    assert np.median(clip.depth.z / truth.depth.z) == pytest.approx(1, abs=0.02)
    assert np.array_equal(clip.cameras.world_from_cam, truth.cameras.world_from_cam)


def test_a_mover_may_fill_the_picture():
    truth = scene.clip("lateral", frames=3, height=240, width=368, focal=300.0)
    everywhere = replace(truth.motion, dynamic=np.ones_like(truth.motion.dynamic))
    clip = joined(truth, truth.depth.z, motion=everywhere)
    assert np.median(np.abs(clip.depth.z / truth.depth.z - 1)) < 0.01


def test_what_the_network_gets_wrong_is_corrected_or_unknown():
    truth = scene.clip("lateral", frames=13, height=240, width=320, focal=300.0)
    patch = np.s_[:, 140:220, 80:180]
    said = truth.depth.z.copy()
    said[patch] *= 2
    clip = joined(truth, said)
    known = (clip.depth.valid & ~truth.motion.dynamic)[patch]
    assert known.mean() > 0.5
    assert np.quantile(np.abs(clip.depth.z / truth.depth.z - 1)[patch][known], 0.95) < 0.15


def test_what_moves_unnoticed_has_no_depth():
    truth = scene.clip("static", frames=13, height=240, width=320, focal=300.0)
    unnoticed = replace(truth.motion, dynamic=np.zeros_like(truth.motion.dynamic))
    cameras = replace(truth.cameras, degenerate="static_camera")
    clip = joined(truth, truth.depth.z, motion=unnoticed, cameras=cameras)
    assert clip.depth.valid[truth.motion.dynamic].mean() < 0.2
    assert clip.depth.valid[~truth.motion.dynamic].mean() > 0.9
