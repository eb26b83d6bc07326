"""Bridges the frames in which something passes so close before the lens that hardly any background is left.

Flow cannot be followed through such frames. So the keyframes on both sides are matched directly, and the blocked ones
are dropped, because the passing object would decide their poses and bias the focal length.
"""

from dataclasses import replace

import cv2
import numpy as np
import torch
from jaxtyping import Float32
from scipy import ndimage

from ...flow.large_motion import match_features
from ...flow.pairs import Pair, PairFlows
from ..geometry import keyframes, residuals
from ..geometry.bundle import CONFIDENT, State
from ..inputs.views import Views

MIN_FEATURES, MAX_FEATURE_ERROR_PX = 20, 2.0
"""This many features must confirm a bridge within this error, because flow may match the wrong tile of a wall."""
MIN_OBJECT_SHARE = 0.1
"""A fast turn breaks the tracking too. So detected objects must cover this much more of some frame than is usual.

It is small, because a detector finds a person who enters the view, but often not the body that then fills it.
"""
MAX_WIDENING = 6
"""The number of keyframes by which both ends may move outward. The ends that share the most features are bridged."""


def bridge_blocked_frames(views: Views, state: State) -> Views:
    """Returns views whose keyframes skip the blocked frames, or `views` itself if there is nothing to bridge.

    `state` is a solution for the present keyframes, which shows where the tracking breaks.
    """
    if views.weight is None:
        return views
    object_share = 1 - views.weight.mean((1, 2))
    object_share -= np.median(object_share)
    pairs, keys = views.pairs, views.keys
    is_blocked = residuals.find_blocked_keyframes(views.coarse, state)
    runs = np.zeros(len(is_blocked), np.int32)
    ndimage.label(is_blocked.cpu().numpy(), output=runs)

    bridges: list[Pair] = []
    blocked_frames: set[int] = set()
    for (run,) in ndimage.find_objects(runs):
        spans = ((max(run.start - 1 - n, 0), min(run.stop + n, len(keys) - 1)) for n in range(MAX_WIDENING))
        # A bridge that spanned another run too would leave the frames between the two runs without a link.
        spans = [(start, end) for start, end in spans if is_blocked[start + 1 : end].sum() == run.stop - run.start]
        confirmations = {
            ends: _count_confirming_features(pairs.with_direct_match(*ends), ends, views.weight)
            for ends in dict.fromkeys((keys[start], keys[end]) for start, end in spans)
            if object_share[ends[0] : ends[1] + 1].max() >= MIN_OBJECT_SHARE
        }
        if max(confirmations.values(), default=0) >= MIN_FEATURES:
            bridges.append(max(confirmations, key=confirmations.__getitem__))
            pairs = pairs.with_direct_match(*bridges[-1])
            blocked_frames.update(range(keys[run.start], keys[run.stop - 1] + 1))

    if not bridges:
        return views
    dropped = blocked_frames.difference(*bridges)
    keyframes.assign(pairs, [key for key in keys if key not in dropped], bridges)
    return replace(views, pairs=pairs, blocked_frames=frozenset(dropped))


def _count_confirming_features(pairs: PairFlows, ends: Pair, weight: Float32[np.ndarray, "T h w"]) -> int:
    """Counts the features of the background that agree with the flow between two frames.

    A subtitle or a gripper matches whatever the camera did, and so would its outline. So it is painted black in one
    frame, and white in the other.
    """
    first, last = (np.asarray(cv2.cvtColor(pairs.rgb[t], cv2.COLOR_RGB2GRAY), np.uint8) for t in ends)
    first[weight[ends[0]] <= CONFIDENT] = 0
    last[weight[ends[1]] <= CONFIDENT] = 255
    start, end = torch.from_numpy(match_features(first, last)).float().unbind(1)
    if not len(start):
        return 0
    flow = pairs.at_points(np.array([ends]), start).flow
    return int(((start + flow[0] - end).norm(dim=-1) < MAX_FEATURE_ERROR_PX).sum())
