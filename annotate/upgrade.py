"""Supports the lists of clips that earlier releases stored, and the annotators that were written for them.

Those annotators return the whole clip, and may declare no labels.
"""

import logging
from dataclasses import fields, replace
from typing import Any

from ..shared.clip import AnnotatedClip, Instances, RawDepth
from .labels import LABELS, Labels, RawSceneFlow, fields_of
from .stage import Stage

log = logging.getLogger(__name__)


def upgrade_cut_list(content: dict[str, Any]) -> dict[str, Any]:
    """Converts the JSON content of a video's list of clips to the current format, in place, and returns it.

    Earlier releases wrote one file for each video, with one frame size for all its clips.
    """
    content.setdefault("first_clip", 0)
    content["video"].pop("note", None)
    for span in content["spans"]:
        span.setdefault("size", (content["video"]["height"], content["video"]["width"]))
    return content


def extract_declared_labels(stage: Stage, clip: AnnotatedClip, output: AnnotatedClip) -> Labels:
    """Converts the output of an old-style labeling plug-in, which is a modified copy of `clip`, to `Labels`.

    It keeps new scores, and the labels that the plug-in lists as its outputs. Other changes are dropped with a warning.
    """
    names = [name for name in (*stage.provides, *stage.offers) if name in LABELS]
    declared_fields = {"scores", *(field_name for name in names for field_name in LABELS[name].slots)}
    changed_fields = {f.name for f in fields(AnnotatedClip) if getattr(output, f.name) is not getattr(clip, f.name)}
    changed_scores = {name for name, score in clip.scores.items() if output.scores.get(name, score) != score}
    ignored = sorted(changed_fields - declared_fields | changed_scores)
    if ignored:
        log.warning(
            "The annotator %s does not provide %s according to its class, "
            "so its changes to that label are not stored. To store a label, add it to the class attribute `provides`.",
            stage,
            ", ".join(ignored),
        )

    scores = {name: score for name, score in output.scores.items() if name not in clip.scores}
    labels = replace(Labels.from_clip(output), caption=output.caption, scores=scores)
    if labels.scene_flow is not None and labels.scene_flow.valid.any():
        labels = replace(labels, raw_scene_flow=RawSceneFlow(**vars(labels.scene_flow)))
    return labels.only(fields_of(names))


def with_default_labels(stage: Stage, needs_cameras: bool) -> Stage:
    """Wraps an old-style depth or camera plug-in, so that it runs in the current labeling pipeline.

    Such plug-ins do not list the labels that they read and write, so default lists are filled in. These also let the
    plug-in return masks and scene flow.
    """

    def load() -> Any:
        plugin = stage.load()

        def annotate(clip: AnnotatedClip, flow: Any) -> AnnotatedClip:
            # Old plug-ins call the network's depth `depth`, and return instances as a `motion` in which nothing moves.
            output = plugin(clip.with_(depth=clip.raw_depth), flow)
            if output.depth is not None:
                output = output.with_(raw_depth=RawDepth(**vars(output.depth)))
            motion = output.motion
            if motion and motion.instances is not None and not (motion.dynamic.any() or motion.scene_flow_valid.any()):
                instances = Instances(
                    ids=motion.instances, classes=motion.classes, sky=motion.sky, source=motion.source
                )
                output = output.with_(motion=clip.motion, instances=instances)
            return output.with_(depth=clip.depth)

        return annotate

    motion_labels = ("instances", "dynamic", "raw_scene_flow")
    if stage.name == "cameras":
        return replace(stage, load=load, requires=("flow",), uses=("raw_depth",), offers=("raw_depth", *motion_labels))
    requires, offers = (
        (("flow", "cameras"), motion_labels) if needs_cameras else (("flow",), ("cameras", *motion_labels))
    )
    return replace(stage, load=load, provides=("raw_depth",), requires=requires, offers=offers)
