"""Renders the first frame into all others, in two layers: the static background and the dynamic objects.

A U-Net blends both layers with the VAE's video, which shows what is new, and adds what has changed, such as shadows.
Depth and masks are rendered together with the colors, so that all three have the same edges.
"""

from dataclasses import dataclass, replace

import torch
from jaxtyping import Bool, Float
from torch import Tensor, nn
from torch.nn import functional as F

from ....shared import camera
from ....shared.geometry import warp
from ...data.sample import Predicted
from ...generate import outputs
from ...models import pose
from .. import splatting
from ..holes import dilate
from .geometry_head import Geometry, GeometryHead
from .unet import UNet, zero_init

WIDTHS = (64, 96, 128)
"""Channels at four times, twice and once the resolution of the latents."""
BLEND_SHARPNESS = 8.0
"""The slope of the sigmoid that blends two layers where a pixel is partly covered."""
FRAMES_AT_ONCE = 4
"""The number of frames that are rendered together. More take more memory, and no less time."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Rendered:
    """Video frames that were synthesized by warping the first frame, with their depth maps and motion masks."""

    video: Float[Tensor, "B P H W 3"]
    """Colors in -1..1, or slightly beyond."""
    log_z: Float[Tensor, "B P H W"]
    dynamic_logit: Float[Tensor, "B P H W"]
    source_uv: Float[Tensor, "B P H W 2"]
    """Pixel coordinates in the first frame of the dynamic object at this pixel, or of the nearest one."""
    has_source: Bool[Tensor, "B P H W"]
    """Whether a dynamic object of the first frame is splatted within two pixels of this one."""
    in_view: Float[Tensor, "B P H W"]
    """1 where the background lies within the first frame, else 0."""


for _returned in (Rendered, Geometry):  # FSDP and DDP look for tensors inside the values that modules return
    torch.export.register_dataclass(_returned)


class Renderer(nn.Module):
    """A network that sharpens a generated video, by warping the first frame into the others with predicted geometry.

    At initialization, it uses the DPT decoder's depth and cameras, moves objects at constant velocity, and fills the
    regions outside the first frame's view from the generated video.
    """

    def __init__(self, channels: int, cell: int, frames: int) -> None:
        """Builds a renderer for latents with `channels`, whose cells cover `frames` x `cell` x `cell` pixels."""
        super().__init__()
        self.patch = cell // 4
        self.geometry_head = GeometryHead(channels, cell, frames)
        self.blend = UNet(18 * self.patch**2, WIDTHS)
        self.out = zero_init(nn.Conv2d(WIDTHS[0], 7 * self.patch**2, 1))

    def forward(
        self,
        image: Float[Tensor, "B H W 3"],
        latent: Float[Tensor, "B F Z h w"],
        decoded: Float[Tensor, "B T H W 3"],
        predicted: Predicted,
        frames: slice = slice(None),
    ) -> tuple[Geometry, Rendered]:
        """Predicts the scene's geometry, and renders the chosen `frames` by warping the first frame `image` with it.

        `decoded` is the VAE's video of the latents, and `predicted` the DPT's output. Colors are in -1..1. Returns the
        geometry and the rendered frames.
        """
        geometry = self.geometry_head(image, latent, predicted)

        frame_numbers = range(decoded.shape[1])[frames]
        groups = (
            frame_numbers[first : first + FRAMES_AT_ONCE] for first in range(0, len(frame_numbers), FRAMES_AT_ONCE)
        )
        chunks = [
            self._render(image, geometry, decoded, slice(group.start, group.stop, group.step)) for group in groups
        ]
        rendered = Rendered(**{name: torch.cat([vars(chunk)[name] for chunk in chunks], 1) for name in vars(chunks[0])})

        # Outside the first frame's view, depth and masks are blended with those of the DPT.
        log_z, logit = (outputs.between(maps)[:, frames] for maps in (predicted.depth.log(), predicted.dynamic_logit))
        unseen = 1 - rendered.in_view
        dpt_weight = self.geometry_head.dpt_weight
        return geometry, replace(
            rendered,
            log_z=torch.lerp(rendered.log_z, log_z, unseen * dpt_weight[0]),
            dynamic_logit=torch.lerp(rendered.dynamic_logit, logit, unseen * dpt_weight[1]),
        )

    def _render(
        self, image: Float[Tensor, "B H W 3"], geometry: Geometry, decoded: Float[Tensor, "B T H W 3"], frames: slice
    ) -> Rendered:
        """Renders color, depth and motion masks of some frames from the first frame `image`.

        The background and the moving objects are warped separately, and composited over the VAE's frames `decoded`. A
        U-Net then corrects the blend weights and the result.
        """
        decoded = decoded[:, frames]
        size = image.shape[1:3]
        static, dynamic = _splat_layers(geometry, frames)
        mask = geometry.dynamic_logit.detach().sigmoid()[..., None]
        shadow = (image - geometry.background).mean(-1, keepdim=True) * (1 - mask)  # it moves with the nearest object

        background, inpainted = _warp(static, geometry.background, mask)
        foreground, alpha, shadow = _warp(dynamic, image, mask, shadow)
        in_view = warp.in_bounds(static.source_uv(), *size)[..., None].float()
        in_front = (static.log_z - dynamic.log_z)[..., None]
        alpha = alpha * dynamic.is_covered()[..., None] * (in_front > -splatting.OCCLUSION_LOG_Z)

        def composite(foreground_logit: Tensor | float = 0.0, background_logit: Tensor | float = 0.0) -> Tensor:
            behind = torch.lerp(
                decoded, background, torch.sigmoid(BLEND_SHARPNESS * (in_view - 0.5) + background_logit)
            )
            return torch.lerp(behind, foreground, torch.sigmoid(BLEND_SHARPNESS * (alpha - 0.5) + foreground_logit))

        # the factors bring all inputs and outputs of the U-Net to about the same range
        cues = static.coverage[..., None], 2 * static.log_z[..., None], 4 * in_front * alpha, 4 * dynamic.flow / size[1]
        residuals = self._predict_residuals(
            composite(), foreground, decoded, alpha, inpainted, in_view, 4 * shadow, *cues
        )
        d_foreground, d_background, d_mask, d_log_z, d_color = residuals.split((1, 1, 1, 1, 3), dim=-1)

        dynamic_logit = (BLEND_SHARPNESS * (alpha - 0.5) + 4 * d_mask)[..., 0]
        return Rendered(
            video=composite(4 * d_foreground, 4 * d_background) + d_color / 4,
            log_z=torch.where(dynamic_logit > 0, dynamic.log_z, static.log_z + d_log_z[..., 0] / 8),
            dynamic_logit=dynamic_logit,
            source_uv=dynamic.source_uv(),
            has_source=dynamic.coverage > 0,
            in_view=in_view[..., 0],
        )

    def _predict_residuals(self, *maps: Float[Tensor, "B P H W _"]) -> Float[Tensor, "B P H W 7"]:
        """Runs the U-Net on each frame of the concatenated maps."""
        patches = F.pixel_unshuffle(torch.cat(maps, dim=-1).flatten(0, 1).movedim(-1, 1), self.patch)
        residuals = F.pixel_shuffle(self.out(self.blend(patches)[0]), self.patch)
        return residuals.float().movedim(1, -1).unflatten(0, maps[0].shape[:2])


def _warp(layer: splatting.Layer, *maps: Float[Tensor, "B H W _"]) -> tuple[Float[Tensor, "B P H W _"], ...]:
    """Warps maps of the first frame into the other frames."""
    return warp.sample(torch.cat(maps, dim=-1), layer.source_uv()).split([values.shape[-1] for values in maps], dim=-1)


@torch.no_grad()
def _splat_layers(geometry: Geometry, frames: slice) -> tuple[splatting.Layer, splatting.Layer]:
    """Splats the first frame's static background and its moving objects into `frames`, and returns the two layers.

    Pixels at object boundaries belong to neither layer, because their depth is a mix of both.
    """
    size = geometry.depth.shape[1:]
    dynamic = geometry.dynamic_logit > 0
    world_from_cam, intrinsics = pose.decode(geometry.camera, *size)
    uv = camera.pixel_centers(*size, like=geometry.depth).expand(len(dynamic), -1, -1, -1)
    p_first = camera.unproject(uv, geometry.depth, intrinsics[:, :1, None])[:, None]

    cameras = world_from_cam[:, frames], intrinsics[:, frames]
    return (
        splatting.splat(p_first, ~dilate(dynamic, 3), *cameras),
        splatting.splat(p_first + geometry.displacement(uv, frames), ~dilate(~dynamic), *cameras),
    )
