"""The losses of the painter: it learns to make true worlds and videos of what the model generates in one step."""

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from shared import camera, warp
from shared.clip import KEY_STRIDE, num_keys
from train.config import Painter
from train.data.noise import Noise
from train.data.sample import Batch, sent, unit
from train.losses import supervised
from train.losses.reduce import masked_mean
from train.models import diffusion, dit, latents, outputs, pose, rendering
from train.models.detail import coarser
from train.models.parts import Models
from train.models.survey import Survey

EVERY_PX = 4
"""From one point whose way is compared to the next."""
PATCH_PX = 8
"""Side of the squares in which the strength of edges is compared."""
SAME_THING = 64
"""Things whose numbers differ by this are taken for one."""

Losses = dict[str, Float[Tensor, " B"]]


def painting(stage: Painter, models: Models, batch: Batch, noise: Noise) -> Losses:
    """The losses by their name, weighted. Only key frames are painted: they have all labels, and the others are no different."""
    assert models.painter is not None
    video, keys = unit(batch.rgb), slice(None, None, KEY_STRIDE)
    coarse = coarser(video, models.config.detail)
    with torch.set_grad_enabled(stage.latent_weight > 0):
        z = generated(models, coarse[:, 0], batch.captions, coarse.shape[1], noise)
        soft, predicted = models.decoded(z)
    survey, painted = models.painter(video[:, 0], z, soft, predicted, keys)
    log_z = torch.cat((survey.depth.log()[:, None], painted.log_z), dim=1)
    moves = torch.cat((survey.moves_logit[:, None], painted.moves_logit), dim=1)
    depth, valid, dynamic = (_first_twice(one) for one in (batch.key_depth, batch.key_valid, batch.dynamic))
    outline = F.binary_cross_entropy_with_logits(moves, dynamic.float(), reduction="none")
    losses = {
        "color": _color(painted.video, video[:, keys]) + _blur(painted.video, video[:, keys], batch.dynamic),
        "depth": masked_mean((log_z - depth.clamp_min(outputs.MIN_DEPTH).log()).abs(), valid),
        "outline": stage.outline_weight * outline.flatten(1).mean(1) * batch.has_motion,
        "world": _cameras(survey, batch) + _steps(survey, batch),
        "ways": stage.ways_weight * (_ways(survey, batch) + _middles(survey, batch) / 2),
    }
    return losses | ({"latent": stage.latent_weight * _latent(models, z, batch)} if stage.latent_weight else {})


def generated(
    models: Models, first: Float[Tensor, "B H W 3"], captions: tuple[str, ...], frames: int, noise: Noise
) -> Float[Tensor, "B F Z h w"]:
    """Clean latents in one step from pure noise: nearly what more steps give if the first picture and the caption say all."""
    num_latent = num_keys(frames)
    cells = first.shape[1] // models.base.cell, first.shape[2] // models.base.cell
    start = noise.normal("start", (num_latent, models.dit.config.out_channels, *cells), first)
    image = models.base.image_condition(models.vae, first, num_latent, noise, blur=False)
    t = torch.full((len(first),), len(models.alpha_bar) - 1, device=first.device)
    v = dit.predict(models.dit, start, image, models.context(captions, first), t)
    return diffusion.x0_of(start, v, sent(models.alpha_bar, first.device)[t])


def _first_twice(keys: Tensor) -> Tensor:
    """The first frame is both surveyed and painted."""
    return torch.cat((keys[:, :1], keys), dim=1)


def _latent(models: Models, z: Float[Tensor, "B F Z h w"], batch: Batch) -> Float[Tensor, " B"]:
    """Squared errors of the generated latents, of geometry where the clip has it."""

    def error(generated: Tensor, video: Tensor) -> Tensor:
        return supervised.diffusion(generated, latents.encode(models.vae, coarser(video, models.config.detail)).mean)

    channels = models.base.channels
    total = error(z[:, :, :channels], unit(batch.rgb))
    if dit.has_geometry(models.dit):
        geometry = latents.geometry_video(batch, models.config.latent)[0]
        total = total + error(z[:, :, channels:], geometry) * (batch.has_depth & batch.has_flow)
    return total


def _color(painted: Float[Tensor, "B P H W 3"], true: Float[Tensor, "B P H W 3"]) -> Float[Tensor, " B"]:
    """Absolute errors of colors and of their differences between neighbors, which keep edges sharp, and squared ones."""
    error = painted - true
    edges = error.diff(dim=2).abs().flatten(1).mean(1) + error.diff(dim=3).abs().flatten(1).mean(1)
    return (error.abs() + error.square()).flatten(1).mean(1) + edges / 2


def _blur(
    painted: Float[Tensor, "B P H W 3"], true: Float[Tensor, "B P H W 3"], moves: Bool[Tensor, "B P H W"]
) -> Float[Tensor, " B"]:
    """How much weaker edges are around what moves. Errors of color alone would wash out stripes that may be a pixel off."""

    def edges(video: Tensor) -> Tensor:
        steps = video.diff(dim=2)[:, :, :, 1:].abs() + video.diff(dim=3)[:, :, 1:].abs()
        return F.avg_pool2d(steps.mean(-1), PATCH_PX)

    share = F.avg_pool2d(moves[..., 1:, 1:].float(), PATCH_PX)
    return 2 * (F.relu(edges(true) - edges(painted)) * share).flatten(1).mean(1)


def _true_cameras(batch: Batch) -> Float[Tensor, "B T 9"]:
    return outputs.between(pose.encode(batch.world_from_cam, batch.intrinsics, *batch.key_depth.shape[2:]).float())


def _cameras(survey: Survey, batch: Batch) -> Float[Tensor, " B"]:
    error = (survey.camera - _true_cameras(batch)) / pose.row(survey.camera, *pose.SPREAD)
    return error.abs().flatten(1).mean(1) * batch.has_cameras


def _steps(survey: Survey, batch: Batch) -> Float[Tensor, " B"]:
    """The error of scene flow to the second key frame: places in a picture tell little of what goes along the view."""
    uv = _points(batch)
    error = survey.gone(uv, slice(KEY_STRIDE, KEY_STRIDE + 1))[:, 0] - _at(batch.scene_flow[:, 0], uv)
    return masked_mean(error.abs().sum(-1), _at(batch.dynamic[:, 0] & batch.scene_flow_valid[:, 0], uv))


def _ways(survey: Survey, batch: Batch) -> Float[Tensor, " B"]:
    """Distances in pixels from where points of the first picture truly go: the mean of still ones plus that of moving ones."""
    uv, size = _points(batch), batch.key_depth.shape[2:]
    moves = _at(batch.dynamic[:, 0], uv)

    def seen(depth: Tensor, nine: Tensor, gone: Tensor | float = 0.0) -> Tensor:
        world_from_cam, intrinsics = pose.decode(nine, *size)
        p_first = camera.unproject(uv, _at(depth, uv), intrinsics[:, :1])
        return rendering.projected(p_first[:, None] + gone, world_from_cam, intrinsics)[0]

    found = seen(survey.depth, survey.camera, survey.gone(uv) * moves[:, None, :, None])
    still = seen(batch.key_depth[:, 0], _true_cameras(batch))
    still_known = (~moves & _at(batch.key_valid[:, 0], uv) & batch.has_cameras[:, None])[:, None]
    total = torch.zeros_like(batch.weight)
    for true, known in ((still, still_known), _followed(batch, uv)):
        distance = ((found - true).square().sum(-1) + 0.01).sqrt()
        total = total + masked_mean(distance, known & warp.in_bounds(true, *size))
    return total * batch.has_motion


def _followed(batch: Batch, uv: Float[Tensor, "B N 2"]) -> tuple[Float[Tensor, "B T N 2"], Bool[Tensor, "B T N"]]:
    """Where flow takes the points that move, and whether nothing has hidden them until the next key frame."""
    places, known = [uv], [_at(batch.dynamic[:, 0], uv) & batch.has_flow[:, None]]
    for t, step in enumerate(batch.flow.unbind(1)):
        stays = True if t % KEY_STRIDE else _at(batch.key_flow_valid[:, t // KEY_STRIDE], places[-1])
        known.append(known[-1] & stays)
        places.append(places[-1] + warp.sample(step, places[-1]))
    return torch.stack(places, 1), torch.stack(known, 1)


def _middles(survey: Survey, batch: Batch) -> Float[Tensor, " B"]:
    """The distance in pixels from where a thing's points read their motion to its middle; 0 without instances."""
    uv = _points(batch)
    numbers = _at(batch.instances[:, 0], uv).long()
    index = (numbers % SAME_THING)[..., None].expand_as(uv)
    middles = uv.new_zeros(len(uv), SAME_THING, 2).scatter_reduce(1, index, uv, "mean", include_self=False)
    error = uv + _at(survey.to_middle, uv) - middles.gather(1, index)
    return masked_mean(error.abs().sum(-1), (numbers > 0) & _at(batch.dynamic[:, 0], uv))


def _points(batch: Batch) -> Float[Tensor, "B N 2"]:
    uv = camera.pixel_centers(*batch.key_depth.shape[2:], like=batch.key_depth)[::EVERY_PX, ::EVERY_PX]
    return uv.flatten(0, 1).expand(len(batch.key_depth), -1, -1)


def _at(maps: Tensor, uv: Float[Tensor, "B N 2"]) -> Tensor:
    """Values of the nearest pixels, of maps with or without channels."""
    values = warp.sample(maps.float().reshape(*maps.shape[:3], -1), uv, mode="nearest")
    return values.reshape(*uv.shape[:2], *maps.shape[3:]).to(maps.dtype)
