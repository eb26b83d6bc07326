"""Checks the depth of moving objects against the background that they hide."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from ...shared.labels.exclusions import BEHIND_SCENE
from ..check import DEPTH, Check, RegionThresholds

if TYPE_CHECKING:
    from ..label_grid import View

MAX_BEHIND_SHARE = 0.3
"""The share of an object that may lie behind the static scene. Loose masks and blurred depth edges cause less."""


class Occlusion(Check):
    """Checks that moving objects are in front of the background that they hide, which other frames show. This works
    even if the camera does not move."""

    complaint: ClassVar[str] = "a moving object lies behind the background that it hides"
    doubts: ClassVar = DEPTH
    depth_region: ClassVar = BEHIND_SCENE
    behind_scene_share: RegionThresholds | None = RegionThresholds(exclude_above=MAX_BEHIND_SHARE)
    """The fraction of a moving object's pixels that lie behind the background. A pixel counts if its depth exceeds the
    background's by more than 10%. The score is the largest such fraction of any object in any frame. Above
    `exclude_above`, training ignores the depth and the scene flow of these pixels."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        from ...shared.labels.occlusion import find_contradictions

        shares = find_contradictions(view.clip).worst_shares
        return {} if np.isnan(shares).all() else {"behind_scene_share": float(np.nanmax(shares))}
