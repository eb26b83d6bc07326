"""The network that tells what moves, with the weights that ship, on frames of renderers that it was not trained on."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch

from tests.benchmarks.motion_unet import train_motion_unet
from tests.support import scene
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.stage import compute_flow
from worldreel.annotate.motion import cues, evidence, filters
from worldreel.shared.clip import AnnotatedClip

SIZE = {"frames": 7, "height": 120, "width": 160}


def moving(clip: AnnotatedClip, every: int = 1) -> np.ndarray:
    """By its frames and cameras alone."""
    flow = compute_flow(clip.with_(flow=None), Dis().load()).flow
    return evidence.load("cpu", every)(clip.rgb, clip.cameras, flow) > 0


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "every"), [("orbit", 1), ("orbit", 2), ("static", 2)])
def test_it_finds_the_moving_object(kind: str, every: int) -> None:
    clip = scene.clip(kind, focal=150.0, **SIZE)
    found = moving(clip, every)
    true = clip.motion.dynamic
    assert (found & true).sum() > 0.85 * (found | true).sum()


@pytest.mark.slow
def test_a_still_room_stays_still() -> None:
    world = scene.build("handheld", focal=150.0, seed=0, **SIZE)
    rgb = scene.render(replace(world, bodies=world.bodies[:-1]), SIZE["height"], SIZE["width"])
    assert moving(scene.clip("handheld", focal=150.0, **SIZE).with_(rgb=rgb)).mean() < 1e-3


@pytest.mark.slow
def test_a_shadow_does_not_move() -> None:
    """Before a camera that stands still, what changes where the object never comes is its shadow."""
    captions = ((number, rooms.build(number, **SIZE)[2]) for number in range(200))
    clip = rooms.clip(next(n for n, text in captions if "camera stands still" in text and "bounces to" in text), **SIZE)
    passed = cv2.dilate(clip.motion.dynamic.any(0).astype(np.uint8), np.ones((3, 3), np.uint8)) > 0
    shadow = (clip.rgb.max(0) - clip.rgb > 15).all(-1) & ~passed
    found = moving(clip)
    assert shadow.sum() > 500
    assert found[shadow].mean() < 0.2 < 0.8 < found[clip.motion.dynamic].mean()


@pytest.mark.parametrize("unit", [1e-3, 1e3])
def test_cues_of_the_shortest_clip_are_the_same_in_any_unit(unit: float) -> None:
    clip = scene.tiny(frames=2)
    path = clip.cameras.world_from_cam.copy()
    path[:, :3, 3] *= unit
    one, other = (
        cues.Cues(clip.rgb, one, clip.flow).of([0]).numpy()
        for one in (clip.cameras, replace(clip.cameras, world_from_cam=path))
    )
    assert (np.abs(one.astype(int) - other) > 1).mean() < 0.01


@pytest.mark.slow
def test_cues_are_the_same_in_a_batch_and_without_opencv(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a GPU computes them."""
    clip = scene.clip("orbit", frames=5, height=48, width=64, focal=60.0)
    seen = cues.Cues(clip.rgb, clip.cameras, clip.flow)
    singly = torch.cat([seen.of([t]) for t in (0, 2, 4)])
    monkeypatch.setattr(filters, "_has_opencv", lambda _: False)
    differs = (seen.of([0, 2, 4]).int() - singly).abs() > 1
    assert differs.float().mean((0, 2, 3)).max() < 0.01


@pytest.mark.slow
def test_cues_never_leave_their_device() -> None:
    """Tensors of the meta device have no values to copy, and do not mix with those of the CPU."""
    clip = scene.tiny(frames=3)
    found = cues.Cues(clip.rgb, clip.cameras, clip.flow, "meta").of([0, 1])
    assert (found.device.type, found.shape) == ("meta", (2, cues.NUM_CHANNELS, *clip.shape[1:]))


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_a_gpu_finds_what_a_cpu_finds() -> None:
    clip = scene.clip("orbit", focal=150.0, **SIZE | {"frames": 3})
    on_cpu, on_gpu = (evidence.load(device)(clip.rgb, clip.cameras, clip.flow) > 0 for device in ("cpu", "cuda"))
    assert (on_cpu != on_gpu).mean() < 1e-3


@pytest.mark.release
def test_training_learns_a_world() -> None:
    world = train_motion_unet.examples(0)
    found = train_motion_unet.trained([world], 60)(torch.from_numpy(world[:, :-1])).detach().numpy() > 0
    true = world[:, -1] > 50
    assert (found & true).sum() > 0.7 * (found | true).sum()
