"""Decides which of two parts of the image is the static world, if they move differently.

The part with the most reliable flow is a poor guess, because a gripper or a passing bus is often sharper than the scene
behind it. The world is rather the part that is larger, reaches the image's border, lies farther away, and is not an
object that can move. The solver, the test of fit and the refinement of given cameras all ask this module.
"""

import numpy as np
from jaxtyping import Shaped

Part = Shaped[np.ndarray, "*#frames rows columns"]
"""How much each point of a grid belongs to a part of the image, from 0 to 1, in one frame or in several."""

DECISIVE = 0.5
"""The lead at which a part counts as the world. With a smaller lead either way, the frames cannot tell."""
_ISLAND_LEAD = -1.0
_WHOLLY_BEHIND = 0.9
_BORDER = 0.1
"""The width of the image's border, as a share of its long side."""
_DEPTH_WEIGHT, _HEIGHT_WEIGHT = 1.25, 0.3
"""The weights of the order in depth, and of the height in the image that stands in for it. Area and border have 1.

Depth weighs most, because what hides another part can be of any size. Height weighs little, because a camera may look
down, and a gripper may hang from above.
"""


def measure_lead(first: Part, second: Part, *, nearness: Part | None = None, immovable: Part | None = None) -> float:
    """Measures how much more the first part looks like the world than the second. It is negative if the second does.

    Args:
        first: One part of the image.
        second: The part that moves differently.
        nearness: Any values that are larger for nearer points, such as inverse depth, if their order is known.
        immovable: Weights that are low on the objects which a detector found, and on overlays.
    """
    first, second = np.broadcast_arrays(first.astype(float), second.astype(float))
    rows, columns = first.shape[-2:]
    width = max(round(_BORDER * max(rows, columns)), 1)
    is_border = np.ones((rows, columns), bool)
    is_border[width:-width, width:-width] = False
    weight = 1.0 if immovable is None else immovable
    area_lead = _compare_sums(first * weight, second * weight)
    border_lead = _compare_sums(first * weight * is_border, second * weight * is_border)
    return area_lead + border_lead + measure_depth_lead(first, second, nearness)


def measure_depth_lead(first: Part, second: Part, nearness: Part | None) -> float:
    """Returns the share of `measure_lead` that comes from depth. It is positive if the first part lies farther away."""
    if nearness is None:
        return _HEIGHT_WEIGHT * _measure_behind(first, second, np.arange(first.shape[-2])[:, None])
    return _DEPTH_WEIGHT * _measure_behind(first, second, nearness)


def is_foremost(part: Part, nearness: Part | None) -> bool:
    """Returns whether a part is nearer than nearly all the rest, or lies below it if the depth is not known."""
    order = np.arange(part.shape[-2])[:, None] if nearness is None else nearness
    return _measure_behind(~part, part, order) > _WHOLLY_BEHIND


def is_island(evidence: Part) -> bool:
    """Returns whether all that can be tracked lies amid a plain backdrop, as the subject in a studio does.

    The backdrop is then the world, and the frames do not show whether the camera moves.
    """
    return measure_lead(evidence, 1 - evidence.astype(float)) < _ISLAND_LEAD


def _compare_sums(first: Part, second: Part) -> float:
    return float((first.sum() - second.sum()) / max(first.sum() + second.sum(), 1e-9))


def _measure_behind(first: Part, second: Part, nearness: np.ndarray) -> float:
    """Returns 1 if the first part lies wholly behind the second, -1 if wholly before it, and 0 if they mingle."""
    first, second, nearness = np.broadcast_arrays(first, second, nearness)
    _, rank = np.unique(nearness, return_inverse=True)
    first_at, second_at = (np.bincount(rank.ravel(), part.ravel()) for part in (first, second))
    second_behind = np.cumsum(second_at) - second_at
    second_before = second_at.sum() - np.cumsum(second_at)
    return float(first_at @ (second_before - second_behind) / max(first_at.sum() * second_at.sum(), 1e-9))
