"""The renderer's losses.

It learns from latents that the transformer generates in one step, compared with the training clip.
"""

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from ....shared import camera
from ....shared.clip import KEY_STRIDE
from ....shared.geometry import warp
from ...config import Rendering
from ...data.sample import Batch, Predicted, normalize_rgb
from ...generate import outputs
from ...losses import supervised
from ...losses.reduce import masked_mean, weighted_mean
from ...models import pose
from ..splatting import NEAR_PLANE
from .geometry_head import Geometry
from .network import Renderer

GRID_STEP_PX = 4
"""The spacing of the points whose tracks are compared."""
PATCH_PX = 8
"""Side of the squares in which the strength of edges is compared."""
MAX_INSTANCES = 64
"""Instance IDs are taken modulo this number."""

Losses = dict[str, Float[Tensor, " B"]]


def weighted_losses(
    stage: Rendering,
    renderer: Renderer,
    z: Float[Tensor, "B F Z h w"],
    decoded: Float[Tensor, "B T H W 3"],
    predicted: Predicted,
    batch: Batch,
) -> Losses:
    """Computes the per-sample training losses of the renderer, the network that sharpens a generated video.

    Returns weighted color, depth, mask, motion and track losses. `z` holds generated latents, and `decoded` and
    `predicted` are the video and the geometry that were decoded from them.
    """
    video = normalize_rgb(batch.rgb)

    # Render only every fourth frame. These have all labels, and are representative of the others.
    latent_frames = slice(None, None, KEY_STRIDE)
    geometry, rendered = renderer(video[:, 0], z, decoded, predicted, latent_frames)

    # The first frame is supervised twice: in the geometry head's output, and in the rendered frames.
    log_z = torch.cat((geometry.depth.log()[:, None], rendered.log_z), dim=1)
    logit = torch.cat((geometry.dynamic_logit[:, None], rendered.dynamic_logit), dim=1)
    depth = _repeat_first_frame(batch.key_depth)
    dynamic = _repeat_first_frame(batch.dynamic)
    mask_loss = F.binary_cross_entropy_with_logits(logit, dynamic.float(), reduction="none")
    colors = torch.where(batch.overlay[..., None], video[:, latent_frames], rendered.video)  # the overlay has no error

    return {
        "color": _color_loss(colors, video[:, latent_frames])
        + _sharpness_loss(colors, video[:, latent_frames], _moving(batch)),
        "depth": weighted_mean(
            (log_z - depth.clamp_min(outputs.MIN_DEPTH).log()).abs(), _repeat_first_frame(batch.depth_weight)
        ),
        "mask": stage.mask_weight * weighted_mean(mask_loss, _repeat_first_frame(batch.dynamic_weight)),
        "motion": _camera_loss(geometry, batch) + _scene_flow_loss(geometry, batch),
        "tracks": stage.track_weight * (_track_loss(geometry, batch) + _center_offset_loss(geometry, batch) / 2),
    }


def _moving(batch: Batch) -> Bool[Tensor, "B K H W"]:
    return batch.dynamic & ~batch.unknown


def _repeat_first_frame(label: Tensor) -> Tensor:
    """Repeats the label of the first frame, which both the geometry head and the renderer predict."""
    return torch.cat((label[:, :1], label), dim=1)


def _color_loss(rendered: Float[Tensor, "B P H W 3"], target: Float[Tensor, "B P H W 3"]) -> Float[Tensor, " B"]:
    """Sums the L1 and squared color errors, and the L1 error of image gradients, which keeps edges sharp."""
    error = rendered - target
    edges = error.diff(dim=2).abs().flatten(1).mean(1) + error.diff(dim=3).abs().flatten(1).mean(1)
    return (error.abs() + error.square()).flatten(1).mean(1) + edges / 2


def _sharpness_loss(
    rendered: Float[Tensor, "B P H W 3"], target: Float[Tensor, "B P H W 3"], dynamic: Bool[Tensor, "B P H W"]
) -> Float[Tensor, " B"]:
    """Penalizes moving objects whose edges are weaker in the rendered video than in the target.

    With a color loss alone, the renderer would blur textures whose position is slightly off.
    """

    def edge_strength(video: Tensor) -> Tensor:
        gradient = video.diff(dim=2)[:, :, :, 1:].abs() + video.diff(dim=3)[:, :, 1:].abs()
        return F.avg_pool2d(gradient.mean(-1), PATCH_PX)

    dynamic_share = F.avg_pool2d(dynamic[..., 1:, 1:].float(), PATCH_PX)
    return 2 * (F.relu(edge_strength(target) - edge_strength(rendered)) * dynamic_share).flatten(1).mean(1)


def _target_cameras(batch: Batch) -> Float[Tensor, "B T 9"]:
    return outputs.between(pose.encode(batch.world_from_cam, batch.intrinsics, *batch.key_depth.shape[2:]).float())


def _camera_loss(geometry: Geometry, batch: Batch) -> Float[Tensor, " B"]:
    error = (geometry.camera - _target_cameras(batch)) / pose.row(geometry.camera, *pose.SPREAD)
    return (error.abs() * batch.camera_weight[:, None]).flatten(1).mean(1)


def _scene_flow_loss(geometry: Geometry, batch: Batch) -> Float[Tensor, " B"]:
    """Computes the L1 error of the moving objects' scene flow from the first to the second latent frame.

    It complements the loss on 2-D tracks, which say little about motion along the line of sight.
    """
    uv = _grid(batch)
    predicted = geometry.displacement(uv, slice(KEY_STRIDE, KEY_STRIDE + 1))[:, 0]
    error = predicted - _sample_nearest(batch.scene_flow[:, 0], uv)
    across = _sample_nearest(batch.across_weight[:, 0] * batch.dynamic[:, 0], uv)
    rays = _sample_nearest(supervised.viewing_rays(batch)[:, 0], uv)
    error = supervised.weigh_by_ray(error, rays, across, _sample_nearest(batch.along_weight[:, 0], uv))
    return masked_mean(error.abs().sum(-1), across > 0)


def _track_loss(geometry: Geometry, batch: Batch) -> Float[Tensor, " B"]:
    """Computes the pixel error of the 2-D tracks that the predicted geometry gives for a grid in the first frame.

    Static points are compared with their reprojection by the labeled depth and cameras, and moving points with chained
    optical flow. The loss is the sum of the two mean errors.
    """
    uv = _grid(batch)
    size = batch.key_depth.shape[2:]
    dynamic = _sample_nearest(_moving(batch)[:, 0], uv)

    def project(depth: Tensor, cameras: Tensor, displacement: Tensor | float = 0.0) -> Tensor:
        world_from_cam, intrinsics = pose.decode(cameras, *size)
        p_first = camera.unproject(uv, _sample_nearest(depth, uv), intrinsics[:, :1])
        return outputs.project(p_first[:, None] + displacement, world_from_cam, intrinsics, NEAR_PLANE)[0]

    predicted = project(geometry.depth, geometry.camera, geometry.displacement(uv) * dynamic[:, None, :, None])
    static = project(batch.key_depth[:, 0], _target_cameras(batch))
    static_weight = _sample_nearest(batch.static_weight[:, 0] * batch.points_weight[:, 0], uv)[:, None]

    total = torch.zeros_like(batch.weight)
    for target, weight in ((static, static_weight), _chain_flow(batch, uv)):
        distance = ((predicted - target).square().sum(-1) + 0.01).sqrt()
        total = total + weighted_mean(distance, weight.float() * warp.in_bounds(target, *size))
    return total * batch.has_motion


def _chain_flow(batch: Batch, uv: Float[Tensor, "B N 2"]) -> tuple[Float[Tensor, "B T N 2"], Bool[Tensor, "B T N"]]:
    """Tracks the first frame's points `uv` through the clip by chaining optical flow.

    Returns the tracks and a validity mask. Only points on moving objects are valid. Visibility is checked for four
    frames at a time, and a track is invalid from the first interval that fails.
    """
    tracks = [uv]
    valid = [_sample_nearest(_moving(batch)[:, 0], uv) & batch.has_flow[:, None]]
    for t, flow in enumerate(batch.flow.unbind(1)):
        visible = True if t % KEY_STRIDE else _sample_nearest(batch.key_flow_valid[:, t // KEY_STRIDE], tracks[-1])
        valid.append(valid[-1] & visible)
        tracks.append(tracks[-1] + warp.sample(flow, tracks[-1]))
    return torch.stack(tracks, 1), torch.stack(valid, 1)


def _center_offset_loss(geometry: Geometry, batch: Batch) -> Float[Tensor, " B"]:
    """Computes the L1 error of the predicted offsets from a moving object's pixels to its center, in pixels.

    The loss is 0 for a clip without instance masks.
    """
    uv = _grid(batch)
    ids = _sample_nearest(batch.instances[:, 0], uv).long()
    index = (ids % MAX_INSTANCES)[..., None].expand_as(uv)
    centers = uv.new_zeros(len(uv), MAX_INSTANCES, 2).scatter_reduce(1, index, uv, "mean", include_self=False)
    error = uv + _sample_nearest(geometry.center_offset, uv) - centers.gather(1, index)
    return masked_mean(error.abs().sum(-1), (ids > 0) & _sample_nearest(_moving(batch)[:, 0], uv))


def _grid(batch: Batch) -> Float[Tensor, "B N 2"]:
    uv = camera.pixel_centers(*batch.key_depth.shape[2:], like=batch.key_depth)[::GRID_STEP_PX, ::GRID_STEP_PX]
    return uv.flatten(0, 1).expand(len(batch.key_depth), -1, -1)


def _sample_nearest(maps: Tensor, uv: Float[Tensor, "B N 2"]) -> Tensor:
    """Samples maps, with or without channels, at the pixels nearest to `uv`."""
    values = warp.sample(maps.float().reshape(*maps.shape[:3], -1), uv, mode="nearest")
    return values.reshape(*uv.shape[:2], *maps.shape[3:]).to(maps.dtype)
