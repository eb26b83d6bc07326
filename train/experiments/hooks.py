"""Registers the experimental features with the trainer, through `train.extensions`."""

from .. import bases, stages
from ..generate import sampling, windowing
from ..losses import terms
from ..models import dpt
from ..saved import loading
from ..stages import Objective, decoder
from . import autoencoder, postprocessing, self_supervision, windows
from .bases.rooms import Rooms, Rooms2
from .bases.small import SHAPES, SmallCogVideoX
from .motion_branch import losses as branch_losses
from .motion_branch import stage as branch_stage
from .motion_branch.blend import PredictionBlend
from .motion_branch.network import MotionBranch
from .renderer import stage as renderer_stage
from .renderer.loading import build_renderer

STAGES = {
    "autoencoder": Objective(autoencoder.trainable, autoencoder.loss),
    "self_supervised": Objective(self_supervision.trainable, self_supervision.loss, self_supervision.decoder_losses),
    "motion_branch": Objective(branch_stage.trainable, branch_stage.loss, decoder.decoder_losses),
    "renderer": Objective(renderer_stage.trainable, renderer_stage.loss),
}


def register() -> None:
    """Makes the experimental features available to the trainer, which never imports them itself.

    The package `worldreel` lists it in `extensions.providers`, so it runs when an empty slot is first read.
    """
    rooms = Rooms2(), Rooms()
    bases.VARIANTS.fill(rooms)
    bases.UNTRAINED.fill({**{base.name: base for base in rooms}, **dict.fromkeys(SHAPES, SmallCogVideoX())})

    dpt.MOTION_BRANCH.fill(lambda width, in_channels: (MotionBranch(width, in_channels), PredictionBlend()))
    terms.BRANCH_FLOW.fill(branch_losses.flow)
    loading.RENDERER.fill(build_renderer)
    stages.EXPERIMENTAL.fill(STAGES)

    sampling.POSTPROCESSING.fill(postprocessing.decode)
    windowing.LONG_CLIPS.fill(windows.start_long)
