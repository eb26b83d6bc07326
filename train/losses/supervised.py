"""Losses against a target: L_diff of the transformer (equation 1) and the terms of L_dpt of the decoder (equation 2).

Depth, points and scene flow are in units of the scene; points and scene flow are in the first camera's frame.
"""

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from ..data.sample import Batch, Predicted
from ..models import pose
from .reduce import masked_mean


def diffusion(
    predicted_v: Float[Tensor, "B F C h w"],
    target_v: Float[Tensor, "B F C h w"],
    overlay: Bool[Tensor, "B K H W"],
    weight: Float[Tensor, "B F 1 h w"] | float = 1.0,
) -> Float[Tensor, " B"]:
    """mean w (v̂ - v)² of one latent, over the cells that contain no pixel of the overlay.

    It equals the published form, mean (ẑ0 - z0)² / (1 - alpha_bar), without computing that weight, which reaches 1176.
    """
    shows_scene = (_cells(overlay, target_v) == 0).expand_as(target_v)
    return masked_mean(weight * (predicted_v - target_v).square(), shows_scene)


def dynamic_cells(batch: Batch, latent: Float[Tensor, "B F C h w"]) -> Float[Tensor, "B F 1 h w"]:
    """1 for the cells that contain a dynamic pixel. A latent frame shows the time since the one before it, so both count."""
    cells = _cells(batch.dynamic, latent)
    return torch.maximum(cells, torch.cat((cells[:, :1], cells[:, :-1]), dim=1))


def _cells(mask: Bool[Tensor, "B K H W"], latent: Float[Tensor, "B F C h w"]) -> Float[Tensor, "B F 1 h w"]:
    """1 for the cells that contain a pixel of the mask."""
    frames, _, rows, columns = latent.shape[1:]
    return F.adaptive_max_pool3d(mask[:, None].float(), (frames, rows, columns)).transpose(1, 2)


def depth(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """mean |D - D̂| over valid pixels of the latent frames."""
    return masked_mean((predicted.depth - batch.key_depth).abs(), batch.key_valid)


def points(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """mean |P - P̂|₁ over valid pixels of the latent frames; the norm sums the three coordinates."""
    valid = batch.key_valid & batch.has_cameras[:, None, None, None]
    return masked_mean((predicted.points - batch.points).abs().sum(-1), valid)


def cameras(
    predicted: Predicted, batch: Batch, huber_delta: float = 1.0, *, normalize: bool = True
) -> Float[Tensor, " B"]:
    """mean huber((C - Ĉ) / spread) over the nine numbers of each latent frame's camera (see `train.models.pose`).

    huber(d) = d²/2 for |d| < δ, else δ (|d| - δ/2). Without `normalize` the spread is 1.
    """
    height, width = batch.key_depth.shape[-2:]
    target = pose.encode(batch.world_from_cam, batch.intrinsics, height, width).to(predicted.camera.dtype)
    error = (predicted.camera - target) / (pose.row(target, *pose.SPREAD) if normalize else 1)
    loss = F.huber_loss(error, torch.zeros_like(error), reduction="none", delta=huber_delta)
    return (loss * known_camera_values(batch)).flatten(1).mean(1)


def known_camera_values(batch: Batch) -> Bool[Tensor, "B 1 9"]:
    """Which of a camera's nine numbers have a label. The translation needs depth too, which defines the unit of length."""
    is_translation = torch.arange(9, device=batch.has_cameras.device) < 3
    return (batch.has_cameras[:, None] & (batch.has_depth[:, None] | ~is_translation))[:, None]


def mask(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """mean binary cross entropy of the motion mask over the pixels of the latent frames that are known to be dynamic or static."""
    target = batch.dynamic.to(predicted.dynamic_logit.dtype)
    loss = F.binary_cross_entropy_with_logits(predicted.dynamic_logit, target, reduction="none")
    return masked_mean(loss, batch.has_motion[:, None, None, None] & ~batch.overlay & ~batch.unknown)


def scene_flow(predicted: Predicted, batch: Batch, foreground: float = 9.0) -> Float[Tensor, " B"]:
    """Σ w |F3d - F̂3d|₁ / Σ w with w = M_flow (1 + 9 M_fg): moving pixels are rare, so they weigh ten times as much.

    M_flow is where the label is valid; static pixels are valid with target 0. The last latent frame has no label.
    """
    weight = batch.scene_flow_valid * (1 + foreground * batch.dynamic.to(predicted.scene_flow.dtype))
    return masked_mean((predicted.scene_flow - batch.scene_flow).abs().sum(-1), weight)
