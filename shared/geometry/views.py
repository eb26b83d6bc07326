"""Projects the points of one frame into another, for any batch of frame pairs.

Like `camera`, it takes NumPy arrays or tensors on any device, and importing it loads no torch.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from jaxtyping import Float

from .. import camera

if TYPE_CHECKING:
    from torch import Tensor
else:
    Tensor = Any


def relative_poses[Array: (np.ndarray, Tensor)](
    world_from_cam: Float[Array, "T 4 4"], sources: Any, targets: Any
) -> Float[Array, "*batch 4 4"]:
    """Returns `target_from_source` for the frames with these indices, which broadcast against each other."""
    return camera.invert(world_from_cam[targets]) @ world_from_cam[sources]


@dataclass(frozen=True, kw_only=True, eq=False)
class Reprojection[Array: (np.ndarray, Tensor)]:
    """N points or rays of a source camera, as a target camera sees them.

    A ray of inverse depth d lies in the direction `rotated + d * shift`. That holds at infinity too, and the rotation
    is applied only once, however many depths are tried.
    """

    rotated: Float[Array, "*#batch N 3"]
    """Each coordinate is contiguous in memory, which makes the arithmetic several times as fast."""
    shift: Float[Array, "*#batch 1 3"]
    intrinsics: Float[Array, "*#batch 1 4"]
    """Those of the target camera."""

    @classmethod
    def of(
        cls,
        p_source: Float[Array, "*#batch N 3"],
        target_from_source: Float[Array, "*#batch 4 4"],
        intrinsics: Float[Array, "*#batch 4"],
    ) -> "Reprojection[Array]":
        return cls(
            rotated=(target_from_source[..., :3, :3] @ p_source.mT).mT,
            shift=target_from_source[..., None, :3, 3],
            intrinsics=intrinsics[..., None, :],
        )

    def __getitem__(self, batch: Any) -> "Reprojection[Array]":
        return type(self)(**{name: value[batch] for name, value in vars(self).items()})

    def in_target(self, inverse_depth: Float[Tensor, "*#batch #N"] | None = None) -> Float[Array, "*batch N 3"]:
        """Returns the points in the target camera. For rays, they are scaled by the `inverse_depth`, a tensor."""
        if inverse_depth is None:
            return self.rotated + self.shift
        rotated: Any = self.rotated
        return rotated.mT.addcmul(self.shift.mT, inverse_depth[..., None, :]).mT

    def project(
        self, inverse_depth: Float[Tensor, "*#batch #N"] | None = None, near: float | None = None
    ) -> tuple[Float[Array, "*batch N 2"], Float[Array, "*batch N"]]:
        """Returns the points' pixel coordinates and their depth, which for rays is a multiple of the source's depth.

        See `camera.project` for `near`.
        """
        p_target = self.in_target(inverse_depth)
        return camera.project(p_target, self.intrinsics, near), p_target[..., 2]
