"""The stage that decides which pixels are dynamic.

A small network weighs the evidence of motion at every pixel. An instance then moves or rests as a whole, by the evidence within
it. With SAM, what moves and has no instance yet prompts one, and little else counts: flow also fails on roads and plain walls.
"""

from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from annotate.annotator import FlowModel
from annotate.cameras import flags
from annotate.flow import warping
from annotate.flow.pairs import PairFlows
from annotate.instances import prompts
from annotate.instances.segmenter import Segment
from annotate.instances.tracking import Tracker
from annotate.labels import has_measured_geometry
from annotate.motion import depth_conflict, evidence, measured, voting
from annotate.motion.evidence import SURE, Odds, Weigh
from shared.clip import AnnotatedClip, Flow, Instances, Motion
from shared.geometry.nearest import nearest

MOVES = 1.5
"""The log odds from which on a pixel moves. The network learned from rendered clips, and is too sure of filmed ones."""
SURELY, REACH = 4.0, 0.03
"""A pixel with these log odds is part of a moving instance that is within this share of the long side."""

Masks = Bool[np.ndarray, "T H W"]


@dataclass(frozen=True, kw_only=True)
class FindDynamic:
    """The options are explained in `annotate.motion.options`."""

    weigh: Weigh
    segment: Segment | None
    every: int
    long_side_px: int
    still_px: float

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip:
        assert clip.flow is not None
        instances, source = clip.instances, f"motion_unet({flow.source})"
        if len(clip.rgb) < 2:
            return clip.with_(motion=_motion(np.zeros(clip.shape, bool), instances, source))
        pairs = PairFlows.of(clip.rgb, flow).at_most(self.long_side_px)
        small = warping.reduced(clip.flow, warping.size_within(clip.shape[1:], evidence.NUM_PIXELS))
        if is_measured := has_measured_geometry(clip):
            odds = of_objects = np.where(measured.not_rigid(clip, pairs), SURE, -SURE).astype(np.float32)
            source = f"rigid({flow.source})"
        else:
            odds, of_objects = self._evidence(clip, small)

        def moving(found: Instances, odds: Odds) -> Masks:
            return voting.moving(clip, pairs, small, found, _probability(odds), self.still_px)

        def above(odds: Odds, threshold: float) -> Masks:
            return np.stack([cv2.resize(one, clip.shape[:0:-1]) > threshold for one in odds])

        if self.segment is not None and not is_measured:
            given = instances or Instances(ids=np.zeros(clip.shape, np.int32), source="sam2")
            of_objects = prompts.without_stuff(of_objects, warping.resized_mask(given.ids, odds.shape[1:]) > 0)
            tracker = Tracker(clip, clip.flow, self.segment, self.every)
            instances = prompts.with_prompted(given, tracker, _probability(of_objects))
            dynamic = moving(instances, of_objects)
            instances = prompts.without_resting(instances, dynamic, given.count)
            dynamic, instances = _with_parts(dynamic, instances, above(np.minimum(odds, of_objects), SURELY))
        elif instances is not None:
            dynamic = np.where(instances.ids > 0, moving(instances, of_objects), above(odds, MOVES))
        else:
            dynamic = above(odds, MOVES)
        for excluded in (clip.overlay, instances and instances.sky):
            dynamic = dynamic if excluded is None else dynamic & ~excluded
        return clip.with_(motion=_motion(dynamic, instances, source), scores=_scores(dynamic, odds))

    def _evidence(self, clip: AnnotatedClip, flow: Flow) -> tuple[Odds, Odds]:
        """The log odds for single pixels, and those for whole objects, where a depth network has a say too."""
        cameras, raw = clip.cameras, clip.raw_depth
        assert cameras is not None
        odds = of_objects = self.weigh(clip.rgb, cameras, flow)
        has_parallax = (flags.WITHOUT_PARALLAX | flags.IN_DOUBT | {"dynamic_dominated"}).isdisjoint(cameras.flags)
        if raw is not None and raw.from_network and not raw.in_unit_of_cameras and has_parallax:
            of_objects = np.maximum(odds, depth_conflict.weigh(cameras, raw, flow, odds < 0))
        if clip.overlay is not None:
            hidden = warping.resized_mask(clip.overlay, odds.shape[1:])
            odds[hidden] = of_objects[hidden] = -SURE
        return odds, of_objects


def _with_parts(whole: Masks, instances: Instances, surely: Masks) -> tuple[Masks, Instances]:
    """The moving instances with what surely moves right beside them: masks lose limbs, and lag behind between keyframes."""
    dynamic, ids = whole.copy(), instances.ids.copy()
    for t in range(len(ids)):
        part, source = nearest(whole[t], surely[t] & (ids[t] == 0), REACH * max(ids.shape[1:]))
        dynamic[t][part], ids[t][part] = True, ids[t][source]
    return dynamic, replace(instances, ids=ids)


def _motion(dynamic: Masks, instances: Instances | None, source: str) -> Motion:
    if instances is None:
        return Motion.of_masks(dynamic, source)
    source = f"{source}, {instances.source}"
    return Motion.of_masks(dynamic, source, instances=instances.ids, classes=instances.classes, sky=instances.sky)


def _scores(dynamic: Masks, odds: Odds) -> dict[str, float]:
    """The IoU of the mask and the evidence, if pixels of which the evidence is not sure count as right."""
    dynamic, spare = warping.resized_mask(dynamic, odds.shape[1:]), 0.005  # so that two empty masks agree
    wrong = np.mean(np.where(dynamic, odds < 0, odds > SURELY))
    return {"motion_mask_stability": float(1 - wrong / (np.mean(dynamic | (odds > SURELY)) + spare))}


def _probability(odds: Odds) -> Float32[np.ndarray, "T h w"]:
    return 1 / (1 + np.exp(MOVES - odds))
