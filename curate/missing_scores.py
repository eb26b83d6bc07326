"""Tells from a clip's index row which scores it lacks, so that `tools score` need not read complete clips.

No clip has every score. For example, a clip without moving objects has no score for their speed. The tables below say
when a built-in score can be expected. Any other score is expected of every clip, so that new scores get measured.
"""

import contextlib
import inspect
import math
from dataclasses import dataclass, field

from ..shared.clip import AnnotatedClip
from ..shared.config import Config, digest
from ..shared.shards.index import SCORE
from ..shared.shards.row_types import IndexRow
from .check import INSTANCE_SEPARATOR, Check, Thresholds
from .checks import Checks
from .checks.degenerate import Degenerate

_NEEDS_LABEL = {
    **dict.fromkeys(Degenerate.model_fields, "cameras"),
    **dict.fromkeys(("focal_drift", "fov_deg", "pose_turn_deg", "rot_angle_rad", "traj_turns"), "cameras"),
    **dict.fromkeys(("fb_ok", "fb_ok_worst", "flow_px"), "flow"),
    "dyn_ratio": "motion",
}
"""Maps a score to the label from which it is measured."""

_NEEDS_SCORE = {
    **dict.fromkeys(("parallax", "move_dist", "sf_static", "depth_ratio_1", "depth_ratio_worst"), "depth_cover"),
    **dict.fromkeys(("rigid_flow_px", "rigid_flow_worst_px"), "depth_cover"),
    **dict.fromkeys(("dolly", "truck", "pedestal"), "dist_level"),
    **dict.fromkeys(("behind_scene_share", "sf_speed", "mask_error"), "sf_kept"),
    **dict.fromkeys(("depth_cover", "relief"), "parallax"),
    "num_cuts": "cut",
    "depth_error": "depth_held_out",
    "near_sky_share": "estimated_key_px",
}
"""Maps a score to another one, which is above zero if the clip shows what the first one measures."""

_OF_INSTANCES = ("num_dynamic_instances", "largest_dynamic_share", "mask_detected")
"""The scores of clips that have instances."""

_NEVER_EXPECTED = {
    # These come from annotators, from other scores or from earlier releases.
    *("depth_held_out", "depth_held_out_alone", "motion_mask_stability", "large_size_error", "body_size_error"),
    *("rigid_flow_p90_px", "estimated_outliers", "estimated_patches", "mask_flicker", "mask_held_out"),
    # Only the labels can tell whether these exist. A clip that is older than one of them lacks an expected score too.
    *("ground_cue", "static_cover", "doubted_cover", "is_without_parallax", "uncertainty", "uncertain"),
    *("rigid_key_px", "rigid_outliers", "rigid_patches", "estimated_key_px", "edge_outliers", "scale_drift"),
    *("depth_ratio_4", "depth_ratio_8", "focal_rel_ci", "pose_anomaly", "pose_jerk", "motion_strength", "mask_lost"),
    *("sf_reproj_px", "sf_kept", "unseen_share", "size_error", "points_error", "travel_relief", "uncalibrated_travel"),
    *(f"sf_model_{name}" for name in ("camera", "bias", "error", "size", "unearned")),
}

_ALSO_OVER_FOUR_FRAMES = ("sf_reproj_px", "sf_static", "size_error")
"""These scores are the worse of the values over one and four frames.

A clip that is older than the score `near_sky_share` has only the values over one frame.
"""


@dataclass(frozen=True)
class MissingScores:
    """The scores that are missing from a clip's index row, and the checks that must run to add them."""

    names: list[str]
    """The missing scores and motion columns."""
    checks: list[str]
    """The checks to run. All plug-ins are among them, because they need not declare their scores."""
    plug_ins: list[str]
    """The plug-in checks that name a missing score."""
    is_outdated: bool
    """Whether the clip is older than a built-in score or motion column, so that everything is measured again."""


@dataclass
class PlugInResults:
    """What the plug-in checks have measured on one clip."""

    scores: dict[str, float] = field(default_factory=dict)
    without_value: set[str] = field(default_factory=set)
    """The plug-ins that had no value for a score that the clip lacks."""
    errors: dict[str, str] = field(default_factory=dict)
    """The error message of each plug-in that raised an exception."""


class InstalledChecks:
    """Lists the scores that the built-in and plug-in quality checks compute, to find those that a clip still lacks."""

    def __init__(self) -> None:
        """Lists the scores to expect from the built-in and plug-in quality checks, and hashes each check's code."""
        self._checks = {name: check for name, check in Checks() if check.measure is not Check.measure}
        self.versions = {name: _hash_code(check) for name, check in self._checks.items()}
        """A hash of each check's code, by the check's name."""

        self._built_in_scores: list[str] = []
        self._plug_in_scores: dict[str, list[str]] = {}
        for name, check in self._checks.items():
            scores = [score for score, value in check if isinstance(value, Thresholds | None)]
            if check.is_built_in():
                self._built_in_scores += [score for score in scores if score not in _NEVER_EXPECTED]
            else:
                self._plug_in_scores[name] = scores

    def find_missing(self, row: IndexRow) -> MissingScores:
        """Finds the scores that a clip should have but lacks, using only its index row."""
        absent_scores = [score for score in self._built_in_scores if row.get(SCORE + score) is None]
        names = [score for score in absent_scores if _is_expected(score, row)] + _find_missing_motion_columns(row)
        is_outdated = bool(names)

        plug_ins = []
        for check, scores in self._plug_in_scores.items():
            absent_scores = [score for score in scores if row.get(SCORE + score) is None]
            if absent_scores:
                plug_ins.append(check)
                names += absent_scores

        checks = list(self.versions if is_outdated else self._plug_in_scores)
        return MissingScores(names, checks, plug_ins, is_outdated)

    def is_built_in(self, check: str) -> bool:
        return check not in self._plug_in_scores

    def has_declared_scores(self, row: IndexRow, plug_in: str) -> bool:
        """Tells whether a plug-in declares scores, and a clip has them all."""
        scores = self._plug_in_scores[plug_in]
        return bool(scores) and all(row.get(SCORE + score) is not None for score in scores)

    def run_plug_ins(self, clip: AnnotatedClip, row: IndexRow) -> PlugInResults:
        """Runs all plug-in checks on a clip, even if some of them fail."""
        from .label_grid import View  # it imports torch

        results = PlugInResults()
        if not self._plug_in_scores:
            return results

        view = View(clip)
        for name in self._plug_in_scores:
            try:
                for score, value in dict(self._checks[name].measure(view)).items():
                    if value is not None and math.isfinite(value):
                        results.scores[score] = value
                    elif row.get(SCORE + score) is None:
                        results.without_value.add(name)
            except Exception as error:  # a plug-in may raise anything
                results.errors[name] = f"{type(error).__name__}: {error}"
        return results


def select_new_scores(measured: dict[str, float], row: IndexRow) -> dict[str, float]:
    """Returns the measured scores that belong into a clip's index row.

    Stored scores stay, because they were measured before the labels were compressed. The exception is a score of the
    scene flow that did not cover four frames yet, if it is worse over those.
    """
    covers_one_frame = "near_sky_share" in measured and row.get(SCORE + "near_sky_share") is None
    new_scores = {}
    for name, value in measured.items():
        stored = row.get(SCORE + name)
        is_incomplete = covers_one_frame and name.partition(INSTANCE_SEPARATOR)[0] in _ALSO_OVER_FOUR_FRAMES
        if stored is None or (is_incomplete and value > stored):
            new_scores[name] = value
    return new_scores


def _is_expected(score: str, row: IndexRow) -> bool:
    """Returns whether a clip has what is needed to measure this score, such as cameras for the field of view."""
    if score in _NEEDS_LABEL:
        return _NEEDS_LABEL[score] in dict(row["annotators"] or ())
    if score in _NEEDS_SCORE:
        return bool(row.get(SCORE + _NEEDS_SCORE[score]))
    if score in _OF_INSTANCES:
        return row["instances"] is not None
    return True


def _find_missing_motion_columns(row: IndexRow) -> list[str]:
    expected_columns = []
    if row.get(SCORE + "parallax") is not None:
        expected_columns.append("camera_motion")
    if row.get(SCORE + "num_dynamic_instances") is not None:
        expected_columns += ["object_motion", "instances"]
    return [column for column in expected_columns if row[column] is None]


def _hash_code(check: Config) -> str:
    source = ""
    with contextlib.suppress(OSError, TypeError):  # a package may come without its source
        source = inspect.getsource(inspect.getmodule(type(check)) or type(check))
    return digest([list(type(check).model_fields), source])
