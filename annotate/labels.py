"""The labels that stages exchange, and how a clip is composed of them. A label that does not exist is None."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

import numpy as np
from jaxtyping import Bool, Float32

from ..shared.clip import (
    IMPORTED,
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


@dataclass(frozen=True, kw_only=True, eq=False)
class Attached:
    """A region that is attached to the camera, such as a car's hood: it stays in place while a rigid scene streams past it."""

    region: Bool[np.ndarray, "rows columns"] | None = None
    """The region's mask on a coarse grid, the same for all frames; None if there is no such region."""
    is_certain: bool = False
    """False if the region may instead be the background of a fixed camera that films a passing train or a turntable."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Dynamic:
    """The motion masks, with the instances and the sky as the stage `dynamic` has updated them."""

    mask: Bool[np.ndarray, "T H W"]
    unknown: Bool[np.ndarray, "T H W"] | None = None
    instances: Instances | None = None
    sky: Bool[np.ndarray, "T H W"] | None = None
    source: str


@dataclass(frozen=True, kw_only=True)
class Unit:
    """The unit that depth and cameras share."""

    scale: float
    """The factor that converts the cameras' translations to the unit of the depth."""
    metric: bool


@dataclass(frozen=True, kw_only=True, eq=False)
class SceneFlow:
    """World-frame displacements to the next frame, and from each latent frame to the next."""

    vectors: Float32[np.ndarray, "P H W 3"]
    valid: Bool[np.ndarray, "P H W"]
    key_vectors: Float32[np.ndarray, "Q H W 3"] | None = None
    key_valid: Bool[np.ndarray, "Q H W"] | None = None


@dataclass(frozen=True, kw_only=True, eq=False)
class RawSceneFlow(SceneFlow):
    """Scene flow of a dataset or a network, which may have gaps."""

    z: Float32[np.ndarray, "T H W"] | None = None
    """A network's own depth. The vectors are then in its unit, and along the axes of the camera of their frame."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Labels:
    """What a stage returns: some labels, and scores."""

    flow: Flow | None = None
    key_flow: Flow | None = None
    raw_depth: RawDepth | None = None
    instances: Instances | None = None
    attached: Attached | None = None
    cameras: Cameras | None = None
    camera_flags: tuple[str, ...] | None = None
    dynamic: Dynamic | None = None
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
    def of(cls, clip: AnnotatedClip) -> "Labels":
        """The inverse of `compose`, but for the cameras, which stay in the unit of the depth."""
        given: dict[str, Any] = {name: getattr(clip, name) for name in _UNCHANGED}
        given["caption"] = clip.caption or None
        if clip.cameras is not None:
            given["camera_flags"] = clip.cameras.flags
        if (motion := clip.motion) is not None:
            ids = motion.instances
            source = motion.source
            instances = None if ids is None else Instances(ids=ids, classes=motion.classes, source=source)
            masks = {"mask": motion.dynamic, "unknown": motion.unknown, "sky": motion.sky}
            given["dynamic"] = Dynamic(**masks, instances=instances, source=source)
            given["scene_flow"] = SceneFlow(
                vectors=motion.scene_flow,
                valid=motion.scene_flow_valid,
                key_vectors=motion.key_scene_flow,
                key_valid=motion.key_scene_flow_valid,
            )
        return cls(**given, scores=clip.scores)

    def by_name(self) -> dict[str, Any]:
        """The labels that exist, without the scores."""
        return {name: label for name, label in vars(self).items() if label is not None and name != "scores"}

    def only(self, names: Collection[str]) -> "Labels":
        """A copy with only the named labels, and all scores."""
        return Labels(**{name: label for name, label in self.by_name().items() if name in names}, scores=self.scores)

    def __or__(self, other: "Labels") -> "Labels":
        return replace(self, **other.by_name(), scores={**self.scores, **other.scores})


_UNCHANGED = [f.name for f in fields(Labels) if f.name in AnnotatedClip.__dataclass_fields__ and f.name != "scores"]


@dataclass(frozen=True)
class Label:
    slots: tuple[str, ...]
    """The fields of `AnnotatedClip` in which the label is stored."""
    companions: tuple[str, ...] = ()
    """Further fields of `Labels` that are always passed together with this label."""
    is_stored: bool = True
    """Whether clips store the label. If not, it is computed only when a later stage needs it."""


LABELS = {
    "flow": Label(("flow", "key_flow"), ("key_flow",)),
    "raw_depth": Label(("raw_depth",), is_stored=False),
    "instances": Label(("instances",), is_stored=False),
    "attached": Label((), is_stored=False),
    "cameras": Label(("cameras",)),
    "camera_flags": Label(("cameras",)),
    "dynamic": Label(("motion",)),
    "depth": Label(("depth", "points"), ("points", "unit")),
    "raw_scene_flow": Label((), is_stored=False),
    "scene_flow": Label(("motion",)),
    "tracks": Label(("tracks",)),
    "caption": Label(("caption", "caption_source"), ("caption_source",)),
    "embedding": Label(("embedding",)),
}
"""The names that stages declare. A plug-in may declare others, such as that of a score. Its stage then runs on every clip."""


def fields_of(names: Iterable[str]) -> set[str]:
    """The fields of `Labels` that these declared names stand for."""
    return {one for name in names if name in LABELS for one in (name, *LABELS[name].companions)}


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Inputs(AnnotatedClip):
    """What a stage gets: the clip with the labels that it declares, and with those that came with the frames."""

    attached: Attached | None = None
    raw_scene_flow: RawSceneFlow | None = None

    @classmethod
    def of_labels(cls, clip: Clip, labels: Labels) -> "Inputs":
        return cls(**vars(compose(clip, labels)), attached=labels.attached, raw_scene_flow=labels.raw_scene_flow)


def compose(clip: Clip, labels: Labels) -> AnnotatedClip:
    """The frames of a clip with these labels, as it is stored."""
    cameras = labels.cameras
    dynamic = labels.dynamic
    motion = None
    if cameras is not None and labels.camera_flags is not None:
        cameras = replace(cameras, degenerate=",".join(labels.camera_flags) or None)
    if cameras is not None and labels.unit is not None:
        world_from_cam = cameras.world_from_cam.copy()
        world_from_cam[:, :3, 3] *= labels.unit.scale
        cameras = replace(cameras, world_from_cam=world_from_cam, metric=labels.unit.metric)
    if dynamic is not None:
        ids, classes = (dynamic.instances.ids, dynamic.instances.classes) if dynamic.instances else (None, ())
        masks = {"instances": ids, "sky": dynamic.sky, "unknown": dynamic.unknown}
        motion = Motion.of_masks(dynamic.mask, dynamic.source, classes=classes, **masks)
    if motion is not None and (found := labels.scene_flow) is not None:
        steps = {"scene_flow": found.vectors, "scene_flow_valid": found.valid}
        motion = replace(motion, **steps, key_scene_flow=found.key_vectors, key_scene_flow_valid=found.key_valid)
    slots = {f.name: getattr(clip, f.name) for f in fields(Clip)} | labels.only(_UNCHANGED).by_name()
    slots["cameras"] = cameras
    return AnnotatedClip(**slots, motion=motion, scores=labels.scores)


def brought(clip: AnnotatedClip) -> Labels:
    """The labels that came with the frames. Depth without cameras is raw, and so is scene flow with gaps."""
    labels = Labels.of(clip)
    if IMPORTED in clip.scores:
        labels = _as_unjudged(labels)
    if clip.depth is not None and clip.cameras is None:
        labels = replace(labels, depth=None, raw_depth=RawDepth(**vars(clip.depth)))
    if (known := labels.scene_flow) is not None and labels.dynamic is not None:
        if not known.valid.any():
            if (instances := labels.dynamic.instances) and not labels.dynamic.mask.any():  # nobody has judged them yet
                labels = replace(labels, dynamic=None, instances=replace(instances, sky=labels.dynamic.sky))
            return replace(labels, scene_flow=None)
        if known.key_vectors is None or (labels.dynamic.mask[:-1] & ~known.valid).any():
            return replace(labels, scene_flow=None, raw_scene_flow=RawSceneFlow(**vars(known)))
    return labels


def _as_unjudged(imported: Labels) -> Labels:
    """Turns another tool's labels into inputs of the stages that diagnose cameras and give depth its confidence."""
    labels = replace(imported, camera_flags=None)
    depth = imported.depth
    if depth is None:
        return labels

    may_be_corrected = depth.from_network
    raw_depth = RawDepth(**vars(depth), in_unit_of_cameras=not may_be_corrected)
    return replace(labels, depth=None, raw_depth=replace(raw_depth, from_network=True))


def present(labels: Labels) -> set[str]:
    """The names of the labels that exist, and of the intermediate ones that those make unnecessary, such as `raw_depth`."""
    found = LABELS.keys() & labels.by_name()
    if labels.key_flow is None:
        found.discard("flow")
    if "depth" in found:
        found.add("raw_depth")
    if "dynamic" in found or has_measured_geometry(labels):
        found.add("instances")
    return found


def has_imported_instances(clip: AnnotatedClip) -> bool:
    """Returns whether the clip's object masks came from the same file as its imported cameras."""
    if IMPORTED not in clip.scores or clip.instances is None or clip.cameras is None:
        return False
    return clip.instances.source == clip.cameras.source


def has_measured_geometry(clip: AnnotatedClip | Labels) -> bool:
    """Whether depth and cameras are the metric ground truth of a dataset, which shows best what moves."""
    depth = clip.depth
    cameras = clip.cameras
    return depth is not None and depth.metric and not depth.from_network and cameras is not None and cameras.metric
