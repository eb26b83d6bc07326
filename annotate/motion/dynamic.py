"""The stage that decides which pixels are dynamic, which are static, and which are unknown.

A small network weighs the evidence of motion at every pixel. An instance then moves or rests as a whole, by the
evidence within it. With SAM, what moves and has no instance yet prompts one, and little else counts: flow also fails on
roads and plain walls. Such an instance must move like a solid body, or else it is unknown. A pixel that is not dynamic
is static only where the evidence says so, and the tests in `static/` agree. If a 4-D model gave scene flow, what its
vectors move is dynamic too.
"""

from dataclasses import dataclass, replace
from itertools import compress

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int, Int32
from scipy import ndimage

from ...shared import camera
from ...shared.clip import AnnotatedClip, Instances
from ...shared.geometry import stacks
from ..annotator import FlowModel
from ..cameras import flags
from ..cameras.geometry.keyframes import with_keyframes
from ..cameras.inputs import rough_depth
from ..depth.sky import find_sky
from ..fixed import watermarks
from ..fixed.edges import EdgeStatistics, to_small_gray
from ..flow.grid import FlowGrid
from ..flow.workspace import Workspace
from ..instances import prompts
from ..instances.classes import CARS
from ..instances.segmenter import Segment
from ..instances.tracking import Tracker
from ..labels import Dynamic, Inputs, Labels, has_measured_geometry
from . import evidence, measured, plain, solid, verify, voting
from .evidence import CONFIDENT_LOGIT, DYNAMIC_LOGIT, MAX_LOGIT, MotionLogits, PredictMotion
from .limbs import add_limbs
from .model import mask as model_mask
from .static.unconfirmed import find_unconfirmed

Mask = Bool[np.ndarray, "H W"]
Masks = Bool[np.ndarray, "T H W"]


@dataclass(frozen=True, kw_only=True)
class FindDynamic:
    """The labeling stage that classifies each pixel of a clip as dynamic, static or unknown.

    `annotate.motion.options` explains its options.
    """

    weigh: PredictMotion
    segment: Segment | None
    every: int
    long_side_px: int
    still_px: float

    def __call__(self, clip: Inputs, flow: FlowModel) -> Labels:
        """Computes the clip's motion masks, which say whether each pixel is dynamic, static or unknown.

        A network gives per-pixel evidence of motion, which is pooled over the objects that the clip has or SAM finds.
        With ground-truth depth and cameras, a rigidity test replaces the network, and SAM is not used. The sky and
        overlays are never dynamic.
        """
        workspace = Workspace.of(clip.rgb, flow)
        sky, uncertain_sky = find_sky(clip, workspace, self.segment, self.every)
        if len(clip.rgb) < 2:
            empty_masks = np.zeros(clip.shape, bool)
            return Labels(
                dynamic=_build_motion_label(empty_masks, None, clip.instances, sky, f"motion_unet({flow.source})"),
                uncertain_sky=uncertain_sky,
            )

        assert clip.cameras is not None
        excluded = np.zeros(clip.shape, bool)
        for mask in (clip.overlay, sky):
            if mask is not None:
                excluded = np.logical_or(excluded, mask)

        pairs = with_keyframes(clip.rgb, workspace, self.long_side_px)
        adjacent_flow = workspace.follow_refined(clip.flow, self.long_side_px)
        coarse_flow = adjacent_flow.reduced(stacks.size_within(clip.shape[1:], evidence.NUM_PIXELS))
        inverse_depth = _normalized_inverse_depth(clip, coarse_flow)
        nearness = inverse_depth * _has_parallax(clip)

        # With ground-truth depth and cameras, a rigidity test replaces the motion network.
        is_measured = has_measured_geometry(clip)
        if is_measured:
            logits = np.where(measured.find_moving_pixels(clip, pairs), MAX_LOGIT, -MAX_LOGIT).astype(np.float32)
            plain_movers = np.zeros(nearness.shape, bool)
        else:
            intrinsics = camera.resized(clip.cameras.intrinsics, clip.shape[1:], coarse_flow.size)
            logits = self.weigh(coarse_flow.rgb, replace(clip.cameras, intrinsics=intrinsics), coarse_flow.flow)
            logits = np.where(stacks.resized_mask(excluded, logits.shape[1:]), np.float32(-MAX_LOGIT), logits)
            plain_movers = plain.find_moving_surfaces(clip, coarse_flow, excluded)

        vote = voting.InstanceMotionVote(clip, pairs, coarse_flow, nearness, plain_movers, self.still_px)
        is_fixed, attached = _find_attached(clip, inverse_depth, is_measured=is_measured)
        refuted = np.zeros(clip.shape, bool)
        if self.segment is None or is_measured:
            dynamic = _segment_motion_without_sam(clip, logits, vote)
            if not is_measured and clip.instances is None:
                refuted = _find_refuted_regions(clip, dynamic, attached, logits, coarse_flow)
                dynamic &= ~refuted
            instances = clip.instances
            non_solid = np.zeros_like(dynamic)
        else:
            tracker = Tracker(adjacent_flow, self.segment, self.every)
            dynamic, non_solid, instances = _segment_motion_with_sam(clip, logits, vote, tracker, coarse_flow)
        attached = attached & ~excluded
        dynamic = (dynamic & ~excluded) | attached
        doubtful = non_solid | is_fixed | stacks.resized_mask(plain_movers, clip.shape[1:])

        # Beside an attached object, even well tracked regions are refuted. That may be wrong, so it lowers the score.
        overruled = attached if attached.any() else refuted
        if clip.raw_scene_flow is not None and clip.raw_scene_flow.z is not None:
            ids = None if instances is None else instances.ids
            by_model = model_mask.derive(clip, clip.raw_scene_flow, dynamic, excluded, ids)
            dynamic = dynamic | (by_model.moving & ~excluded)
            doubtful = doubtful | by_model.doubtful
            overruled = overruled | by_model.moving

        unknown = None
        if not is_measured:
            marks = _find_watermarks(clip, dynamic & ~attached) & ~attached
            dynamic = dynamic & ~marks
            overruled = overruled | marks
            unknown = _find_unknown_motion(dynamic, doubtful | marks, instances, logits)
            unknown |= find_unconfirmed(
                clip, coarse_flow, inverse_depth, instances, dynamic=dynamic, unknown=unknown, excluded=excluded
            )
            unknown &= ~dynamic & ~excluded
        if clip.instances is not None and clip.instances.unknown is not None:
            imported = clip.instances.unknown & ~excluded
            unknown = imported if unknown is None else unknown | imported
            dynamic = dynamic & ~imported
            attached = attached & ~imported
            overruled = overruled | imported

        source = f"{'rigid' if is_measured else 'motion_unet'}({flow.source})"
        label = _build_motion_label(dynamic, unknown, instances, sky, source)
        return Labels(
            dynamic=replace(label, attached=attached if attached.any() else None),
            uncertain_sky=uncertain_sky,
            scores=_score_mask_stability(dynamic, logits, ignored=overruled),
        )


def _segment_motion_without_sam(clip: AnnotatedClip, logits: MotionLogits, vote: voting.InstanceMotionVote) -> Masks:
    """Turns per-pixel motion logits into motion masks, without SAM.

    Each instance that the clip already has is dynamic or static as a whole. All other pixels are thresholded, unless
    imported labels have already judged their motion.
    """
    dynamic = _upsample_and_threshold(logits, DYNAMIC_LOGIT, clip.shape[1:])
    if clip.instances is None:
        return dynamic

    ids = clip.instances.ids
    count = clip.instances.count
    moves = vote(stacks.resized_mask(ids, logits.shape[1:]), count, _probability(logits))
    return np.where(ids > 0, _mask_moving_instances(moves, ids), dynamic & (not clip.instances.is_complete))


def _find_refuted_regions(
    clip: AnnotatedClip, dynamic: Masks, attached: Mask, logits: MotionLogits, flow: FlowGrid
) -> Masks:
    """Marks the regions that a static surface explains. A region is judged over all its frames, so that none flickers.

    On a plain surface, flow follows the shading or the noise, which the network takes for motion. Where the flow is
    good, the network is believed, unless something is `attached` to the camera. Such a camera comes so
    close to static surfaces that their parallax looks like motion.
    """
    dynamic = dynamic & ~attached
    ids = np.zeros(logits.shape, np.int32)
    ndimage.label(stacks.resized_mask(dynamic, logits.shape[1:]), output=ids)
    static_ids = verify.find_static_instances(
        clip, flow, range(len(ids)), ids, logits > DYNAMIC_LOGIT, accepts_tracked=not attached.any()
    )
    is_moving = (ids > 0) & ~np.isin(ids, static_ids)
    return dynamic & ~_upsample_and_threshold(is_moving.astype(np.float32), 0, clip.shape[1:])


def _segment_motion_with_sam(
    clip: AnnotatedClip, raw_logits: MotionLogits, vote: voting.InstanceMotionVote, tracker: Tracker, flow: FlowGrid
) -> tuple[Masks, Masks, Instances]:
    """Turns per-pixel motion logits into masks of whole moving objects, with the help of SAM.

    Where motion is likely, SAM segments objects that the detector missed. Each object is then classified as moving or
    static in every frame. Returns the motion masks, the masks of the regions that move but are no solid bodies, and the
    updated instance segmentation.
    """
    detected = clip.instances or Instances(ids=np.zeros(clip.shape, np.int32), source="sam2")
    logits = prompts.suppress_border_regions(raw_logits, stacks.resized_mask(detected.ids, raw_logits.shape[1:]) > 0)
    probability = _probability(logits)
    num_detected = detected.count
    instances, parents = prompts.add_moving_instances(detected, tracker, probability)

    ids = stacks.resized_mask(instances.ids, logits.shape[1:])
    moves = vote(ids, len(instances.classes), probability)
    every_id = np.arange(len(parents))
    is_part = every_id != parents

    # An instance that only motion suggested may come from failed flow, so verify it.
    prompted = ids * (_mask_moving_instances(moves, ids) & (ids > num_detected))
    if prompted.any():
        by_flow = (logits > DYNAMIC_LOGIT) & ~is_part[ids]  # flow smears an instance's motion over what it touches
        moves[:, verify.find_static_instances(clip, flow, tracker.keyframes, prompted, by_flow)] = False

    # What does move may still be smoke, water or the image on a screen.
    is_moving = _mask_moving_instances(moves, ids)
    unnamed = ids * (ids > num_detected)
    non_solid_ids = solid.find_non_solid_instances(clip, flow, tracker.keyframes, unnamed, is_moving, raw_logits)
    non_solid = _mask_moving_instances(moves & np.isin(every_id, non_solid_ids), instances.ids)
    moves[:, non_solid_ids] = False

    # Drop the new instances that never move, and merge moving parts, such as limbs, into their parents.
    is_kept = moves.any(0) | (every_id <= num_detected)
    rejected = ~is_kept[instances.ids]
    is_whole = is_kept & ~is_part
    instances = _renumber(instances, (np.cumsum(is_whole) - 1)[parents] * is_kept, is_whole)

    dynamic = _mask_moving_instances(moves[:, is_whole], instances.ids)

    # A car has no limbs. What moves beside it is its shadow, which has the color of its tires.
    may_have_limbs = np.array([name not in CARS for name in ("", *instances.classes)])
    with_limbs = dynamic & may_have_limbs[instances.ids]
    add_limbs(with_limbs, instances.ids, clip.rgb, logits, rejected)
    return dynamic | with_limbs, non_solid, instances


def _mask_moving_instances(moves: Bool[np.ndarray, "T N"], ids: Int32[np.ndarray, "T H W"]) -> Masks:
    """Marks the pixels of each instance in the frames in which it moves."""
    return np.stack([is_moving.take(frame_ids) for is_moving, frame_ids in zip(moves, ids)])


def _renumber(instances: Instances, new_ids: Int[np.ndarray, " N"], is_kept: Bool[np.ndarray, " N"]) -> Instances:
    if is_kept.all():
        return instances
    classes = tuple(compress(instances.classes, is_kept[1:]))
    return replace(instances, ids=new_ids.astype(np.int32)[instances.ids], classes=classes)


def _find_unknown_motion(dynamic: Masks, doubtful: Masks, instances: Instances | None, logits: MotionLogits) -> Masks:
    """Marks the pixels outside the motion mask that may be moving, so that they are not treated as static.

    `doubtful` marks regions such as smoke or a plain roof. `logits` is the motion network's output, on a coarser grid.
    """
    grid_size = logits.shape[1:]
    may_move = doubtful | _upsample_and_threshold(logits, threshold=0, size=dynamic.shape[1:])

    # If enough pixels of an instance seem to move, all of its pixels are uncertain.
    if instances is not None:
        coarse_ids = stacks.resized_mask(instances.ids, grid_size)
        instance_may_move = voting.seem_to_move(coarse_ids, instances.count, _probability(logits))
        may_move |= instance_may_move[instances.ids]

    # A grid cell at the edge of an object also covers background, so add a margin of one cell.
    cell_px = round(dynamic.shape[1] / grid_size[0])
    kernel = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * cell_px + 1, 2 * cell_px + 1))
    near_dynamic = np.stack([cv2.dilate(mask.view(np.uint8), kernel) > 0 for mask in dynamic])
    return (may_move | near_dynamic) & ~dynamic


def _find_watermarks(clip: AnnotatedClip, dynamic: Masks) -> Mask | Masks:
    """Marks the half-transparent marks that seem to move along with the camera. A detected object is never one."""
    assert clip.cameras is not None
    is_undetected = np.ones(clip.shape[1:], bool) if clip.instances is None else clip.instances.ids == 0
    dynamic_share = (dynamic & is_undetected).mean(0, dtype=np.float32)
    poses = clip.cameras.world_from_cam
    is_camera_fixed = "static_camera" in clip.cameras.flags or np.allclose(poses, poses[0])
    if is_camera_fixed or dynamic_share.max() <= watermarks.MIN_DYNAMIC_SHARE:
        return np.zeros(clip.shape[1:], bool)
    return watermarks.find(EdgeStatistics(to_small_gray(clip.rgb)), dynamic_share) & is_undetected


def _has_parallax(clip: AnnotatedClip) -> bool:
    """Returns whether the cameras translate, and are reliable."""
    assert clip.cameras is not None
    return (flags.WITHOUT_PARALLAX | flags.UNRELIABLE | {"dynamic_dominated"}).isdisjoint(clip.cameras.flags)


def _normalized_inverse_depth(clip: AnnotatedClip, flow: FlowGrid) -> voting.Maps:
    """Returns the network's inverse depth at the flow's resolution, with a median of 1. It is 0 where it is unknown."""
    if clip.raw_depth is None or not clip.raw_depth.valid.any():
        return np.zeros((len(clip.rgb), *flow.size), np.float32)
    return rough_depth.inverse_depth(clip.raw_depth, flow, flow.size)


def _find_attached(clip: Inputs, inverse_depth: voting.Maps, *, is_measured: bool) -> tuple[Mask, Mask]:
    """Returns the mask of what is fixed in the image while the camera moves, and its part that is surely an object.

    By flow alone, a gripper or a car's hood looks infinitely far. A depth network shows the parts that may really be.
    """
    assert clip.cameras is not None
    region = clip.attached.mask if clip.attached and clip.attached.is_certain else None
    if region is None or is_measured or "static_camera" in clip.cameras.flags:
        nothing = np.zeros(clip.shape[1:], bool)
        return nothing, nothing
    if region.all() or not inverse_depth.any():
        return region, region

    median_inverse_depth = cv2.resize(np.median(inverse_depth, 0), region.shape[::-1])
    is_near = median_inverse_depth > np.quantile(median_inverse_depth[~region], 0.75)
    return region, region & is_near


def _upsample_and_threshold(logits: MotionLogits, threshold: float, size: tuple[int, ...]) -> Masks:
    return np.stack([cv2.resize(frame, size[::-1]) > threshold for frame in logits])


def _build_motion_label(
    mask: Masks, unknown: Masks | None, instances: Instances | None, sky: Masks | None, source: str
) -> Dynamic:
    """Bundles the motion masks into a label, and removes the sky from the instance masks."""
    if instances is not None:
        source = f"{source}, {instances.source}"
        if sky is not None and sky.any():
            instances = replace(instances, ids=instances.ids * ~sky)
    return Dynamic(mask=mask, unknown=unknown, instances=instances, sky=sky, source=source)


def _score_mask_stability(dynamic: Masks, logits: MotionLogits, *, ignored: Mask | Masks) -> dict[str, float]:
    """Scores how well the final motion masks agree with the per-pixel motion logits, similar to an IoU.

    Uncertain pixels, with logits from 0 to `CONFIDENT_LOGIT`, never count as disagreeing. Neither do the `ignored`
    pixels, for which better evidence has overruled the logits.
    """
    dynamic = stacks.resized_mask(dynamic & ~ignored, logits.shape[1:])
    logits = logits * ~stacks.resized_mask(ignored, logits.shape[1:])
    disagreement = np.mean(np.where(dynamic, logits < 0, logits > CONFIDENT_LOGIT))
    union = np.mean(dynamic | (logits > CONFIDENT_LOGIT))
    smoothing = 0.005  # so that two empty masks agree
    return {"motion_mask_stability": float(1 - disagreement / (union + smoothing))}


def _probability(logits: MotionLogits) -> Float32[np.ndarray, "T h w"]:
    """Converts motion logits to probabilities, shifted so that the threshold `DYNAMIC_LOGIT` gives 0.5."""
    return 1 / (1 + np.exp(DYNAMIC_LOGIT - logits))
