"""Turns the losses of single samples into means over a batch.

A mean is Σ weight · loss / Σ weight, so a sample of weight 0 contributes exactly nothing. Each loss is averaged over
the samples that have its labels.
"""

from collections.abc import Iterable

import torch
from jaxtyping import Float
from torch import Tensor

from ..config import Stage
from ..data.sample import Batch
from ..models.world_model import Models

Losses = dict[str, Tensor]
"""Losses by their names. The entry `total`, where there is one, is the loss to backpropagate."""


def add_up(losses: Losses) -> Float[Tensor, " B"]:
    """Sums the losses of each sample."""
    return torch.stack(list(losses.values())).sum(0)


def divisors(names: Iterable[str], stage: Stage, models: Models, batch: Batch) -> Losses:
    """Returns the batch's weight in each loss's mean over several steps. Samples without its labels add nothing."""
    return {
        name: (batch.weight * _labeled_sample_weights(stage.labels_of(name, models.config), batch)).sum()
        for name in names
    }


def rescale_to_labeled(losses: Losses, stage: Stage, models: Models, batch: Batch) -> Losses:
    """Scales each loss so that its mean over all samples of the step is the mean over those that have its labels."""
    return {
        name: loss * _labeled_sample_weights(stage.labels_of(name, models.config), batch)
        for name, loss in losses.items()
    }


def _labeled_sample_weights(labels: tuple[str, ...], batch: Batch) -> Float[Tensor, " B"]:
    """Returns per-sample factors that turn a mean over all samples into a mean over those that have these labels.

    A sample that lacks a label gets 0. If 2 of a step's 8 samples have the labels, for example, each of them gets 4.
    Samples are counted over all ranks and micro-batches if the batch belongs to a step.
    """
    has_labels = batch.has(labels).float()
    if not batch.unusable_in_step:
        return has_labels * batch.weight.sum() / (has_labels * batch.weight).sum().clamp_min(1e-6)
    num_labeled = sum(unusable_labels.isdisjoint(labels) for unusable_labels in batch.unusable_in_step)
    return has_labels * (len(batch.unusable_in_step) / max(num_labeled, 1))


def average_over_batch(losses: Losses, batch: Batch, total_weight: Tensor | None) -> Losses:
    """Reduces the per-sample losses and their `total` to weighted means over the batch.

    A non-finite total becomes NaN in a way that also makes its gradients NaN, so that the divergence check stops the
    run before the update. Checking the value here would synchronize the GPU in the middle of a step.
    """
    per_sample = torch.stack([loss.float() for loss in losses.values()])
    divisor = batch.weight.sum() if total_weight is None else total_weight
    means = (per_sample * batch.weight).sum(1) / torch.where(divisor > 0, divisor, torch.ones_like(divisor))
    losses = dict(zip(losses, means))
    return losses | {"total": losses["total"] * (1 + 0 * losses["total"].detach())}
