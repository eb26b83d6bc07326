"""Decides whether a clip's meters are measured or guessed, which it stores as the score `is_scale_guessed`.

The meters that come with a dataset are measured. Those of a stage are a guess, unless it declares `measures_scale`.
"""

from collections.abc import Mapping
from dataclasses import replace

from ...shared.clip import Cameras, RawDepth
from ..labels import Labels
from ..stage import Stage
from .stage import ALIGNMENT

SCORE = "is_scale_guessed"


def mark_scale_source(labels: Labels, stage: Stage) -> Labels:
    """Tags a labeling stage's raw depth and cameras with the origin of any metric scale: "measured" or "network"."""
    source = "measured" if stage.measures_scale else "network"
    if labels.raw_depth is not None:
        labels = replace(labels, raw_depth=labels.raw_depth.with_scale_source(source))
    if labels.cameras is not None:
        labels = replace(labels, cameras=labels.cameras.with_scale_source(source))
    return labels


def is_measured(raw: RawDepth, cameras: Cameras, *, has_scale_of_cameras: bool) -> bool:
    """Returns whether a clip's scale in meters is a real measurement, such as a dataset's, and not a network's guess.

    `has_scale_of_cameras` says whether the depth was computed from the cameras, or was scaled to fit them.
    """
    is_depth_measured = raw.scale_source == "measured"
    if not cameras.metric:  # such cameras take their unit from the depth
        return is_depth_measured
    return cameras.scale_source == "measured" and (has_scale_of_cameras or is_depth_measured)


def score_unaligned_depth(labels: Labels, outputs: Mapping[Stage, Labels]) -> Labels:
    """Records whether the metric scale of a plug-in's depth is guessed or measured, as the score `is_scale_guessed`.

    The built-in stage that aligns depth with the cameras normally records this, but a plug-in can replace that stage.
    """
    if SCORE in labels.scores:
        return labels

    for stage, output in outputs.items():
        if stage.name != ALIGNMENT.name and output.depth is not None and output.depth.metric:
            return labels | Labels(scores={SCORE: float(not stage.measures_scale)})
    return labels
