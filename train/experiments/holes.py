"""Grows masks, and fills holes in maps by push-pull interpolation."""

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F


def fill(values: Float[Tensor, "N H W C"], known: Bool[Tensor, "N H W"]) -> Float[Tensor, "N H W C"]:
    """The maps with the known values spread over all other pixels; 0 in a map without any."""
    weighted = torch.cat((values * known[..., None], known[..., None]), dim=-1)
    return push_pull(weighted.movedim(-1, 1)).movedim(1, -1)


def push_pull(summed: Float[Tensor, "N C H W"]) -> Float[Tensor, "N D H W"]:
    """Divides sums by their weight, which is the last channel, and fills holes from ever coarser levels."""
    known = summed[:, -1:] > 0
    mean = summed[:, :-1] / torch.where(known, summed[:, -1:], 1)
    if max(summed.shape[-2:]) < 2:
        return mean
    coarse = push_pull(F.avg_pool2d(torch.cat((mean * known, known), dim=1), 2, ceil_mode=True))
    return torch.where(known, mean, F.interpolate(coarse, summed.shape[-2:], mode="bilinear"))


def dilate(mask: Bool[Tensor, "B H W"], pixels: int = 1) -> Bool[Tensor, "B H W"]:
    """Grows the masks by `pixels` on each side."""
    return F.max_pool2d(mask[:, None].float(), 2 * pixels + 1, stride=1, padding=pixels)[:, 0] > 0
