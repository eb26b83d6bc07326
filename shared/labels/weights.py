"""Turns exclusions into weights and masks. The trainer, the Python API, `export` and `publish` take theirs from here.

A target is a value and a weight from 0 to 1. Validity, confidence, unknown pixels, overlays, the pixel filter and
exclusions lower the weight, and leave the value as it is. Exact labels have the weight 1.
"""

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float32

from ..clip import KEY_STRIDE, AnnotatedClip, Depth, Motion, focal_sigma
from ..origin import is_from_stage
from . import pixel_filter
from .exclusions import ACROSS, LOW_CONFIDENCE, UNSURE_DEPTH, Exclusion
from .pixel_filter import PixelFilter

UNIT_SIGMA = 0.1
"""A relative standard deviation σ has the confidence 1 / (1 + σ / UNIT_SIGMA), as shards store it for depth."""
FULL_CONFIDENCE = 0.5
"""The confidence from which a target has its full weight: that of a standard deviation of 10 %."""
UNCERTAIN_SKY_CONFIDENCE = 1 / 32
"""The depth confidence that marks a region which may be sky.

Shards store it exactly, and the confidences that come from a standard deviation are multiples of 1/16.
"""
UNTESTED_CONFIDENCE = 1 / 32
"""The confidence of scene flow that marks the vectors of a 4-D model which the video could not test."""
MAX_UNTESTED_WEIGHT = 0.5
"""The most weight that a model can earn for such vectors, because untested is not confirmed."""
UNCONFIRMED_FLOW = 0.5
"""The loss weight of an object's estimated flow where its scene flow is invalid, as after a failed cycle check."""
PARTS = frozenset({"overlay", "cameras", "depth", "motion.dynamic", "motion.sky", "motion.scene_flow_valid"})
"""The arrays that must be read from a shard to compute all frames' weights, besides those for the pixel filter."""

Mask = Bool[np.ndarray, "N H W"]
Weight = Float32[np.ndarray, "N H W"]


def find_uncertain_sky(depth: Depth, frames: int | slice = slice(None)) -> Bool[np.ndarray, "*frames H W"]:
    """Marks the pixels of these frames that have depth, but may be sky."""
    if depth.confidence is None:
        return np.zeros_like(depth.valid[frames])
    return depth.confidence[frames] == UNCERTAIN_SKY_CONFIDENCE


@dataclass(frozen=True, kw_only=True)
class WindowExclusions:
    """The labels, objects and pixels that must not be supervised in a frame range, as curation has decided."""

    labels: frozenset[str] = frozenset()
    """The labels that are excluded. `scene_flow` without `ACROSS` excludes only the motion along the viewing ray."""
    instances: tuple[int, ...] = ()
    """The IDs of the instances whose motion along the viewing ray is excluded."""
    unsure_depth: bool = False
    """Whether depth of a low confidence is excluded."""
    pixels: PixelFilter = field(default_factory=PixelFilter)
    untested_weight: float | None = None
    """The weight that a 4-D model has earned for its untested vectors. With None, they keep their low confidence."""

    @classmethod
    def of(cls, exclusions: Collection[Exclusion], pixels: PixelFilter) -> "WindowExclusions":
        """Groups what curation excluded from training by kind: entire labels, single objects, and uncertain depth."""
        return cls(
            labels=frozenset(exclusion.label for exclusion in exclusions if exclusion.region == "all"),
            instances=tuple(exclusion.region for exclusion in exclusions if isinstance(exclusion.region, int)),
            unsure_depth=UNSURE_DEPTH in exclusions,
            pixels=pixels,
        )

    @property
    def hard_filter(self) -> PixelFilter:
        """The pixel filter for binary masks and weights. With `unsure_depth`, it also removes low-confidence depth."""
        min_confidence = max(self.pixels.min_confidence, LOW_CONFIDENCE)
        return self.pixels.changed(min_confidence=min_confidence) if self.unsure_depth else self.pixels

    @property
    def excludes_all_object_motion(self) -> bool:
        """Whether the scene flow of all moving objects is excluded, although the motion masks are usable."""
        return "scene_flow" in self.labels and "dynamic" not in self.labels

    def excluded_motion(self, motion: Motion, frames: slice) -> Mask:
        """Marks the pixels of these frames whose motion along the viewing ray is excluded."""
        ids = 0 if motion.instances is None or not self.instances else motion.instances[frames]
        return motion.dynamic[frames] & (self.excludes_all_object_motion or np.isin(ids, self.instances))


NO_EXCLUSIONS = WindowExclusions()


def mark_invalid(clip: AnnotatedClip, exclusions: WindowExclusions) -> AnnotatedClip:
    """Returns the clip with its validity masks cleared at the pixels that curation found unreliable.

    This is for code that uses masks instead of loss weights. It applies the per-pixel filters, and masks the scene flow
    of excluded objects. Other exclusions of an entire label, such as all depth, are not applied.
    """
    motion = clip.motion
    if motion is not None and (exclusions.excludes_all_object_motion or exclusions.instances):
        usable = ~exclusions.excluded_motion(motion, slice(None))
        key_valid = motion.key_scene_flow_valid
        key_valid = None if key_valid is None else key_valid & usable[::KEY_STRIDE][:-1]
        valid = motion.scene_flow_valid & usable[:-1]
        clip = clip.with_(motion=replace(motion, scene_flow_valid=valid, key_scene_flow_valid=key_valid))
    return pixel_filter.apply(_without_unearned_vectors(clip, exclusions), exclusions.hard_filter)


def _without_unearned_vectors(clip: AnnotatedClip, exclusions: WindowExclusions) -> AnnotatedClip:
    """Returns the clip with a 4-D model's untested vectors marked as invalid, if they have earned no weight."""
    motion = clip.motion
    if motion is None or exclusions.untested_weight != 0:
        return clip

    valid, key_valid = motion.scene_flow_valid, motion.key_scene_flow_valid
    if motion.scene_flow_confidence is not None:
        valid = valid & (motion.scene_flow_confidence != UNTESTED_CONFIDENCE)
    if key_valid is not None and motion.key_scene_flow_confidence is not None:
        key_valid = key_valid & (motion.key_scene_flow_confidence != UNTESTED_CONFIDENCE)
    return clip.with_(motion=replace(motion, scene_flow_valid=valid, key_scene_flow_valid=key_valid))


class SceneFlowWeights(NamedTuple):
    """The weights of scene flow across the viewing ray and along it. The second is never the larger."""

    across: np.ndarray
    along: np.ndarray


class CameraWeights(NamedTuple):
    """The loss weights of a clip's camera translation, rotation and field of view, which are the same in all frames."""

    translation: float
    rotation: float
    field_of_view: float


class LabelWeights:
    """Computes per-pixel loss weights from 0 to 1 for a clip's labels, so that unreliable labels count less.

    The weights follow from the labels' validity and confidence, and from what curation excluded. Depth, cameras and
    motion that were not loaded get 0. A method's `stride` is 1 for all frames, or `KEY_STRIDE` for one frame per VAE
    latent frame.
    """

    def __init__(self, clip: AnnotatedClip, exclusions: WindowExclusions = NO_EXCLUSIONS) -> None:
        """Drops the labels that curation excluded, and prepares the masks that all loss weights share."""
        self.clip = _without_excluded(clip, exclusions.labels)
        """The clip without the labels that are excluded as a whole, so that nothing can be derived from them."""
        self.unfiltered = clip
        self._exclusions = exclusions
        self._nowhere = np.zeros(clip.shape, bool)
        self._is_scene = np.ones(clip.shape, bool) if clip.overlay is None else ~clip.overlay
        # Both are stored with the motion mask, but concern depth even if that mask is excluded.
        self._sky = clip.motion and clip.motion.sky
        self._unknown = clip.motion and clip.motion.unknown

    @cached_property
    def is_sky(self) -> Mask:
        if self._sky is None or "depth" in self._exclusions.labels:
            return self._nowhere
        return self._sky & self._is_scene

    @cached_property
    def has_depth(self) -> Mask:
        """True where the clip has an estimate of depth, however unreliable. The sky and overlays have none."""
        if self.clip.depth is None:
            return self._nowhere
        return self.clip.depth.valid & self._is_scene & ~self.is_sky

    @cached_property
    def is_surface(self) -> Mask:
        """True where a pixel has depth, and is not marked as possibly sky."""
        if self.clip.depth is None:
            return self.has_depth
        return self.has_depth & ~find_uncertain_sky(self.clip.depth)

    @cached_property
    def has_own_depth(self) -> Mask:
        """True where a pixel has depth, and is marked neither as possibly sky nor as unknown in the motion mask.

        A pixel of unknown motion may show a limb, but have the depth of the background behind it.
        """
        return self.is_surface if self._unknown is None else self.is_surface & ~self._unknown

    @cached_property
    def is_dynamic(self) -> Mask:
        return self._nowhere if self.clip.motion is None else self.clip.motion.dynamic & self._is_scene

    @cached_property
    def is_static(self) -> Mask:
        """True at the pixels that are confirmed to be static."""
        return self._nowhere if self.clip.motion is None else self.clip.motion.static() & self._is_scene

    def video(self, stride: int = 1) -> Weight:
        """Returns the loss weight of the RGB frames, which is 0 on overlays such as subtitles, and 1 elsewhere."""
        return self._is_scene[::stride].astype(np.float32)

    def depth(self, stride: int = 1) -> Weight:
        """Returns the loss weight of depth. It follows the confidence, and is 0 where depth is missing or filtered."""
        return self._weight_by_confidence(self._has_reliable_depth[::stride], slice(None, None, stride))

    def points(self, stride: int = 1) -> Weight:
        """Returns the loss weight of the pointmap, which needs depth, poses and the focal length."""
        weight = self.depth(stride) * np.float32(self._focal_weight)
        return weight if self.clip.points is None else weight * self.clip.points.valid[::stride]

    def sky(self, stride: int = 1) -> Weight:
        """Returns the loss weight of the sky mask. It is 0 on what may be sky, and on other pixels without depth."""
        return (self.is_sky[::stride] | self.is_surface[::stride]).astype(np.float32)

    def dynamic(self, stride: int = 1) -> Weight:
        """Returns the loss weight of the motion mask, which is 1 where a pixel is known to be static or dynamic."""
        return (self.is_dynamic[::stride] | self.is_static[::stride]).astype(np.float32)

    def flow(self) -> Weight:
        """Returns the per-pixel loss weight of forward optical flow. The flow of both directions must have been read.

        An estimate must agree with the backward flow, and at static pixels with reliable depth and cameras.
        """
        clip, weight = self.clip, self._flow_by_masks()
        if clip.flow is None or not is_from_stage("flow", clip.provenance):
            return weight
        from . import flow_evidence  # imported late: reading labels needs no torch

        is_rigid = None
        if clip.depth is not None and clip.points is None:  # stored pointmaps have no pinhole cameras
            is_rigid = self.is_static & self._has_reliable_depth
            if clip.depth.confidence is not None:
                is_rigid &= clip.depth.confidence >= FULL_CONFIDENCE
        z = clip.depth and clip.depth.z
        confirmed = self._harden(flow_evidence.weigh(clip.flow.forward, clip.flow.backward, clip.cameras, z, is_rigid))
        return np.minimum(weight, confirmed, out=weight)

    def _flow_by_masks(self) -> Weight:
        """Weights forward optical flow without reading it, by the exclusions, overlays and the objects' scene flow."""
        if "flow" in self._exclusions.labels:
            return self._nowhere[:-1].astype(np.float32)
        weight = self.video()[:-1]
        if self._confidence is not None and self.clip.motion is not None:
            weight[self.is_dynamic[:-1] & ~self.clip.motion.scene_flow_valid] = UNCONFIRMED_FLOW
        return weight

    def backward_flow(self, stride: int = 1) -> Weight:
        """Returns the loss weight of backward optical flow. The flow of both directions must have been read.

        It is 0 on overlays and if flow is excluded, and an estimate must agree with the forward flow.
        """
        flow = self.clip.flow if stride == 1 else self.clip.key_flow
        weight = self.video(stride)[1:] * np.float32(flow is not None)
        if flow is None or not is_from_stage("flow", self.clip.provenance):
            return weight
        from . import flow_evidence

        return weight * self._harden(flow_evidence.weigh(flow.backward, flow.forward))

    def _harden(self, weight: Weight) -> Weight:
        return weight if self._exclusions.pixels.soft_weights else (weight > 0.5).astype(np.float32)

    def key_flow(self) -> Weight:
        """Returns the per-pixel loss weight of the optical flow between latent frames (every fourth frame).

        It is 1 where the flow passes the forward-backward check, and the pixel is known to be static or dynamic.
        """
        flow = self.clip.key_flow
        if flow is None:
            return self._nowhere[::KEY_STRIDE][:-1].astype(np.float32)
        import torch  # imported late: reading labels needs no torch

        from ..geometry import warp

        backward = flow.backward * self._is_scene[KEY_STRIDE::KEY_STRIDE, ..., None]
        is_consistent = warp.round_trip(torch.tensor(flow.forward), torch.tensor(backward)).is_consistent().numpy()
        return self.dynamic(KEY_STRIDE)[:-1] * is_consistent

    def geometry(self) -> Weight:
        """Returns the loss weight of the joint depth and flow video, whose last frame repeats the previous flow.

        By default, that video has the rigid flow in place of the estimate wherever a static pixel has a weight.
        """
        flow = self._flow_by_masks()
        return np.minimum(self.depth() + self.is_sky, np.concatenate((flow, flow[-1:])))

    def scene_flow(self, stride: int = 1) -> SceneFlowWeights:
        """Returns the per-pixel loss weights of the scene flow between frames that are `stride` apart.

        Motion across the viewing ray and motion along it have separate weights. At moving pixels, an uncertain focal
        length lowers both, as does a low confidence of a model's vectors. Uncertain depth lowers only the second.
        """
        starts = slice(0, -stride, stride)
        motion = self.clip.motion
        valid = motion and (motion.scene_flow_valid if stride == 1 else motion.key_scene_flow_valid)
        if motion is None or valid is None:
            zeros = self._nowhere[starts].astype(np.float32)
            return SceneFlowWeights(across=zeros, along=zeros)

        # Static pixels need only the motion mask, because their scene flow is zero at any scale.
        static = (self.is_static[starts] & (valid | self.is_sky[starts])).astype(np.float32)
        if not self.has_object_motion:
            return SceneFlowWeights(across=static, along=static)

        flow = self.clip.flow if stride == 1 else self.clip.key_flow
        moving = pixel_filter.with_reliable_flow(valid & self.is_dynamic[starts], flow, self._exclusions.pixels)
        across = moving.astype(np.float32)
        along = self._weight_by_confidence(moving & ~self._exclusions.excluded_motion(motion, starts), starts)

        confidence = motion.scene_flow_confidence if stride == 1 else motion.key_scene_flow_confidence
        if confidence is not None:
            across = np.minimum(across, self._weight_of_model_vectors(confidence))
            along = np.minimum(along, across)

        focal_weight = np.float32(self._focal_weight)
        return SceneFlowWeights(across=static + across * focal_weight, along=static + along * focal_weight)

    def _weight_of_model_vectors(self, confidence: Weight) -> Weight:
        """Weights a 4-D model's vectors by their confidence, and the untested ones by what the model has earned."""
        weight = confidence / np.float32(FULL_CONFIDENCE)
        if self._exclusions.untested_weight is not None:
            weight[confidence == UNTESTED_CONFIDENCE] = self._exclusions.untested_weight
        return weight if self._exclusions.pixels.soft_weights else (weight > 0).astype(np.float32)

    @property
    def has_object_motion(self) -> bool:
        """Whether moving objects have usable scene flow: it is not excluded, and the clip has cameras and depth."""
        return (
            ACROSS not in self._exclusions.labels and self.clip.cameras is not None and bool(self.has_own_depth.any())
        )

    def cameras(self) -> CameraWeights:
        """Returns the loss weights of the cameras' translation, rotation and field of view.

        They are lower if the estimated focal length is uncertain, that of the field of view most.
        """
        if self.clip.cameras is None:
            return CameraWeights(translation=0.0, rotation=0.0, field_of_view=0.0)

        # The pose of a static camera is the same for any focal length, so it keeps its full weight.
        pose = 1.0 if "static_camera" in self.clip.cameras.flags else self._focal_weight

        # Without depth, translation has no scale.
        has_unit = self.has_own_depth.any()
        return CameraWeights(translation=pose if has_unit else 0.0, rotation=pose, field_of_view=self._focal_weight**2)

    @property
    def _focal_weight(self) -> float:
        """The loss weight of targets that depend on the focal length, which falls as that length gets less certain."""
        cameras = self.clip.cameras
        if cameras is None:
            return 0.0
        if not self._exclusions.pixels.soft_weights:
            return 1.0
        return min(1.0, 1 / (1 + focal_sigma(cameras) / UNIT_SIGMA) / FULL_CONFIDENCE)

    @property
    def _confidence(self) -> Weight | None:
        """The confidence of estimated depth; None for ground truth, which states none, and without soft weights."""
        if self.clip.depth is None or not self._exclusions.pixels.soft_weights:
            return None
        return self.clip.depth.confidence

    @cached_property
    def _has_reliable_depth(self) -> Mask:
        pixels = self._exclusions.pixels if self._exclusions.pixels.soft_weights else self._exclusions.hard_filter
        if self.clip.depth is None or not pixels.parts:
            return self.has_own_depth
        return self.has_own_depth & pixel_filter.reliable_depth(self.clip, pixels)

    def _weight_by_confidence(self, mask: Mask, frames: slice) -> Weight:
        """Weights the pixels of `mask` by their depth confidence in these frames."""
        if self._confidence is None:
            return mask.astype(np.float32)
        return np.minimum(self._confidence[frames] / np.float32(FULL_CONFIDENCE), mask)


def _without_excluded(clip: AnnotatedClip, excluded: frozenset[str]) -> AnnotatedClip:
    """Returns the clip without the labels that curation excluded. For example, `depth` removes depth and pointmaps."""
    fields_by_label = {
        "flow": ("flow", "key_flow"),
        "cameras": ("cameras",),
        "depth": ("depth", "points"),
        "dynamic": ("motion",),
    }
    return clip.with_(**{name: None for label in excluded for name in fields_by_label.get(label, ())})
