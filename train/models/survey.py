"""The generated world as the first picture shows it: how far each pixel is, whether it moves and where to, and the cameras.

The temporal DPT reads latents alone, so its edges are as coarse as their cells. The surveyor sees the picture too.
"""

from dataclasses import dataclass

import torch
from jaxtyping import Bool, Float
from torch import Tensor, nn
from torch.nn import functional as F

from shared import warp
from shared.clip import KEY_STRIDE
from train.data.sample import Predicted
from train.models import outputs, pose
from train.models.unet import UNet, Whole, zeros

WIDTHS = (48, 80, 128)
"""Channels at four times, twice and once the resolution of the latents."""
STEP = 0.2
"""How far things usually go in a latent frame, in units of the scene."""
SHADOW = 0.6
"""A pixel lies in the shadow of a mover if it is made brighter by a quarter of this."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Survey:
    """Lengths are in units of the scene, in the frame of the first camera."""

    depth: Float[Tensor, "B H W"]
    moves_logit: Float[Tensor, "B H W"]
    to_middle: Float[Tensor, "B H W 2"]
    """From a pixel to the middle of its thing. All read their motion there, so that a thing keeps its shape."""
    behind: Float[Tensor, "B H W 3"]
    """The picture without what moves, and without its shadows."""
    camera: Float[Tensor, "B T 9"]
    """See `train.models.pose`."""
    motion: Float[Tensor, "B T h w 3"]
    """How far the thing whose middle lies in a cell has gone since the first frame."""

    def gone(self, uv: Float[Tensor, "B ... 2"], frames: slice = slice(None)) -> Float[Tensor, "B P ... 3"]:
        """How far the pixels at these places of the first picture have gone in each frame, if they move."""
        middle = uv + warp.sample(self.to_middle, uv, mode="nearest")
        motion = self.motion[:, frames].movedim(1, -2).flatten(-2)
        gone = warp.sample(motion, middle * motion.shape[1] / self.depth.shape[1])
        return gone.unflatten(-1, (motion.shape[-1] // 3, 3)).movedim(-2, 1)


class Surveyor(nn.Module):
    """Before training it says what the decoder says."""

    def __init__(self, channels: int, cell: int, frames: int) -> None:
        """A latent has `channels`, and stands for `frames` frames of `cell` x `cell` pixels."""
        super().__init__()
        self.side, self.frames = cell // 4, frames
        self.picture = UNet(3 * self.side**2, WIDTHS, beside=2 * channels, blocks=2)
        self.later = Whole(WIDTHS[-1] + 2 * channels + 1, WIDTHS[-1], blocks=2)
        self.sharp, self.fill = (zeros(nn.Conv2d(WIDTHS[0], out, 1)) for out in (5 * self.side**2, 3))
        self.lens, self.path, self.steps = (zeros(nn.Linear(WIDTHS[-1], out)) for out in (2, 7 * frames, 3 * frames))
        self.trust = nn.Parameter(torch.ones(4))
        """What the decoder's depth, mask, cameras and scene flow count."""

    def forward(
        self, image: Float[Tensor, "B H W 3"], latent: Float[Tensor, "B F Z h w"], predicted: Predicted | None
    ) -> Survey:
        """`predicted` has the size of the picture; None: the decoder is not asked."""
        patches = F.pixel_unshuffle(image.movedim(-1, 1), self.side)
        fine, coarse = self.picture(2 * patches, latent[:, :2].flatten(1, 2))
        count = latent.shape[1] - 1
        times = torch.arange(count, device=latent.device) / max(count - 1, 1) * 2 - 1
        times = times.repeat(len(latent))[:, None, None, None].expand(-1, 1, *latent.shape[3:])
        pairs = (latent[:, frames].flatten(0, 1) for frames in (slice(-1), slice(1, None)))
        later = self.later(coarse.repeat_interleave(count, 0), *pairs, times).unflatten(0, (-1, count)).movedim(2, -1)
        with torch.autocast(image.device.type, enabled=False):  # half precision would round depth to a percent
            fine, later = fine.float(), F.layer_norm(later.float(), later.shape[-1:])
            log_depth, moves, u, v, light = F.pixel_shuffle(self.sharp(fine), self.side).unbind(1)
            own = log_depth / 4, 4 * moves, self._cameras(coarse.float(), later), self._motion(later)
            if predicted is not None:
                own = [one + trust * other for one, trust, other in zip(own, self.trust, _decoders(predicted, own[3]))]
            log_depth, moves, nine, motion = own
            fill = F.interpolate(self.fill(fine), image.shape[1:3], mode="bilinear").movedim(1, -1)
            lit = (image + 1) * (1 + light[..., None] / 4) - 1
            return Survey(
                depth=log_depth.clamp(-10, 10).exp(),
                moves_logit=moves,
                to_middle=torch.stack((u, v), dim=-1) * 2 * self.side,
                behind=_without_rim(torch.where(grown(moves > -1)[..., None], fill, lit), light > SHADOW),
                camera=pose.row(nine, *pose.REST) + nine,
                motion=motion,
            )

    def _cameras(self, first: Float[Tensor, "B D h w"], later: Float[Tensor, "B G h w D"]) -> Float[Tensor, "B T 9"]:
        """How they differ from a camera at rest. All have one lens."""
        path = _summed(self.path(later.mean((2, 3))).unflatten(-1, (self.frames, 7)).flatten(1, 2)) / self.frames
        lens = self.lens(first.mean((2, 3)))[:, None].expand(-1, path.shape[1], -1)
        return torch.cat((path, lens), dim=-1) * pose.row(path, *pose.SPREAD)

    def _motion(self, later: Float[Tensor, "B G h w D"]) -> Float[Tensor, "B T h w 3"]:
        steps = self.steps(later).unflatten(-1, (self.frames, 3)).movedim(-2, 2).flatten(1, 2)
        return _summed(steps) * STEP / self.frames


def grown(mask: Bool[Tensor, "B H W"], pixels: int = 1) -> Bool[Tensor, "B H W"]:
    return F.max_pool2d(mask[:, None].float(), 2 * pixels + 1, stride=1, padding=pixels)[:, 0] > 0


def _without_rim(picture: Float[Tensor, "B H W 3"], region: Bool[Tensor, "B H W"]) -> Float[Tensor, "B H W 3"]:
    """Pixels at the region's rim take the colors around: a shadow that is taken away a pixel off would leave a ring."""
    rim = (grown(region, 2) & grown(~region, 2))[..., None]
    summed = (F.pad(picture, (0, 1), value=1.0) * torch.where(rim, 0.01, 1.0)).movedim(-1, 1)
    for side in (5, 3):
        summed = F.avg_pool2d(summed, side, stride=1, padding=side // 2)
    return torch.where(rim, (summed[:, :3] / summed[:, 3:]).movedim(1, -1), picture)


def _decoders(predicted: Predicted, motion: Float[Tensor, "B T h w 3"]) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Its ln depth, mask, cameras and motion in the surveyor's form. Things go on as in their first step."""
    frames, rest = torch.arange(motion.shape[1], device=motion.device), pose.row(motion, *pose.REST)
    cameras = outputs.between(predicted.camera) - rest
    cameras[:, 0, :7] = 0  # the first one is the world
    step = F.adaptive_avg_pool2d(predicted.scene_flow[:, 0].movedim(-1, 1), (motion.shape[2], motion.shape[3]))
    gone = step.movedim(1, -1)[:, None] * (frames / KEY_STRIDE)[:, None, None, None]
    return predicted.depth[:, 0].log(), predicted.dynamic_logit[:, 0], cameras, gone


def _summed(steps: Float[Tensor, "B P ..."]) -> Float[Tensor, "B T ..."]:
    """From 0 in the first frame on."""
    return torch.cat((torch.zeros_like(steps[:, :1]), steps.cumsum(1)), dim=1)
