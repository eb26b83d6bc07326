"""Grows masks, and fills holes in maps by push-pull interpolation."""

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F


def fill(values: Float[Tensor, "N H W C"], valid: Bool[Tensor, "N H W"]) -> Float[Tensor, "N H W C"]:
    """Inpaints the pixels that are not `valid` from those that are. A map without valid pixels becomes 0."""
    weighted = torch.cat((values * valid[..., None], valid[..., None]), dim=-1)
    return push_pull(weighted.movedim(-1, 1)).movedim(1, -1)


def push_pull(summed: Float[Tensor, "N C H W"]) -> Float[Tensor, "N D H W"]:
    """Normalizes maps of weighted sums, and fills the pixels without weight from an image pyramid (push-pull).

    The last channel of `summed` holds the weights, and is not returned.
    """
    has_weight = summed[:, -1:] > 0
    mean = summed[:, :-1] / torch.where(has_weight, summed[:, -1:], 1)
    if max(summed.shape[-2:]) < 2:
        return mean
    coarse = push_pull(F.avg_pool2d(torch.cat((mean * has_weight, has_weight), dim=1), 2, ceil_mode=True))
    return torch.where(has_weight, mean, F.interpolate(coarse, summed.shape[-2:], mode="bilinear"))


def dilate(mask: Bool[Tensor, "B H W"], pixels: int = 1) -> Bool[Tensor, "B H W"]:
    """Grows the masks by `pixels` on each side."""
    return F.max_pool2d(mask[:, None].float(), 2 * pixels + 1, stride=1, padding=pixels)[:, 0] > 0
