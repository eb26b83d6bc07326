"""Tests triangulated depth against the ground truth, with exact and with estimated flow."""

import math
from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import bare, label
from worldreel.annotate.annotator import PairFlow

SIZE = {"frames": 16, "height": 120, "width": 160, "focal": 150.0}


class TrueFlow:
    """A flow model that returns the exact optical flow of a synthetic scene, for any pair of frames."""

    source = "truth"

    def __init__(self, kind: str) -> None:
        self.world = scene.build(kind, seed=0, **SIZE)
        self.uv = scene.centers(SIZE["height"], SIZE["width"])
        self.hits = [scene.cast(self.world, t, self.uv) for t in range(SIZE["frames"])]

    def __call__(self, rgb: np.ndarray, pairs: np.ndarray) -> PairFlow:
        flow = [scene.project(self.world, self.hits[a], b)[0] - self.uv for a, b in pairs.tolist()]
        return PairFlow(flow=np.moveaxis(np.stack(flow), 1, -1).astype(np.float32))


def relative_error(z: np.ndarray, ground_truth: np.ndarray, valid: np.ndarray) -> float:
    """Returns the mean relative error of `z` after median scaling."""
    scale = np.median(ground_truth[valid] / z[valid])
    return float(np.mean(np.abs(scale * z[valid] - ground_truth[valid]) / ground_truth[valid]))


FOV_DEG = math.degrees(2 * math.atan(80 / 150))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "fov_deg", "cover"), [("orbit", None, 0.8), ("dolly", FOV_DEG, 0.3)])
def test_true_flow_gives_near_exact_cameras_and_depth(kind: str, fov_deg: float | None, cover: float) -> None:
    """The short dolly gets its field of view, which it cannot reveal, and has no depth around its epipole."""
    ground_truth = scene.recorded(kind, seed=0, **SIZE)

    clip = label(bare(ground_truth), f"cameras.horizontal_fov_deg={fov_deg or 'null'}", flow=TrueFlow(kind))

    assert clip.cameras is not None
    assert ground_truth.cameras is not None
    assert clip.depth is not None
    assert ground_truth.depth is not None
    assert ground_truth.motion is not None

    rotation_error = clip.cameras.world_from_cam[:, :3, :3].mT @ ground_truth.cameras.world_from_cam[:, :3, :3]
    angle = np.degrees(np.arccos(np.clip((rotation_error.trace(axis1=1, axis2=2) - 1) / 2, -1, 1)))
    assert angle.max() < 0.2
    assert abs(clip.cameras.intrinsics[0, 0] / SIZE["focal"] - 1) < 0.02

    is_static = clip.depth.valid & ~ground_truth.motion.dynamic
    assert relative_error(clip.depth.z, ground_truth.depth.z, is_static) < 0.02
    assert is_static.sum() > cover * (~ground_truth.motion.dynamic).sum()


@pytest.mark.slow
def test_true_cameras_give_metric_depth_from_estimated_flow() -> None:
    ground_truth = scene.recorded("orbit", seed=0, **SIZE)

    clip = label(bare(ground_truth, cameras=ground_truth.cameras))

    assert clip.depth is not None
    assert ground_truth.depth is not None
    assert ground_truth.motion is not None
    assert clip.motion is not None
    assert clip.depth.metric

    is_static = clip.depth.valid & ~ground_truth.motion.dynamic
    error = np.abs(clip.depth.z - ground_truth.depth.z)[is_static] / ground_truth.depth.z[is_static]
    assert np.median(error) < 0.03  # no scale is fitted

    # The moving object is found, and gets no depth.
    assert not (clip.depth.valid & clip.motion.dynamic).any()
    intersection = clip.motion.dynamic & ground_truth.motion.dynamic
    assert intersection.sum() > 0.6 * (clip.motion.dynamic | ground_truth.motion.dynamic).sum()
    assert 0.6 < clip.scores["motion_mask_stability"] <= 1


@pytest.mark.parametrize(
    "flag", ["static_camera", "rotation_only", "poor_fit", "depth_ambiguous", "focal_weak,flow_unreliable"]
)
def test_triangulation_gives_no_depth_if_cameras_are_degenerate_or_unreliable(flag: str) -> None:
    ground_truth = scene.tiny("pure_rotation")
    depth = label(bare(ground_truth, cameras=replace(ground_truth.cameras, degenerate=flag)), until="alignment").depth
    assert not depth.valid.any()
    assert not depth.z.any()


@pytest.mark.slow
def test_a_large_square_clip_gets_depth() -> None:
    ground_truth = scene.recorded("lateral", frames=3, height=384, width=384, focal=400.0)
    depth = label(bare(ground_truth, cameras=ground_truth.cameras, motion=ground_truth.motion), until="alignment").depth
    assert depth.valid.mean() > 0.7
    assert relative_error(depth.z, ground_truth.depth.z, depth.valid) < 0.035
