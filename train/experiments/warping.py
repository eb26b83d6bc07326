"""Sharpens a generated video: the given image is warped into every frame through the clip's own labels.

The background is traced back to the first frame by depth and cameras. It is used only where the generated video agrees
with its own first frame under the same warp, so what is new or has changed stays as it was generated. Dynamic objects
are drawn over it.
"""

from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float32, UInt8
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ...shared.clip import AnnotatedClip
from ...shared.geometry import warp
from . import holes, sprites
from .holes import dilate

COLOR_TOLERANCE = 20.0
"""The color difference from the generated frame, in levels of 255, at which the warped image's weight is 1/e."""
WINDOW_PX = 5
"""The side of the squares in which a generated frame is compared with the warped first frame."""
HALO_PX = 4
"""The distance in pixels by which the VAE blurs an object into its background."""


def sharpen(clip: AnnotatedClip, image: UInt8[np.ndarray, "H W 3"]) -> AnnotatedClip:
    """Sharpens a generated video by warping the input `image` into every frame, using the clip's own geometry.

    The first frame becomes the image itself. The labels do not change.
    """
    first = torch.from_numpy(image).float()
    video = torch.from_numpy(clip.rgb).float()

    # Composite the moving objects from far to near.
    objects = torch.zeros_like(video)
    alpha = torch.zeros_like(video[..., :1])
    for sprite in sprites.extract_sprites(clip, first):
        premultiplied = torch.cat((first * sprite.alpha, sprite.alpha), dim=-1)
        color, cover = warp.sample(premultiplied, sprite.source_uv()).split((3, 1), dim=-1)
        objects = color + (1 - cover) * objects
        alpha = cover + (1 - cover) * alpha

    # Inpaint the objects away, so that the background can be warped on its own.
    covered = alpha[..., 0] > 0.2
    plate = holes.fill(first[None], ~dilate(covered[:1], 2))[0]
    background = _sharpen_background(clip, plate, holes.fill(video, ~dilate(covered, HALO_PX)))
    rgb = (objects + (1 - alpha) * background).round().clamp(0, 255).byte().numpy()
    return replace(clip, rgb=np.concatenate((image[None], rgb[1:])))


def _sharpen_background(
    clip: AnnotatedClip, plate: Float32[Tensor, "H W 3"], video: Float32[Tensor, "T H W 3"]
) -> Float32[Tensor, "T H W 3"]:
    """Sharpens the background of a generated `video`, by warping the input image `plate` into each frame.

    The warp uses the clip's depth and cameras, and is blended in only where the scene has not changed. Moving objects
    must already be removed from both inputs.
    """
    assert clip.depth is not None and clip.cameras is not None  # noqa: PT018
    labels = clip.depth.z, clip.cameras.world_from_cam, clip.cameras.intrinsics
    z, first_from_cam, intrinsics = (torch.from_numpy(label).float() for label in labels)
    uv = warp.targets(camera.rigid_flow(z, first_from_cam, intrinsics, intrinsics[:1].expand_as(intrinsics))[0])
    sharp, generated = warp.sample(torch.cat((plate, video[0]), dim=-1), uv).split(3, dim=-1)

    # Trust the warp where it also maps the generated first frame onto the generated frame.
    difference = (video - generated).square().mean(-1)
    difference = F.avg_pool2d(difference, WINDOW_PX, 1, WINDOW_PX // 2, count_include_pad=False)
    weight = torch.exp(-difference / COLOR_TOLERANCE**2) * warp.in_bounds(uv, *clip.shape[1:])
    return torch.lerp(video, sharp, weight[..., None])
