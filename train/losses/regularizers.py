"""L_reg: the predicted depth must agree between frames, and the predicted scene flow must be smooth (equation 3).

Convention: frames are latent frames; a pair (i, j) holds their indices; X is a point in camera j.
"""

from collections.abc import Callable

import torch
from jaxtyping import Bool, Float, Int64
from torch import Tensor

from ...shared import camera
from ...shared.geometry import warp
from ..data.sample import Batch, Predicted
from ..models import pose
from .reduce import root_mean

Reduce = Callable[[Tensor, Tensor], Tensor]
"""Combines maps of squared errors and their masks into one number for each sample; see `train.losses.reduce`."""


def depth_consistency(
    predicted: Predicted,
    batch: Batch,
    pairs: Int64[Tensor, "B N 2"],
    max_depth_gap: float | None = 0.05,
    reduce: Reduce = root_mean,
) -> Float[Tensor, " B"]:
    """Penalizes predicted depth that disagrees between two frames when it is reprojected with the predicted poses.

    For each pair (i, j), the residual is D_j(π(X)) - z(X), with X = T_j←i · D_i · K_i⁻¹ u. It counts the pixels u that
    land inside frame j and that, by the labels, are static and not occluded. The intrinsics come from the labels,
    because the predicted camera has no principal point.
    """
    height, width = predicted.depth.shape[-2:]
    world_from_cam, _ = pose.decode(predicted.camera, height, width)
    uv, z, inside = reproject(predicted.depth, world_from_cam, batch.intrinsics.to(predicted.depth.dtype), pairs)
    residual = sample_frames(predicted.depth, pairs[..., 1], uv) - z
    return reduce(residual.square(), inside & _static_and_visible(batch, pairs, max_depth_gap))


def smooth_flow(
    predicted: Predicted, moving: Bool[Tensor, "B K H W"], reduce: Reduce = root_mean
) -> Float[Tensor, " B"]:
    """Penalizes differences in the predicted scene flow between neighboring pixels that both move.

    By default, it is the mean over frames of √mean |∇x F3d|² + √mean |∇y F3d|². The boundary of the mask `moving` does
    not count, because the true scene flow jumps there.
    """
    flow = predicted.scene_flow
    along_x = (flow[:, :, :, 1:] - flow[:, :, :, :-1]).square().sum(-1)
    along_y = (flow[:, :, 1:] - flow[:, :, :-1]).square().sum(-1)
    both_x = moving[..., 1:] & moving[..., :-1]
    both_y = moving[:, :, 1:] & moving[:, :, :-1]
    return reduce(along_x, both_x) + reduce(along_y, both_y)


def neighbors(num_frames: int, batch_size: int, device: torch.device) -> Int64[Tensor, "B N 2"]:
    """Returns the frame pairs (0, 1), (1, 2), ... for each sample."""
    first = torch.arange(num_frames - 1, device=device)
    return torch.stack((first, first + 1), dim=-1).expand(batch_size, -1, -1)


def reproject(
    depth: Float[Tensor, "B K H W"],
    world_from_cam: Float[Tensor, "B K 4 4"],
    intrinsics: Float[Tensor, "B K 4"],
    pairs: Int64[Tensor, "B N 2"],
) -> tuple[Float[Tensor, "B N H W 2"], Float[Tensor, "B N H W"], Bool[Tensor, "B N H W"]]:
    """Projects the pixels of frame i into frame j for each pair (i, j), assuming a static scene.

    Returns:
        Their pixel coordinates in frame j, their depth there, and whether they are inside its image. Points at or
        behind the camera are not inside, and their coordinates carry no gradient.
    """
    height, width = depth.shape[-2:]
    source, target = pairs.unbind(-1)
    target_from_source = camera.invert(select(world_from_cam, target)) @ select(world_from_cam, source)
    uv = camera.pixel_centers(height, width, like=depth)
    p_source = camera.unproject(uv, select(depth, source), select(intrinsics, source)[:, :, None, None])
    p_target = camera.transform(target_from_source[:, :, None, None], p_source)

    z = p_target[..., 2]
    in_front = z > 1e-3
    p_target = torch.where(in_front[..., None], p_target, torch.ones_like(p_target))
    uv = camera.project(p_target, select(intrinsics, target)[:, :, None, None])
    return uv, z, in_front & warp.in_bounds(uv, height, width)


def sample_frames(
    maps: Float[Tensor, "B K H W"], frames: Int64[Tensor, "B N"], uv: Float[Tensor, "B N H W 2"]
) -> Float[Tensor, "B N H W"]:
    """Samples the maps of the chosen frames bilinearly at `uv`."""
    return warp.sample(select(maps, frames)[..., None], uv)[..., 0]


def select(values: Tensor, frames: Int64[Tensor, "B N"]) -> Tensor:
    """Gathers the chosen frames of each sample, from `B K ...` to `B N ...`."""
    # The gradient of `values[rows, frames]` is summed in the order in which CPU threads arrive, so runs would differ.
    return torch.stack([sample.index_select(0, indices) for sample, indices in zip(values, frames)])


def _static_and_visible(
    batch: Batch, pairs: Int64[Tensor, "B N 2"], max_depth_gap: float | None
) -> Bool[Tensor, "B N H W"]:
    """Marks, for each frame pair (i, j), the pixels of frame i that the labels show to be static and visible in j.

    A pixel is visible if its reprojected depth matches that of frame j within the fraction `max_depth_gap`. With None,
    only frame i is checked.
    """
    source, target = pairs.unbind(-1)
    static = batch.points_weight * batch.static_weight > 0
    if max_depth_gap is None:
        return select(static, source)

    depth = torch.where(static, batch.key_depth, 0)
    uv, z, inside = reproject(depth, batch.world_from_cam, batch.intrinsics, pairs)
    static_in_both = select(static, source) & (sample_frames(static.to(z.dtype), target, uv) > 0.999)
    gap = (sample_frames(depth, target, uv) - z).abs()
    return inside & static_in_both & (gap < max_depth_gap * z)
