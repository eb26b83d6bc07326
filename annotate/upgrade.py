"""Annotators of earlier releases. They return the whole clip, and the oldest declare no labels."""

import logging
from dataclasses import fields, replace
from typing import Any

from ..shared.clip import AnnotatedClip, Instances, RawDepth
from .labels import LABELS, Labels, RawSceneFlow, fields_of
from .stage import Stage

log = logging.getLogger(__name__)


def declared_labels(stage: Stage, clip: AnnotatedClip, done: AnnotatedClip) -> Labels:
    """The labels of `done` that the stage declares, and the scores that it added to `clip`. Other changes are logged."""
    names = [name for name in (*stage.provides, *stage.offers) if name in LABELS]
    allowed = {"scores", *(slot for name in names for slot in LABELS[name].slots)}
    changed = {f.name for f in fields(AnnotatedClip) if getattr(done, f.name) is not getattr(clip, f.name)}
    replaced = {name for name, score in clip.scores.items() if done.scores.get(name, score) != score}
    if ignored := sorted(changed - allowed | replaced):
        log.warning(
            "The annotator %s does not provide %s according to its class, "
            "so its changes to that label are not stored. To store a label, add it to the class attribute `provides`.",
            stage,
            ", ".join(ignored),
        )
    scores = {name: score for name, score in done.scores.items() if name not in clip.scores}
    found = replace(Labels.of(done), caption=done.caption, scores=scores)
    if found.scene_flow is not None and found.scene_flow.valid.any():
        found = replace(found, raw_scene_flow=RawSceneFlow(**vars(found.scene_flow)))
    return found.only(fields_of(names))


def with_default_labels(stage: Stage, needs_cameras: bool) -> Stage:
    """Adapts the stage of a depth or camera plug-in that was written before stages declared their labels.

    Such a plug-in may provide any label that the clip lacks. It reads and writes the network's depth as `clip.depth`, and
    returns instances as a `motion` in which nothing moves.
    """

    def load() -> Any:
        loaded = stage.load()

        def annotate(clip: AnnotatedClip, flow: Any) -> AnnotatedClip:
            done = loaded(clip.with_(depth=clip.raw_depth), flow)
            if done.depth is not None:
                done = done.with_(raw_depth=RawDepth(**vars(done.depth)))
            motion = done.motion
            if motion and motion.instances is not None and not (motion.dynamic.any() or motion.scene_flow_valid.any()):
                found = Instances(ids=motion.instances, classes=motion.classes, sky=motion.sky, source=motion.source)
                done = done.with_(motion=clip.motion, instances=found)
            return done.with_(depth=clip.depth)

        return annotate

    masks = ("instances", "dynamic", "raw_scene_flow")
    if stage.name == "cameras":
        return replace(stage, load=load, requires=("flow",), uses=("raw_depth",), offers=("raw_depth", *masks))
    requires, offers = (("flow", "cameras"), masks) if needs_cameras else (("flow",), ("cameras", *masks))
    return replace(stage, load=load, provides=("raw_depth",), requires=requires, offers=offers)
