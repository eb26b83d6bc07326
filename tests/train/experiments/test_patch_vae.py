"""The small VAE of rooms can start as a cosine transform."""

import pytest
import torch

from worldreel.annotate.datasets.synthetic import rooms
from worldreel.train.config import ModelConfig
from worldreel.train.data.sample import normalize_rgb
from worldreel.train.encoding import latents
from worldreel.train.experiments.bases.patch_vae import BatchRenorm, PatchVAE
from worldreel.train.experiments.recipes import ROOMS_TEXT
from worldreel.train.saved import loading

DCT = ModelConfig(base="rooms", vae="dct", text=ROOMS_TEXT)


@pytest.mark.slow
def test_dct_initialized_vae_reconstructs_a_video_without_training(tmp_path):
    video = normalize_rgb(torch.from_numpy(rooms.clip(0).rgb))[None]
    vae = loading.build(DCT).vae
    vae.save_pretrained(tmp_path)

    def error(model: PatchVAE) -> torch.Tensor:
        return (latents.decode(model, latents.encode(model, video).mean) - video).square().mean()

    assert error(vae) < 0.2 * error(PatchVAE().eval())
    assert error(PatchVAE.from_pretrained(tmp_path)) == error(vae)


def test_dct_initialization_works_on_the_meta_device():
    with torch.device("meta"):
        vae = PatchVAE()
        vae.start_as_dct()
    assert all(value.is_meta for value in vae.state_dict().values())


def test_batch_renorm_normalizes_by_running_statistics_during_training():
    norm = BatchRenorm(2, affine=False, momentum=0.05)
    generator = torch.Generator().manual_seed(0)
    for _ in range(30):
        norm(3 + 2 * torch.randn(4, 2, 3, 8, 8, generator=generator))
    bright = 5 + torch.randn(4, 2, 3, 8, 8, generator=generator)

    in_training = norm(bright)

    assert 0.8 < in_training.mean() < 1.1  # the statistics of this batch would give 0
    torch.testing.assert_close(in_training, norm.eval()(bright))
