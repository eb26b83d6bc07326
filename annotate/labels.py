"""The labels that stages exchange, and their conversion to and from a clip. A missing label is None."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

import numpy as np
from jaxtyping import Bool, Float32

from ..shared.clip import (
    KEY_STRIDE,
    REFINED,
    AnnotatedClip,
    Cameras,
    Clip,
    Depth,
    Flow,
    Instances,
    Motion,
    Points,
    RawDepth,
    Tracks,
)
from ..shared.origin import Origin
from ..shared.source_map import StatedFocal


@dataclass(frozen=True, kw_only=True, eq=False)
class Attached:
    """An image region that is attached to a moving camera, such as a car's hood, and so stays in place."""

    region: Bool[np.ndarray, "rows columns"] | None = None
    """The region's mask on a coarse grid, the same for all frames; None if there is no such region."""
    mask: Bool[np.ndarray, "H W"] | None = None
    """The same region at the size of the frames."""
    with_load: Bool[np.ndarray, "T rows columns"] | None = None
    """The region in each frame, together with what it carries at that time, such as the object in a gripper."""
    is_certain: bool = False
    """False if the region may instead be the background of a fixed camera that films a train or a turntable."""


@dataclass(frozen=True, kw_only=True, eq=False)
class RawCameras:
    """The cameras of another tool, in any world frame, before they are compared with the video."""

    cameras: Cameras
    refine: bool
    """Whether bundle adjustment may change them."""
    is_trusted: bool = False
    """Whether the user wants to keep them even if they seem not to fit the video."""
    is_solved_for_calibration: bool = False
    """Whether the tool has kept the clip's calibration fixed, so that its poses need no refinement to fit it."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Dynamic:
    """The result of motion segmentation: masks of moving and of uncertain pixels, with updated instances and sky."""

    mask: Bool[np.ndarray, "T H W"]
    unknown: Bool[np.ndarray, "T H W"] | None = None
    attached: Bool[np.ndarray, "T H W"] | None = None
    instances: Instances | None = None
    sky: Bool[np.ndarray, "T H W"] | None = None
    source: str


@dataclass(frozen=True, kw_only=True)
class Unit:
    """The scale that brings the cameras into the unit of the depth maps, and whether that unit is meters."""

    scale: float
    """The factor that converts the cameras' translations to the unit of the depth."""
    metric: bool


@dataclass(frozen=True, kw_only=True, eq=False)
class SceneFlow:
    """The 3-D displacement of each pixel in world coordinates, with validity masks.

    `vectors` lead to the next frame, and `key_vectors` from each latent frame (every fourth) to the next.
    """

    vectors: Float32[np.ndarray, "P H W 3"]
    valid: Bool[np.ndarray, "P H W"]
    key_vectors: Float32[np.ndarray, "Q H W 3"] | None = None
    key_valid: Bool[np.ndarray, "Q H W"] | None = None
    confidence: Float32[np.ndarray, "P H W"] | None = None
    """How well the video confirms a model's vectors; None if no model gave any."""
    key_confidence: Float32[np.ndarray, "Q H W"] | None = None


@dataclass(frozen=True, kw_only=True, eq=False)
class RawSceneFlow(SceneFlow):
    """Scene flow of a dataset or a network, which may have gaps."""

    z: Float32[np.ndarray, "T H W"] | None = None
    """A network's own depth. The vectors are then in its unit, and along the axes of the camera of their frame."""

    @classmethod
    def of_model(
        cls,
        z: Float32[np.ndarray, "T H W"],
        world_from_cam: np.ndarray | None,
        steps: np.ndarray | None,
        key_steps: np.ndarray | None,
    ) -> "RawSceneFlow":
        """Wraps a model's vectors, which are NaN where it has none. If it has poses, they are in its world's axes."""

        def to_camera(vectors: np.ndarray, stride: int) -> tuple[np.ndarray, np.ndarray]:
            valid = np.isfinite(vectors).all(-1) & (z[:-stride:stride] > 0)
            vectors = np.where(valid[..., None], vectors, 0)
            if world_from_cam is not None:
                vectors = vectors @ world_from_cam[:-stride:stride, None, :3, :3].astype(np.float32)
            return vectors.astype(np.float32), valid

        vectors, valid = to_camera(np.full((*z[1:].shape, 3), np.nan, np.float32) if steps is None else steps, 1)
        key_vectors, key_valid = (None, None) if key_steps is None else to_camera(key_steps, KEY_STRIDE)
        return cls(vectors=vectors, valid=valid, key_vectors=key_vectors, key_valid=key_valid, z=z)


@dataclass(frozen=True, kw_only=True, eq=False)
class Labels:
    """A set of labels and scores of one clip, as labeling stages return them. A missing label is None.

    `a | b` merges two sets, and `b` takes precedence.
    """

    flow: Flow | None = None
    key_flow: Flow | None = None
    raw_depth: RawDepth | None = None
    instances: Instances | None = None
    attached: Attached | None = None
    raw_cameras: RawCameras | None = None
    cameras: Cameras | None = None
    camera_flags: tuple[str, ...] | None = None
    focal_rel_ci: float | None = None
    """The measured uncertainty of the focal length, for cameras that state none."""
    dynamic: Dynamic | None = None
    uncertain_sky: Bool[np.ndarray, "T H W"] | None = None
    depth: Depth | None = None
    points: Points | None = None
    unit: Unit | None = None
    raw_scene_flow: RawSceneFlow | None = None
    scene_flow: SceneFlow | None = None
    tracks: Tracks | None = None
    caption: str | None = None
    caption_source: str | None = None
    embedding: Float32[np.ndarray, " E"] | None = None
    scores: Mapping[str, float] = field(default_factory=dict)

    @classmethod
    def from_clip(cls, clip: AnnotatedClip) -> "Labels":
        """Extracts the labels and scores of an annotated clip, in the form in which labeling stages exchange them.

        The clip's `motion` is split into masks and scene flow, which `compose` puts together again. The cameras stay in
        the unit of the depth.
        """
        values: dict[str, Any] = {name: getattr(clip, name) for name in _UNCHANGED}
        values["caption"] = clip.caption or None
        if clip.cameras is not None:
            values["camera_flags"] = clip.cameras.flags

        motion = clip.motion
        if motion is not None:
            ids = motion.instances
            source = motion.source
            instances = None if ids is None else Instances(ids=ids, classes=motion.classes, source=source)
            masks = {"mask": motion.dynamic, "unknown": motion.unknown, "attached": motion.attached, "sky": motion.sky}
            values["dynamic"] = Dynamic(**masks, instances=instances, source=source)
            values["scene_flow"] = SceneFlow(
                vectors=motion.scene_flow,
                valid=motion.scene_flow_valid,
                key_vectors=motion.key_scene_flow,
                key_valid=motion.key_scene_flow_valid,
                confidence=motion.scene_flow_confidence,
                key_confidence=motion.key_scene_flow_confidence,
            )
        return cls(**values, scores=clip.scores)

    def by_name(self) -> dict[str, Any]:
        """Returns the labels that are not None as a dictionary, without the scores."""
        return {name: label for name, label in vars(self).items() if label is not None and name != "scores"}

    def only(self, names: Collection[str]) -> "Labels":
        """Returns a copy with only the named labels, and all scores."""
        return Labels(**{name: label for name, label in self.by_name().items() if name in names}, scores=self.scores)

    def __or__(self, other: "Labels") -> "Labels":
        return replace(self, **other.by_name(), scores={**self.scores, **other.scores})


_UNCHANGED = [f.name for f in fields(Labels) if f.name in AnnotatedClip.__dataclass_fields__ and f.name != "scores"]


@dataclass(frozen=True)
class LabelSpec:
    """Describes how one kind of label, such as depth, is passed between labeling stages and stored in a clip."""

    slots: tuple[str, ...]
    """The fields of `AnnotatedClip` in which the label is stored."""
    companions: tuple[str, ...] = ()
    """Further fields of `Labels` that are always passed together with this label."""
    is_stored: bool = True
    """Whether clips store the label. If not, it is computed only when a later stage needs it."""


LABELS = {
    "flow": LabelSpec(("flow", "key_flow"), ("key_flow",)),
    "raw_depth": LabelSpec(("raw_depth",), is_stored=False),
    "instances": LabelSpec(("instances",), is_stored=False),
    "attached": LabelSpec((), is_stored=False),
    "raw_cameras": LabelSpec((), is_stored=False),
    "cameras": LabelSpec(("cameras",)),
    "camera_flags": LabelSpec(("cameras",), ("focal_rel_ci",)),
    "dynamic": LabelSpec(("motion",)),
    "uncertain_sky": LabelSpec((), is_stored=False),
    "depth": LabelSpec(("depth", "points"), ("points", "unit")),
    "raw_scene_flow": LabelSpec((), is_stored=False),
    "scene_flow": LabelSpec(("motion",)),
    "tracks": LabelSpec(("tracks",)),
    "caption": LabelSpec(("caption", "caption_source"), ("caption_source",)),
    "embedding": LabelSpec(("embedding",)),
}
"""The label names that stages can declare.

A plug-in may declare other names, such as that of a score. Its stage then runs on every clip.
"""


def fields_of(names: Iterable[str]) -> set[str]:
    """Expands label names to the fields of `Labels` that hold them, such as "flow" to `flow` and `key_flow`."""
    return {field_name for name in names if name in LABELS for field_name in (name, *LABELS[name].companions)}


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Inputs(AnnotatedClip):
    """The input of a labeling stage: a clip with the labels that the stage asked for, and those from its dataset."""

    attached: Attached | None = None
    raw_cameras: RawCameras | None = None
    raw_scene_flow: RawSceneFlow | None = None
    uncertain_sky: Bool[np.ndarray, "T H W"] | None = None
    """The regions that may be either sky or a surface; None if no stage has looked for them."""

    @classmethod
    def from_labels(cls, clip: Clip, labels: Labels) -> "Inputs":
        labels = replace(labels, scene_flow=labels.scene_flow or _unknown_scene_flow(clip))
        return cls(
            **vars(compose(clip, labels)),
            attached=labels.attached,
            raw_cameras=labels.raw_cameras,
            raw_scene_flow=labels.raw_scene_flow,
            uncertain_sky=labels.uncertain_sky,
        )

    @property
    def fixed_in_image(self) -> Bool[np.ndarray, "H W"]:
        """The pixels that an overlay covers at some time, or that travel with the camera."""
        fixed = np.zeros(self.shape[1:], bool) if self.overlay is None else self.overlay.max(0)
        return fixed if self.attached is None or self.attached.mask is None else fixed | self.attached.mask

    @property
    def stated_focal(self) -> StatedFocal | None:
        """The focal length that the video's metadata states, in pixels of the clip's own frames."""
        mapping = self.source_map
        if mapping is None or mapping.stated_focal is None:
            return None
        return replace(mapping.stated_focal, px=mapping.stated_focal.px * self.shape[2] / mapping.window[2])


def compose(clip: Clip, labels: Labels) -> AnnotatedClip:
    """Combines a clip's frames and a set of labels into an `AnnotatedClip`.

    The cameras get their flags and the uncertainty of their focal length, and are rescaled to the unit of the depth.
    """
    cameras = labels.cameras
    if cameras is not None and labels.camera_flags is not None:
        cameras = replace(cameras, degenerate=",".join(labels.camera_flags) or None)
    if cameras is not None and labels.focal_rel_ci is not None:
        cameras = replace(cameras, focal_rel_ci=labels.focal_rel_ci)
    if cameras is not None and labels.unit is not None:
        world_from_cam = cameras.world_from_cam.copy()
        world_from_cam[:, :3, 3] *= labels.unit.scale
        cameras = replace(cameras, world_from_cam=world_from_cam, metric=labels.unit.metric)

    motion = None if labels.dynamic is None else _compose_motion(labels.dynamic, labels.scene_flow)
    values = {f.name: getattr(clip, f.name) for f in fields(Clip)} | labels.only(_UNCHANGED).by_name()
    values["cameras"] = cameras
    return AnnotatedClip(**values, motion=motion, scores=labels.scores)


def _compose_motion(dynamic: Dynamic, scene_flow: SceneFlow | None) -> Motion:
    """Combines the masks and the scene flow, which a clip stores together."""
    ids, classes = (dynamic.instances.ids, dynamic.instances.classes) if dynamic.instances else (None, ())
    masks = {"instances": ids, "sky": dynamic.sky, "unknown": dynamic.unknown, "attached": dynamic.attached}
    if scene_flow is None:
        return Motion.of_masks(dynamic.mask, dynamic.source, classes=classes, **masks)
    return Motion(
        dynamic=dynamic.mask,
        source=dynamic.source,
        classes=classes,
        scene_flow=scene_flow.vectors,
        scene_flow_valid=scene_flow.valid,
        key_scene_flow=scene_flow.key_vectors,
        key_scene_flow_valid=scene_flow.key_valid,
        scene_flow_confidence=scene_flow.confidence,
        key_scene_flow_confidence=scene_flow.key_confidence,
        **masks,
    )


def _unknown_scene_flow(clip: Clip) -> SceneFlow:
    """Returns scene flow that is valid nowhere. It takes no memory, and is read-only, like all inputs of a stage."""
    frames, height, width = clip.shape
    steps = (frames - 1, height, width)
    return SceneFlow(vectors=np.broadcast_to(np.float32(0), (*steps, 3)), valid=np.broadcast_to(False, steps))


def extract_dataset_labels(clip: AnnotatedClip) -> Labels:
    """Returns the labels that a clip already has from its dataset or from imported files, before any stage runs.

    Incomplete labels become inputs for the stages that complete them: depth that was imported or has no cameras becomes
    `raw_depth`, cameras to refine become `raw_cameras`, and scene flow with gaps becomes `raw_scene_flow`.
    """
    labels = Labels.from_clip(clip)
    if isinstance(clip, Inputs):
        labels = replace(labels, raw_scene_flow=clip.raw_scene_flow)
    if clip.origins.cameras is Origin.IMPORTED:
        labels = _mark_as_unchecked(labels)
    if clip.depth is not None and clip.cameras is None:
        labels = replace(labels, depth=None, raw_depth=RawDepth(**vars(clip.depth)))

    scene_flow, dynamic = labels.scene_flow, labels.dynamic
    if scene_flow is None or dynamic is None:
        return labels
    if not scene_flow.valid.any():
        if dynamic.instances and not dynamic.mask.any():  # it is still undecided which of the instances move
            instances = replace(dynamic.instances, sky=dynamic.sky, origin=clip.origins.cameras or Origin.ESTIMATED)
            labels = replace(labels, dynamic=None, instances=instances)
        return replace(labels, scene_flow=None)

    has_gaps = scene_flow.key_vectors is None or (dynamic.mask[:-1] & ~scene_flow.valid).any()
    if has_gaps:
        return replace(labels, scene_flow=None, raw_scene_flow=RawSceneFlow(**vars(scene_flow)))
    return labels


def _mark_as_unchecked(imported: Labels) -> Labels:
    """Marks cameras and depth imported from another tool as unverified, so that later stages assess their quality.

    The cameras will then be tested for degenerate motion, and estimated depth will get a confidence map.
    """
    # Cameras without flags are tested for degenerate motion.
    labels = replace(imported, camera_flags=None)
    if REFINED in imported.scores and imported.cameras is not None:
        labels = replace(labels, cameras=None, raw_cameras=RawCameras(cameras=imported.cameras, refine=True))
    depth = imported.depth
    if depth is None or depth.origin is Origin.MEASURED:
        return labels

    # The alignment stage computes the confidence of `raw_depth`.
    may_be_corrected = depth.from_network
    raw_depth = RawDepth(**vars(depth), in_unit_of_cameras=not may_be_corrected)
    return replace(labels, depth=None, raw_depth=replace(raw_depth, from_network=True))


def list_present(labels: Labels) -> set[str]:
    """Returns the names of the labels that a clip already has, so that they are not computed again.

    An intermediate result counts as present if it is no longer needed, such as `raw_depth` once there is `depth`.
    """
    names = LABELS.keys() & labels.by_name()
    if labels.key_flow is None:
        names.discard("flow")
    if "cameras" in names:
        names.add("raw_cameras")
    if "depth" in names:
        names.add("raw_depth")
    if "dynamic" in names or has_measured_geometry(labels):
        names.add("instances")
    return names


def has_measured_geometry(clip: AnnotatedClip | Labels) -> bool:
    """Returns whether a dataset has brought measured depth with its cameras, the best evidence of what moves."""
    return clip.depth is not None and clip.depth.origin is Origin.MEASURED and clip.cameras is not None
