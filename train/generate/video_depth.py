"""Corrects depth by a decoded geometry video, as far as that video is reliable.

The video is linear in depth, so in a deep scene a little noise is meters even at near objects. Its error is measured at
the latent frames, against the decoder. An exact video then decides every pixel, and a noisy one only gross errors.
"""

from dataclasses import dataclass

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from ...shared.geometry import align

MAX_FITTED_PIXELS = 20_000
UNCLIPPED = 0.98
"""Values of the video beyond this may be clipped."""
INLIER_SHARE = 0.99
"""The share of the latent frames' pixels whose error is within the tolerance."""


@dataclass(frozen=True, kw_only=True)
class VideoDepth:
    """Converts the generated depth video, whose values lie in -1..1, to scene depth: z = scale · value + shift.

    It is used to correct the depth maps that are interpolated between latent frames.
    """

    scale: float
    shift: float
    tolerance: float
    """The error that the video's values may have."""
    min_depth: float

    @classmethod
    def fit(cls, values: Float[Tensor, " N"], z: Float[Tensor, " N"]) -> "VideoDepth | None":
        """Robustly fits the scale and shift that map normalized depth `values` to the depth `z` of the same pixels.

        Returns None if the unclipped values are too few, are constant, or do not increase with depth.
        """
        is_inside = values.abs() < UNCLIPPED
        if is_inside.sum() < 100 or values[is_inside].std() < 1e-3:
            return None

        stride = max(1, int(is_inside.sum()) // MAX_FITTED_PIXELS)
        scale, shift = align.lad_scale_shift(values[is_inside][::stride].double(), z[is_inside][::stride].double())
        if scale <= 0:
            return None

        errors = _error(z, values, scale, shift).abs()
        tolerance = errors.kthvalue(round(INLIER_SHARE * len(errors))).values
        return cls(scale=scale, shift=shift, tolerance=float(tolerance), min_depth=float(z.min()))

    def correct(self, z: Float[Tensor, "H W"], values: Float[Tensor, "H W"]) -> Float[Tensor, "H W"]:
        """Corrects an interpolated depth map `z` where it contradicts the generated depth video's frame `values`.

        A wrong pixel takes the minimum or maximum depth of its 3x3 neighborhood if that matches the video, and
        otherwise the video's own depth.
        """
        nearest = -F.max_pool2d(-z[None], 3, stride=1, padding=1)[0]
        farthest = F.max_pool2d(z[None], 3, stride=1, padding=1)[0]
        corrected = (self.scale * values.clamp(-1, 1) + self.shift).clamp_min(self.min_depth)
        for candidate in (farthest, nearest, z):
            is_allowed = _error(candidate, values, self.scale, self.shift).abs() <= self.tolerance
            corrected = torch.where(is_allowed, candidate, corrected)
        return corrected


def _error(z: Tensor, values: Tensor, scale: float, shift: float) -> Tensor:
    """Normalizes the depth `z` to the geometry video's range of -1 to 1, and subtracts the video's `values`."""
    return ((z - shift) / scale).clamp(-1, 1) - values.clamp(-1, 1)
