"""The paper's three stages of training. Each has a file with its equation, its trained networks and its loss.

    generator   the transformer learns to denoise the RGB latent and the geometry latent    equation 1
    decoder     the decoder learns depth, points, cameras, masks and scene flow             equation 2
    joint       both learn together, with regularizers                                      equations 3 and 4

Other code calls the functions below, which find a stage's file. A stage's options are in `config/stages.py`.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from ..config import Phase, Stage
from ..data.noise import Noise
from ..data.sample import Batch, Predicted
from ..extensions import Slot
from ..models.world_model import Models
from . import decoder, generator, joint
from .averaging import Losses, average_over_batch


@dataclass(frozen=True)
class Objective[S]:
    """The functions that define a stage. Each takes the stage's options first."""

    trainable: Callable[[S, Models], dict[str, nn.Module]]
    loss: Callable[[S, Models, Batch, Noise], Losses]
    """Returns each loss, and their `total`, with one number for each sample."""
    decoder_losses: Callable[[S, Predicted, Batch, Noise], Losses] | None = None
    """The losses on the decoder's output, if the stage trains the decoder. The forecast of memory runs them alone."""


OF_PAPER: Mapping[str, Objective[Any]] = {
    "generator": Objective(generator.trainable, generator.loss),
    "decoder": Objective(decoder.trainable, decoder.loss, decoder.decoder_losses),
    "joint": Objective(joint.trainable, joint.loss, joint.decoder_losses),
}
EXPERIMENTAL = Slot[Mapping[str, Objective[Any]]]("the stages that the paper does not have")


def objective_of(stage: Stage) -> Objective[Any]:
    """Returns the functions that define a stage. Training only a part of the decoder is an experiment of its own."""
    name = "motion_branch" if stage.trains_branch_alone else stage.kind
    return OF_PAPER[name] if name in OF_PAPER else EXPERIMENTAL.get()[name]


def trainable(stage: Stage, models: Models) -> dict[str, nn.Module]:
    """Returns the modules that a training stage updates, by their attribute path in `Models`, such as "dpt.heads".

    Raises InputError if the model lacks one.
    """
    return objective_of(stage).trainable(stage, models)


def networks(phases: Iterable[Phase], models: Models) -> set[str]:
    """Returns the names of the networks that any phase trains wholly or in part, such as "dit" and "dpt"."""
    return {name.partition(".")[0] for phase in phases for name in trainable(phase.stage, models)}


def loss(stage: Stage, models: Models, batch: Batch, noise: Noise, total_weight: Tensor | None = None) -> Losses:
    """Runs the forward pass of a training stage, and returns each loss as a weighted mean over the batch.

    The entry `total` is the one to backpropagate. `total_weight` replaces the sum of the batch's sample weights as the
    divisor. Training passes the rank's number of samples in the whole step, so that its micro-batches add up to a mean.
    """
    return average_over_batch(objective_of(stage).loss(stage, models, batch, noise), batch, total_weight)
