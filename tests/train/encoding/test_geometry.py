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


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("option", PixelFilter.model_fields)
def test_a_pixel_filter_changes_weights_and_nothing_else(option, seed):
    clip = unreliable.make(seed).clip
    plain = unreliable.batch(clip)
    filtered = unreliable.batch(clip, WindowExclusions(pixels=PixelFilter(**{option: FILTERS[option]})))
    assert np.array_equal(video_of(plain), video_of(filtered))
    tensors = {name: value for name, value in vars(plain).items() if isinstance(value, torch.Tensor)}
    changed = [name for name, value in tensors.items() if not torch.equal(value, getattr(filtered, name))]
    assert changed
    assert all(name.endswith("_weight") for name in changed)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("unusable_labels", [(), ("dynamic",), ("cameras",)])
def test_only_sky_or_distance_gives_the_far_value(seed, unusable_labels):
    made = unreliable.make(seed)
    z = np.where(made.clip.overlay, 0, made.clip.depth.z)
    is_distant = z >= np.quantile(z[z > 0], 0.979)
    is_far = video_of(unreliable.batch(made.clip, WindowExclusions(labels=frozenset(unusable_labels))))[..., 0] == 1
    assert is_far[made.sky].all()
    assert not is_far[~made.sky & ~is_distant].any()


def test_a_hole_gets_the_nearest_known_depth():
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
    """A ground that recedes from 5 to 15, and on it a moving object of 8 x 4 pixels, 1 % of the frame."""
    clip = scene.tiny("orbit")
    box = np.s_[:, 20:28, 30:34]
    z = np.broadcast_to(np.linspace(15, 5, 48, dtype=np.float32)[:, None], clip.shape).copy()
    z[box] = z_of_object
    dynamic = np.zeros(clip.shape, bool)
    dynamic[box] = True
    clip = clip.with_(depth=replace(clip.depth, z=z, valid=z > 0), motion=replace(clip.motion, dynamic=dynamic))
    return unreliable.batch(clip), box


def test_an_object_without_depth_stands_on_the_ground():
    batch, box = with_object(np.zeros(4))
    assert (batch.depth[0][box] == batch.depth[0, 0, 28, 0]).all()


def test_a_small_near_object_keeps_its_shape():
    batch, box = with_object(np.linspace(1, 2, 4))
    assert (np.diff(video_of(batch)[..., 0][box], axis=-1) > 0).all()


def test_static_pixels_get_the_true_flow_and_others_keep_their_own():
    made = unreliable.make()
    flow = flow_target(unreliable.batch(made.clip), LatentConfig())[0].numpy()
    others = (made.clip.motion.dynamic | made.unknown | made.holes)[:-1]
    scene_pixels = ~(made.sky | made.clip.overlay)[:-1]
    assert np.abs(flow - scene.tiny("many_moving").flow.forward)[scene_pixels & ~others].max() < 1e-3
    assert (flow == made.clip.flow.forward)[scene_pixels & others].all()


def test_untrusted_cameras_give_no_flow():
    batch = unreliable.batch(unreliable.make().clip, WindowExclusions(labels=frozenset({"cameras"})))
    assert torch.equal(flow_target(batch, LatentConfig()), batch.flow)


def test_a_latent_cell_has_the_mean_weight_of_its_pixels_and_frames():
    clip = scene.tiny("orbit")
    valid = clip.depth.valid.copy()
    valid[2, 8:12, 16:24] = False
    batch = unreliable.batch(clip.with_(depth=replace(clip.depth, valid=valid)))
    expected = torch.ones(1, 3, 1, 6, 8)
    expected[0, 1, 0, 1, 2] = 7 / 8
    assert torch.equal(cell_weights(batch, expected), expected)
