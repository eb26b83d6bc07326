"""Grades each clip's quality from 0 to 1 by its stored scores. The formula was chosen by hand, not fitted.

Each check that measures label errors gives the grade 1 / (1 + r ** STEEPNESS), where r is its worst error divided by
the failure threshold. That is 1 without an error, and a half at the threshold. The quality is the product of these
grades, times a fixed factor for each lost label, or for a flag or an exclusion of another check.

A small error means nothing where there was no evidence, so each untested label costs a factor too. A repeated frame
agrees with the one before whatever its labels are, so it counts as untested.

Errors that pass one by one can together give a lower grade than a failure. Their labels then fail too.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from jaxtyping import Float, Float32, Int64

from ...shared.labels.exclusions import ACROSS, Exclusion
from ...shared.shards.index import SCORE
from .. import frame_ranges
from ..check import DEPTH, Check, describe_failure, thresholds_of
from ..config import CurateRecipe
from . import evidence, rules
from .rules import JUDGED, Finding, JudgedTable

STEEPNESS = 4
FAIL_FACTOR, FLAG_FACTOR = 0.3, 0.85
"""The factors on the quality for each label that a clip loses, and for a flag or an exclusion that is no measured
error, such as dark frames. The first is no higher than that of a label which is untested and at its threshold, so
losing a label, and with it the evidence of its errors, does not improve a clip."""
_COSTLY_LABELS = ("flow", "cameras", "depth", "dynamic", ACROSS)
"""The labels whose loss costs `FAIL_FACTOR` each. The motion of objects counts even in a clip that is kept."""
UNTESTED_FACTOR = 0.6
"""An untested label ranks below one that passed a test without a flag. Two of them still rank above a failure."""
LOW_QUALITY = FAIL_FACTOR
"""A quality score below this counts as low, because a clip that fails a check can reach it."""
SUSPICIOUS = 2 / 3
"""The fraction of its failure threshold from which an error is suspicious."""
USUAL_FLOW_PX = 4.0
"""The mean flow of a usual clip, in px per frame at a longer side of 720. Faster clips may have larger errors."""
COLUMNS = (f"{SCORE}flow_px", f"{SCORE}motion", f"{SCORE}frozen", *evidence.COLUMNS)
"""The columns of an index that the quality reads beside those of the checks."""


class _Error(NamedTuple):
    """A score that measures an error of some labels."""

    score: str
    labels: tuple[str, ...]
    ideal: float
    """The score without any error: 1 where a higher score is better, as for a fraction of good pixels, or else 0."""
    threshold: float
    allowance: Float32[np.ndarray, " N"] | float

    def normalize(self, table: pa.Table) -> Float[np.ndarray, " N"]:
        """Returns each clip's error as a fraction of the one at which it fails, or 0 if it was not measured."""
        ratio = (rules.column(table, self.score) - self.ideal) / (self.threshold - self.ideal)
        return np.nan_to_num(ratio / self.allowance).clip(min=0)

    def find_suspicious_ranges(self, table: pa.Table) -> Int64[np.ndarray, " N"]:
        """Returns a bit mask of each clip's frame ranges with a suspicious error. Without any, all bits are set."""
        names = enumerate(frame_ranges.score_names(self.score))
        masks = sum((self._replace(score=name).normalize(table) > SUSPICIOUS) * 2**number for number, name in names)
        return np.where(masks == 0, frame_ranges.ALL, masks)


def quality(judged: JudgedTable, recipe: CurateRecipe) -> Float32[np.ndarray, " N"]:
    """Grades the labels of each clip from 0 to 1, for ranking. A clip that was not annotated gets 0.

    The grade falls as the measured errors approach their thresholds, with failed or flagged checks, and where
    nothing could test a label. Filters that say nothing about the labels, such as the licence, do not count.
    """
    grade = np.ones(len(judged.table), np.float32)
    allowance = _motion_allowance(judged.table)
    graded_checks = set[str]()
    for checks, rows in rules.group_rows_by_thresholds(judged.table, recipe):
        for name, check in checks:
            if ratios := [error.normalize(judged.table) for error in _list_errors(check, allowance)]:
                grade[rows] *= _grade(np.max(ratios, axis=0)[rows])
                graded_checks.add(name)

    for is_untested in evidence.find_untested(judged.table).values():
        grade[is_untested] *= UNTESTED_FACTOR
    repeated_share = np.nan_to_num(rules.column(judged.table, "frozen"))
    grade *= 1 - repeated_share * (1 - UNTESTED_FACTOR)

    # Failures, and flags that the grade does not reflect yet, cost a fixed factor.
    factor = judged.annotated().astype(np.float32)
    is_lost = judged.failed > 0
    is_lost[:, JUDGED.index(ACROSS)] |= judged.regions[Exclusion(ACROSS)]
    # A review overrules the checks, but cannot supply a label.
    is_lost[judged.is_marked_keep & evidence.lacks_depth(judged.table)] |= np.isin(JUDGED, DEPTH)
    for finding in judged.findings:
        fails = finding.outcome == "fail"
        is_graded = finding.gate.partition(".")[0] in graded_checks or finding.gate == "degenerate.is_focal_weak"
        if finding.labels and (fails or not is_graded):
            factor[finding.rows] = np.minimum(factor[finding.rows], FAIL_FACTOR if fails else FLAG_FACTOR)
        if fails:  # `failed` omits the labels that could not be computed at all
            is_lost[finding.rows] |= np.isin(JUDGED, finding.labels)

    num_lost = is_lost[:, np.isin(JUDGED, _COSTLY_LABELS)].sum(axis=1)
    factor = np.minimum(factor, FAIL_FACTOR**num_lost, dtype=np.float32)
    return factor * grade


def reject_low_quality(judged: JudgedTable, recipe: CurateRecipe) -> None:
    """Applies the filter `min_quality`. Call it after everything else that judges a clip's labels."""
    if recipe.min_quality is None:
        return
    scores = quality(judged, recipe)
    rows = np.flatnonzero(judged.is_chosen & (scores < recipe.min_quality))
    reasons = [f"min_quality: is {score:.3g}, below {recipe.min_quality:g}" for score in scores[rows].tolist()]
    judged.reject(Finding("min_quality", rows, reasons))


def reject_accumulated_errors(judged: JudgedTable, recipe: CurateRecipe) -> None:
    """Fails the labels whose suspicious errors together grade a clip below `FAIL_FACTOR`, though each of them passes.

    That takes at least two checks. An error of single frame ranges costs only those, as its failure would. A clip that
    a review keeps is not judged.
    """
    table = judged.table
    allowance = _motion_allowance(table)
    for checks, rows in rules.group_rows_by_thresholds(table, recipe):
        grade = np.ones(len(rows))
        suspects = []
        for _, check in checks:
            worst = np.zeros(len(rows))
            for error in _list_errors(check, allowance):
                ratio = error.normalize(table)[rows]
                is_suspicious = (ratio > SUSPICIOUS) & (ratio <= 1)
                worst = np.maximum(worst, ratio * is_suspicious)
                suspects.append((error, is_suspicious))
            grade *= _grade(worst)

        fails = (grade < FAIL_FACTOR) & ~judged.is_marked_keep[rows]
        if not fails.any():
            continue
        for error, is_suspicious in suspects:
            failed_rows = rows[fails & is_suspicious]
            judged.fail(failed_rows, error.labels, error.find_suspicious_ranges(table)[failed_rows])

        reasons = []
        for index in np.flatnonzero(fails):
            names = " and ".join(error.score for error, is_suspicious in suspects if is_suspicious[index])
            reasons.append(f"quality: {names} together give {grade[index]:.2f}, below {FAIL_FACTOR}")
        judged.findings.append(Finding("quality", rows[fails], reasons))


def _grade(ratio: Float[np.ndarray, " N"]) -> Float[np.ndarray, " N"]:
    return 1 / (1 + ratio**STEEPNESS)


def _motion_allowance(table: pa.Table) -> Float32[np.ndarray, " N"]:
    """Computes how much more label error each clip is allowed for its fast motion, as a factor of at least 1.

    Errors are divided by it when clips are ranked by quality. Otherwise, static clips would always rank first.
    """
    # Without the score `flow_px`, use the score `motion`: the flow over half a second at a width of 640 pixels.
    from_screening = rules.column(table, "motion") * (720 / 640) / (table["fps"].to_numpy() / 2)
    flow_px = rules.column(table, "flow_px")
    flow_px = np.nan_to_num(np.where(np.isnan(flow_px), from_screening, flow_px), nan=USUAL_FLOW_PX)
    return np.sqrt((flow_px / USUAL_FLOW_PX).clip(min=1)).astype(np.float32)


def _list_errors(check: Check | None, allowance: Float32[np.ndarray, " N"]) -> Iterator[_Error]:
    """Yields the errors of labels that a check can fail. Those of the geometry get the `allowance` for fast motion."""
    if check is None or not check.is_confidence:
        return

    allowed = allowance if "depth" in check.doubts else 1
    for score, thresholds in thresholds_of(check).items():
        stored = "size_error" if score == "large_size_error" else score  # small objects count too
        if thresholds.fail_above:
            yield _Error(stored, describe_failure(check, score, "above")[0], 0, thresholds.fail_above, allowed)
        if thresholds.fail_below is not None and thresholds.fail_below < 1:
            yield _Error(stored, describe_failure(check, score, "below")[0], 1, thresholds.fail_below, allowed)
