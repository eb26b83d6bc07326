"""Supports the data of earlier releases: old names of checks and scores, retired scores, and old reviews."""

from collections.abc import Mapping
from typing import Any, ClassVar

from ..shared.old_names import FORMER_SCORES
from ..shared.shards.selection import has_selection, iter_selection
from .check import GEOMETRY, Check, NoteThresholds, Thresholds, error_above

FORMER_CHECKS = {"picture": "image", "things": "instances"}
FORMER_COMPLAINTS = {
    "The motion masks are unreliable": "The dynamic masks are doubtful",
    "The depth of some regions is unreliable": "Some regions have a doubtful depth",
    "The metric scale is only a network's guess": "Only a network guessed its meters",
    "The metric scale is confirmed": "Its meters are confirmed",
}
"""Maps today's wording of a complaint to an earlier one, which scripts may still pass to `clips --reason`."""
FORMER_DEFAULTS = {
    "fb_ok": Thresholds(fail_below=0.5, flag_below=0.7),
    "motion_mask_stability": Thresholds(flag_below=0.6),
    "is_focal_weak": NoteThresholds(note_above=0),
}
"""The default thresholds that earlier releases stored with a selection. They still apply, but no user chose them."""
_FLAGS_OF_0AA322A = {
    ("degenerate", "is_focal_weak"): ("note_above",),
    ("coverage", "doubted_cover"): ("exclude_above",),
    ("unseen_motion", "unseen_share"): ("exclude_above",),
    ("held_out", "depth_held_out"): ("flag_above", "exclude_above"),
    ("body_size", "size_error"): ("flag_above", "exclude_above"),
}
"""The thresholds that `flag_above` of these scores stood for in that release."""


class Sampson(Check):
    """Checks that the optical flow follows the cameras' epipolar lines. Only clips labeled by older versions have
    these scores."""

    complaint: ClassVar[str] = "the cameras do not fit the flow"
    doubts: ClassVar = GEOMETRY
    is_confidence: ClassVar[bool] = True
    sampson_px: Thresholds | None = error_above(1.2)
    """The median distance of static points from their epipolar lines (the Sampson distance), between frames that are
    four apart. It is measured in pixels, with the image scaled to 720 pixels on its longer side."""
    sampson_p90_px: Thresholds | None = Thresholds(flag_above=10.0)
    """The 90th percentile of the Sampson distance of static points, in the same unit as `sampson_px`."""


class FormerRigidFlow(Check):
    """Thresholds for retired scores of the `rigid_flow` check, so that clips of older releases are still judged.

    These scores were retired because they did not predict the errors of real clips.
    """

    rigid_flow_p90_px: Thresholds | None = Thresholds(flag_above=10.0)
    """The 90th percentile of the reprojection error between consecutive frames. Only clips labeled by older versions
    have this score."""
    estimated_outliers: Thresholds | None = error_above(0.5)
    """The fraction of static pixels with a large reprojection error. Only clips labeled by older versions have this
    score."""
    estimated_patches: Thresholds | None = error_above(0.1)
    """The fraction of the image covered by patches of large reprojection error. Only clips labeled by older versions
    have this score."""


class FormerMask(Check):
    """Thresholds for retired motion mask scores, so that clips of older releases are still judged.

    These scores mistook occlusion and the rounding of boundaries for errors.
    """

    mask_flicker: Thresholds | None = error_above(0.12)
    """1 minus the IoU of consecutive masks, including boundaries and occlusions. Only clips labeled by older
    versions have this score."""
    mask_held_out: Thresholds | None = error_above(0.15)
    """1 minus the IoU of consecutive masks of tracked objects. Only clips labeled by older versions have this score."""


class FormerBodySize(Check):
    """The threshold for a retired score of object size, which only older stored recipes still set.

    The score mistook a person who bows for one who shrinks.
    """

    exceptions: ClassVar = {"size_error": "large_size_error"}
    body_size_error: Thresholds | None = None
    """The relative motion error that a change in the largest object's height implies. Only clips labeled by older
    versions have this score."""


class FormerHeldOut(Check):
    """The depth threshold for clips of older releases, which lack the score `depth_error`."""

    exceptions: ClassVar = {"depth_held_out": "depth_held_out_alone"}
    depth_held_out_alone: Thresholds | None = Thresholds(fail_above=0.105)
    """The same score as `depth_held_out`, but only for clips labeled by older versions, which lack `depth_error`.
    Setting `depth_held_out.fail_above` switches this score off."""


def convert_recipe(options: Any) -> Any:
    """Migrates the quality thresholds of an old curation recipe, so that they keep the effect they had.

    This concerns only recipes saved by release 0.2.1363, in which `flag_above` had a different meaning for some scores.
    Other recipes are returned unchanged.
    """
    # Only that release wrote `pixels.soft_weights` together with exactly four thresholds for the affected scores.
    if _get_nested(options, "pixels", "soft_weights") is None:
        return options

    for (check, score), names in _FLAGS_OF_0AA322A.items():
        thresholds = _get_nested(options, "checks", check, score)
        if not isinstance(thresholds, dict) or thresholds.keys() != Thresholds.model_fields.keys():
            continue

        # In that release, `flag_above` had the effects of the thresholds in `names`.
        changes: dict[str, Any] = {score: {"flag_above": None} | dict.fromkeys(names, thresholds["flag_above"])}
        if (score, thresholds["fail_above"]) == ("depth_held_out", 0.16):
            changes["depth_held_out_alone"] = {"fail_above": 0.105}
        if (score, thresholds["fail_above"]) == ("size_error", 1.4):
            flag = 1.4 if thresholds["flag_above"] is None else min(thresholds["flag_above"], 1.4)
            changes = {
                score: {"fail_above": None} | dict.fromkeys(names, flag),
                "large_size_error": {"fail_above": 1.4},
            }

        options = _merge(options, {"checks": {check: changes}})
        if isinstance(entries := options.get("per_source"), list):
            options["per_source"] = [_convert_source(entry, f"{check}.{score}", names) for entry in entries]
    return options


def _convert_source(entry: Any, gate: str, names: tuple[str, ...]) -> Any:
    thresholds = _get_nested(entry, "set")
    flag = f"{gate}.flag_above"
    if not isinstance(thresholds, dict) or flag not in thresholds:
        return entry
    return _merge(entry, {"set": {flag: None} | {f"{gate}.{name}": thresholds[flag] for name in names}})


def rename_checks(options: Any) -> Any:
    """Replaces outdated names of quality checks and scores in a curation recipe, so that old recipes still load.

    If a recipe uses both the old and the new name, their settings are merged.
    """
    if not isinstance(options, dict):
        return options

    # `old_options` cannot do this, because it would replace all thresholds of a check by a single one.
    with_scores = {key: _rename(options[key], FORMER_SCORES) for key in {"things", "instances"} & set(options)}
    return _rename(options | with_scores, FORMER_CHECKS)


def former_scores(scores: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the renamed scores under their former names, which programs that read clips may still use."""
    return {old: scores.get(new) for old, new in FORMER_SCORES.items()}


def recover_reviews(dataset_folder: str) -> dict[str, str]:
    """Recovers the verdicts of human reviewers, by clip ID, from a dataset that an earlier release curated.

    Those releases saved a verdict only as a rejection reason in selection.parquet, so `keep` verdicts are lost.
    """
    if not has_selection(dataset_folder):
        return {}

    prefix = "review: a person said "
    marks = {}
    for rows in iter_selection(dataset_folder, ["clip_id", "reasons"]):
        for row in rows:
            for reason in row["reasons"]:
                if reason.startswith(prefix):
                    marks[row["clip_id"]] = reason.removeprefix(prefix)
    return marks


def _get_nested(options: Any, *path: str) -> Any:
    for name in path:
        options = options.get(name) if isinstance(options, dict) else None
    return options


def _rename(options: Any, names: dict[str, str]) -> Any:
    if not isinstance(options, dict):
        return options
    current = {name: value for name, value in options.items() if name not in names}
    return _merge(current, {new: options[old] for old, new in names.items() if old in options})


def _merge(options: Any, changes: Any) -> Any:
    if not (isinstance(options, dict) and isinstance(changes, dict)):
        return changes
    return options | {name: _merge(options.get(name), value) for name, value in changes.items()}
