"""Defines how accurate a label must be to count as right, with presets for exact and for real ground truth."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ....curate.check import Side


class Criterion(NamedTuple):
    """An accuracy requirement for one label, such as "depth is wrong if its AbsRel is above 0.1"."""

    name: str
    label: str
    metric: str
    side: Side
    threshold: float
    unless: tuple[str, float] | None = None
    """Another metric and its threshold. The criterion is also met if that metric is not above it."""

    def fails(self, errors: Mapping[str, float]) -> bool:
        """Returns whether a clip's errors against ground truth violate this accuracy requirement.

        They do not if the metric was not measured, or if the second metric of `unless` is within its threshold.
        """
        if self.metric not in errors:
            return False
        if self.unless:
            excusing_metric, excusing_threshold = self.unless
            if errors.get(excusing_metric, np.inf) <= excusing_threshold:
                return False
        return errors[self.metric] > self.threshold if self.side == "above" else errors[self.metric] < self.threshold


@dataclass(frozen=True)
class Rule:
    """A set of error thresholds that classifies a clip's labels, such as its depth and cameras, as right or wrong.

    Errors are measured against ground truth. A label is right if it meets all its thresholds, and a clip is right if
    all its labels are.
    """

    criteria: Sequence[Criterion]

    def failures(self, errors: Mapping[str, float]) -> list[str]:
        """The names of the criteria that a clip fails."""
        return list(dict.fromkeys(criterion.name for criterion in self.criteria if criterion.fails(errors)))

    def labels(self, errors: Mapping[str, float]) -> dict[str, bool]:
        """Returns, for each of a clip's measured labels, whether it meets all its accuracy requirements."""
        wrong = {criterion.label for criterion in self.criteria if criterion.fails(errors)}
        return {
            criterion.label: criterion.label not in wrong for criterion in self.criteria if criterion.metric in errors
        }

    def has_ground_truth(self, errors: Mapping[str, float]) -> bool:
        """Whether any label was compared. Coverage is also measured without ground truth."""
        return bool(self.labels(errors).keys() - {"coverage"})


EXACT = Rule(
    (
        Criterion("depth", "depth", "static_depth.abs_rel", "above", 0.1),
        Criterion("cover", "coverage", "static_depth.coverage", "below", 0.2),
        Criterion("position", "cameras", "cameras.ate_percent", "above", 2.0),
        Criterion("rotation", "cameras", "cameras.rpe_rotation_deg", "above", 0.25),
        Criterion("masks", "dynamic", "dynamic.iou", "below", 0.5),
        Criterion("flow", "flow", "flow.fl", "above", 0.25),
    )
)
"""The rule for exact ground truth, such as that of synthetic datasets."""

REAL = Rule(
    (
        Criterion("trajectory", "cameras", "cameras.ate_cm", "above", 1.5, unless=("cameras.ate_of_spread", 0.15)),
        Criterion("rotation", "cameras", "cameras.drift_deg", "above", 4.0, unless=("cameras.drift_of_rotation", 0.1)),
        Criterion("focal", "cameras", "cameras.focal_error_percent", "above", 20.0),
        Criterion("zoom", "cameras", "cameras.false_zoom_percent", "above", 5.0),
        Criterion("depth", "depth", "depth.median.abs_rel", "above", 0.12),
        Criterion("depth", "depth", "depth.pixels", "below", 101),
        Criterion("coverage", "coverage", "coverage", "below", 0.6),
        Criterion("masks", "dynamic", "dynamic.jaccard", "below", 0.6),
        Criterion("masks", "dynamic", "dynamic.false_share", "above", 0.05),
        Criterion("scene_flow", "scene_flow", "track.error", "above", 0.5),
        Criterion("scene_flow", "scene_flow", "track.scene_flow_error", "above", 0.5),
    )
)
"""The rule for real ground truth, which has errors of its own: COLMAP is up to 3.2 degrees away from it.

The trajectory may also be off by 15% of the RMS distance of the true positions from their mean. The rotation is the
largest error of a camera relative to the first frame, and may also be 10% of the largest true rotation. The focal error
is averaged over the frames, and the zoom is how much the ratio of the estimated to the true focal length varies. The
coverage is the share of the pixels with true depth that have valid estimated depth. `dynamic.false_share` counts the
pixels that are marked as moving in a static scene. `track.error` is the 3-D position error of a tracked point, after
one scale and shift, divided by its true motion. Only sequences with a single tracked point are judged by scene flow.
"""
