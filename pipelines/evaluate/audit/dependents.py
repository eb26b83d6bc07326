"""Brings the labels and scores that were computed from a wrong label up to date, after that label was repaired."""

from dataclasses import replace

import numpy as np

from ....annotate.labels import Inputs
from ....annotate.motion.options import Motion
from ....annotate.motion.scene_flow import find_scene_flow
from ....curate import measure
from ....curate.frame_ranges import SEPARATOR
from ....shared.clip import KEY_STRIDE, AnnotatedClip
from ....shared.labels.weights import FULL_CONFIDENCE, find_uncertain_sky


def update(repaired: AnnotatedClip, original: AnnotatedClip) -> AnnotatedClip:
    """Returns the repaired clip with new scene flow and scores, and without the labels that cannot be computed again.

    Scores that no check measures, such as the user's own, are kept.
    """
    is_shifted = repaired.shape != original.shape  # all labels have moved together, so they still agree
    if not is_shifted and repaired.cameras is not original.cameras:  # a repair of depth replaces the cameras too
        repaired = _recompute_scene_flow(_reset_confidence(repaired).with_(points=None, tracks=None))
    elif not is_shifted and repaired.flow is not original.flow:
        repaired = _recompute_scene_flow(repaired)

    # A check may no longer give a score that it gave before, such as that of a faulty frame range.
    outdated = measure.scores(original)
    other_scores = {name: score for name, score in repaired.scores.items() if name not in outdated}
    repaired = replace(repaired, scores={name: score for name, score in other_scores.items() if SEPARATOR not in name})
    return repaired.with_(scores=measure.scores(repaired))


def _reset_confidence(clip: AnnotatedClip) -> AnnotatedClip:
    """Gives the depth its full weight again, except where it may be sky, or its motion is unknown."""
    depth = clip.depth
    if depth is None or depth.confidence is None:
        return clip

    is_reset = depth.valid & ~find_uncertain_sky(depth)
    if clip.motion is not None and clip.motion.unknown is not None:
        is_reset &= ~clip.motion.unknown
    return clip.with_(depth=replace(depth, confidence=np.where(is_reset, FULL_CONFIDENCE, depth.confidence)))


def _recompute_scene_flow(clip: AnnotatedClip) -> AnnotatedClip:
    """Computes the scene flow from optical flow, depth and cameras. Without those, moving pixels lose theirs."""
    motion = clip.motion
    if motion is None:
        return clip

    if not (clip.flow and clip.key_flow and clip.depth and clip.cameras):
        is_static = ~motion.dynamic
        valid = motion.scene_flow_valid & is_static[:-1]
        key_valid = motion.key_scene_flow_valid
        if key_valid is not None:
            key_valid = key_valid & is_static[:-KEY_STRIDE:KEY_STRIDE]
        return clip.with_(motion=replace(motion, scene_flow_valid=valid, key_scene_flow_valid=key_valid))

    labels = find_scene_flow(Inputs(**vars(clip)), Motion())
    assert labels.scene_flow is not None
    motion = replace(
        motion,
        scene_flow=labels.scene_flow.vectors,
        scene_flow_valid=labels.scene_flow.valid,
        key_scene_flow=labels.scene_flow.key_vectors,
        key_scene_flow_valid=labels.scene_flow.key_valid,
        scene_flow_confidence=labels.scene_flow.confidence,
        key_scene_flow_confidence=labels.scene_flow.key_confidence,
    )
    return clip.with_(motion=motion, scores=labels.scores)
