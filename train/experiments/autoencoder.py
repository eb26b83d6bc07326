"""The stage `autoencoder`: a small model's own VAE learns to reconstruct RGB videos and geometry videos."""

import torch
from jaxtyping import Float
from torch import Tensor, nn

from ...shared.clip import KEY_STRIDE
from ..config import Autoencoder
from ..data.noise import Noise
from ..data.sample import Batch, normalize_rgb
from ..encoding.geometry import geometry_video
from ..loss import GEOMETRY
from ..losses.reduce import masked_mean
from ..models.world_model import Models
from ..stages.averaging import Losses

SQUARED_WEIGHT = 4.0
"""Weight of squared errors, which PSNR measures, relative to absolute errors, which keep edges sharp."""


def trainable(stage: Autoencoder, models: Models) -> dict[str, nn.Module]:
    """Returns the VAE."""
    return {"vae": models.vae}


def loss(stage: Autoencoder, models: Models, batch: Batch, noise: Noise) -> Losses:
    """Computes the reconstruction loss of each sample, which is also the `total`."""
    total = reconstruction(stage, models, batch, noise)
    return {"reconstruction": total, "total": total}


def reconstruction(stage: Autoencoder, models: Models, batch: Batch, noise: Noise) -> Float[Tensor, " B"]:
    """Computes the VAE's reconstruction loss of each sample: the mean of |x - x̂| + 4 (x - x̂)².

    x is the sample's RGB video or, at random if it has these labels, its video of depth and flow. Pixels under
    overlays, such as logos, do not count.
    """
    geometry, _ = geometry_video(batch, models.config.latent)
    is_geometry = (noise.uniform("which", geometry) < stage.geometry_share) & batch.has(GEOMETRY)
    video = torch.where(is_geometry[:, None, None, None, None], geometry, normalize_rgb(batch.rgb))

    posterior = models.vae.encode(video.permute(0, 4, 1, 2, 3)).latent_dist
    latent = posterior.mean + posterior.std * noise.normal("posterior", tuple(posterior.mean.shape[1:]), posterior.mean)
    error = models.vae.decode(latent).sample.float().permute(0, 2, 3, 4, 1) - video

    overlay = batch.overlay.repeat_interleave(KEY_STRIDE, dim=1)[:, KEY_STRIDE - 1 :]
    return masked_mean(error.abs() + SQUARED_WEIGHT * error.square(), ~overlay[..., None].expand_as(error))
