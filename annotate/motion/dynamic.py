"""The stage that decides which pixels are dynamic.

A small network weighs the evidence of motion at every pixel. An instance then moves or rests as a whole, by the evidence within
it. With SAM, what moves and has no instance yet prompts one, and little else counts: flow also fails on roads and plain walls.
"""

from dataclasses import dataclass, replace
from functools import reduce
from itertools import compress

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int, Int32

from annotate.annotator import FlowModel
from annotate.cameras import flags
from annotate.cameras.keyframes import with_keyframes
from annotate.depth import between
from annotate.depth.sky import find_sky
from annotate.flow import warping
from annotate.instances import prompts
from annotate.instances.segmenter import Segment
from annotate.instances.tracking import Tracker
from annotate.labels import Dynamic, Inputs, Labels, has_measured_geometry
from annotate.motion import depth_conflict, evidence, measured, verify, voting
from annotate.motion.evidence import SURE, Odds, Weigh
from shared.clip import AnnotatedClip, Flow, Instances
from shared.geometry.nearest import nearest

DYNAMIC_LOGIT = 1.5
"""The log odds from which on a pixel moves. The network learned from rendered clips, and is too sure of filmed ones."""
CONFIDENT_LOGIT, REACH = 4.0, 0.03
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

    def __call__(self, clip: Inputs, flow: FlowModel) -> Labels:
        sky = find_sky(clip)
        if len(clip.rgb) < 2:
            return Labels(
                dynamic=_label(np.zeros(clip.shape, bool), clip.instances, sky, f"motion_unet({flow.source})")
            )
        assert clip.flow is not None
        hidden = reduce(
            np.logical_or, (one for one in (clip.overlay, sky) if one is not None), np.zeros(clip.shape, bool)
        )
        pairs = with_keyframes(clip.rgb, flow, self.long_side_px)
        small = warping.reduced(clip.flow, warping.size_within(clip.shape[1:], evidence.NUM_PIXELS))
        vote = voting.Vote(clip, pairs, small, self.still_px)
        if is_measured := has_measured_geometry(clip):
            logits = np.where(measured.not_rigid(clip, pairs), SURE, -SURE).astype(np.float32)
            found = _Evidence(of_pixels=logits, of_objects=logits)
        else:
            found = self._gather_evidence(clip, small, hidden)
        if self.segment is None or is_measured:
            dynamic, instances = _decide_with_given(clip, found, vote), clip.instances
        else:
            tracker = Tracker(clip, clip.flow, self.segment, self.every)
            dynamic, instances = _decide_with_sam(clip, found, vote, tracker, small)
        if not is_measured:
            dynamic |= _find_attached(clip, small)
        dynamic &= ~hidden
        source = f"{'rigid' if is_measured else 'motion_unet'}({flow.source})"
        return Labels(dynamic=_label(dynamic, instances, sky, source), scores=_scores(dynamic, found.of_pixels))

    def _gather_evidence(self, clip: AnnotatedClip, flow: Flow, hidden: Masks) -> "_Evidence":
        cameras, raw = clip.cameras, clip.raw_depth
        assert cameras is not None
        of_pixels = self.weigh(clip.rgb, cameras, flow)
        hidden = warping.resized_mask(hidden, of_pixels.shape[1:])
        of_objects = of_pixels
        has_parallax = (flags.WITHOUT_PARALLAX | flags.IN_DOUBT | {"dynamic_dominated"}).isdisjoint(cameras.flags)
        if raw is not None and raw.from_network and not raw.in_unit_of_cameras and has_parallax:
            of_objects = np.maximum(of_pixels, depth_conflict.weigh(cameras, raw, flow, (of_pixels < 0) & ~hidden))
        least = np.float32(-SURE)
        return _Evidence(of_pixels=np.where(hidden, least, of_pixels), of_objects=np.where(hidden, least, of_objects))


@dataclass(frozen=True, kw_only=True, eq=False)
class _Evidence:
    """The log odds that a pixel moves."""

    of_pixels: Odds
    of_objects: Odds
    """With the conflicts between parallax and a depth network, which are too coarse to decide single pixels."""


def _decide_with_given(clip: AnnotatedClip, found: _Evidence, vote: voting.Vote) -> Masks:
    """The instances that a clip came with move as a whole, and each other pixel by itself."""
    dynamic = _exceed(found.of_pixels, DYNAMIC_LOGIT, clip.shape[1:])
    if clip.instances is None:
        return dynamic
    ids, count = clip.instances.ids, clip.instances.count
    moves = vote(warping.resized_mask(ids, found.of_objects.shape[1:]), count, _probability(found.of_objects))
    return np.where(ids > 0, _paint(moves, ids), dynamic)


def _decide_with_sam(
    clip: AnnotatedClip, found: _Evidence, vote: voting.Vote, tracker: Tracker, flow: Flow
) -> tuple[Masks, Instances]:
    """Only instances move: those that the clip has, and those that SAM finds where the evidence points.

    A part joins its instance only if it moves by itself.
    """
    given = clip.instances or Instances(ids=np.zeros(clip.shape, np.int32), source="sam2")
    odds = prompts.without_stuff(found.of_objects, warping.resized_mask(given.ids, found.of_objects.shape[1:]) > 0)
    probability, num_given = _probability(odds), given.count
    instances, owners = prompts.with_prompted(given, tracker, probability)
    ids = warping.resized_mask(instances.ids, odds.shape[1:])
    moves = vote(ids, len(instances.classes), probability)
    of_pixels, every_id = np.minimum(found.of_pixels, odds), np.arange(len(owners))
    is_part = every_id != owners
    if (prompted := ids * (_paint(moves, ids) & (ids > num_given))).any():
        by_flow = (of_pixels > DYNAMIC_LOGIT) & ~is_part[ids]  # flow smears an instance's motion over what it touches
        by_depth = (odds > DYNAMIC_LOGIT) & (found.of_objects > found.of_pixels) & _find_near(clip, flow)
        moves[:, verify.find_static(clip, flow, tracker.keyframes, prompted, by_flow, by_depth)] = False
    stays = moves.any(0) | (every_id <= num_given)
    is_whole = stays & ~is_part
    instances = _renumber(instances, (np.cumsum(is_whole) - 1)[owners] * stays, is_whole)
    dynamic = _paint(moves[:, is_whole], instances.ids)
    _add_parts(dynamic, instances.ids, _exceed(of_pixels, CONFIDENT_LOGIT, clip.shape[1:]))
    return dynamic, instances


def _paint(moves: Bool[np.ndarray, "T N"], ids: Int32[np.ndarray, "T H W"]) -> Masks:
    """The pixels of the instances in the frames in which they move."""
    return np.stack([of_frame.take(one) for of_frame, one in zip(moves, ids)])


def _renumber(instances: Instances, new_ids: Int[np.ndarray, " N"], is_kept: Bool[np.ndarray, " N"]) -> Instances:
    if is_kept.all():
        return instances
    classes = tuple(compress(instances.classes, is_kept[1:]))
    return replace(instances, ids=new_ids.astype(np.int32)[instances.ids], classes=classes)


def _find_near(clip: AnnotatedClip, flow: Flow) -> Bool[np.ndarray, "#T #h #w"]:
    """The pixels that a depth network has nearer than the median of the clip, on the grid of the flow."""
    if clip.raw_depth is None or not clip.raw_depth.valid.any():
        return np.zeros((1, 1, 1), bool)
    return between.inverse_depth(clip.raw_depth, flow, flow.forward.shape[1:3]) > 1


def _find_attached(clip: Inputs, small: Flow) -> Bool[np.ndarray, "#H #W"]:
    """What travels with the camera, such as a hood. To flow it looks infinitely far, so it takes a depth network to tell."""
    assert clip.cameras is not None
    nothing = np.zeros((1, 1), bool)
    if clip.raw_depth is None or not clip.raw_depth.valid.any() or flags.WITHOUT_PARALLAX & set(clip.cameras.flags):
        return nothing
    if (found := clip.attached) is None or found.region is None or not found.is_certain:
        return nothing
    size = clip.shape[:0:-1]
    region = cv2.resize(found.region.astype(np.float32), size) > 0.25
    nearness = cv2.resize(np.median(between.inverse_depth(clip.raw_depth, small, small.forward.shape[1:3]), 0), size)
    return region & (nearness > np.quantile(nearness[~region], 0.75)) if not region.all() else nothing


def _exceed(odds: Odds, threshold: float, size: tuple[int, ...]) -> Masks:
    """True where the log odds, enlarged to this size, are above the threshold."""
    return np.stack([cv2.resize(one, size[::-1]) > threshold for one in odds])


def _add_parts(dynamic: Masks, ids: Int32[np.ndarray, "T H W"], surely: Masks) -> None:
    """Adds to the moving instances what surely moves right beside them: masks lose limbs, and lag behind between keyframes."""
    for t in range(len(ids)):
        part, source = nearest(dynamic[t], surely[t] & (ids[t] == 0), REACH * max(ids.shape[1:]))
        dynamic[t][part], ids[t][part] = True, ids[t][source]


def _label(mask: Masks, instances: Instances | None, sky: Masks | None, source: str) -> Dynamic:
    if instances is not None:
        source = f"{source}, {instances.source}"
        instances = replace(instances, ids=instances.ids * ~sky) if sky is not None and sky.any() else instances
    return Dynamic(mask=mask, instances=instances, sky=sky, source=source)


def _scores(dynamic: Masks, odds: Odds) -> dict[str, float]:
    """The IoU of the mask and the evidence, if pixels of which the evidence is not sure count as right."""
    dynamic, spare = warping.resized_mask(dynamic, odds.shape[1:]), 0.005  # so that two empty masks agree
    wrong = np.mean(np.where(dynamic, odds < 0, odds > CONFIDENT_LOGIT))
    return {"motion_mask_stability": float(1 - wrong / (np.mean(dynamic | (odds > CONFIDENT_LOGIT)) + spare))}


def _probability(odds: Odds) -> Float32[np.ndarray, "T h w"]:
    return 1 / (1 + np.exp(DYNAMIC_LOGIT - odds))
