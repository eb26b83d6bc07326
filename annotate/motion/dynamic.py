"""The stage that decides which pixels are dynamic, which are static, and which are unknown.

A small network weighs the evidence of motion at every pixel. An instance then moves or rests as a whole, by the evidence within
it. With SAM, what moves and has no instance yet prompts one, and little else counts: flow also fails on roads and plain walls.
A pixel that is not dynamic is static only where the evidence says so.
"""

from dataclasses import dataclass, replace
from functools import reduce
from itertools import compress

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int, Int32

from ...shared.clip import AnnotatedClip, Flow, Instances
from ..annotator import FlowModel
from ..cameras import flags, rough_depth
from ..cameras.keyframes import with_keyframes
from ..depth.sky import find_sky
from ..flow import warping
from ..flow.stage import refined_flow
from ..instances import prompts
from ..instances.segmenter import Segment
from ..instances.tracking import Tracker
from ..labels import Dynamic, Inputs, Labels, has_measured_geometry
from . import evidence, measured, verify, voting
from .evidence import DYNAMIC_LOGIT, MAX_LOGIT, Odds, Weigh
from .limbs import add_limbs

CONFIDENT_LOGIT = 4.0
"""The log odds above which a pixel outside the motion mask counts against `motion_mask_stability`."""

Masks = Bool[np.ndarray, "T H W"]


@dataclass(frozen=True, kw_only=True)
class FindDynamic:
    """The loaded stage that finds the motion masks. `annotate.motion.options` explains its options."""

    weigh: Weigh
    segment: Segment | None
    every: int
    long_side_px: int
    still_px: float

    def __call__(self, clip: Inputs, flow: FlowModel) -> Labels:
        sky = find_sky(clip)
        if len(clip.rgb) < 2:
            nothing = np.zeros(clip.shape, bool)
            return Labels(dynamic=_label(nothing, None, clip.instances, sky, f"motion_unet({flow.source})"))
        assert clip.cameras is not None
        hidden = reduce(
            np.logical_or, (one for one in (clip.overlay, sky) if one is not None), np.zeros(clip.shape, bool)
        )
        pairs = with_keyframes(clip.rgb, flow, self.long_side_px)
        adjacent = refined_flow(clip, flow, self.long_side_px)
        small = warping.reduced(adjacent, warping.size_within(clip.shape[1:], evidence.NUM_PIXELS))
        nearness = _find_nearness(clip, small)
        vote = voting.Vote(clip, pairs, small, nearness * _has_parallax(clip), self.still_px)
        if is_measured := has_measured_geometry(clip):
            odds = np.where(measured.not_rigid(clip, pairs), MAX_LOGIT, -MAX_LOGIT).astype(np.float32)
        else:
            odds = self.weigh(clip.rgb, clip.cameras, small)
            odds = np.where(warping.resized_mask(hidden, odds.shape[1:]), np.float32(-MAX_LOGIT), odds)
        if self.segment is None or is_measured:
            dynamic = _decide_with_given(clip, odds, vote)
            instances = clip.instances
        else:
            tracker = Tracker(clip, adjacent, self.segment, self.every)
            dynamic, instances = _decide_with_sam(clip, odds, vote, tracker, small)
        if not is_measured:
            dynamic |= _find_attached(clip, nearness)
        dynamic &= ~hidden
        unknown = None if is_measured else _find_unknown(dynamic, instances, odds) & ~hidden
        source = f"{'rigid' if is_measured else 'motion_unet'}({flow.source})"
        return Labels(dynamic=_label(dynamic, unknown, instances, sky, source), scores=_scores(dynamic, odds))


def _decide_with_given(clip: AnnotatedClip, odds: Odds, vote: voting.Vote) -> Masks:
    """Decides without SAM: each given instance moves or rests as a whole, and every other pixel is judged by itself."""
    dynamic = _exceed(odds, DYNAMIC_LOGIT, clip.shape[1:])
    if clip.instances is None:
        return dynamic
    ids = clip.instances.ids
    count = clip.instances.count
    moves = vote(warping.resized_mask(ids, odds.shape[1:]), count, _probability(odds))
    return np.where(ids > 0, _paint(moves, ids), dynamic)


def _decide_with_sam(
    clip: AnnotatedClip, odds: Odds, vote: voting.Vote, tracker: Tracker, flow: Flow
) -> tuple[Masks, Instances]:
    """Decides with SAM: only instances move, both the given ones and those that SAM finds where motion is likely.

    A part joins its instance only if it moves by itself.
    """
    given = clip.instances or Instances(ids=np.zeros(clip.shape, np.int32), source="sam2")
    odds = prompts.without_stuff(odds, warping.resized_mask(given.ids, odds.shape[1:]) > 0)
    probability = _probability(odds)
    num_given = given.count
    instances, owners = prompts.with_prompted(given, tracker, probability)
    ids = warping.resized_mask(instances.ids, odds.shape[1:])
    moves = vote(ids, len(instances.classes), probability)
    every_id = np.arange(len(owners))
    is_part = every_id != owners
    if (prompted := ids * (_paint(moves, ids) & (ids > num_given))).any():
        by_flow = (odds > DYNAMIC_LOGIT) & ~is_part[ids]  # flow smears an instance's motion over what it touches
        moves[:, verify.find_static(clip, flow, tracker.keyframes, prompted, by_flow)] = False
    stays = moves.any(0) | (every_id <= num_given)
    is_whole = stays & ~is_part
    instances = _renumber(instances, (np.cumsum(is_whole) - 1)[owners] * stays, is_whole)
    dynamic = _paint(moves[:, is_whole], instances.ids)
    add_limbs(dynamic, instances.ids, clip.rgb, odds)
    return dynamic, instances


def _paint(moves: Bool[np.ndarray, "T N"], ids: Int32[np.ndarray, "T H W"]) -> Masks:
    """The pixels of the instances in the frames in which they move."""
    return np.stack([of_frame.take(one) for of_frame, one in zip(moves, ids)])


def _renumber(instances: Instances, new_ids: Int[np.ndarray, " N"], is_kept: Bool[np.ndarray, " N"]) -> Instances:
    if is_kept.all():
        return instances
    classes = tuple(compress(instances.classes, is_kept[1:]))
    return replace(instances, ids=new_ids.astype(np.int32)[instances.ids], classes=classes)


def _find_unknown(dynamic: Masks, instances: Instances | None, odds: Odds) -> Masks:
    """The pixels that are not dynamic, and whose flow and colors in the frames around are not those of a static scene either.

    An instance that seems to move over its whole track is static nowhere. Nor is a cell of the evidence's grid beside a dynamic
    pixel: it mixes the object with what the object covers and uncovers.
    """
    grid = odds.shape[1:]
    unknown = _exceed(odds, 0, dynamic.shape[1:])
    if instances is not None:
        ids = warping.resized_mask(instances.ids, grid)
        unknown |= voting.seem_to_move(ids, instances.count, _probability(odds))[instances.ids]
    cell = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * round(dynamic.shape[1] / grid[0]) + 1,) * 2)
    return (unknown | np.stack([cv2.dilate(one.view(np.uint8), cell) > 0 for one in dynamic])) & ~dynamic


def _has_parallax(clip: AnnotatedClip) -> bool:
    """Whether the cameras translate, and are reliable."""
    assert clip.cameras is not None
    return (flags.WITHOUT_PARALLAX | flags.UNRELIABLE | {"dynamic_dominated"}).isdisjoint(clip.cameras.flags)


def _find_nearness(clip: AnnotatedClip, flow: Flow) -> voting.Maps:
    """A network's inverse depth on the grid of the flow, with a median of 1; 0 where it is not known."""
    if clip.raw_depth is None or not clip.raw_depth.valid.any():
        return np.zeros((len(clip.rgb), *flow.forward.shape[1:3]), np.float32)
    return rough_depth.inverse_depth(clip.raw_depth, flow, flow.forward.shape[1:3])


def _find_attached(clip: Inputs, nearness: voting.Maps) -> Bool[np.ndarray, "#H #W"]:
    """The mask of regions attached to the camera, such as a hood. By flow they look infinitely far, so it takes a depth network."""
    assert clip.cameras is not None
    nothing = np.zeros((1, 1), bool)
    if not nearness.any() or flags.WITHOUT_PARALLAX & set(clip.cameras.flags):
        return nothing
    if (found := clip.attached) is None or found.region is None or not found.is_certain:
        return nothing
    size = clip.shape[:0:-1]
    region = cv2.resize(found.region.astype(np.float32), size) > 0.25
    typical = cv2.resize(np.median(nearness, 0), size)
    return region & (typical > np.quantile(typical[~region], 0.75)) if not region.all() else nothing


def _exceed(odds: Odds, threshold: float, size: tuple[int, ...]) -> Masks:
    """True where the log odds, enlarged to this size, are above the threshold."""
    return np.stack([cv2.resize(one, size[::-1]) > threshold for one in odds])


def _label(mask: Masks, unknown: Masks | None, instances: Instances | None, sky: Masks | None, source: str) -> Dynamic:
    if instances is not None:
        source = f"{source}, {instances.source}"
        instances = replace(instances, ids=instances.ids * ~sky) if sky is not None and sky.any() else instances
    return Dynamic(mask=mask, unknown=unknown, instances=instances, sky=sky, source=source)


def _scores(dynamic: Masks, odds: Odds) -> dict[str, float]:
    """`motion_mask_stability`: the IoU of the mask and the evidence, in which pixels with uncertain evidence count as agreeing."""
    # so that two empty masks agree
    dynamic = warping.resized_mask(dynamic, odds.shape[1:])
    spare = 0.005
    wrong = np.mean(np.where(dynamic, odds < 0, odds > CONFIDENT_LOGIT))
    return {"motion_mask_stability": float(1 - wrong / (np.mean(dynamic | (odds > CONFIDENT_LOGIT)) + spare))}


def _probability(odds: Odds) -> Float32[np.ndarray, "T h w"]:
    return 1 / (1 + np.exp(DYNAMIC_LOGIT - odds))
