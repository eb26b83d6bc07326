"""The hand-set VAE is the average it claims to be, and carries depth and flow."""

import pytest
import torch
from torch.nn import functional as F

from tests.support import scene
from tests.support.training import examples
from worldreel.train.config import LatentConfig
from worldreel.train.data import sample, targets
from worldreel.train.encoding import latents
from worldreel.train.encoding.geometry import depth_and_flow, geometry_video
from worldreel.train.experiments.bases import pooling


def test_pooling_vae_latents_equal_the_averages_of_pixel_blocks():
    vae = examples.built().vae
    video = torch.rand(1, 3, 9, 32, 48, generator=torch.Generator().manual_seed(0)) * 2 - 1

    mean = vae.encode(video).latent_dist.mean[:, : pooling.SIGNALS] / pooling.LATENT_GAIN

    after_first = F.avg_pool3d(video[:, :, 1:], 4)
    blocks = torch.cat((F.avg_pool3d(video[:, :, :1], (1, 4, 4)), after_first), dim=2)
    quarters = blocks.unflatten(-1, (6, 2)).unflatten(-3, (4, 2)).permute(0, 1, 4, 6, 2, 3, 5)
    assert torch.allclose(mean, quarters.flatten(1, 3), atol=0.01)


def test_pooling_vae_reconstructs_a_constant_color():
    vae = examples.built().vae
    video = torch.tensor([0.5, -0.8, 0.2])[None, :, None, None, None].expand(1, 3, 9, 48, 64)
    again = vae.decode(vae.encode(video).latent_dist.mean).sample
    assert (again - video)[..., 4:-4, 4:-4].abs().max() < 0.02


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["orbit", "many_moving"])
def test_pooling_vae_reconstructs_depth_and_flow_with_a_small_error(kind, capsys):
    clip = scene.clip(kind, frames=9, height=96, width=128, focal=120.0)
    batch = sample.collate([targets.from_clip(clip, 9, 96, 128)])
    vae = examples.built().vae

    video, ranges = geometry_video(batch, LatentConfig())
    depth, flow = depth_and_flow(latents.decode(vae, latents.encode(vae, video).mean), ranges)

    abs_rel = ((depth - batch.depth).abs() / batch.depth).mean().item()
    epe = (flow - batch.flow).norm(dim=-1).mean().item()
    with capsys.disabled():
        print(f"\nround trip of {kind}: depth AbsRel {abs_rel:.3f}, flow EPE {epe:.3f} px")
    assert abs_rel < 0.12
    assert epe < 0.4 * batch.flow.norm(dim=-1).mean().item()


def test_zeroed_residual_branches_of_the_pooling_vae_get_gradients():
    vae = pooling.init_as_average_pooling(examples.built().vae.__class__.from_config(examples.built().vae.config))
    video = torch.rand(1, 3, 9, 16, 16)
    vae.decode(vae.encode(video).latent_dist.mean).sample.square().mean().backward()
    branches = [value for name, value in vae.named_parameters() if name.endswith("conv2.conv.weight")]
    assert all(value.grad.abs().max() > 0 for value in branches)
