"""Decoding only the latent frames of a window changes none of the decoder's targets."""

from dataclasses import replace

import pytest
import torch

from tests.support import scene
from tests.support.training import unreliable
from worldreel.shared import shards
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.labels.weights import WindowExclusions
from worldreel.train.data import targets

FILTERED = WindowExclusions(instances=(1,), pixels=PixelFilter(edge_px=2, residual_px=3, cycle_px=3, uncertainty=0.5))


@pytest.mark.slow
@pytest.mark.parametrize("exclusions", [WindowExclusions(), FILTERED])
@pytest.mark.parametrize("start", [0, 8])
def test_decoding_only_every_fourth_frame_gives_the_same_targets_as_decoding_all(start, exclusions):
    clip = scene.tiny("many_moving", frames=21) if start else unreliable.make().clip
    members = shards.encode(clip, shards.Store())
    frames = range(start, start + 9, 4)
    sparse = shards.decode(clip.id, members, frames)
    assert sparse.depth.valid.any((1, 2)).nonzero()[0].tolist() == list(frames)

    options = {"start": start, "exclusions": exclusions, "first_frame": torch.zeros(32, 48, 3, dtype=torch.uint8)}
    from_sparse, from_all = (
        targets.from_clip(decoded, 9, 32, 48, **options) for decoded in (sparse, shards.decode(clip.id, members))
    )

    tensors = {name: value for name, value in vars(from_all).items() if isinstance(value, torch.Tensor)}
    assert [name for name, value in tensors.items() if not value.equal(getattr(from_sparse, name))] == []


@pytest.mark.parametrize("store", [shards.Store(), shards.Store(pointmaps="dense")])
def test_sample_pointmap_is_the_clips_pointmap_scaled_to_a_mean_distance_of_one(store):
    clip = scene.tiny("orbit")
    clip = shards.decode(clip.id, shards.encode(clip, store))
    if clip.points is not None:  # no pinhole camera gives these
        clip = clip.with_(points=replace(clip.points, p_cam=clip.points.p_cam + 0.5))

    sample = targets.from_clip(clip, *clip.shape)

    assert torch.allclose(sample.points * sample.scale, torch.from_numpy(clip.pointmap()[::4]), atol=1e-4)
    assert float(sample.points.norm(dim=-1).mean()) == pytest.approx(1, rel=1e-5)
