"""The geometry video holds the best estimate, however uncertain it is."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from tests.support import scene
from tests.support.training import unreliable
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.labels.weights import WindowExclusions
from worldreel.train.config import (
    LatentConfig,
)
from worldreel.train.data import sample
from worldreel.train.encoding.geometry import cell_weights, flow_target, geometry_video

FILTERS = {
    "edge_px": 20,
    "residual_px": 3,
    "cycle_px": 0.01,
    "uncertainty": 0.5,
    "min_confidence": 0.5,
    "soft_weights": False,
}


def video_of(batch: sample.Batch) -> np.ndarray:
    return geometry_video(batch, LatentConfig())[0][0].numpy()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("option", PixelFilter.model_fields)
def test_pixel_filter_changes_only_loss_weights_and_no_target_values(option, seed):
    clip = unreliable.make(seed).clip
    unfiltered = unreliable.batch(clip)
    filtered = unreliable.batch(clip, WindowExclusions(pixels=PixelFilter(**{option: FILTERS[option]})))

    assert np.array_equal(video_of(unfiltered), video_of(filtered))
    tensors = {name: value for name, value in vars(unfiltered).items() if isinstance(value, torch.Tensor)}
    changed = [name for name, value in tensors.items() if not torch.equal(value, getattr(filtered, name))]
    assert changed
    assert all(name.endswith("_weight") for name in changed)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("unusable_labels", [(), ("dynamic",), ("cameras",)])
def test_normalized_depth_is_one_only_on_the_sky_and_on_the_farthest_pixels(seed, unusable_labels):
    example = unreliable.make(seed)
    z = np.where(example.clip.overlay, 0, example.clip.depth.z)
    is_distant = z >= np.quantile(z[z > 0], 0.979)

    is_far = video_of(unreliable.batch(example.clip, WindowExclusions(labels=frozenset(unusable_labels))))[..., 0] == 1

    assert is_far[example.sky].all()
    assert not is_far[~example.sky & ~is_distant].any()


def test_depth_hole_is_filled_from_the_nearest_valid_pixel():
    clip = scene.tiny("orbit")
    valid = clip.depth.valid.copy()
    valid[:, 10:14] = False
    batch = unreliable.batch(clip.with_(depth=replace(clip.depth, z=clip.depth.z * valid, valid=valid), motion=None))
    assert np.array_equal(batch.depth[0, :, 10:14], clip.depth.z[:, [9, 9, 14, 14]])


def test_a_frame_without_depth_takes_that_of_its_neighbor():
    clip = scene.tiny("orbit")
    valid = clip.depth.valid.copy()
    valid[-1] = False
    batch = unreliable.batch(clip.with_(depth=replace(clip.depth, z=clip.depth.z * valid, valid=valid), motion=None))
    assert torch.equal(batch.depth[0, -1], batch.depth[0, -2])


def with_object(z_of_object: np.ndarray) -> tuple[sample.Batch, tuple]:
    """Builds a batch with a moving object of 8 x 4 pixels (1 % of the frame) on a ground that recedes from 5 to 15.

    Returns the batch and the object's slices.
    """
    clip = scene.tiny("orbit")
    box = np.s_[:, 20:28, 30:34]
    z = np.broadcast_to(np.linspace(15, 5, 48, dtype=np.float32)[:, None], clip.shape).copy()
    z[box] = z_of_object
    dynamic = np.zeros(clip.shape, bool)
    dynamic[box] = True
    clip = clip.with_(depth=replace(clip.depth, z=z, valid=z > 0), motion=replace(clip.motion, dynamic=dynamic))
    return unreliable.batch(clip), box


def test_moving_object_without_depth_gets_the_depth_of_the_ground_at_its_foot():
    batch, box = with_object(np.zeros(4))
    assert (batch.depth[0][box] == batch.depth[0, 0, 28, 0]).all()


def test_depth_normalization_does_not_clip_a_small_near_moving_object():
    batch, box = with_object(np.linspace(1, 2, 4))
    assert (np.diff(video_of(batch)[..., 0][box], axis=-1) > 0).all()


def test_flow_target_is_the_rigid_flow_on_static_pixels_and_the_estimate_elsewhere():
    example = unreliable.make()
    flow = flow_target(unreliable.batch(example.clip), LatentConfig())[0].numpy()
    others = (example.clip.motion.dynamic | example.unknown | example.holes)[:-1]
    scene_pixels = ~(example.sky | example.clip.overlay)[:-1]

    assert np.abs(flow - scene.tiny("many_moving").flow.forward)[scene_pixels & ~others].max() < 1e-3
    assert (flow == example.clip.flow.forward)[scene_pixels & others].all()


def test_flow_target_is_the_estimated_flow_if_cameras_are_excluded():
    batch = unreliable.batch(unreliable.make().clip, WindowExclusions(labels=frozenset({"cameras"})))
    assert torch.equal(flow_target(batch, LatentConfig()), batch.flow)


def test_loss_weight_of_a_latent_cell_is_the_mean_over_its_pixels_and_frames():
    clip = scene.tiny("orbit")
    valid = clip.depth.valid.copy()
    valid[2, 8:12, 16:24] = False
    batch = unreliable.batch(clip.with_(depth=replace(clip.depth, valid=valid)))

    expected = torch.ones(1, 3, 1, 6, 8)
    expected[0, 1, 0, 1, 2] = 7 / 8
    assert torch.equal(cell_weights(batch, expected), expected)
