"""Completes a chain of clips, by taking the relative poses that could not be measured from bundle adjustment."""

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from ...shared import camera
from ...shared.clip import Cameras
from . import seam_pose
from .reading import ClipSummary
from .result import Placement
from .seam_pose import Join


def bridge_seams(
    clips: Sequence[ClipSummary], adjusted: Sequence[Placement], inlier_shares: Sequence[float]
) -> list[ClipSummary]:
    """Connects the consecutive clips of a video whose relative camera pose could not be measured directly.

    The missing pose and scale are taken from `adjusted`, the result of bundle adjustment over all the clips. Clips
    whose focal lengths disagree stay unconnected. Returns the updated clips.
    """
    bridged = list(clips)
    for index, (earlier, later) in enumerate(pairwise(clips)):
        assert earlier.link and later.link  # noqa: PT018
        if later.seam.join is not None or not seam_pose.focal_lengths_agree(earlier.link.cameras, later.link.cameras):
            continue

        earlier_unit = _adjusted_unit(earlier.link.cameras, adjusted[index])
        later_unit = _adjusted_unit(later.link.cameras, adjusted[index + 1])
        step = camera.invert(adjusted[index].world_from_cam[-1]) @ adjusted[index + 1].world_from_cam[0]
        step[:3, 3] /= earlier_unit
        join = Join(last_from_first=step, scale=later_unit / earlier_unit, inlier_share=inlier_shares[index])

        seam = replace(later.seam, join=join, refusal="")
        bridged[index + 1] = replace(later, seam=seam, link=replace(later.link, join=join))
    return bridged


def _adjusted_unit(cameras: Cameras, adjusted: Placement) -> float:
    """Returns the factor by which a clip's scene was scaled when it was bundle-adjusted together with other clips.

    If the camera translates, the factor compares the size of its path after and before. Otherwise it is the change in
    depth scale, which is less precise.
    """
    if not seam_pose.has_translation(cameras):
        return math.exp(adjusted.log_scale)

    adjusted_variance = adjusted.world_from_cam[:, :3, 3].var(0).sum()
    stored_variance = cameras.world_from_cam[:, :3, 3].var(0).sum()
    return math.sqrt(adjusted_variance / stored_variance)
