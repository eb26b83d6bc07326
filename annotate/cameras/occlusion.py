"""Bridges the frames in which something passes so close before the lens that hardly any background is left.

Flow cannot be followed through such frames. So the keyframes on both sides are matched directly, and the blocked ones
are dropped, because the passing object would decide their poses and bias the focal length.
"""

import numpy as np
from jaxtyping import Float
from scipy import ndimage
from torch import Tensor

from ..flow.pairs import PairFlows
from . import keyframes
from .bundle import CONFIDENT, Problem

BLOCKED_SHARE = 0.15
"""The view is blocked if a smaller share of the image is background that can be tracked to the next keyframe."""
MIN_BRIDGE_SHARE = 0.3
"""The share of the image that must be background which matches between the ends of a bridge."""
MAX_WIDENING = 6
"""The number of keyframes by which each end may move outward, until both show the same part of the background."""


def bridge_blocked_frames(pairs: PairFlows, problem: Problem, weight: Float[Tensor, "K N"]) -> PairFlows:
    """Returns flow whose keyframes skip the blocked frames, or `pairs` itself if there is nothing to bridge.

    `problem` has the flow between the present keyframes, and `weight` is low on their objects that can move.
    """
    keys = pairs.keyframes
    forward = problem.only(problem.edges[:, 1] == problem.edges[:, 0] + 1)
    is_blocked = (forward.weight > CONFIDENT).float().mean(1) < BLOCKED_SHARE

    bridges: list[tuple[int, int]] = []
    blocked_frames: set[int] = set()
    for (steps,) in ndimage.find_objects(ndimage.label(is_blocked.cpu().numpy())[0]):
        spans = ((max(steps.start - n, 0), min(steps.stop + n, len(keys) - 1)) for n in range(MAX_WIDENING))
        for start, end in dict.fromkeys(spans):
            ends = keys[start], keys[end]
            bridged = pairs.with_direct_match(*ends)
            _, confidence, _ = bridged.at_points(np.array([ends]), problem.points)
            if (confidence.cpu() * weight[start] > CONFIDENT).float().mean() >= MIN_BRIDGE_SHARE:
                pairs = bridged
                bridges.append(ends)
                blocked_frames.update(keys[steps][1:])
                break

    if bridges:
        dropped = blocked_frames.difference(*bridges)
        keyframes.assign(pairs, [key for key in keys if key not in dropped], bridges)
    return pairs
