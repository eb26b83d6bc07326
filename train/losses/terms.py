"""Computes the losses that a recipe enables: one unweighted number for each sample, by the name of the loss."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch
from jaxtyping import Float, Int64
from torch import Tensor

from ..config import Decoding, Regularizing, SelfSupervision
from ..data.noise import Noise
from ..data.sample import Batch, Predicted, copy_to_device
from ..extensions import Slot
from ..loss import Term
from . import regularizers, supervised
from .reduce import root_mean, sum_of_norms

Terms = dict[str, Tensor]
BRANCH_FLOW = Slot[Callable[[Tensor, Batch], Tensor]]("the loss on the motion branch's optical flow")


def decoding(config: Decoding, predicted: Predicted, batch: Batch) -> Terms:
    """Computes the enabled supervised losses of the geometry decoder (L_dpt, equation 2 of the paper).

    Returns them by name, unweighted and for each sample. A plug-in replaces the built-in loss of the same name.
    """
    plugins: dict[str, Any] = {name: term for name, term in config if callable(term)}
    config = config.model_copy(update=dict.fromkeys(plugins))

    terms: Terms = {}
    with full_precision(predicted):
        if config.depth:
            terms["depth"] = supervised.depth(predicted, batch)
        if config.points:
            terms["points"] = supervised.points(predicted, batch)
        if cameras := config.cameras:
            terms["cameras"] = supervised.cameras(predicted, batch, cameras.huber_delta, normalize=cameras.normalize)
        if config.mask:
            terms["mask"] = supervised.mask(predicted, batch)
        if config.scene_flow and config.scene_flow.foreground is not None:
            terms["scene_flow"] = supervised.scene_flow(predicted, batch, config.scene_flow.foreground)
        elif config.scene_flow:
            terms["scene_flow"] = supervised.balanced_scene_flow(predicted, batch)
        if config.sky:
            terms["sky"] = supervised.sky(predicted, batch)
        if config.flow and predicted.key_flow is not None:
            terms["flow"] = BRANCH_FLOW.get()(predicted.key_flow, batch)

        for name, plugin in plugins.items():
            terms[name] = plugin(predicted, batch)
    return terms


def regularizing(config: Regularizing, predicted: Predicted, batch: Batch, noise: Noise) -> Terms:
    """Computes the enabled regularizers by name: depth consistency and smooth scene flow (equation 3 of the paper)."""
    terms: Terms = {}
    reduce = root_mean if config.reduction == "mean" else sum_of_norms
    with full_precision(predicted):
        if config.depth_consistency:
            pairs = sample_frame_pairs(predicted, noise, config.depth_consistency.num_random_pairs)
            max_gap = config.depth_consistency.max_depth_gap
            terms["depth_consistency"] = regularizers.depth_consistency(predicted, batch, pairs, max_gap, reduce)
        if config.smooth_flow:
            terms["smooth_flow"] = regularizers.smooth_flow(predicted, batch.moving, reduce)
    return terms


def weighted_sum(config: Decoding | Regularizing | SelfSupervision, terms: Mapping[str, Tensor]) -> Float[Tensor, " B"]:
    """Sums the losses of each sample, with the weights that `config` gives them."""
    weights: dict[str, float] = {name: term.weight for name, term in config if isinstance(term, Term)}
    return torch.stack([weights[name] * value for name, value in terms.items()]).sum(0)


def sample_frame_pairs(predicted: Predicted, noise: Noise, num_random: int | None) -> Int64[Tensor, "B N 2"]:
    """Chooses the pairs of latent frames that the depth consistency loss compares.

    These are all consecutive pairs, and `num_random` random pairs of different frames. None chooses every ordered pair.
    """
    batch_size, num_frames = predicted.depth.shape[:2]
    if num_random is None:
        pairs = torch.combinations(torch.arange(num_frames))
        return copy_to_device(torch.cat((pairs, pairs.flip(-1))), predicted.depth.device).expand(batch_size, -1, -1)

    pairs = regularizers.neighbors(num_frames, batch_size, predicted.depth.device)
    first = noise.integers("pair_first", num_frames, (num_random,), predicted.depth)
    step = noise.integers("pair_step", num_frames - 1, (num_random,), predicted.depth) + 1
    return torch.cat((pairs, torch.stack((first, (first + step) % num_frames), dim=-1)), dim=1)


def full_precision(predicted: Predicted) -> AbstractContextManager[Any]:
    """Turns autocast off for the losses, because multiplying poses in half precision would move every surface."""
    return torch.autocast(predicted.depth.device.type, enabled=False)
