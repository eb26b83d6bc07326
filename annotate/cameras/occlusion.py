"""Bridges the frames in which something passes so close before the lens that hardly any background is left.

Flow cannot be followed through such frames. So the keyframes on both sides are matched directly, and the blocked ones
are dropped, because the passing object would decide their poses and bias the focal length.
"""

import cv2
import numpy as np
import torch
from jaxtyping import Float
from scipy import ndimage
from torch import Tensor

from ..flow.large_motion import match_features
from ..flow.pairs import Pair, PairFlows
from . import keyframes
from .bundle import CONFIDENT, Problem

BLOCKED_SHARE = 0.15
"""The view is blocked if a smaller share of the image is background that can be tracked to the next keyframe."""
MIN_BRIDGE_SHARE = 0.3
"""The share of the image that must be background which matches between the ends of a bridge."""
MIN_FEATURES, MAX_FEATURE_ERROR_PX = 20, 2.0
"""This many features must confirm a bridge within this error, because flow may match the wrong tile of a wall."""
MAX_WIDENING = 6
"""The number of keyframes by which each end may move outward, until both show the same part of the background."""


def bridge_blocked_frames(pairs: PairFlows, problem: Problem, weight: Float[Tensor, "K N"]) -> PairFlows:
    """Returns flow whose keyframes skip the blocked frames, or `pairs` itself if there is nothing to bridge.

    `problem` has the flow between the present keyframes, and `weight` is low on their objects that can move.
    """
    keys = pairs.keyframes
    forward = problem.only(problem.edges[:, 1] == problem.edges[:, 0] + 1)
    is_blocked = (forward.weight > CONFIDENT).float().mean(1) < BLOCKED_SHARE
    runs = np.zeros(len(is_blocked), np.int32)
    ndimage.label(is_blocked.cpu().numpy(), output=runs)

    bridges: list[Pair] = []
    blocked_frames: set[int] = set()
    for (steps,) in ndimage.find_objects(runs):
        if weight[steps.start : steps.stop + 1].mean(1).min() > 0.5:  # no object is to blame
            continue
        spans = ((max(steps.start - n, 0), min(steps.stop + n, len(keys) - 1)) for n in range(MAX_WIDENING))
        for start, end in dict.fromkeys(spans):
            ends = keys[start], keys[end]
            bridged = pairs.with_direct_match(*ends)
            _, confidence, _ = bridged.at_points(np.array([ends]), problem.points)
            matched_share = (confidence.cpu() * weight[start] > CONFIDENT).float().mean()
            if matched_share >= MIN_BRIDGE_SHARE and _count_confirming_features(bridged, ends) >= MIN_FEATURES:
                pairs = bridged
                bridges.append(ends)
                blocked_frames.update(keys[steps][1:])
                break

    if bridges:
        dropped = blocked_frames.difference(*bridges)
        keyframes.assign(pairs, [key for key in keys if key not in dropped], bridges)
    return pairs


def _count_confirming_features(pairs: PairFlows, ends: Pair) -> int:
    grays = (np.asarray(cv2.cvtColor(pairs.rgb[t], cv2.COLOR_RGB2GRAY), np.uint8) for t in ends)
    start, end = torch.from_numpy(match_features(*grays)).float().unbind(1)
    if not len(start):
        return 0
    flow, _, _ = pairs.at_points(np.array([ends]), start)
    return int(((start + flow[0] - end).norm(dim=-1) < MAX_FEATURE_ERROR_PX).sum())
