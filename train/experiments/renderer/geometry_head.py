"""Predicts the depth and the motion mask of the first frame, the trajectories of its objects, and the cameras.

The temporal DPT reads only latents, so its edges are as coarse as their cells. This head also sees the first frame.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from jaxtyping import Bool, Float
from torch import Tensor, nn
from torch.nn import functional as F

from ....shared.clip import KEY_STRIDE
from ....shared.geometry import warp
from ...data.sample import Predicted
from ...generate import outputs
from ...models import pose
from ..holes import dilate
from .unet import Bottleneck, UNet, zero_init

WIDTHS = (48, 80, 128)
"""Channels at four times, twice and once the resolution of the latents."""
TYPICAL_STEP = 0.2
"""How far an object usually moves in one latent frame, in units of the scene."""
SHADOW_THRESHOLD = 0.6
"""A pixel lies in the shadow of a dynamic object if the head brightens it by more than a quarter of this."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Geometry:
    """The predicted 3-D scene from which a video is rendered: the first frame's geometry, cameras and object motion.

    Lengths are in units of the scene, in the coordinates of the first camera.
    """

    depth: Float[Tensor, "B H W"]
    dynamic_logit: Float[Tensor, "B H W"]
    center_offset: Float[Tensor, "B H W 2"]
    """The offset from a pixel to its object's center. Motion is read there, so that the object keeps its shape."""
    background: Float[Tensor, "B H W 3"]
    """The first frame without dynamic objects and their shadows."""
    camera: Float[Tensor, "B T 9"]
    """Translation, quaternion and fields of view of each frame, as in `train.models.pose`."""
    motion: Float[Tensor, "B T h w 3"]
    """The displacement since the first frame of the object whose center lies in each latent cell."""

    def displacement(self, uv: Float[Tensor, "B ... 2"], frames: slice = slice(None)) -> Float[Tensor, "B P ... 3"]:
        """Returns how far the first frame's pixels `uv` have moved in 3-D by each frame, if they are dynamic."""
        center = uv + warp.sample(self.center_offset, uv, mode="nearest")
        motion = self.motion[:, frames].movedim(1, -2).flatten(-2)
        sampled = warp.sample(motion, center * motion.shape[1] / self.depth.shape[1])
        return sampled.unflatten(-1, (motion.shape[-1] // 3, 3)).movedim(-2, 1)


class GeometryHead(nn.Module):
    """A network that refines the depth, motion and cameras that the DPT decoder predicts from a video's latents.

    It also sees the first frame, so its edges can be finer than the latents. It adds a zero-initialized residual.
    """

    def __init__(self, channels: int, cell: int, frames: int) -> None:
        """Builds the head for latents that are compressed `cell` times in space, and `frames` times in time."""
        super().__init__()
        self.patch = cell // 4
        self.frames = frames
        self.image_encoder = UNet(3 * self.patch**2, WIDTHS, extra_channels=2 * channels, blocks=2)
        self.motion_encoder = Bottleneck(WIDTHS[-1] + 2 * channels + 1, WIDTHS[-1], blocks=2)
        self.dense_out = zero_init(nn.Conv2d(WIDTHS[0], 5 * self.patch**2, 1))
        self.inpaint_out = zero_init(nn.Conv2d(WIDTHS[0], 3, 1))
        self.intrinsics_out = zero_init(nn.Linear(WIDTHS[-1], 2))
        self.pose_out = zero_init(nn.Linear(WIDTHS[-1], 7 * frames))
        self.motion_out = zero_init(nn.Linear(WIDTHS[-1], 3 * frames))
        self.dpt_weight = nn.Parameter(torch.ones(4))
        """Factors of the DPT's depth, mask, cameras and scene flow. With zeros, the DPT has no effect on the output."""

    def forward(
        self, image: Float[Tensor, "B H W 3"], latent: Float[Tensor, "B F Z h w"], predicted: Predicted
    ) -> Geometry:
        """Refines the DPT's depth, motion mask, cameras and object motion, using the first frame and the latents.

        It also inpaints the background behind moving objects. `predicted` is the DPT's output at the image's size.
        """
        patches = F.pixel_unshuffle(image.movedim(-1, 1), self.patch)
        fine, coarse = self.image_encoder(2 * patches, latent[:, :2].flatten(1, 2))

        # Motion is read from each pair of consecutive latent frames, together with its time in -1..1.
        num_pairs = latent.shape[1] - 1
        times = torch.arange(num_pairs, device=latent.device) / max(num_pairs - 1, 1) * 2 - 1
        times = times.repeat(len(latent))[:, None, None, None].expand(-1, 1, *latent.shape[3:])
        pairs = (latent[:, frames].flatten(0, 1) for frames in (slice(-1), slice(1, None)))
        pair_features = self.motion_encoder(coarse.repeat_interleave(num_pairs, 0), *pairs, times)
        pair_features = pair_features.unflatten(0, (-1, num_pairs)).movedim(2, -1)

        with torch.autocast(image.device.type, enabled=False):  # half precision would round depth to a percent
            fine = fine.float()
            pair_features = F.layer_norm(pair_features.float(), pair_features.shape[-1:])
            log_depth, logit, u, v, gain = F.pixel_shuffle(self.dense_out(fine), self.patch).unbind(1)
            corrections = _Estimates(
                log_depth=log_depth / 4,
                dynamic_logit=4 * logit,
                cameras=self._predict_cameras(coarse.float(), pair_features),
                motion=self._predict_motion(pair_features),
            )
            dpt_estimates = _convert_dpt_output(predicted, corrections.motion)
            log_depth, logit, cameras, motion = (
                correction + weight * estimate
                for correction, weight, estimate in zip(corrections, self.dpt_weight, dpt_estimates)
            )

            inpainted = F.interpolate(self.inpaint_out(fine), image.shape[1:3], mode="bilinear").movedim(1, -1)
            unshadowed = (image + 1) * (1 + gain[..., None] / 4) - 1
            background = torch.where(dilate(logit > -1)[..., None], inpainted, unshadowed)
            return Geometry(
                depth=log_depth.clamp(-10, 10).exp(),
                dynamic_logit=logit,
                center_offset=torch.stack((u, v), dim=-1) * 2 * self.patch,
                background=_smooth_boundary(background, gain > SHADOW_THRESHOLD),
                camera=pose.row(cameras, *pose.REST) + cameras,
                motion=motion,
            )

    def _predict_cameras(
        self, first: Float[Tensor, "B D h w"], by_pair: Float[Tensor, "B G h w D"]
    ) -> Float[Tensor, "B T 9"]:
        """Predicts each frame's camera as an offset from a camera at rest. All frames have the same intrinsics."""
        steps = self.pose_out(by_pair.mean((2, 3))).unflatten(-1, (self.frames, 7)).flatten(1, 2)
        poses = _integrate(steps) / self.frames
        intrinsics = self.intrinsics_out(first.mean((2, 3)))[:, None].expand(-1, poses.shape[1], -1)
        return torch.cat((poses, intrinsics), dim=-1) * pose.row(poses, *pose.SPREAD)

    def _predict_motion(self, by_pair: Float[Tensor, "B G h w D"]) -> Float[Tensor, "B T h w 3"]:
        steps = self.motion_out(by_pair).unflatten(-1, (self.frames, 3)).movedim(-2, 2).flatten(1, 2)
        return _integrate(steps) * TYPICAL_STEP / self.frames


def _smooth_boundary(image: Float[Tensor, "B H W 3"], region: Bool[Tensor, "B H W"]) -> Float[Tensor, "B H W 3"]:
    """Fills the region's boundary with the surrounding colors: removing a shadow one pixel off would leave a ring."""
    boundary = (dilate(region, 2) & dilate(~region, 2))[..., None]
    summed = (F.pad(image, (0, 1), value=1.0) * torch.where(boundary, 0.01, 1.0)).movedim(-1, 1)
    for side in (5, 3):
        summed = F.avg_pool2d(summed, side, stride=1, padding=side // 2)
    return torch.where(boundary, (summed[:, :3] / summed[:, 3:]).movedim(1, -1), image)


class _Estimates(NamedTuple):
    """The depth, motion mask, cameras and object motion, in the form that the geometry head and the DPT share."""

    log_depth: Tensor
    dynamic_logit: Tensor
    cameras: Tensor
    motion: Tensor


def _convert_dpt_output(predicted: Predicted, like: Float[Tensor, "B T h w 3"]) -> _Estimates:
    """Converts the DPT decoder's predictions into the initial estimates to which `GeometryHead` adds its residuals.

    These are the first frame's log depth and motion mask logits, and each frame's camera and 3-D object motion. The
    motion is extrapolated at constant velocity from the first scene flow, and has the shape of `like`.
    """
    frames = torch.arange(like.shape[1], device=like.device)
    rest = pose.row(like, *pose.REST)
    cameras = outputs.between(predicted.camera) - rest
    cameras[:, 0, :7] = 0  # the first camera defines the world

    step = F.adaptive_avg_pool2d(predicted.scene_flow[:, 0].movedim(-1, 1), (like.shape[2], like.shape[3]))
    motion = step.movedim(1, -1)[:, None] * (frames / KEY_STRIDE)[:, None, None, None]
    return _Estimates(
        log_depth=predicted.depth[:, 0].log(),
        dynamic_logit=predicted.dynamic_logit[:, 0],
        cameras=cameras,
        motion=motion,
    )


def _integrate(steps: Float[Tensor, "B P ..."]) -> Float[Tensor, "B T ..."]:
    """Accumulates frame-to-frame steps over time, starting from 0 in the first frame."""
    return torch.cat((torch.zeros_like(steps[:, :1]), steps.cumsum(1)), dim=1)
