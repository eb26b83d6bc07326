"""Reads what earlier releases stored differently: names of checks and scores, scores that are no longer measured, and reviews."""

from collections.abc import Mapping
from typing import Any, ClassVar

from ..shared.old_names import FORMER_SCORES
from ..shared.shards.selection import has_selection, iter_selection
from .check import GEOMETRY, Check, Thresholds, error_above

FORMER_CHECKS = {"picture": "image", "things": "instances"}


class Sampson(Check):
    """The distance of flow from its epipolar line. Only clips of earlier releases have it: `rigid_flow` finds the same errors."""

    complaint: ClassVar[str] = "the cameras do not fit the flow"
    doubts: ClassVar = GEOMETRY
    is_confidence: ClassVar[bool] = True
    sampson_px: Thresholds | None = error_above(1.2)
    """The median Sampson distance of static matches that are four frames apart, in px at 720 wide."""
    sampson_p90_px: Thresholds | None = Thresholds(flag_above=10.0)
    """The 90th percentile of the Sampson distance, in px at 720 wide."""


class FormerRigidFlow(Check):
    """Scores of `rigid_flow` that did not predict the errors of filmed clips. Clips that have them are still judged by them."""

    rigid_flow_p90_px: Thresholds | None = Thresholds(flag_above=10.0)
    """Only in clips of earlier releases: the 90th percentile, from frame to frame."""
    estimated_outliers: Thresholds | None = error_above(0.5)
    """Only in clips of earlier releases: `rigid_outliers` of estimated depth."""
    estimated_patches: Thresholds | None = error_above(0.1)
    """Only in clips of earlier releases: `rigid_patches` of estimated depth."""


class FormerMask(Check):
    """Scores of `mask` that took occlusion and the rounding of boundaries for errors. Clips that have them are judged by them."""

    mask_flicker: Thresholds | None = error_above(0.12)
    """Only in clips of earlier releases: `mask_error` with boundaries and occlusions."""
    mask_held_out: Thresholds | None = error_above(0.15)
    """Only in clips of earlier releases: `mask_flicker` of estimated instances."""


class FormerBodySize(Check):
    """A score that took bowing for shrinking. Only the recipes that were stored with its threshold still judge by it."""

    body_size_error: Thresholds | None = None
    """Only in clips of earlier releases: `size_error` between the top and the bottom of the largest body."""


def rename_checks(options: Any) -> Any:
    """Merges the options of renamed checks and scores into today's.

    `old_options` cannot do this: it would replace all thresholds of a check where `--set` names one.
    """
    if not isinstance(options, dict):
        return options
    with_scores = {key: _rename(options[key], FORMER_SCORES) for key in {"things", "instances"} & set(options)}
    return _rename(options | with_scores, FORMER_CHECKS)


def former_scores(scores: Mapping[str, Any]) -> dict[str, Any]:
    """The renamed scores under their former names, which programs that read clips may still use."""
    return {old: scores.get(new) for old, new in FORMER_SCORES.items()}


def marks_in_selection(out_uri: str) -> dict[str, str]:
    """The marks that rejected clips, from their reasons. Earlier releases kept no other record, and none of the mark `keep`."""
    if not has_selection(out_uri):
        return {}
    prefix = "review: a person said "
    return {
        row["clip_id"]: reason.removeprefix(prefix)
        for rows in iter_selection(out_uri, ["clip_id", "reasons"])
        for row in rows
        for reason in row["reasons"]
        if reason.startswith(prefix)
    }


def _rename(options: Any, names: dict[str, str]) -> Any:
    if not isinstance(options, dict):
        return options
    current = {name: value for name, value in options.items() if name not in names}
    return _merge(current, {new: options[old] for old, new in names.items() if old in options})


def _merge(options: Any, changes: Any) -> Any:
    if not (isinstance(options, dict) and isinstance(changes, dict)):
        return changes
    return options | {name: _merge(options.get(name), value) for name, value in changes.items()}
