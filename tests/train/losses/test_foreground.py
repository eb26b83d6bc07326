"""The extra weight of dynamic objects in the loss of the geometry latent."""

from dataclasses import replace

import pytest
import torch

from tests.support.training import examples
from worldreel.train import stages
from worldreel.train.config import Generator
from worldreel.train.data.noise import Noise
from worldreel.train.losses import supervised


def test_moving_pixel_marks_its_latent_cell_in_its_own_and_the_next_latent_frame():
    batch = examples.batch("orbit")
    dynamic = torch.zeros_like(batch.dynamic)
    dynamic[0, 1, 9, 17] = True
    cells = supervised.dynamic_cells(replace(batch, dynamic=dynamic), torch.zeros(1, 3, 16, 6, 8))
    assert cells[0, :, 0].nonzero().tolist() == [[1, 1, 2], [2, 1, 2]]


@pytest.mark.parametrize(("is_dynamic", "factor"), [(True, 5), (False, 1)])
def test_foreground_weight_scales_only_the_geometry_diffusion_loss_of_moving_regions(is_dynamic, factor):
    batch = examples.batch("orbit")
    noise = Noise(seed=0, positions=(0,))
    batch = replace(batch, dynamic=torch.full_like(batch.dynamic, is_dynamic))

    with torch.no_grad():
        plain, weighted = (stages.loss(Generator(foreground=w), examples.built(), batch, noise) for w in (0.0, 4.0))

    assert weighted["diffusion_geometry"].item() == pytest.approx(factor * plain["diffusion_geometry"].item(), rel=1e-5)
    assert weighted["diffusion_rgb"] == plain["diffusion_rgb"]


def test_generator_stage_needs_motion_masks_only_with_a_foreground_weight():
    assert not Generator().parts_beside_latents
    assert Generator(foreground=4.0).parts_beside_latents == {"motion.dynamic"}
