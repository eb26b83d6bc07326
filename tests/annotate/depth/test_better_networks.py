"""Better networks give better labels: rendered people, exact flow, and true depth with a known error."""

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


def with_error(z: np.ndarray, seed: int, stays: float, flickers: float) -> np.ndarray:
    """Smooth errors of these standard deviations: one for all frames, and one for each."""
    rng = np.random.default_rng(seed)
    fields = [
        cv2.resize(rng.normal(size=(4, 6)), z.shape[:0:-1], interpolation=cv2.INTER_CUBIC) for _ in range(len(z) + 1)
    ]
    return (z * np.exp(stays * fields[0] + flickers * np.stack(fields[1:]))).astype(np.float32)


def labeled(scene: jointed.Scene, said: np.ndarray, mask: np.ndarray | None = None) -> AnnotatedClip:
    def flow(rgb: np.ndarray, pairs: np.ndarray) -> Any:
        return PairFlow(flow=np.stack([scene.flow(*pair) for pair in pairs.tolist()]).astype(np.float32))

    flow.source = "exact"
    true = scene.clip
    motion = Motion.of_masks(true.motion.dynamic if mask is None else mask, "given")
    raw = RawDepth(z=said, valid=said > 0, metric=True, source="network")
    return label(bare(true, cameras=true.cameras, motion=motion, raw_depth=raw), flow=flow)


@cache
def errors(seed: int, stays: float, flickers: float) -> tuple[np.ndarray, np.ndarray]:
    """AbsRel of the person and the relative error of scene flow: of what is stored, and of the network with equation 5."""
    scene = jointed.scene(seed)
    true = scene.clip
    said = with_error(scene.clip.depth.z, seed, stays, flickers)
    person = true.motion.dynamic
    stored = labeled(scene, said)
    masks = Motion.of_masks(person, "given")
    plain = label(
        true.with_(depth=RawDepth(z=said, valid=said > 0, metric=True, source="network").plain(), motion=masks)
    )
    inside = np.stack([cv2.erode(one.view(np.uint8), np.ones((3, 3), np.uint8)) > 0 for one in person[:-1]])
    inside &= np.stack([scene.visible(t, t + 1) for t in range(len(inside))])
    where = inside & stored.motion.scene_flow_valid
    assert where.sum() > 0.85 * inside.sum()
    where &= plain.motion.scene_flow_valid

    def of(clip: AnnotatedClip) -> np.ndarray:
        scale = np.median(true.depth.z[~person] / clip.depth.z[~person])
        off, length = (
            np.linalg.norm(true.motion.scene_flow[where] - one, axis=1)
            for one in (scale * clip.motion.scene_flow[where], 0)
        )
        return np.array(
            (np.abs(scale * clip.depth.z[person] / true.depth.z[person] - 1).mean(), off.sum() / length.sum())
        )

    return of(stored), of(plain)


@pytest.mark.slow
def test_exact_depth_comes_out_exact() -> None:
    (abs_rel, scene_flow), _ = np.mean([errors(seed, 0, 0) for seed in SEEDS], 0)
    assert abs_rel < 0.01
    assert scene_flow < 0.08


@pytest.mark.slow
def test_a_steady_network_is_not_made_worse() -> None:
    stored, plain = np.mean([errors(seed, 0.04, 0.002) for seed in SEEDS], 0)
    assert stored[0] < 1.05 * plain[0]  # both are the network's own bias, after one scale
    assert stored[1] < plain[1]


@pytest.mark.slow
def test_a_network_that_flickers_is_rescued_and_the_better_network_still_wins() -> None:
    exact, steady, (flickering, plain) = (
        np.mean([errors(seed, *error) for seed in SEEDS], 0)[..., 1] for error in ((0, 0), (0.04, 0.002), (0.03, 0.02))
    )
    assert exact[0] < steady[0] < flickering < min(0.4, plain / 2)


@pytest.mark.slow
@pytest.mark.parametrize("flickers", [0, 0.02])
@pytest.mark.parametrize("change", [cv2.erode, cv2.dilate], ids=["too small", "too large"])
def test_a_wrong_mask_does_not_move_a_sharp_edge(change: Any, flickers: float) -> None:
    scene = jointed.scene(22)
    person = scene.clip.motion.dynamic
    z = scene.clip.depth.z
    mask = np.stack([change(one.view(np.uint8), np.ones((5, 5), np.uint8)) > 0 for one in person])
    found = labeled(scene, with_error(z, 0, 0, flickers), mask).depth.z
    assert np.mean(np.abs(np.log(found / z))[mask != person] > 0.1) < 0.02


def test_flow_tells_how_a_rigid_body_approaches_where_the_network_does_not() -> None:
    """A box 4 m away comes nearer and goes back between the two frames that the network sees. Its mask is cut off."""
    distance = 4 - 0.8 * np.sin(np.linspace(0, np.pi, 17, dtype=np.float32))
    clip = jointed.scene(0, camera="fixed").clip
    v, u = np.mgrid[:96, :144].astype(np.float32) - np.float32([47.5, 71.5])[:, None, None]
    mask = np.broadcast_to(np.abs(v) < 20, clip.shape)
    growth = (distance[:-1] / distance[1:])[:, None, None, None]
    forward, backward = ((one - 1) * np.stack((u, v), -1) * mask[1:, ..., None] for one in (growth, 1 / growth))
    raw = RawDepth.of_frames(
        np.where(mask, np.float32(4), np.float32(8))[:2], (0, 16), 17, metric=True, source="network"
    )
    flow = replace(clip.flow, forward=forward, backward=backward)
    motion = Motion.of_masks(mask, "given")
    z = label(clip.with_(depth=None, raw_depth=raw, flow=flow, motion=motion), until="alignment").depth.z
    np.testing.assert_allclose(z[:, 48, 72], distance, rtol=0.02)


def test_a_person_whom_the_network_sees_once_approaches_as_fast_as_the_flow_spreads() -> None:
    distance = np.linspace(4, 2.8, 17, dtype=np.float32)
    clip = jointed.scene(0, camera="fixed").clip
    v, u = np.mgrid[:96, :144].astype(np.float32) - np.float32([47.5, 71.5])[:, None, None]
    mask = np.hypot(2 * u, v) < 100 / distance[:, None, None]
    growth = (distance[:-1] / distance[1:])[:, None, None, None]
    forward, backward = ((one - 1) * np.stack((u, v), -1) * mask[1:, ..., None] for one in (growth, 1 / growth))
    raw = RawDepth.of_frames(np.where(mask[:1], np.float32(4), np.float32(8)), (0,), 17, metric=True, source="network")
    flow = replace(clip.flow, forward=forward, backward=backward)
    motion = Motion.of_masks(mask, "given", instances=mask.astype(np.int32), classes=["person"])
    z = label(clip.with_(depth=None, raw_depth=raw, flow=flow, motion=motion), until="alignment").depth.z
    np.testing.assert_allclose(z[:, 48, 72], distance, rtol=0.03)
