"""Tests how any model's flow is chained, refined and given a confidence."""

from collections.abc import Callable
from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch

from tests.support import jointed
from tests.support.labeling import bare, label
from tests.support.networks.true_masks import telling
from worldreel.annotate.annotator import PairFlow
from worldreel.annotate.cameras.geometry import keyframes
from worldreel.annotate.cameras.geometry.bundle import Problem
from worldreel.annotate.datasets.importing.flows import UNKNOWN_FLOW_PX
from worldreel.annotate.flow import stage as flow_stage
from worldreel.annotate.flow.workspace import Workspace
from worldreel.shared.clip import AnnotatedClip, Cameras, Flow
from worldreel.shared.geometry import warp

STEP_PX = 2
POINTS = torch.cartesian_prod(torch.arange(20.5, 70, 4), torch.arange(12.5, 52, 4))


def sliding() -> np.ndarray:
    noise = np.random.default_rng(0).integers(0, 255, (16, 24, 3), np.uint8)
    texture = cv2.resize(noise, (96, 64), interpolation=cv2.INTER_CUBIC)
    return np.stack([np.roll(texture, STEP_PX * t, axis=1) for t in range(5)])


class Model:
    """A fake flow model whose flow and uncertainty are given functions of the frame numbers."""

    source = "network"

    def __init__(self, flow: Callable[[int, int], object], uncertainty: Callable[[int], object] | None = None) -> None:
        self._flow = flow
        self._uncertainty = uncertainty

    def __call__(self, rgb: np.ndarray, pairs: np.ndarray) -> PairFlow:
        flow = np.stack([np.full((*rgb.shape[1:3], 2), self._flow(i, j), np.float32) for i, j in pairs.tolist()])
        if self._uncertainty is None:
            return PairFlow(flow=flow)
        uncertainty = [np.full(rgb.shape[1:3], self._uncertainty(min(pair)), np.float32) for pair in pairs]
        return PairFlow(flow=flow, uncertainty=np.stack(uncertainty))


def exact(first: int, last: int) -> np.ndarray:
    return np.array((STEP_PX * (last - first), 0))


def measure(model: Model, first: int, last: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the refined flow at `POINTS` and its confidence, as camera estimation gets them."""
    flow, confidence, *_ = Workspace(sliding(), model).at_most(384).at_points(np.array([(first, last)]), POINTS)
    return flow[0].numpy(), confidence[0].numpy()


@pytest.mark.slow
@pytest.mark.parametrize("gap", [1, 4])
def test_refinement_keeps_exact_flow_accurate_in_noisy_frames(gap: int) -> None:
    scene = jointed.scene(20)
    noise = np.random.default_rng(0).normal(0, 4, scene.clip.rgb.shape)
    rgb = (scene.clip.rgb + noise).clip(0, 255).astype(np.uint8)

    (refined,) = Workspace(rgb, Model(scene.flow)).at_most(384).get(np.array([(0, gap)]))

    errors = np.linalg.norm(refined - scene.flow(0, gap), axis=-1)[scene.visible(0, gap)]
    assert np.quantile(errors, 0.85) < 0.005 * gap  # a chain mixes two surfaces at their boundary


def test_refinement_keeps_flow_cycle_consistent_when_the_appearance_changes() -> None:
    """Limbs that bend look different four frames later, so a search finds wrong matches for them."""
    rgb = sliding()
    rgb[4] = rgb[4, ::-1]
    model = Model(lambda i, j: exact(i, j) + np.array((0.03, 0)))

    forward, backward = torch.from_numpy(Workspace(rgb, model).pairs.get(np.array([(0, 4), (4, 0)])))

    assert warp.round_trip(forward, backward).is_consistent()[:, :80].float().mean() > 0.9


def test_imprecise_flow_is_refined_for_geometry_but_stored_unchanged() -> None:
    model = Model(lambda i, j: exact(i, j) + np.array((0.4, 0.3)))
    flow, confidence = measure(model, 0, 1)
    assert np.abs(flow - exact(0, 1)).mean() < 0.05
    assert confidence.min() > 0.8
    assert (Workspace(sliding(), model).pairs.get(np.array([(0, 1)])) == np.float32((2.4, 0.3))).all()


@pytest.mark.parametrize("pair", [(0, 1), (2, 0)])
def test_cycle_consistent_but_wrong_flow_gets_low_confidence(pair: tuple[int, int]) -> None:
    assert measure(Model(exact), *pair)[1].min() > 0.9
    assert np.median(measure(Model(lambda i, j: -1.5 * exact(i, j)), *pair)[1]) < 0.4


@pytest.mark.parametrize(("pair", "is_trusted"), [((0, 2), True), ((1, 4), False), ((3, 2), False), ((4, 0), False)])
def test_chained_flow_has_the_uncertainty_of_its_worst_step(pair: tuple[int, int], is_trusted: bool) -> None:
    pairs = Workspace(sliding(), Model(exact, uncertainty=lambda t: 3 * (t == 2))).at_most(384)
    assert pairs.at_points(np.array([pair]), POINTS)[1].median() > 0.9
    assert np.allclose(pairs.at_points(np.array([pair]), POINTS).uncertainty, 0 if is_trusted else 3)


def test_flow_that_is_marked_as_missing_has_no_confidence() -> None:
    assert not measure(Model(exact, uncertainty=lambda t: UNKNOWN_FLOW_PX), 0, 1)[1].any()


@pytest.mark.parametrize("intrinsics", [None, np.array((80.0, 80.0, 48.0, 32.0))])
def test_bundle_adjustment_downweights_flow_with_above_median_uncertainty(intrinsics: np.ndarray | None) -> None:
    def make(uncertainty: Callable[[int], object] | None) -> Problem:
        pairs = Workspace(sliding(), Model(exact, uncertainty)).at_most(384)
        return keyframes.make_problem(pairs, [0, 1, 2, 3], np.array([(0, 1), (1, 2), (2, 3)]), 12, intrinsics)

    plain = make(None)
    uncertain = make(lambda t: 0.8 + (t == 2))

    assert torch.equal(uncertain.weight, plain.weight)
    expected = plain.weight * plain.weight.new_tensor([[1], [1], [np.exp(-1)]])
    assert torch.allclose(uncertain.solver_weight, expected, atol=1e-5)


def with_lost_object() -> tuple[AnnotatedClip, Model]:
    """A square that stays in view while the background slides, and a network that takes it for the background."""
    rgb = sliding()[::2].copy()
    rgb[:, 20:44, 36:60] = sliding()[0, :24, :24]
    clip = AnnotatedClip(id="a", rgb=rgb, fps=8.0, source="", frames=np.arange(3))
    model = Model(lambda first, last: 2 * exact(first, last) + 0.15)
    return clip.with_(flow=flow_stage.compute_flow(clip, model).flow), model


def test_motion_segmentation_gets_refined_flow_that_recovers_an_object_the_network_missed() -> None:
    clip, model = with_lost_object()
    received_flows = []

    def weigh(rgb: np.ndarray, cameras: Cameras, flow: Flow) -> np.ndarray:
        received_flows.append(flow.forward[0, ..., 0])
        return np.zeros(rgb.shape[:3], np.float32)

    label(bare(clip), flow=model, until="dynamic", dynamic=replace(telling(np.zeros(1), None), weigh=weigh))

    assert np.abs(received_flows[0][26:38, 42:54]).mean() < 0.3
    assert np.abs(received_flows[0][:12, 10:80] - 2 * STEP_PX).mean() < 0.1


def test_flow_from_a_dataset_is_not_refined_for_motion_segmentation() -> None:
    clip, model = with_lost_object()
    dataset_flow = replace(clip.flow, source="dataset")
    assert Workspace(clip.rgb, model).follow_refined(dataset_flow, 384).flow is dataset_flow


@pytest.mark.parametrize(("error_px", "left_px"), [(0.0, 1e-4), (0.3, 0.2)])
def test_refinement_removes_the_drift_of_chained_flow_in_large_frames(error_px: float, left_px: float) -> None:
    rgb = np.tile(sliding(), (1, 1, 8, 1))[:, :63, :-1]
    model = Model(lambda first, last: exact(first, last) + error_px)
    (refined,) = Workspace(rgb, model).pairs.get(np.array([(0, 4)]))
    assert np.abs(refined - exact(0, 4))[8:-8, 16:-16].mean() < left_px


def test_downsampled_refined_flow_is_cached_between_stages() -> None:
    clip, model = with_lost_object()
    workspace = Workspace(clip.rgb, model)
    first, second = (
        Workspace.of(clip.rgb, workspace).follow_refined(clip.flow, 384).reduced((16, 24)) for _ in range(2)
    )
    assert first is second


def test_flow_labels_are_views_of_the_models_answer_or_of_the_cache() -> None:
    rgb = np.zeros((3, 16, 16, 3), np.uint8)
    answer = PairFlow(flow=np.zeros((4, 16, 16, 2), np.float32), uncertainty=np.ones((4, 16, 16), np.float32))

    def model(rgb: np.ndarray, pairs: np.ndarray) -> PairFlow:
        return answer

    model.source = "network"
    pairs = Workspace(rgb, model).pairs
    flow, longer = pairs.with_stride(1), pairs.with_stride(2)

    assert np.shares_memory(longer.backward, pairs._fields[2, 0])
    assert np.shares_memory(flow.forward, answer.flow)
    assert np.shares_memory(flow.uncertainty, answer.uncertainty)


def test_a_backward_step_has_the_uncertainty_of_where_it_ends() -> None:
    model = Model(exact, lambda _: np.arange(96) / 100)
    pairs = Workspace(sliding(), model).pairs
    matches = pairs.at_points(np.array([(1, 0)]), torch.tensor([[40.5, 30.5]]))
    assert matches.uncertainty.item() == pytest.approx(0.38)
