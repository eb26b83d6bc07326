"""The flow model changes only the accuracy of the labels. These tests compare DIS with an untrained SEA-RAFT."""

import json
from unittest.mock import patch

import numpy as np
import pytest

from tests.support import scene
from tests.support.curation import judge
from tests.support.labeling import label
from tests.support.networks import filling
from worldreel.annotate.annotator import FlowModel, PairFlow
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.sea_raft import LoadedSeaRaft, SeaRaft
from worldreel.annotate.networks import sea_raft
from worldreel.annotate.networks.sea_raft import SeaRAFT
from worldreel.curate import measure
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.config.store import Store
from worldreel.shared.shards import members

pytestmark = pytest.mark.slow

FLAGS = {
    "planar", "drawn",
    "static_camera", "rotation_only", "low_parallax", "focal_weak", "poor_fit", "dynamic_dominated", "flow_unreliable",
    "depth_ambiguous", "zoom", "tracking_lost",
}  # fmt: skip


class Counting:
    """Wraps a flow model, and records the frame pairs that it is asked for."""

    def __init__(self, model: FlowModel) -> None:
        self._model = model
        self.source = model.source
        self.asked: list[tuple[int, int]] = []

    def __call__(self, rgb: np.ndarray, pairs: np.ndarray) -> PairFlow:
        self.asked += [(i, j) for i, j in pairs.tolist()]
        return self._model(rgb, pairs)


class Uncertain(Counting):
    """A model that gives all its flow the same uncertainty."""

    def __call__(self, rgb: np.ndarray, pairs: np.ndarray) -> PairFlow:
        flow = self._model(rgb, pairs).flow
        return PairFlow(flow=flow, uncertainty=np.full(flow.shape[:3], 0.8, np.float32))


def labeled(model: FlowModel, until: str = "") -> AnnotatedClip:
    ground_truth = scene.clip("orbit", frames=9, height=128, width=160, focal=150.0)
    frames = ground_truth.frames[::2]  # few, for the network's sake, and yet far apart
    clip = AnnotatedClip(
        id="any", rgb=ground_truth.rgb[frames], fps=ground_truth.fps / 2, source=ground_truth.source, frames=frames
    )
    return label(clip, flow=model, until=until)


@pytest.fixture(scope="module")
def pair() -> tuple[AnnotatedClip, AnnotatedClip]:
    """Labels the same clip twice: with DIS, and with a small untrained SEA-RAFT."""
    with patch.dict(sea_raft.BLOCKS, S=(1, 1, 1)), patch.dict(sea_raft.ITERATIONS, S=1):
        net = SeaRAFT("S")
        net.load_checkpoint(filling.state(net))
    return labeled(Dis().load()), labeled(LoadedSeaRaft(SeaRaft(variant="S"), net))


def test_dis_and_sea_raft_store_the_same_files_and_shapes_except_flow_uncertainty(
    pair: tuple[AnnotatedClip, AnnotatedClip],
) -> None:
    classical, neural = (members.encode(clip, Store()) for clip in pair)
    by_network_only = {"flow.uncertainty.wrz", "key_flow.uncertainty.wrz"}
    assert set(neural) - by_network_only == set(classical)
    assert by_network_only <= set(neural)

    classical_shapes, neural_shapes = (json.loads(clip["json"])["shapes"] for clip in (classical, neural))
    assert {name: neural_shapes[name] for name in classical_shapes} == classical_shapes
    assert members.decode("any", neural).shape == (5, 128, 160)


def test_camera_and_motion_labels_are_well_formed_and_name_their_flow_model(
    pair: tuple[AnnotatedClip, AnnotatedClip],
) -> None:
    for clip, source in zip(pair, ("dis", "sea-raft-s"), strict=True):
        assert clip.cameras is not None
        assert clip.motion is not None
        assert source in clip.cameras.source
        assert source in clip.motion.source
        assert set((clip.cameras.degenerate or "").split(",")) - {""} <= FLAGS
        assert not clip.motion.scene_flow[~clip.motion.dynamic[:-1]].any()


def test_flow_of_an_untrained_network_fails_the_cycle_consistency_check(
    pair: tuple[AnnotatedClip, AnnotatedClip],
) -> None:
    """Refinement can rescue cameras from the flow of random weights.

    The stored flow is the network's, and is rejected.
    """
    classical, neural = (judge(measure.scores(clip)) for clip in pair)
    assert "flow_cycle" not in classical
    assert neural["flow_cycle"][0] == "fail"


def test_a_network_is_asked_once_for_each_pair_of_adjacent_frames() -> None:
    network = Counting(Dis().load())
    network.source = "network"
    labeled(network)
    assert sorted(network.asked) == [(i, j) for i in range(5) for j in range(5) if abs(i - j) == 1]


def test_uniform_flow_uncertainty_does_not_change_the_cameras() -> None:
    plain, uncertain = (labeled(kind(Dis().load()), until="camera_flags").cameras for kind in (Counting, Uncertain))
    assert uncertain.flags == plain.flags
    assert np.allclose(uncertain.world_from_cam, plain.world_from_cam, atol=1e-3)
