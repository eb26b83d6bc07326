"""Clips are upscaled and sharpened without a trained renderer.

With ground truth as the DPT's output, they are the true clips.
"""

# pyright: reportOptionalMemberAccess=false, reportOptionalSubscript=false
# true and generated clips have all labels

from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch
from pydantic import ValidationError

from tests.support.training import examples
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.pipelines.evaluate.model.rooms import score
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.geometry import metrics
from worldreel.train.config import LatentConfig, ModelConfig
from worldreel.train.data import sample, targets
from worldreel.train.encoding.geometry import geometry_video
from worldreel.train.experiments import detail, inbetween, warping
from worldreel.train.generate import outputs
from worldreel.train.generate.sampling import generate

ROOM = 6
"""A ball rolls away while the camera orbits. Objects that leave the view or hide each other are followed less well."""


@pytest.fixture(scope="module")
def true() -> AnnotatedClip:
    return rooms.clip(ROOM, frames=17, height=2 * examples.HEIGHT, width=2 * examples.WIDTH)


@pytest.fixture(scope="module")
def upscaled(true) -> AnnotatedClip:
    """The labels of the same room at half the size, with a blurred video."""
    blurred = replace(true, rgb=np.stack([cv2.GaussianBlur(frame, (0, 0), 2.5) for frame in true.rgb]))
    return upscale(ROOM, blurred)


def upscale(room: int, video: AnnotatedClip, *, follow_flow: bool = False) -> AnnotatedClip:
    size = {"frames": examples.FRAMES, "height": examples.HEIGHT, "width": examples.WIDTH}
    batch = sample.collate([targets.from_clip(rooms.clip(room, **size), **size)])
    geometry = detail.upscale_video(geometry_video(batch, LatentConfig())[0], 2)[0]
    keys = outputs.at_latent_frames(detail.enlarge_geometry(examples.truth(batch), 2), gate=True)
    return inbetween.annotate(video, keys, geometry, 0.005, follow_flow=follow_flow)


def test_enlarging_the_geometry_enlarges_every_map_of_the_decoder():
    enlarged = detail.enlarge_geometry(examples.truth(examples.batch("orbit")), 2)
    sizes = {value.shape[2:4] for name, value in enlarged.tensors().items() if name != "camera"}
    assert sizes == {(2 * examples.HEIGHT, 2 * examples.WIDTH)}


def psnr(clip: AnnotatedClip, true: AnnotatedClip) -> float:
    return metrics.psnr(clip.rgb[1:], true.rgb[1:])


@pytest.mark.slow
@pytest.mark.parametrize("key", range(4))
def test_interpolated_masks_and_scene_flow_of_an_upscaled_clip_match_the_ground_truth(upscaled, true, key):
    masks = [clip.motion.dynamic[4 * key] for clip in (upscaled, true)]
    moves = masks[0] & masks[1]
    scale = np.median(true.depth.z / upscaled.depth.z)
    assert moves.sum() > 0.75 * (masks[0] | masks[1]).sum()

    actual, expected = (clip.motion.key_scene_flow[key][moves] for clip in (upscaled, true))
    assert (
        np.median(np.linalg.norm(actual * scale - expected, axis=-1)) < 0.1 * np.linalg.norm(expected, axis=-1).mean()
    )
    assert np.median(np.abs(upscaled.key_flow.forward[key] - true.key_flow.forward[key])) < 0.2


@pytest.mark.slow
def test_following_optical_flow_lowers_the_scene_flow_error_of_a_bouncing_object():
    room = next(n for n in range(99) if "bounces to" in rooms.build(n, frames=2, height=16, width=16)[2])
    true = rooms.clip(room, frames=17, height=2 * examples.HEIGHT, width=2 * examples.WIDTH)
    straight, bent = (score(upscale(room, true, follow_flow=flag), true, None).scene_flow for flag in (False, True))
    assert bent < 0.6 * straight


def test_touching_objects_are_split_only_if_they_move_in_different_directions():
    mask = torch.zeros(20, 40, dtype=torch.bool)
    scene_flow = torch.zeros(20, 40, 3)
    mask[5:15, 5:35] = True
    scene_flow[..., 0] = torch.linspace(0.5, 1, 40)
    assert [int(part.sum()) for part in inbetween.split_into_objects(mask, scene_flow)] == [300]

    scene_flow[:, 25:] = torch.tensor([0.0, 0, 1])
    assert sorted(int(part.sum()) for part in inbetween.split_into_objects(mask, scene_flow)) == [100, 200]


@pytest.mark.slow
def test_warping_sharpens_the_video_and_keeps_the_labels(upscaled, true):
    sharp = warping.sharpen(upscaled, true.rgb[0])
    assert np.array_equal(sharp.rgb[0], true.rgb[0])
    assert psnr(sharp, true) > psnr(upscaled, true) + 2
    assert (sharp.depth, sharp.cameras, sharp.motion) == (upscaled.depth, upscaled.cameras, upscaled.motion)


@pytest.mark.slow
def test_upscaling_model_doubles_the_frame_rate_and_starts_with_the_input_image(true):
    models = examples.built(warp=True, upscale=2)
    clip = generate(models, true.rgb[0], "a room", frames=17, height=96, width=128, steps=1, guidance=1.0)
    assert (clip.shape, clip.fps) == ((17, 96, 128), 16)
    assert np.array_equal(clip.rgb[0], true.rgb[0])


def test_warping_requires_the_geometry_latent():
    with pytest.raises(ValidationError, match="warp and upscale need geometry_latent=true"):
        ModelConfig(warp=True, geometry_latent=False)
