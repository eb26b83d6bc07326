"""The stage `self_supervised`, whose only labels are the optical flow between latent frames and the motion mask.

Convention: without labels the scale of a scene is free, so `agreement` pulls the mean distance of its points to 1, the
unit of all predictions. Poses, depth, points and scene flow are predicted; intrinsics are the clip's if it has them.
"""

import math

import torch
from jaxtyping import Float, Int64
from torch import Tensor, nn
from torch.nn import functional as F

from ...shared import camera
from ...shared.geometry import warp
from ..config import SelfSupervised, SelfSupervision
from ..data.noise import Noise
from ..data.sample import Batch, Predicted
from ..losses import regularizers, supervised, terms
from ..losses.reduce import masked_mean, weighted_mean
from ..models import pose
from ..models.world_model import Models
from ..stages.averaging import Losses, rescale_to_labeled
from ..stages.clean_latents import encode_clean_latent

NEAR_PLANE = 0.05
"""The smallest z of a visible point, in units of the mean distance of a scene's points."""


def trainable(stage: SelfSupervised, models: Models) -> dict[str, nn.Module]:
    """Returns the whole decoder."""
    return {"dpt": models.dpt}


def loss(stage: SelfSupervised, models: Models, batch: Batch, noise: Noise) -> Losses:
    """Computes the self-supervised losses of each sample, and their weighted `total`."""
    predicted = models.dpt(encode_clean_latent(models, batch))
    losses = rescale_to_labeled(decoder_losses(stage, predicted, batch, noise), stage, models, batch)
    return losses | {"total": terms.weighted_sum(stage.supervision, losses)}


def decoder_losses(stage: SelfSupervised, predicted: Predicted, batch: Batch, noise: Noise) -> Losses:
    """Computes the stage's losses for a prediction, without their weights."""
    return self_supervising(stage.supervision, predicted, batch)


def self_supervising(config: SelfSupervision, predicted: Predicted, batch: Batch) -> Losses:
    """Computes the enabled self-supervised losses by name. They need only optical flow and motion masks as labels."""
    losses: Losses = {}
    with terms.full_precision(predicted):
        if config.reprojection:
            delta = config.reprojection.huber_delta_diagonals
            losses["reprojection"] = reprojection(predicted, batch, delta)
        if config.static_depth:
            losses["static_depth"] = static_depth(predicted, batch)
        if config.agreement:
            losses["agreement"] = agreement(predicted, batch)
        if config.mask:
            losses["mask"] = supervised.mask(predicted, batch)
        if config.smooth_flow:
            moving = F.pad(batch.key_flow_valid, (0, 0, 0, 0, 0, 1)) & batch.dynamic
            losses["smooth_flow"] = regularizers.smooth_flow(predicted, moving)
    return losses


def reprojection(predicted: Predicted, batch: Batch, huber_delta_diagonals: float = 0.005) -> Float[Tensor, " B"]:
    """Penalizes predicted 3-D points that do not project to where the optical flow leads in the next latent frame.

    The loss is the mean of huber(π_j(P + F3d) - (u + F2d)) / δ + (1 - z / near)⁺ over pixels with reliable flow. Errors
    are in image diagonals, and static pixels take the scene flow F3d = 0. Points that land outside the image count too,
    because otherwise nothing would bring them back.
    """
    pairs, world_from_cam, intrinsics = _pairs_and_cameras(predicted, batch)
    moved = predicted.points + predicted.scene_flow * batch.dynamic[..., None]
    target = pairs[..., 1]
    next_from_world = camera.invert(regularizers.select(world_from_cam, target))
    p_next = camera.transform(next_from_world[:, :, None, None], regularizers.select(moved, pairs[..., 0]))
    uv = camera.project(p_next, regularizers.select(intrinsics, target)[:, :, None, None], near=NEAR_PLANE)

    error = (uv - warp.targets(batch.key_flow)) / math.hypot(*batch.key_flow.shape[2:4])
    huber = F.huber_loss(error, torch.zeros_like(error), reduction="none", delta=huber_delta_diagonals).sum(-1)

    # A point that is too near, or behind the camera, was projected as if on the near plane. Pull it forward.
    too_near = (1 - p_next[..., 2] / NEAR_PLANE).clamp_min(0)
    return weighted_mean(huber / huber_delta_diagonals + too_near, batch.key_flow_weight)


def static_depth(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """Penalizes the log depth difference of static points that optical flow matches between consecutive latent frames.

    The loss is the mean of |ln D_j(u + F2d) - ln z_j(X)| over static pixels with reliable flow.
    """
    pairs, world_from_cam, intrinsics = _pairs_and_cameras(predicted, batch)
    _, z, _ = regularizers.reproject(predicted.depth, world_from_cam, intrinsics, pairs)
    z_next = regularizers.sample_frames(predicted.depth, pairs[..., 1], warp.targets(batch.key_flow))
    gap = (z_next.clamp_min(1e-6).log() - z.clamp_min(1e-6).log()).abs()
    return weighted_mean(gap, batch.key_flow_weight * batch.static_weight[:, :-1])


def agreement(predicted: Predicted, batch: Batch) -> Float[Tensor, " B"]:
    """Computes a self-supervised loss that makes the predicted depth, points, cameras and scene flow consistent.

    Its four terms ask that the pointmap equals the unprojected depth, that static pixels have no scene flow, that the
    scene's mean distance is 1, and that the first camera's pose is the identity. It is 0 for a sample without optical
    flow between its latent frames.
    """
    _, world_from_cam, intrinsics = _pairs_and_cameras(predicted, batch)
    height, width = predicted.depth.shape[-2:]
    uv = camera.pixel_centers(height, width, like=predicted.depth)
    p_cam = camera.unproject(uv, predicted.depth, intrinsics[:, :, None, None])
    lifted = camera.transform(world_from_cam[:, :, None, None], p_cam)

    is_scene = ~batch.overlay
    points_loss = masked_mean((predicted.points - lifted).abs().sum(-1), is_scene)
    static_loss = weighted_mean(predicted.scene_flow.abs().sum(-1), batch.static_weight)
    scale_loss = masked_mean(lifted.norm(dim=-1), is_scene).clamp_min(1e-6).log().square()
    identity = F.pad(predicted.camera.new_ones(1), (6, 0))
    first_pose_loss = (predicted.camera[:, 0, :7] - identity).square().mean(-1)
    return (points_loss + static_loss + scale_loss + first_pose_loss) * batch.has_key_flow


def _pairs_and_cameras(
    predicted: Predicted, batch: Batch
) -> tuple[Int64[Tensor, "B N 2"], Float[Tensor, "B K 4 4"], Float[Tensor, "B K 4"]]:
    """Returns the index pairs of consecutive latent frames, the predicted camera poses, and the intrinsics.

    The intrinsics come from the labels if the sample has cameras, and from the prediction otherwise.
    """
    height, width = predicted.depth.shape[-2:]
    world_from_cam, intrinsics = pose.decode(predicted.camera, height, width)
    intrinsics = torch.where(batch.has_cameras[:, None, None], batch.intrinsics.to(intrinsics.dtype), intrinsics)
    pairs = regularizers.neighbors(predicted.depth.shape[1], len(intrinsics), intrinsics.device)
    return pairs, world_from_cam, intrinsics
