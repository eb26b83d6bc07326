"""Checks that better depth networks give better labels, on synthetic people with exact flow and a known depth error."""

from dataclasses import replace
from functools import cache
from typing import Any

import cv2
import numpy as np
import pytest

from tests.support import jointed
from tests.support.labeling import bare, label
from worldreel.annotate.annotator import PairFlow
from worldreel.shared.clip import AnnotatedClip, Motion, RawDepth

SEEDS = (20, 21, 22)
"""A person walks, bows and boxes, each before another kind of camera."""


def add_depth_error(z: np.ndarray, seed: int, bias: float, flicker: float) -> np.ndarray:
    """Adds smooth random errors to log depth: a constant one of size `bias`, and one of size `flicker` per frame."""
    rng = np.random.default_rng(seed)
    fields = [
        cv2.resize(rng.normal(size=(4, 6)), z.shape[:0:-1], interpolation=cv2.INTER_CUBIC) for _ in range(len(z) + 1)
    ]
    return (z * np.exp(bias * fields[0] + flicker * np.stack(fields[1:]))).astype(np.float32)


def label_with_depth(scene: jointed.Scene, predicted: np.ndarray, mask: np.ndarray | None = None) -> AnnotatedClip:
    """Labels a synthetic scene from the `predicted` depth, with exact flow and cameras, and true or given masks."""

    def flow(rgb: np.ndarray, pairs: np.ndarray) -> Any:
        return PairFlow(flow=np.stack([scene.flow(*pair) for pair in pairs.tolist()]).astype(np.float32))

    flow.source = "exact"
    truth = scene.clip
    motion = Motion.of_masks(truth.motion.dynamic if mask is None else mask, "given")
    raw = RawDepth(z=predicted, valid=predicted > 0, metric=True, source="network")
    return label(bare(truth, cameras=truth.cameras, motion=motion, raw_depth=raw), flow=flow)


@cache
def measure_errors(seed: int, bias: float, flicker: float) -> tuple[np.ndarray, np.ndarray]:
    """Measures the errors of a synthetic person's labels, for a depth network with this bias and flicker.

    Returns (depth AbsRel, relative scene flow error) twice: after depth alignment, and with the network's raw depth.
    """
    scene = jointed.scene(seed)
    truth = scene.clip
    predicted = add_depth_error(scene.clip.depth.z, seed, bias, flicker)
    person = truth.motion.dynamic
    aligned = label_with_depth(scene, predicted)
    masks = Motion.of_masks(person, "given")
    unaligned = label(
        truth.with_(
            depth=RawDepth(z=predicted, valid=predicted > 0, metric=True, source="network").plain(), motion=masks
        )
    )

    # Evaluate on the person's interior pixels that stay visible.
    inside = np.stack([cv2.erode(values.view(np.uint8), np.ones((3, 3), np.uint8)) > 0 for values in person[:-1]])
    inside &= np.stack([scene.visible(t, t + 1) for t in range(len(inside))])
    where = inside & aligned.motion.scene_flow_valid
    assert where.sum() > 0.85 * inside.sum()
    where &= unaligned.motion.scene_flow_valid

    def measure(clip: AnnotatedClip) -> np.ndarray:
        scale = np.median(truth.depth.z[~person] / clip.depth.z[~person])
        error, length = (
            np.linalg.norm(truth.motion.scene_flow[where] - values, axis=1)
            for values in (scale * clip.motion.scene_flow[where], 0)
        )
        return np.array(
            (np.abs(scale * clip.depth.z[person] / truth.depth.z[person] - 1).mean(), error.sum() / length.sum())
        )

    return measure(aligned), measure(unaligned)


@pytest.mark.slow
def test_exact_input_depth_gives_nearly_exact_depth_and_scene_flow() -> None:
    (abs_rel, scene_flow), _ = np.mean([measure_errors(seed, 0, 0) for seed in SEEDS], 0)
    assert abs_rel < 0.01
    assert scene_flow < 0.08


@pytest.mark.slow
def test_alignment_does_not_degrade_a_temporally_stable_depth_network() -> None:
    stored, plain = np.mean([measure_errors(seed, 0.04, 0.002) for seed in SEEDS], 0)
    assert stored[0] < 1.05 * plain[0]  # both are the network's own bias, after one scale
    assert stored[1] < plain[1]


@pytest.mark.slow
def test_alignment_halves_the_scene_flow_error_of_flickering_depth_and_better_depth_still_wins() -> None:
    exact, steady, (flickering, plain) = (
        np.mean([measure_errors(seed, *error) for seed in SEEDS], 0)[..., 1]
        for error in ((0, 0), (0.04, 0.002), (0.03, 0.02))
    )
    assert exact[0] < steady[0] < flickering < min(0.4, plain / 2)


@pytest.mark.slow
@pytest.mark.parametrize("flicker", [0, 0.02])
@pytest.mark.parametrize("change", [cv2.erode, cv2.dilate], ids=["too small", "too large"])
def test_sharp_depth_edges_stay_in_place_when_the_motion_mask_is_too_small_or_large(
    change: Any, flicker: float
) -> None:
    scene = jointed.scene(22)
    person = scene.clip.motion.dynamic
    z = scene.clip.depth.z
    mask = np.stack([change(frame.view(np.uint8), np.ones((5, 5), np.uint8)) > 0 for frame in person])

    aligned_z = label_with_depth(scene, add_depth_error(z, 0, 0, flicker), mask).depth.z

    assert np.mean(np.abs(np.log(aligned_z / z))[mask != person] > 0.1) < 0.02


@pytest.mark.slow
def test_rigid_object_depth_between_network_frames_is_recovered_from_optical_flow() -> None:
    """A box that the border cuts off approaches and recedes. The depth network sees only the first and last frame."""
    distance = 4 - 0.8 * np.sin(np.linspace(0, np.pi, 17, dtype=np.float32))
    clip = jointed.scene(0, camera="fixed").clip
    v, u = np.mgrid[:96, :144].astype(np.float32) - np.float32([47.5, 71.5])[:, None, None]
    mask = np.broadcast_to(np.abs(v) < 20, clip.shape)
    growth = (distance[:-1] / distance[1:])[:, None, None, None]
    forward, backward = ((factor - 1) * np.stack((u, v), -1) * mask[1:, ..., None] for factor in (growth, 1 / growth))
    raw = RawDepth.of_frames(
        np.where(mask, np.float32(4), np.float32(8))[:2], (0, 16), 17, metric=True, source="network"
    )
    flow = replace(clip.flow, forward=forward, backward=backward)
    motion = Motion.of_masks(mask, "given")

    z = label(clip.with_(depth=None, raw_depth=raw, flow=flow, motion=motion), until="alignment").depth.z

    np.testing.assert_allclose(z[:, 48, 72], distance, rtol=0.02)


def test_depth_of_an_approaching_person_is_extrapolated_from_one_frame_by_flow_expansion() -> None:
    distance = np.linspace(4, 2.8, 17, dtype=np.float32)
    clip = jointed.scene(0, camera="fixed").clip
    v, u = np.mgrid[:96, :144].astype(np.float32) - np.float32([47.5, 71.5])[:, None, None]
    mask = np.hypot(2 * u, v) < 100 / distance[:, None, None]
    growth = (distance[:-1] / distance[1:])[:, None, None, None]
    forward, backward = ((factor - 1) * np.stack((u, v), -1) * mask[1:, ..., None] for factor in (growth, 1 / growth))
    raw = RawDepth.of_frames(np.where(mask[:1], np.float32(4), np.float32(8)), (0,), 17, metric=True, source="network")
    flow = replace(clip.flow, forward=forward, backward=backward)
    motion = Motion.of_masks(mask, "given", instances=mask.astype(np.int32), classes=["person"])

    z = label(clip.with_(depth=None, raw_depth=raw, flow=flow, motion=motion), until="alignment").depth.z

    np.testing.assert_allclose(z[:, 48, 72], distance, rtol=0.03)
