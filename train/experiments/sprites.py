"""Cuts the moving objects out of a generated clip's first frame, and tracks them by its flow, masks and depth."""

from dataclasses import dataclass

import torch
from jaxtyping import Bool, Float32
from torch import Tensor

from ...shared import camera
from ...shared.clip import AnnotatedClip
from ...shared.geometry import warp
from . import holes, inbetween
from .holes import dilate
from .inbetween import INNER_SCALE

CORE_PX, MARGIN_PX = 2, 3
"""The largest expected distances of an object's true boundary inside and outside its generated mask."""
MIN_CONTRAST = 10.0
"""The contrast with the background, in levels of 255, well below which a boundary pixel becomes transparent."""
MASK_GAIN = 0.5
"""The share of its offset from the mask by which a tracked object is corrected after each step of flow.

Flow alone drifts, and masks alone jitter.
"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Sprite:
    """A moving object, cut out of the first frame, that is pasted into later frames by translating and scaling it."""

    alpha: Float32[Tensor, "H W 1"]
    """The object's opacity in the first frame."""
    center: Float32[Tensor, "T 2"]
    z: Float32[Tensor, " T"]

    def source_uv(self) -> Float32[Tensor, "T H W 2"]:
        """Returns each pixel's position in the first frame, assuming that it moves and scales with this object."""
        from_center = camera.pixel_centers(*self.alpha.shape[:2], like=self.z) - self.center[:, None, None]
        return self.center[0] + from_center * (self.z / self.z[0])[:, None, None, None]


def extract_sprites(clip: AnnotatedClip, image: Float32[Tensor, "H W 3"]) -> list[Sprite]:
    """Cuts the moving objects out of the first frame `image`, and tracks them. Returns them from far to near."""
    assert clip.motion is not None
    dynamic = torch.from_numpy(clip.motion.dynamic[:1])
    cores = ~dilate(~dynamic, CORE_PX)
    alpha = _estimate_alpha_matte(image[None], cores, dilate(dynamic, MARGIN_PX))[0]

    sprites = [
        _track_sprite(clip, core, alpha * dilate(core[None], CORE_PX + MARGIN_PX)[0, ..., None])
        for core in inbetween.split_into_objects(cores[0], torch.from_numpy(clip.motion.scene_flow[0]))
    ]
    return sorted(sprites, key=lambda sprite: -float(sprite.z.mean()))


def _estimate_alpha_matte(
    image: Float32[Tensor, "1 H W 3"], inside: Bool[Tensor, "1 H W"], near: Bool[Tensor, "1 H W"]
) -> Float32[Tensor, "1 H W 1"]:
    """Estimates an alpha matte from a trimap: `inside` is surely the object, and all outside `near` is background.

    A pixel in between is the more opaque, the closer its color is to the object's.
    """
    background = holes.fill(image, ~near)
    contrast = holes.fill(image, inside) - background
    share = ((image - background) * contrast).sum(-1) / (contrast.square().sum(-1) + MIN_CONTRAST**2)
    return torch.where(inside, 1, (3 * share - 0.7).clamp(0, 1))[..., None]


def _track_sprite(clip: AnnotatedClip, core: Bool[Tensor, "H W"], alpha: Float32[Tensor, "H W 1"]) -> Sprite:
    """Tracks an object's center and depth through the clip by optical flow, and corrects drift with the motion masks.

    `core` is the object's eroded mask in the first frame, and `alpha` its matte.
    """
    assert clip.flow is not None and clip.depth is not None and clip.motion is not None  # noqa: PT018
    flow, depth, dynamic = map(torch.from_numpy, (clip.flow.forward, clip.depth.z, clip.motion.dynamic))
    pixels = camera.pixel_centers(*core.shape, like=alpha)[core]

    centers = [pixels.mean(0)]
    z = [depth[0][core].median()]
    for t in range(1, len(depth)):
        offsets = (pixels - centers[0]) * z[0] / z[-1]
        center = centers[-1] + warp.sample(flow[t - 1], centers[-1] + INNER_SCALE * offsets).mean(0)
        centers.append(center + MASK_GAIN * inbetween.mean_shift(dynamic[t], center, offsets))
        z.append(warp.sample(depth[t, ..., None], centers[-1] + INNER_SCALE * offsets).median())
    return Sprite(alpha=alpha, center=torch.stack(centers), z=_fit_linear_depth(torch.stack(z)))


def _fit_linear_depth(z: Float32[Tensor, " T"]) -> Float32[Tensor, " T"]:
    """Fits depths that change at a constant rate from the first frame's, so that the object's size does not flicker."""
    t = torch.arange(len(z))
    return (z[0] + t * ((z - z[0]) * t).sum() / t.square().sum()).clamp_min(z.min())
