"""The loss on the optical flow that the motion branch predicts."""

import math

import torch
from jaxtyping import Float
from torch import Tensor

from ....shared import camera
from ...data.sample import Batch
from ...generate import outputs
from ...losses.reduce import masked_mean, weighted_mean

MIN_FLOW_DIAGONALS = 0.005
"""Flow that is shorter than this share of the image diagonal is not amplified when it is normalized."""
FLOW_FOREGROUND = 4.0
"""The extra weight of dynamic pixels in the loss of optical flow."""
FLOW_STRIDE = 2
"""The pixel stride at which the loss of optical flow is computed. The predicted flow is smooth."""


def flow(predicted: Float[Tensor, "B Q H W 2"], batch: Batch) -> Float[Tensor, " B"]:
    """Compares the predicted optical flow with the flow that the labeled points, scene flow and cameras imply.

    The loss is mean w |F̂ / ŝ - F / s|₁ + |log ŝ / s| / 2, where s is the RMS length of the flow F. Shape and scale
    have separate terms, because the decoder's input holds only normalized flow. With one term for both, a wrong scale
    would blur the shape.
    """
    subset = (slice(None), slice(-1), slice(None, None, FLOW_STRIDE), slice(None, None, FLOW_STRIDE))
    moved = (batch.points[subset] + batch.scene_flow[subset]).flatten(2, 3)
    uv, z = outputs.project(moved, batch.world_from_cam[:, 1:], batch.intrinsics[:, 1:], outputs.MIN_DEPTH)
    grid = camera.pixel_centers(*predicted.shape[2:4], like=predicted)[subset[2:]]
    target = uv.unflatten(2, grid.shape[:2]) - grid

    # The flow of a point that passes the camera is unbounded, so leave out points that come much closer.
    depth = batch.key_depth[subset]
    stays_in_front = (depth > 0) & (z.view_as(depth) > depth / 2)
    label_weight = torch.minimum(batch.depth_weight[subset], batch.along_weight[subset])
    weight = stays_in_front * label_weight * (1 + FLOW_FOREGROUND * batch.dynamic[subset])
    target = target * stays_in_front[..., None]

    predicted = predicted[:, :, *subset[2:]]
    floor = MIN_FLOW_DIAGONALS * math.hypot(*batch.key_depth.shape[2:])
    length, target_length = (
        (masked_mean(field.square().sum(-1), weight) + floor**2).sqrt() for field in (predicted, target)
    )
    error = predicted / length.view(-1, 1, 1, 1, 1) - target / target_length.view(-1, 1, 1, 1, 1)
    return weighted_mean(error.abs().sum(-1), weight) + (length / target_length).log().abs() / 2
