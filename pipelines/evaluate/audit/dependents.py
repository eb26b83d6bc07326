"""Brings the labels and scores that were computed from a wrong label up to date, after that label was repaired."""

from collections.abc import Iterable
from dataclasses import replace

from ....annotate.labels import Inputs
from ....annotate.motion.options import Motion
from ....annotate.motion.scene_flow import find_scene_flow
from ....curate import measure
from ....curate.frame_ranges import SEPARATOR
from ....shared.clip import KEY_STRIDE, AnnotatedClip
from .diagnose import Finding


def update(repaired: AnnotatedClip, original: AnnotatedClip, findings: Iterable[Finding]) -> AnnotatedClip:
    """Returns the repaired clip with new scene flow and scores, and without the labels that cannot be computed again.

    Scores that no check measures, such as the user's own, are kept.
    """
    changed_labels = {finding.changes for finding in findings}
    if "geometry" in changed_labels:
        repaired = repaired.with_(points=None, tracks=None)
    if changed_labels & {"geometry", "flow"}:
        repaired = _recompute_scene_flow(repaired)

    # A check may no longer give a score that it gave before, such as that of a faulty frame range.
    outdated = measure.scores(original)
    other_scores = {name: score for name, score in repaired.scores.items() if name not in outdated}
    repaired = replace(repaired, scores={name: score for name, score in other_scores.items() if SEPARATOR not in name})
    return repaired.with_(scores=measure.scores(repaired))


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
    )
    return clip.with_(motion=motion, scores=labels.scores)
