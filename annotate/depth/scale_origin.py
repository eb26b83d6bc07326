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
    """Records on a labeling stage's raw depth and cameras whether their scale was measured, or guessed by a network."""
    source = "measured" if stage.measures_scale else "network"
    if labels.raw_depth is not None:
        labels = replace(labels, raw_depth=labels.raw_depth.with_scale_source(source))
    if labels.cameras is not None:
        labels = replace(labels, cameras=labels.cameras.with_scale_source(source))
    return labels


def is_measured(raw: RawDepth, cameras: Cameras, *, has_scale_of_cameras: bool) -> bool:
    """Returns whether the metric scale of aligned depth and cameras was measured, rather than guessed by a network.

    `has_scale_of_cameras` says whether the depth was computed from the cameras, or was scaled to fit them.
    """
    is_depth_measured = raw.scale_source == "measured"
    if not cameras.metric:  # such cameras take their unit from the depth
        return is_depth_measured
    return cameras.scale_source == "measured" and (has_scale_of_cameras or is_depth_measured)


def score_unaligned_depth(labels: Labels, outputs: Mapping[Stage, Labels]) -> Labels:
    """Adds the score `is_scale_guessed` to a clip whose final metric depth came from a plug-in.

    Normally the depth alignment stage writes this score, but such a plug-in replaces that stage.
    """
    if SCORE in labels.scores:
        return labels

    for stage, output in outputs.items():
        if stage.name != ALIGNMENT.name and output.depth is not None and output.depth.metric:
            return labels | Labels(scores={SCORE: float(not stage.measures_scale)})
    return labels
