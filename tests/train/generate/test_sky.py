"""A model learns where the sky is, and a generated clip has no depth there."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from tests.support.training import unreliable
from worldreel.train.config import (
    Decoding,
    ModelConfig,
)
from worldreel.train.generate import sampling
from worldreel.train.losses import terms
from worldreel.train.saved import loading


@pytest.fixture(scope="module")
def fitted():
    """Overfits a model's decoder to the sky mask of one clip, and returns the model and that clip's latents."""
    models = loading.build(ModelConfig())
    batch = unreliable.batch(unreliable.make().clip)
    latents = models.latents(batch)
    optimizer = torch.optim.Adam(models.dpt.parameters(), lr=5e-3)
    for _ in range(40):
        optimizer.zero_grad()
        terms.decoding(Decoding(), models.dpt(latents.geometry.mean), batch)["sky"].backward()
        optimizer.step()
    return models, torch.cat((latents.rgb.mean, latents.geometry.mean), dim=2)


@pytest.mark.slow
@pytest.mark.parametrize("warp", [False, True])
@torch.no_grad()
def test_generated_clip_has_the_learned_sky_mask_and_no_depth_or_scene_flow_there(fitted, warp):
    models, z0 = fitted
    models = replace(models, config=models.config.changed(warp=warp))

    clip = sampling.start_decoding(models, z0, torch.zeros(48, 64, 3), "", sampling.Sampler())()

    sky = clip.motion.sky
    true_sky = unreliable.make().sky
    assert (sky & true_sky).sum() / (sky | true_sky).sum() > 0.7
    assert np.array_equal(clip.depth.valid, ~sky)
    assert not clip.depth.z[sky].any()
    assert not clip.motion.key_scene_flow[sky[:-1:4]].any()
