"""If the networks give the ground truth, exactly or with slight noise, every generated frame has true labels.

The expected labels come from ray casting, which shares no code with generation.
"""

# pyright: reportOptionalMemberAccess=false, reportOptionalSubscript=false
# true and generated clips have all labels

import itertools
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from tests.support.tiers import slow_except
from tests.support.training import examples
from worldreel.annotate.datasets.synthetic import raycast
from worldreel.shared.clip import AnnotatedClip
from worldreel.train.data import sample, targets
from worldreel.train.encoding.geometry import geometry_video
from worldreel.train.generate import sampling
from worldreel.train.models.world_model import Models

FRAMES, HEIGHT, WIDTH = 9, 96, 128
SCENES = {"room": 12.0, "deep": 300.0, "sky": 1e5}
"""The distance of the walls in meters. The sky is all beyond 300."""
SPEEDS = {"slow": 0.04, "fast": 0.45}
"""Meters a frame. The fast box crosses twice its width between latent frames."""
CASES = itertools.product(SCENES, SPEEDS, ("fixed", "moving"), (0.0, 0.01))
TOLERANCES = {
    "cameras": (1e-3, 1e-3),
    "depth": (0.002, 0.02),
    "object depth": (0.002, 0.04),
    "sky": (0.006, 0.006),
    "mask": (0.09, 0.09),
    "object flow": (0.01, 0.05),
    "flow px": (0.005, 0.25),
    "backward flow": (0.1, 0.13),
    "scene flow": (0.13, 0.13),
    "static scene flow": (0.005, 0.005),
}
"""Without and with noise. A fifth of the objects' pixels lie on their boundaries, where tracking can be a pixel off."""


def hall(scene: str, speed: str, camera: str) -> AnnotatedClip:
    """Ray-casts a labeled clip with a box that crosses the view, an approaching ball, and a pillar behind them."""
    t = np.arange(FRAMES) - 4.0
    ones = np.ones(FRAMES)
    moved = SPEEDS[speed] * t
    box = raycast.poses(moved, 0.6 * ones, 4.5 * ones, yaw_deg=20.0)
    ball = raycast.poses(-2 - moved / 3, -1.2 * ones, 7 - moved / 2)
    travel = t * (camera == "moving")
    far = SCENES[scene]
    world = raycast.World(
        low=np.array([-far, -far, -far]),
        high=np.array([far, 1.6, far]),
        bodies=(
            raycast.Body(half_m=np.full(3, 0.45), stage_from_body=box, instance=1),
            raycast.Body(half_m=np.full(3, 0.6), stage_from_body=ball, instance=2, round=True),
            raycast.Body(half_m=np.array([0.5, 1.6, 0.5]), stage_from_body=raycast.poses(2 * ones, 0 * ones, 9 * ones)),
        ),
        stage_from_cam=raycast.poses(-0.06 * travel, 0 * ones, 0.08 * travel, yaw_deg=0.7 * travel),
        intrinsics=(100.0, 100.0, WIDTH / 2, HEIGHT / 2),
    )

    hits = [raycast.cast(world, frame, raycast.centers(HEIGHT, WIDTH)) for frame in range(FRAMES)]
    clip = raycast.build_annotated_clip(world, hits, np.zeros((FRAMES, HEIGHT, WIDTH, 3), np.uint8), "hall", "hall", "")
    sky = clip.depth.z > 1e3
    return clip.with_(
        depth=replace(clip.depth, z=clip.depth.z * ~sky, valid=~sky), motion=replace(clip.motion, sky=sky)
    )


def generate(truth: AnnotatedClip, noise: float) -> tuple[AnnotatedClip, float]:
    """Generates a clip with a mocked VAE and decoder, which return the ground truth plus smooth noise.

    Returns the clip, and the length of its unit in meters.
    """
    random = torch.Generator().manual_seed(0)

    def smooth_noise(frames: int) -> torch.Tensor:
        coarse = torch.randn(frames, 3, HEIGHT // 8, WIDTH // 8, generator=random)
        fine = F.interpolate(coarse, (HEIGHT, WIDTH), mode="bilinear").movedim(1, -1)
        return noise * fine / fine.std()

    models = examples.built()
    batch = sample.collate([targets.from_clip(truth, FRAMES, HEIGHT, WIDTH)])
    video = geometry_video(batch, models.config.latent)[0][0] + smooth_noise(FRAMES)
    exact = examples.truth(batch)
    depth = exact.depth.masked_fill(batch.sky, 0.1)  # no loss decides the depth of the sky
    predicted = replace(
        exact, depth=depth * (1 + smooth_noise(3)[..., 0]), scene_flow=exact.scene_flow * (1 + smooth_noise(3))
    )
    rgb = sample.normalize_rgb(batch.rgb)
    with patch.multiple(Models, decode=lambda *_: (rgb, predicted), geometry_video=lambda *_: video):
        clip = sampling.start_decoding(models, torch.zeros(1, 3, 32, 1, 1), rgb[0, 0], "", sampling.Sampler())()
    return clip, float(batch.scale)


def worst_errors(generated: AnnotatedClip, truth: AnnotatedClip, meters: float) -> dict[str, float]:
    """Returns each generated label's error in its worst frame. Invalid scene flow counts as zero motion."""

    def means(values: np.ndarray, masks: np.ndarray) -> np.ndarray:
        return np.array([frame[mask].mean() for frame, mask in zip(values, masks)])

    def lengths(vectors: np.ndarray, masks: np.ndarray) -> np.ndarray:
        return means(np.linalg.norm(vectors, axis=-1), masks)

    moving = truth.motion.dynamic
    poses = generated.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= meters
    log_error = np.abs(np.log((generated.depth.z * meters).clip(1e-3) / truth.depth.z.clip(1e-3)))
    steps = meters * generated.motion.scene_flow * generated.motion.scene_flow_valid[..., None]
    speed = lengths(truth.motion.scene_flow, moving)
    errors = {
        "cameras": np.abs(poses - truth.cameras.world_from_cam),
        "depth": means(log_error, truth.depth.valid & generated.depth.valid),
        "object depth": means(log_error, moving & generated.depth.valid),
        "sky": (generated.depth.valid != truth.depth.valid).mean((1, 2)),
        "mask": means(generated.motion.dynamic != moving, generated.motion.dynamic | moving),
        "object flow": np.abs(lengths(generated.flow.forward, moving) / lengths(truth.flow.forward, moving) - 1),
        "flow px": lengths(generated.flow.forward - truth.flow.forward, np.ones_like(moving)),
        "backward flow": lengths(generated.flow.backward - truth.flow.backward, moving[1:])
        / lengths(truth.flow.backward, moving[1:]),
        "scene flow": lengths(steps - truth.motion.scene_flow, moving) / speed,
        "static scene flow": lengths(steps, ~moving) / speed,
    }
    return {name: float(error.max()) for name, error in errors.items()}


@pytest.mark.parametrize("case", slow_except(CASES, ("deep", "fast", "fixed", 0.01)), ids=str)
def test_ground_truth_network_outputs_give_accurate_labels_in_every_generated_frame(case):
    *world, noise = case
    truth = hall(*world)
    generated, meters = generate(truth, noise)
    errors = worst_errors(generated, truth, meters)
    assert {name: error for name, error in errors.items() if not error <= TOLERANCES[name][noise > 0]} == {}
