"""Self-supervised losses, whose only labels are the optical flow between latent frames and the motion mask.

Convention: without labels the scale of a scene is free, so `agreement` pulls the mean distance of its points to 1, the
unit of all predictions. Poses, depth, points and scene flow are predicted; intrinsics are the clip's if it has them.
"""

import math

import torch
from jaxtyping import Float, Int64
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ...shared.geometry import warp
from ..data.sample import Batch, Predicted
from ..models import pose
from . import regularizers
from .reduce import masked_mean, weighted_mean

NEAR_PLANE = 0.05
"""The smallest z of a visible point, in units of the mean distance of a scene's points."""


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
    loss = F.huber_loss(error, torch.zeros_like(error), reduction="none", delta=huber_delta_diagonals).sum(-1)

    # A point that is too near, or behind the camera, was projected as if on the near plane. Pull it forward.
    too_near = (1 - p_next[..., 2] / NEAR_PLANE).clamp_min(0)
    return weighted_mean(loss / huber_delta_diagonals + too_near, batch.key_flow_weight)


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
