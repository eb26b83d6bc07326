"""The stage `decoder` (the paper's stage 1b) trains the temporal DPT from scratch, on noise-free geometry latents.

    L_dpt = L_depth + L_pc + L_cam + L_mask + λ_flow L_flow        (equation 2)

The five terms are the functions `depth`, `points`, `cameras`, `mask` and `balanced_scene_flow` of
`losses/supervised.py`. We add a sixth, `sky`. Each has the weight 1, except for λ_flow = 5 in `SceneFlowTerm` of
`config/losses.py`. docs/paper.md lists where they differ from the paper.
"""

from torch import nn

from ..config import Decoder
from ..data.noise import Noise
from ..data.sample import Batch, Predicted
from ..losses import terms
from ..models.world_model import Models
from .averaging import Losses, rescale_to_labeled
from .clean_latents import encode_clean_latent


def trainable(stage: Decoder, models: Models) -> dict[str, nn.Module]:
    """Returns the whole decoder."""
    return {"dpt": models.dpt}


def loss(stage: Decoder, models: Models, batch: Batch, noise: Noise) -> Losses:
    """Computes the decoder's losses of each sample, and L_dpt as their `total`."""
    predicted = models.dpt(encode_clean_latent(models, batch))
    losses = rescale_to_labeled(decoder_losses(stage, predicted, batch, noise), stage, models, batch)
    return losses | {"total": terms.weighted_sum(stage.decoding, losses)}


def decoder_losses(stage: Decoder, predicted: Predicted, batch: Batch, noise: Noise) -> Losses:
    """Computes the terms of L_dpt for a prediction, without their weights."""
    return terms.decoding(stage.decoding, predicted, batch)
