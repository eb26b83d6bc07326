"""Converts the recipes with which earlier releases curated a dataset."""

import re
from copy import deepcopy
from typing import Any

from ..shared.config import look_up
from ..shared.config.old_options import OldOptions, replace_old, warn_of_old_options
from .check import RegionThresholds, Thresholds, thresholds_of
from .checks import Checks
from .config import CurateRecipe

Options = dict[str, Any]

_FORMER_CHECKS = {"picture": "image", "things": "instances"}
_FORMER_SCORES = {"num_movers": "num_dynamic_instances", "largest_mover": "largest_dynamic_share"}
_OLD_OPTIONS: OldOptions = {"report.pictures": "report.previews", "checks.network_depth.depth_agreement": ""}
_FLAGS_OF_0AA322A = {
    ("degenerate", "is_focal_weak"): ("note_above",),
    ("coverage", "doubted_cover"): ("exclude_above",),
    ("unseen_motion", "unseen_share"): ("exclude_above",),
    ("held_out", "depth_held_out"): ("flag_above", "exclude_above"),
    ("body_size", "size_error"): ("flag_above", "exclude_above"),
}
"""The thresholds that `flag_above` of these scores stood for in that release."""
_CHANGED_DEFAULTS: dict[str, dict[str, dict[str, float | None]]] = {
    "b531e8c": {"report": {"previews": 3}},
    "71253f1": {},
    "4adf171": {
        "checks.camera_path.pose_anomaly": {"flag_above": 0, "fail_above": 3},
        "checks.camera_path.pose_jerk": {"flag_above": 1.2, "fail_above": 2.2},
        "checks.camera_path.pose_turn_deg": {"flag_above": None, "fail_above": 10},
        "checks.degenerate.is_low_parallax": {"flag_above": 0},
        "checks.degenerate.is_rotation_only": {"flag_above": 0},
        "checks.degenerate.is_static_camera": {"flag_above": 0},
        "checks.flow_cycle.fb_ok": {"flag_below": 0.75},
        "checks.focal.focal_drift": {"flag_above": 0.1, "fail_above": 0.3},
        "checks.focal.focal_rel_ci": {"flag_above": 0.2},
        "checks.focal.fov_deg": {"flag_below": 25},
        "checks.rigid_flow.rigid_flow_p90_px": {"flag_above": 5},
        "checks.rigid_flow.rigid_key_px": {"flag_above": 1.2},
        "checks.sampson.sampson_p90_px": {"flag_above": 5},
        "checks.scale_drift.scale_drift": {"flag_above": 0.05, "fail_above": 0.09},
    },
    "aa97915": {},
    "53f2311": {
        "checks.body_size.body_size_error": {"fail_above": 0.9},
        "checks.depth_edges.edge_outliers": {"flag_above": 0.25},
        **{f"checks.depth_reprojection.depth_ratio_{gap}": {"flag_above": 0.04} for gap in (1, 4, 8)},
        "checks.depth_reprojection.depth_ratio_worst": {"flag_above": 0.1},
        "checks.mask.mask_held_out": {"flag_above": 0.08},
        "checks.rigid_flow.estimated_key_px": {"flag_above": 2.2},
        "checks.rigid_flow.estimated_outliers": {"flag_above": 0.3},
        "checks.rigid_flow.estimated_patches": {"flag_above": 0.05},
        "checks.rigid_flow.rigid_flow_px": {"flag_above": 1},
        "checks.rigid_flow.rigid_flow_worst_px": {"flag_above": 2},
        "checks.rigid_flow.rigid_key_px": {"flag_above": 1.8},
        "checks.rigid_flow.rigid_outliers": {"flag_above": 0.05},
        "checks.rigid_flow.rigid_patches": {"flag_above": 0.002},
        "checks.scene_flow.sf_reproj_px": {"flag_above": 1.2},
        "checks.scene_flow.sf_speed": {"flag_above": 0.3},
    },
    "2dfab80": {},
    "30c196c": {
        "checks.body_size.size_error": {"flag_above": None, "fail_above": 0.7},
        "checks.degenerate.is_focal_weak": {"flag_above": 0},
        "checks.held_out.depth_held_out": {"flag_above": None, "fail_above": 0.105},
        "checks.unseen_motion.unseen_share": {"fail_above": 0.5},
    },
    "0aa322a": {"checks.network_depth.network_agreement": {"fail_below": 0.5}},
    "27e8fa2": {},
    "808721d": {
        "checks.flow_cycle.fb_ok": {"flag_below": 0.7},
        "checks.mask.motion_mask_stability": {"flag_below": 0.6},
    },
    "ff3c33c": {},
    "c9ccd00": {},
    "53de6f2": {"checks.degenerate.is_focal_weak": {"note_above": 0}, "checks.focal.fov_deg": {"flag_above": 100}},
    "5667d73": {},
    "a1270cd": {},
    "7c6b4e7": {
        "checks.degenerate.is_tracking_lost": {"flag_above": 0, "fail_above": None},
        "checks.model_motion.sf_model_bias": {"fail_above": 0.3},
        "checks.model_motion.sf_model_camera": {"fail_above": 0.3},
        "checks.model_motion.sf_model_error": {"fail_above": 0.6},
    },
}
"""The releases that stored all options, oldest first. Each has the defaults that were changed after it, by group.

Whoever changes a default enters its old value under the last of them. `splits.given=true` of 27e8fa2 is left out, so
that it counts as chosen: `auto` would hold out videos that a model was trained on.
"""


def convert_recipe(options: Options, name: str | None = None) -> Options:
    """Like `convert_names`, for all options of a release. Its thresholds also keep the effects that they had."""
    converted = _convert_flags_of_0aa322a(convert_names(options, name))
    _add_implied_exclusions(converted)
    return converted


def convert_names(options: Options, name: str | None = None) -> Options:
    """Returns the options of a recipe file, of whatever release, under today's names.

    If the file's `name` is given, a warning says what to write instead of its outdated options.
    """
    converted = deepcopy(options)
    if isinstance(converted.get("checks"), dict):
        converted["checks"] = _rename_checks(converted["checks"])
    for entry in _list_source_entries(converted):
        entry["set"] = {_rename_path(str(path)): threshold for path, threshold in entry["set"].items()}

    advice = replace_old(converted, _OLD_OPTIONS)
    if advice and name:
        warn_of_old_options(name, advice)
    return converted


def find_release_defaults(text: str, options: Options) -> Options | None:
    """Returns the defaults of the release that wrote a selection.yaml with all its options, under today's names.

    `text` is the file's content, and `options` are its unconverted options. Returns None for any other recipe file, and
    if the release is in doubt.
    """
    if header := re.match(r"# worldreel \S+[+.]g(\w{7})\s", text):
        release = header[1]
    elif text.startswith("checks:\n  picture:") and "evaluation_clips" in options:
        release = "71253f1" if "mask" in options["checks"] else "b531e8c"  # these two wrote no version
    else:
        return None
    if release not in _CHANGED_DEFAULTS:
        return None

    defaults = CurateRecipe().model_dump(mode="json")
    releases = list(_CHANGED_DEFAULTS)
    for later in reversed(releases[releases.index(release) :]):
        for group, values in _CHANGED_DEFAULTS[later].items():
            defaults = _merge(defaults, _nest(group, values))
    return defaults


def _convert_flags_of_0aa322a(options: Options) -> Options:
    """Migrates the quality thresholds of an old curation recipe, so that they keep the effect they had.

    This concerns only recipes saved by release 0.2.1363, in which `flag_above` had a different meaning for some scores.
    Other recipes are returned unchanged.
    """
    # Only that release wrote `pixels.soft_weights` together with exactly four thresholds for the affected scores.
    if look_up(options, "pixels", "soft_weights") is None:
        return options

    for (check, score), names in _FLAGS_OF_0AA322A.items():
        thresholds = look_up(options, "checks", check, score)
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
        for entry in _list_source_entries(options):
            if (path := f"{check}.{score}.flag_above") in entry["set"]:
                entry["set"] |= {path: None} | {f"{check}.{score}.{name}": entry["set"][path] for name in names}
    return options


def _list_source_entries(options: Options) -> list[Options]:
    """Lists the well-formed entries of `per_source`. Validation refuses any other."""
    entries = options.get("per_source")
    return [entry for entry in entries if isinstance(look_up(entry, "set"), dict)] if isinstance(entries, list) else []


def _rename_checks(checks: Options) -> Options:
    """Replaces outdated names of checks and scores. If a recipe has both names, their settings are merged."""
    # `replace_old` cannot do this, because it would replace all thresholds of a check by a single one.
    with_scores = {name: _rename(checks[name], _FORMER_SCORES) for name in {"things", "instances"} & set(checks)}
    return _rename(checks | with_scores, _FORMER_CHECKS)


def _rename_path(path: str) -> str:
    """Replaces outdated names in the path of a threshold, such as `things.num_movers.fail_above`."""
    check, *rest = path.split(".")
    return ".".join((_FORMER_CHECKS.get(check, check), *(_FORMER_SCORES.get(name, name) for name in rest)))


def _add_implied_exclusions(options: Options) -> None:
    """Adds `exclude_above` in place wherever `per_source` sets only `flag_above`, which once had both effects.

    The added threshold is never stricter than its default.
    """
    for name, check in Checks():
        for score, default in thresholds_of(check).items():
            if not isinstance(default, RegionThresholds) or default.exclude_above is None:
                continue

            thresholds = look_up(options, "checks", name, score)
            for entry in _list_source_entries(options):
                flag = entry["set"].get(f"{name}.{score}.flag_above", "absent")
                if isinstance(flag, int | float | None) and _has_implied_exclusion(thresholds, default.exclude_above):
                    exclusion = None if flag is None else max(flag, default.exclude_above)
                    entry["set"].setdefault(f"{name}.{score}.exclude_above", exclusion)


def _has_implied_exclusion(thresholds: Any, default: float) -> bool:
    """Returns whether a score's `exclude_above` is its default or follows its `flag_above`, so that nobody chose it."""
    if not isinstance(thresholds, dict):
        return True
    exclusion = thresholds.get("exclude_above")
    return exclusion is not None and exclusion in (default, thresholds.get("flag_above"))


def _nest(path: str, value: Any) -> Any:
    for name in reversed(path.split(".")):
        value = {name: value}
    return value


def _rename(options: Any, names: dict[str, str]) -> Any:
    if not isinstance(options, dict):
        return options
    current = {name: value for name, value in options.items() if name not in names}
    return _merge(current, {new: options[old] for old, new in names.items() if old in options})


def _merge(options: Any, changes: Any) -> Any:
    if not (isinstance(options, dict) and isinstance(changes, dict)):
        return changes
    return options | {name: _merge(options.get(name), value) for name, value in changes.items()}
