"""A clip with true labels, errors that can be added to them, and a writer for datasets of such clips."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np

from tests.support import scene
from worldreel.annotate.datasets.importing import conventions
from worldreel.pipelines.evaluate.thresholds import edits
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip


def write_run(folder: Path, *clips: AnnotatedClip) -> str:
    """Writes the clips without loss, as one shard."""
    items = [(clip.id, shards.encode(clip, shards.Store(codec="plain")), shards.index_row(clip)) for clip in clips]
    shards.write_shard(str(folder / "shards"), "x-000000", items)
    return str(folder)


def true_clip() -> AnnotatedClip:
    return scene.clip("lateral", frames=13, height=96, width=128, focal=120.0)


def mirrored_mask(clip: AnnotatedClip) -> AnnotatedClip:
    assert clip.motion is not None
    return clip.with_(motion=replace(clip.motion, dynamic=np.ascontiguousarray(clip.motion.dynamic[:, ::-1, ::-1])))


ERRORS: dict[str, Callable[[AnnotatedClip], AnnotatedClip]] = {
    "focal length": lambda clip: edits.scale_focal(clip, 1.25),
    "inverted poses": lambda clip: edits.apply_correction(clip, conventions.invert_poses),
    "OpenGL axes": lambda clip: edits.apply_correction(clip, conventions.flip_axes),
    "depth scale": lambda clip: edits.scale_depth(clip, np.where(np.arange(clip.shape[0]) >= 6, 1.1, 1.0)),
    "shifted frames": lambda clip: edits.shift_labels(clip, -1),
    "flow length": lambda clip: edits.scale_flow(clip, 0.5),
    "motion mask": mirrored_mask,
}


def wrong_from(start: int, cause: str, clip: AnnotatedClip) -> AnnotatedClip:
    """Returns the clip with correct labels before frame `start`, and the label error named `cause` from there on."""
    if cause == "depth scale":
        return edits.scale_depth(clip, np.where(np.arange(clip.shape[0]) >= max(start, 1), 1.1, 1.0))
    wrong = ERRORS[cause](clip)
    true = clip.cut(0, wrong.shape[0] - 1)

    def spliced(name: str, *arrays: str) -> object:
        label = getattr(true, name)
        other = getattr(wrong, name)
        parts = {field: (getattr(label, field)[:start], getattr(other, field)[start:]) for field in arrays}
        return replace(label, **{field: np.concatenate(halves) for field, halves in parts.items()})

    return true.with_(
        depth=spliced("depth", "z", "valid"),
        cameras=spliced("cameras", "world_from_cam", "intrinsics"),
        flow=spliced("flow", "forward", "backward"),
        motion=spliced("motion", "dynamic"),
    )
