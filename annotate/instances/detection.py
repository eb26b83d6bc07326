"""The stage that finds the instances of classes that can move, before the cameras are known."""

from dataclasses import dataclass

import numpy as np

from ...shared.clip import AnnotatedClip, Instances
from ..annotator import FlowModel
from ..flow.stage import refined_flow
from ..labels import Labels
from ..networks.cpu.idle_cores import map_frames
from .detector import Detect
from .segmenter import Segment
from .tracking import MIN_QUALITY, Proposal, Tracker, is_mostly_free

SURE_SCORE = 0.9
"""The least detection score that begins a track. A lower one can only continue a track."""


@dataclass(frozen=True, kw_only=True)
class DetectInstances:
    """Finds instances by prompting SAM with the detector's boxes in every n-th frame."""

    detect: Detect
    segment: Segment
    every: int
    long_side_px: int
    source: str
    on_cpu: bool = False

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> Labels:
        tracker = Tracker(clip, refined_flow(clip, flow, self.long_side_px), self.segment, self.every)
        nothing = np.zeros(tracker.size, bool)
        detections = dict(zip(tracker.keyframes, self.detect(clip.rgb[tracker.keyframes])))

        def propose(t: int) -> list[Proposal]:
            """The masks of frame t's detections, without duplicates and parts of other objects, such as the driver of a car."""
            found = detections[t]
            boxes = np.array([one.box for one in found], np.float32).reshape(-1, 4)
            proposals = []
            taken = nothing
            for one, (logits, quality) in zip(found, tracker.masks(t, boxes)):
                if quality > MIN_QUALITY and is_mostly_free(logits > 0, taken):
                    proposals.append(Proposal(logits=logits, name=one.name, is_sure=one.score > SURE_SCORE))
                    taken = taken | (logits > 0)
            return proposals

        proposed = dict(zip(tracker.keyframes, map_frames(propose, tracker.keyframes, on_cpu=self.on_cpu)))
        tracks = tracker.track(proposed.__getitem__, lambda t: nothing)
        classes = tuple(one.name for one in tracks)
        return Labels(instances=Instances(ids=tracker.ids(tracks, clip.shape[1:]), classes=classes, source=self.source))
