"""The stage `decoder` with `trains=motion_branch` or `trains=motion_blend`, which leaves the DPT itself frozen."""

from torch import nn

from ....shared.errors import InputError
from ...config import Decoder
from ...data.noise import Noise
from ...data.sample import Batch
from ...losses import terms
from ...models.world_model import Models
from ...stages import decoder
from ...stages.averaging import Losses, rescale_to_labeled
from ...stages.clean_latents import encode_clean_latent
from . import subsample


def trainable(stage: Decoder, models: Models) -> dict[str, nn.Module]:
    """Returns the part of the decoder that `stage.trains` names. Raises InputError if there is no motion branch."""
    if not models.dpt.config.motion_branch:
        raise InputError(
            f"A phase has trains={stage.trains}, but the decoder has no motion branch. "
            "Set trains=all, or add a branch by setting model.decoder.motion_branch to its width."
        )
    return {f"dpt.{stage.trains}": models.dpt.get_submodule(stage.trains)}


def loss(stage: Decoder, models: Models, batch: Batch, noise: Noise) -> Losses:
    """Computes the decoder's losses of each sample, and their weighted `total`.

    The blend needs the whole decoder. The branch runs without the DPT, and is judged at half the resolution.
    """
    if stage.trains == "motion_blend":
        return decoder.loss(stage, models, batch, noise)

    predicted = models.dpt(encode_clean_latent(models, batch), only_branch=True)
    losses = terms.decoding(stage.decoding, predicted, subsample.halve(batch, noise))
    losses = rescale_to_labeled(losses, stage, models, batch)
    return losses | {"total": terms.weighted_sum(stage.decoding, losses)}
