"""Brings the labels and scores that were computed from a wrong label up to date, after that label was repaired."""

from dataclasses import replace

import cv2
import numpy as np

from ....annotate.depth import align
from ....annotate.flow.dis import Dis
from ....annotate.flow.workspace import Workspace
from ....annotate.labels import Inputs
from ....annotate.motion.options import Motion
from ....annotate.motion.scene_flow import find_scene_flow
from ....curate import measure
from ....curate.frame_ranges import SEPARATOR
from ....shared.clip import KEY_STRIDE, AnnotatedClip, Depth
from ....shared.clip import Motion as MotionLabels
from ....shared.geometry import stacks
from ....shared.labels.weights import find_uncertain_sky
from ....shared.origin import Origin


def update(repaired: AnnotatedClip, original: AnnotatedClip) -> AnnotatedClip:
    """Returns the repaired clip with new scene flow and scores, and without the labels that cannot be computed again.

    Scores that no check measures, such as the user's own, are kept.
    """
    is_shifted = repaired.shape != original.shape  # all labels have moved together, so they still agree
    if not is_shifted and repaired.cameras is not original.cameras:  # a repair of depth replaces the cameras too
        repaired = _recompute_scene_flow(_mark_as_estimate(repaired, original).with_(points=None, tracks=None))
    elif not is_shifted and repaired.flow is not original.flow:
        repaired = _recompute_scene_flow(repaired)

    # A check may no longer give a score that it gave before, such as that of a faulty frame range.
    outdated = measure.scores(original)
    other_scores = {name: score for name, score in repaired.scores.items() if name not in outdated}
    repaired = replace(repaired, scores={name: score for name, score in other_scores.items() if SEPARATOR not in name})
    return repaired.with_(scores=measure.scores(repaired))


def _mark_as_estimate(clip: AnnotatedClip, original: AnnotatedClip) -> AnnotatedClip:
    """Turns repaired depth and cameras into estimates, because the audit has chosen or fitted their correction."""
    assert clip.depth and clip.cameras and original.cameras  # noqa: PT018
    origin = Origin.IMPORTED if clip.cameras.origin is Origin.IMPORTED else Origin.ESTIMATED
    cameras = replace(clip.cameras, origin=origin)
    if not np.allclose(cameras.intrinsics, original.cameras.intrinsics):
        cameras = replace(cameras, focal_source="network", focal_rel_ci=None)

    depth = replace(_measure_confidence(clip), origin=Origin.ESTIMATED)
    return clip.with_(depth=depth, cameras=cameras).with_scale_source(clip.depth.scale_source)


def _measure_confidence(clip: AnnotatedClip) -> Depth:
    """Tests the repaired depth against the video. Its confidence can rise only where the parallax has tested it."""
    if clip.motion is None:
        clip = clip.with_(motion=MotionLabels.of_masks(np.zeros(clip.shape, bool), "none"))
    assert clip.depth and clip.motion  # noqa: PT018
    depth, triangulation, _ = align.judge(clip, clip.depth, Workspace(clip.rgb, Dis().load()))
    if clip.depth.confidence is None:
        return depth

    assert depth.confidence is not None
    points = align.find_reliable_points(clip, triangulation).view(np.uint8)
    is_tested = stacks.resized(points, clip.shape[1:], cv2.INTER_NEAREST_EXACT).view(bool) & clip.motion.static()
    confidence = np.where(is_tested, depth.confidence, np.minimum(depth.confidence, clip.depth.confidence))
    return replace(depth, confidence=np.where(find_uncertain_sky(clip.depth), clip.depth.confidence, confidence))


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
