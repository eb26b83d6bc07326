"""Paints a generated video with the first picture: still things where the generated world has them, moving ones where they went.

A small video VAE is soft, but the first picture is known exactly. The surveyor lifts it into the world, in two layers: what stands
still and what moves. Both are rendered into each frame. A U-Net joins them with the soft video, which shows what is new, and adds
what changed, such as shadows. Depth and masks are painted with the colors, so that all three have the same edges.
"""

from dataclasses import dataclass, replace

import torch
from jaxtyping import Bool, Float
from torch import Tensor, nn
from torch.nn import functional as F

from shared import camera, warp
from train.data.sample import Predicted
from train.models import outputs, pose, rendering
from train.models.survey import Survey, Surveyor, grown
from train.models.unet import UNet, zeros

WIDTHS = (64, 96, 128)
"""Channels at four times, twice and once the resolution of the latents."""
SHARPNESS = 8.0
"""How fast one layer gives way to the other where a pixel is partly covered."""
AT_ONCE = 4
"""Frames that are painted together: more take more memory, and no less time."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Painted:
    """Some frames of a video."""

    video: Float[Tensor, "B P H W 3"]
    """In -1..1, or slightly beyond."""
    log_z: Float[Tensor, "B P H W"]
    moves_logit: Float[Tensor, "B P H W"]
    origin: Float[Tensor, "B P H W 2"]
    """Where the first picture shows the thing that moves here, or the nearest one."""
    carried: Bool[Tensor, "B P H W"]
    """Whether that thing is near."""
    inside: Float[Tensor, "B P H W"]
    """1 where the first picture reaches, else 0."""


for _returned in (Painted, Survey):  # FSDP and DDP look for tensors inside the values that modules return
    torch.export.register_dataclass(_returned)


class Painter(nn.Module):
    """Before training it renders the decoder's world, and takes the soft video where the first picture shows nothing."""

    def __init__(self, channels: int, cell: int, frames: int) -> None:
        """A latent has `channels`, and stands for `frames` painted frames of `cell` x `cell` pixels."""
        super().__init__()
        self.side, self.surveyor = cell // 4, Surveyor(channels, cell, frames)
        self.join = UNet(18 * self.side**2, WIDTHS)
        self.out = zeros(nn.Conv2d(WIDTHS[0], 7 * self.side**2, 1))

    def forward(
        self,
        image: Float[Tensor, "B H W 3"],
        latent: Float[Tensor, "B F Z h w"],
        soft: Float[Tensor, "B T H W 3"],
        predicted: Predicted,
        frames: slice = slice(None),
    ) -> tuple[Survey, Painted]:
        """These frames. `soft` is the video of the latents, `predicted` the decoder's world. All pictures are in -1..1.

        Where the first picture does not reach, depth and masks are the decoder's, as far as the surveyor trusts it.
        """
        survey = self.surveyor(image, latent, predicted)
        every = range(soft.shape[1])[frames]
        groups = (every[first : first + AT_ONCE] for first in range(0, len(every), AT_ONCE))
        parts = [self.paint(image, survey, soft, slice(some.start, some.stop, some.step)) for some in groups]
        painted = Painted(**{name: torch.cat([vars(part)[name] for part in parts], 1) for name in vars(parts[0])})
        log_z, moves = (outputs.between(keys)[:, frames] for keys in (predicted.depth.log(), predicted.dynamic_logit))
        new, trust = 1 - painted.inside, self.surveyor.trust
        return survey, replace(
            painted,
            log_z=torch.lerp(painted.log_z, log_z, new * trust[0]),
            moves_logit=torch.lerp(painted.moves_logit, moves, new * trust[1]),
        )

    def paint(
        self, image: Float[Tensor, "B H W 3"], survey: Survey, soft: Float[Tensor, "B T H W 3"], frames: slice
    ) -> Painted:
        """Joins both layers of the first picture with the soft pictures."""
        soft, size = soft[:, frames], image.shape[1:3]
        still, moving = _layers(survey, frames)
        moves = survey.moves_logit.detach().sigmoid()[..., None]
        shadow = (image - survey.behind).mean(-1, keepdim=True) * (1 - moves)  # it goes with the nearest thing
        behind, guessed = _shown(still, survey.behind, moves)
        front, covered, shadow = _shown(moving, image, moves, shadow)
        inside = warp.in_bounds(still.places(), *size)[..., None].float()
        lead = (still.log_z - moving.log_z)[..., None]
        covered = covered * moving.is_there()[..., None] * (lead > -rendering.HIDDEN)

        def joined(cover: Tensor | float = 0.0, show: Tensor | float = 0.0) -> Tensor:
            rest = torch.lerp(soft, behind, torch.sigmoid(SHARPNESS * (inside - 0.5) + show))
            return torch.lerp(rest, front, torch.sigmoid(SHARPNESS * (covered - 0.5) + cover))

        # the factors bring all that goes in and comes out to about the same size
        world = still.near[..., None], 2 * still.log_z[..., None], 4 * lead * covered, 4 * moving.ways / size[1]
        added = self._added(joined(), front, soft, covered, guessed, inside, 4 * shadow, *world)
        cover, show, more, farther, change = added.split((1, 1, 1, 1, 3), dim=-1)
        moves_logit = (SHARPNESS * (covered - 0.5) + 4 * more)[..., 0]
        return Painted(
            video=joined(4 * cover, 4 * show) + change / 4,
            log_z=torch.where(moves_logit > 0, moving.log_z, still.log_z + farther[..., 0] / 8),
            moves_logit=moves_logit,
            origin=moving.places(),
            carried=moving.near > 0,
            inside=inside[..., 0],
        )

    def _added(self, *maps: Float[Tensor, "B P H W _"]) -> Float[Tensor, "B P H W 7"]:
        """What the U-Net makes of each frame."""
        patches = F.pixel_unshuffle(torch.cat(maps, dim=-1).flatten(0, 1).movedim(-1, 1), self.side)
        added = F.pixel_shuffle(self.out(self.join(patches)[0]), self.side)
        return added.float().movedim(1, -1).unflatten(0, maps[0].shape[:2])


def _shown(layer: rendering.Layer, *maps: Float[Tensor, "B H W _"]) -> tuple[Float[Tensor, "B P H W _"], ...]:
    """These maps of the first frame, as the layer has them in the others."""
    return warp.sample(torch.cat(maps, dim=-1), layer.places()).split([one.shape[-1] for one in maps], dim=-1)


@torch.no_grad()
def _layers(survey: Survey, frames: slice) -> tuple[rendering.Layer, rendering.Layer]:
    """What stands still, and what moves. The pixels between them belong to neither: their depth is that of both."""
    size, moves = survey.depth.shape[1:], survey.moves_logit > 0
    world_from_cam, intrinsics = pose.decode(survey.camera, *size)
    uv = camera.pixel_centers(*size, like=survey.depth).expand(len(moves), -1, -1, -1)
    p_first = camera.unproject(uv, survey.depth, intrinsics[:, :1, None])[:, None]
    cameras = world_from_cam[:, frames], intrinsics[:, frames]
    return (
        rendering.layer(p_first, ~grown(moves, 3), *cameras),
        rendering.layer(p_first + survey.gone(uv, frames), ~grown(~moves), *cameras),
    )
