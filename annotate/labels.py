"""The labels that stages exchange: their names, where a clip holds them, and whether it has them."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from shared.clip import AnnotatedClip, Depth, Instances, Motion, RawDepth


@dataclass(frozen=True)
class Label:
    slots: tuple[str, ...]
    """The fields of `AnnotatedClip` that hold it."""
    is_in: Callable[[AnnotatedClip], bool]
    is_stored: bool = True
    """False: it only serves later stages, and is not computed unless one of them runs."""


def _has_scene_flow(clip: AnnotatedClip) -> bool:
    """At all dynamic pixels. A dataset may know it at some only, such as those of its tracks."""
    motion = clip.motion
    if motion is None or motion.key_scene_flow is None:
        return False
    return bool(motion.scene_flow_valid.any()) and not (motion.dynamic[:-1] & ~motion.scene_flow_valid).any()


LABELS = {
    "flow": Label(("flow", "key_flow"), lambda clip: clip.flow is not None and clip.key_flow is not None),
    "raw_depth": Label(("raw_depth",), lambda clip: clip.raw_depth is not None, is_stored=False),
    "instances": Label(("instances",), lambda clip: clip.instances is not None, is_stored=False),
    "cameras": Label(("cameras",), lambda clip: clip.cameras is not None),
    "camera_flags": Label(("cameras",), lambda clip: clip.cameras is not None),
    "dynamic": Label(("motion",), lambda clip: clip.motion is not None),
    "depth": Label(("depth", "points"), lambda clip: clip.depth is not None),
    "scene_flow": Label(("motion",), _has_scene_flow),
    "caption": Label(("caption", "caption_source"), lambda clip: clip.caption != ""),
    "embedding": Label(("embedding",), lambda clip: clip.embedding is not None),
}
"""A plug-in may declare other names, such as that of a score. Its stage then runs on every clip."""


def present(clip: AnnotatedClip) -> set[str]:
    """The labels that a clip has, and those that it no longer needs because it has what they lead to."""
    found = {name for name, label in LABELS.items() if label.is_in(clip)}
    if "depth" in found:
        found.add("raw_depth")
    if "dynamic" in found or has_measured_geometry(clip):
        found.add("instances")
    return found


def has_measured_geometry(clip: AnnotatedClip) -> bool:
    """Whether depth and cameras are the metric ground truth of a dataset, which shows best what moves."""
    depth, cameras = clip.depth, clip.cameras
    return depth is not None and depth.metric and not depth.from_network and cameras is not None and cameras.metric


def with_raw_depth(clip: AnnotatedClip) -> AnnotatedClip:
    """The clip with its `depth` as `raw_depth`, for depth that is not known to be in the unit of the cameras."""
    depth: Depth | None = clip.depth
    if depth is None:
        return clip
    return clip.with_(depth=None, raw_depth=RawDepth(**vars(depth)))


def with_instances(clip: AnnotatedClip) -> AnnotatedClip:
    """The clip with `instances` in place of a `motion` that lists instances but does not say which of them move."""
    motion: Motion | None = clip.motion
    if motion is None or motion.instances is None or motion.dynamic.any() or motion.scene_flow_valid.any():
        return clip
    instances = Instances(ids=motion.instances, classes=motion.classes, sky=motion.sky, source=motion.source)
    return replace(clip, motion=None, instances=instances)
