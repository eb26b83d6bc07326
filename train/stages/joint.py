"""The stage `joint` (the paper's stage 2) trains the transformer and the decoder end to end.

    L     = L_diff + λ_dpt L_dpt + λ_reg L_reg        (equation 4)
    L_reg = L_reg(depth) + L_reg(flow)                (equation 3)

The decoder reads the clean geometry latent that the transformer predicts, so its losses reach the transformer. L_diff
and L_dpt are those of the two other stages. The terms of L_reg are `depth_consistency` and `smooth_flow` of
`losses/regularizers.py`. λ_dpt = 0.1 and λ_reg = 0.5 are in `Joint` of `config/stages.py`.

By default, we depart from these equations in two ways. L_dpt and L_reg count less at noisy timesteps. And the terms of
L_reg are means with small weights of their own, where the paper has sums; `L2_OVER_L1` of `config/losses.py` says why.
"""

import torch
from torch import nn

from ..config import Joint
from ..data.noise import Noise
from ..data.sample import Batch, Predicted
from ..losses import terms
from ..models import lora
from ..models.world_model import Models
from .averaging import Losses, add_up, rescale_to_labeled
from .generator import denoise


def trainable(stage: Joint, models: Models) -> dict[str, nn.Module]:
    """Returns the transformer and the decoder, or with `freeze_backbone` the transformer and the decoder's heads."""
    decoder: dict[str, nn.Module] = {"dpt.heads": models.dpt.heads} if stage.freeze_backbone else {"dpt": models.dpt}
    return {"dit": lora.trainable(models.dit), **decoder}


def loss(stage: Joint, models: Models, batch: Batch, noise: Noise) -> Losses:
    """Computes the diffusion losses, the decoder's losses and the regularizers of each sample, and L as their `total`.

    With `weigh_by_signal`, L_dpt and L_reg are multiplied by ᾱ_t, the share of signal at the sample's timestep.
    """
    denoised = denoise(stage, models, batch, noise)
    predicted = models.dpt(models.decoder_input(denoised.x0))
    denoising = rescale_to_labeled(denoised.losses, stage, models, batch)
    decoding = rescale_to_labeled(terms.decoding(stage.decoding, predicted, batch), stage, models, batch)
    regularizing = rescale_to_labeled(
        terms.regularizing(stage.regularizing, predicted, batch, noise), stage, models, batch
    )

    geometry = torch.zeros_like(denoised.signal)
    if decoding:
        geometry = geometry + stage.dpt_weight * terms.weighted_sum(stage.decoding, decoding)
    if regularizing:
        geometry = geometry + stage.reg_weight * terms.weighted_sum(stage.regularizing, regularizing)
    if stage.weigh_by_signal:
        geometry = denoised.signal * geometry
    return denoising | decoding | regularizing | {"total": add_up(denoising) + geometry}


def decoder_losses(stage: Joint, predicted: Predicted, batch: Batch, noise: Noise) -> Losses:
    """Computes the terms of L_dpt and L_reg for a prediction, without their weights."""
    decoding = terms.decoding(stage.decoding, predicted, batch)
    return decoding | terms.regularizing(stage.regularizing, predicted, batch, noise)
