"""Losses against a target: L_diff of the transformer (equation 1) and the terms of L_dpt of the decoder (equation 2).

Depth, points and scene flow are in units of the scene; points and scene flow are in the first camera's frame.
"""

from functools import partial

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ..data.sample import Batch, Predicted
from ..models import pose
from .reduce import masked_mean, weighted_mean

USUAL_SPEED = 0.1
"""The speed to which `balanced_scene_flow` scales a sample's objects, in units of the scene per latent frame."""
MIN_SPEED = 0.01
"""Slower objects are scaled as if they had this speed, so that the noise of their labels is not amplified."""
NEARLY_STILL = 0.25
"""The threshold of the Huber loss of static pixels, as a share of the objects' speed."""


def diffusion(
    predicted_v: Float[Tensor, "B F C h w"],
    target_v: Float[Tensor, "B F C h w"],
    overlay: Bool[Tensor, "B K H W"],
    weight: Float[Tensor, "B F 1 h w"] | float = 1.0,
) -> Float[Tensor, " B"]:
    """Computes the diffusion loss of each sample, as the weighted mean squared error of the v-prediction.

    Latent pixels that touch an overlay, such as a logo, are ignored. The loss equals the published form,
    mean (ẑ0 - z0)² / (1 - alpha_bar), without computing that weight, which is very large at low noise.
    """
    weight = weight * (1 - _pool_mask(overlay, target_v))
    return weighted_mean((predicted_v - target_v).square(), weight.expand_as(target_v))


def dynamic_cells(batch: Batch, latent: Float[Tensor, "B F C h w"]) -> Float[Tensor, "B F 1 h w"]:
    """Returns 1 for the latent pixels that show a moving object, and 0 for the others.

    A latent frame encodes the time since the previous one, so the motion masks of both count.
    """
    cells = _pool_mask(batch.dynamic & ~batch.unknown, latent)
    return torch.maximum(cells, torch.cat((cells[:, :1], cells[:, :-1]), dim=1))


def _pool_mask(mask: Bool[Tensor, "B K H W"], latent: Float[Tensor, "B F C h w"]) -> Float[Tensor, "B F 1 h w"]:
    """Returns 1 for the latent cells that contain a pixel of the mask, and 0 for the others."""
    frames, _, rows, columns = latent.shape[1:]
    return F.adaptive_max_pool3d(mask[:, None].float(), (frames, rows, columns)).transpose(1, 2)


def depth(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """Computes the weighted L1 loss of the depth, mean w |D - D̂|, over the latent frames."""
    return weighted_mean((predicted.depth - batch.key_depth).abs(), batch.depth_weight)


def points(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """Computes the weighted L1 loss of the pointmap, mean w |P - P̂|₁. The norm sums the three coordinates."""
    return weighted_mean((predicted.points - batch.points).abs().sum(-1), batch.points_weight)


def cameras(
    predicted: Predicted, batch: Batch, huber_delta: float = 1.0, *, normalize: bool = True
) -> Float[Tensor, " B"]:
    """Computes the weighted Huber loss of the predicted cameras: their translations, quaternions and fields of view.

    `normalize` first divides the error of each of these nine numbers by its typical spread (see `train.models.pose`).
    """
    height, width = batch.key_depth.shape[-2:]
    target = pose.encode(batch.world_from_cam, batch.intrinsics, height, width).to(predicted.camera.dtype)
    error = (predicted.camera - target) / (pose.row(target, *pose.SPREAD) if normalize else 1)
    loss = F.huber_loss(error, torch.zeros_like(error), reduction="none", delta=huber_delta)
    return (loss * batch.camera_weight[:, None]).flatten(1).mean(1)


def mask(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """Computes the weighted binary cross entropy of the motion mask."""
    return weighted_mean(_cross_entropy(predicted.dynamic_logit, batch.dynamic), batch.dynamic_weight)


def sky(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """Computes the weighted binary cross entropy of the sky mask."""
    return weighted_mean(_cross_entropy(predicted.sky_logit, batch.sky), batch.sky_weight)


def _cross_entropy(logit: Float[Tensor, "B K H W"], target: Bool[Tensor, "B K H W"]) -> Float[Tensor, "B K H W"]:
    return F.binary_cross_entropy_with_logits(logit, target.to(logit.dtype), reduction="none")


def scene_flow(predicted: Predicted, batch: Batch, foreground: float = 9.0) -> Float[Tensor, " B"]:
    """Computes L_flow as the paper describes it: an L1 loss in which a moving pixel counts `1 + foreground` times."""
    error = predicted.scene_flow - batch.scene_flow
    error = weigh_by_ray(error, viewing_rays(batch), batch.across_weight, batch.along_weight)
    pixel_weight = (batch.across_weight > 0) * (1 + foreground * batch.dynamic.to(error.dtype))
    return masked_mean(error.abs().sum(-1), pixel_weight)


def balanced_scene_flow(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """Computes our default L_flow, which averages moving and static pixels separately, so that small objects matter.

    Errors are divided by the mean speed of the moving pixels. These get an L1 loss, and static pixels a Huber loss.
    Under L1, static pixels would pull with full force at the slightest noise. The head would then reach their exact
    zero by switching off its ReLUs, and never learn any motion.
    """
    moving = batch.moving
    weigh = partial(weigh_by_ray, rays=viewing_rays(batch), across=batch.across_weight, along=batch.along_weight)
    speeds = weigh(batch.scene_flow).norm(dim=-1) / batch.across_weight
    speed = torch.where(moving.flatten(1).any(1), masked_mean(speeds, moving), USUAL_SPEED)
    error = (predicted.scene_flow - batch.scene_flow) / speed.clamp_min(MIN_SPEED)[:, None, None, None, None]

    huber = F.smooth_l1_loss(error, torch.zeros_like(error), reduction="none", beta=NEARLY_STILL)
    moving_loss = masked_mean(weigh(error).abs().sum(-1), moving)
    static_loss = weighted_mean(huber.sum(-1), batch.across_weight * ~batch.dynamic)
    return USUAL_SPEED * (moving_loss + static_loss)


def weigh_by_ray(
    error: Float[Tensor, "*map 3"],
    rays: Float[Tensor, "*map 3"],
    across: Float[Tensor, "*map"],
    along: Float[Tensor, "*map"],
) -> Float[Tensor, "*map 3"]:
    """Scales each 3-D vector's component along its unit viewing ray by `along`, and the rest of it by `across`."""
    on_ray = (error * rays).sum(-1)
    return across[..., None] * error + ((along - across) * on_ray)[..., None] * rays


def viewing_rays(batch: Batch) -> Float[Tensor, "B K H W 3"]:
    """Returns the unit vector from the camera through each pixel, in the coordinates of the first camera."""
    ones = torch.ones_like(batch.key_depth).flatten(0, 1)
    rotations = F.pad(batch.world_from_cam[..., :3], (0, 1)).flatten(0, 1)
    rays = camera.pointmap(ones, rotations, batch.intrinsics.flatten(0, 1))
    return F.normalize(rays, dim=-1).unflatten(0, batch.key_depth.shape[:2])
