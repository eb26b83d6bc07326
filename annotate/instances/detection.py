"""The stage that finds the instances of classes that can move, before the cameras are known."""

from dataclasses import dataclass

import numpy as np

from ...shared.clip import AnnotatedClip, Instances
from ..annotator import FlowModel
from ..flow.workspace import Workspace
from ..labels import Labels
from .detector import Detect
from .segmenter import Segment
from .tracking import MIN_QUALITY, Proposal, ScoredMask, Tracker, is_mostly_free

SURE_SCORE = 0.9
"""The least detection score that begins a track. A lower one can only continue a track."""


@dataclass(frozen=True, kw_only=True)
class DetectInstances:
    """Segments and tracks the objects of a clip, by prompting SAM with a detector's boxes in every n-th frame."""

    detect: Detect
    segment: Segment
    every: int
    long_side_px: int
    source: str

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> Labels:
        """Detects movable objects in keyframes, segments them with SAM, and tracks their masks through the clip."""
        grid = Workspace.of(clip.rgb, flow).follow_refined(clip.flow, self.long_side_px)
        tracker = Tracker(grid, self.segment, self.every)
        empty_mask = np.zeros(tracker.size, bool)
        detections = dict(zip(tracker.keyframes, self.detect(clip.rgb[tracker.keyframes])))
        boxes = {
            t: np.array([detection.box for detection in found], np.float32).reshape(-1, 4)
            for t, found in detections.items()
        }

        def propose(t: int, masks: list[ScoredMask]) -> list[Proposal]:
            """Drops the duplicates and the parts of objects, such as a car's driver, from frame t's masks."""
            proposals = []
            occupied = empty_mask
            for detection, (logits, quality) in zip(detections[t], masks):
                if quality > MIN_QUALITY and is_mostly_free(logits > 0, occupied):
                    proposals.append(Proposal(logits=logits, name=detection.name, is_sure=detection.score > SURE_SCORE))
                    occupied = occupied | (logits > 0)
            return proposals

        proposed = {t: propose(t, masks) for t, masks in tracker.predict_masks(boxes)}
        tracks = tracker.track(proposed, lambda t: empty_mask)
        classes = tuple(track.name for track in tracks)
        return Labels(instances=Instances(ids=tracker.ids(tracks, clip.shape[1:]), classes=classes, source=self.source))
