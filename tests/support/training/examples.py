"""Tiny batches and models that the training tests share, and predictions that equal the ground truth."""

from dataclasses import replace
from functools import cache

import torch

from tests.support import scene
from worldreel.train.config import ModelConfig
from worldreel.train.data import sample, targets
from worldreel.train.data.sample import Batch, Predicted
from worldreel.train.models import pose
from worldreel.train.models.world_model import Models
from worldreel.train.saved import loading

FRAMES, HEIGHT, WIDTH = 9, 48, 64
"""Three latent frames of 6 x 8 cells."""


@cache
def batch(*kinds: str) -> Batch:
    """Returns a cached training batch with exact labels, which has one synthetic scene of each given kind."""
    return sample.collate([targets.from_clip(scene.tiny(kind), FRAMES, HEIGHT, WIDTH) for kind in kinds])


@cache
def built(**config) -> Models:
    """Builds a tiny model. It is cached, so do not change its weights."""
    return loading.build(ModelConfig(**config))


def truth(of: Batch, dtype: torch.dtype = torch.float32) -> Predicted:
    """Returns a batch's ground-truth labels in the form of the decoder's predictions."""
    camera = pose.encode(of.world_from_cam, of.intrinsics, *of.key_depth.shape[-2:])
    logit = torch.where(of.dynamic, 30.0, -30.0)
    predicted = Predicted(
        depth=of.key_depth,
        points=of.points,
        camera=camera,
        dynamic_logit=logit,
        sky_logit=torch.where(of.sky, 30.0, -30.0),
        scene_flow=of.scene_flow,
    )
    return changed(predicted, **{name: value.to(dtype) for name, value in predicted.tensors().items()})


def changed(predicted: Predicted, **parts: torch.Tensor) -> Predicted:
    return replace(predicted, **parts)
