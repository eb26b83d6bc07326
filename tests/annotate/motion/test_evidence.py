"""Tests the motion segmentation network with its bundled weights, on renderers that it was not trained on."""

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
from worldreel.annotate.motion import cues, evidence
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.geometry import filters

SIZE = {"frames": 7, "height": 120, "width": 160}


def predict_motion_mask(clip: AnnotatedClip, every: int = 1) -> np.ndarray:
    """Runs the motion network on a clip's frames and cameras, with estimated flow."""
    flow = compute_flow(clip.with_(flow=None), Dis().load()).flow
    return evidence.load("cpu", every)(clip.rgb, clip.cameras, flow) > 0


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "every"), [("orbit", 1), ("orbit", 2), ("static", 2)])
def test_motion_network_segments_the_moving_object(kind: str, every: int) -> None:
    clip = scene.clip(kind, focal=150.0, **SIZE)
    predicted = predict_motion_mask(clip, every)
    truth = clip.motion.dynamic
    assert (predicted & truth).sum() > 0.85 * (predicted | truth).sum()


@pytest.mark.slow
def test_motion_network_finds_no_motion_in_a_static_room() -> None:
    world = scene.build("handheld", focal=150.0, seed=0, **SIZE)
    rgb = scene.render(replace(world, bodies=world.bodies[:-1]), SIZE["height"], SIZE["width"])
    assert predict_motion_mask(scene.clip("handheld", focal=150.0, **SIZE).with_(rgb=rgb)).mean() < 1e-3


@pytest.mark.slow
def test_motion_network_marks_a_moving_object_but_not_its_shadow() -> None:
    """The camera is fixed, so the pixels that darken outside the object's path are its shadow."""
    captions = ((number, rooms.build(number, **SIZE)[2]) for number in range(200))
    clip = rooms.clip(next(n for n, text in captions if "camera stands still" in text and "bounces to" in text), **SIZE)
    object_path = cv2.dilate(clip.motion.dynamic.any(0).astype(np.uint8), np.ones((3, 3), np.uint8)) > 0
    shadow = (clip.rgb.max(0) - clip.rgb > 15).all(-1) & ~object_path

    predicted = predict_motion_mask(clip)

    assert shadow.sum() > 500
    assert predicted[shadow].mean() < 0.2 < 0.8 < predicted[clip.motion.dynamic].mean()


@pytest.mark.parametrize("unit", [1e-3, 1e3])
def test_motion_network_inputs_do_not_depend_on_the_scale_of_the_cameras(unit: float) -> None:
    clip = scene.tiny(frames=2)
    poses = clip.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= unit
    scaled_cameras = replace(clip.cameras, world_from_cam=poses)

    original = cues.MotionCues(clip.rgb, clip.cameras, clip.flow).compute([0]).numpy()
    scaled = cues.MotionCues(clip.rgb, scaled_cameras, clip.flow).compute([0]).numpy()

    assert (np.abs(original.astype(int) - scaled) > 1).mean() < 0.01


@pytest.mark.slow
def test_motion_network_inputs_match_between_batched_torch_and_per_frame_opencv(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A GPU takes the batched path, and a CPU the one through OpenCV."""
    clip = scene.clip("orbit", frames=5, height=48, width=64, focal=60.0)
    motion_cues = cues.MotionCues(clip.rgb, clip.cameras, clip.flow)
    per_frame = torch.cat([motion_cues.compute([t]) for t in (0, 2, 4)])

    monkeypatch.setattr(filters, "_has_opencv", lambda _: False)
    differs = (motion_cues.compute([0, 2, 4]).int() - per_frame).abs() > 1

    assert differs.float().mean((0, 2, 3)).max() < 0.01


@pytest.mark.slow
def test_motion_network_inputs_are_computed_without_leaving_the_device() -> None:
    """Tensors of the meta device have no values to copy, and do not mix with those of the CPU."""
    clip = scene.tiny(frames=3)
    features = cues.MotionCues(clip.rgb, clip.cameras, clip.flow, "meta").compute([0, 1])
    assert (features.device.type, features.shape) == ("meta", (2, cues.NUM_CHANNELS, *clip.shape[1:]))


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_motion_network_gives_the_same_masks_on_gpu_and_cpu() -> None:
    clip = scene.clip("orbit", focal=150.0, **SIZE | {"frames": 3})
    on_cpu, on_gpu = (evidence.load(device)(clip.rgb, clip.cameras, clip.flow) > 0 for device in ("cpu", "cuda"))
    assert (on_cpu != on_gpu).mean() < 1e-3


@pytest.mark.release
def test_motion_network_training_fits_one_synthetic_scene() -> None:
    world = train_motion_unet.examples(0)
    predicted = train_motion_unet.trained([world], 60)(torch.from_numpy(world[:, :-1])).detach().numpy() > 0
    truth = world[:, -1] > 50
    assert (predicted & truth).sum() > 0.7 * (predicted | truth).sum()
