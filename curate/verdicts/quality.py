"""Grades each clip's quality from 0 to 1 by its stored scores. The formula was chosen by hand, not fitted.

Each check that measures label errors gives the grade 1 / (1 + r ** STEEPNESS), where r is its worst error divided by
the failure threshold. That is 1 without an error, and a half at the threshold. The quality is the product of these
grades, times one of `FACTORS` for a failure or for a flag of another check.
"""

import numpy as np
import pyarrow as pa
from jaxtyping import Float, Float32

from ...shared.labels.exclusions import ACROSS, Exclusion
from ...shared.shards.index import SCORE
from ..check import Check, thresholds_of
from ..config import CurateRecipe
from . import rules
from .rules import JudgedTable

STEEPNESS = 4
FACTORS = {"flag": 0.85, "fail": 0.3}
"""The factor on the quality of a clip that fails, or has a flag that is no measured error, such as a guessed focal
length. A clip that is kept without the motion of its objects ranks as one that fails."""
USUAL_FLOW_PX = 4.0
"""The mean flow of a usual clip, in px per frame at a longer side of 720. Faster clips may have larger errors."""
COLUMNS = (f"{SCORE}flow_px", f"{SCORE}motion")
"""The columns of an index that the quality reads beside those of the checks."""


def quality(judged: JudgedTable, recipe: CurateRecipe) -> Float32[np.ndarray, " N"]:
    """Grades the labels of each clip from 0 to 1, for ranking. A clip that was not annotated gets 0.

    The grade falls as the measured errors approach their thresholds, and with failed or flagged checks. Filters that
    say nothing about the labels, such as the licence, do not count.
    """
    grade = np.ones(len(judged.table), np.float32)
    allowance = _motion_allowance(judged.table)
    graded_checks = set[str]()
    for checks, rows in rules.group_rows_by_thresholds(judged.table, recipe):
        for name, check in checks:
            if isinstance(check, Check) and check.is_confidence and (ratios := _normalize_errors(judged.table, check)):
                worst = np.fmax.reduce(ratios) / (allowance if "depth" in check.doubts else 1)
                grade[rows] /= 1 + np.nan_to_num(worst[rows]).clip(min=0) ** STEEPNESS
                graded_checks.add(name)

    # Failures, and flags that the grade does not reflect yet, cost a fixed factor.
    factor = judged.annotated().astype(np.float32)
    factor[judged.regions[Exclusion(ACROSS)]] *= FACTORS["fail"]
    for finding in judged.findings:
        if finding.labels and (finding.outcome == "fail" or finding.gate.partition(".")[0] not in graded_checks):
            factor[finding.rows] = np.minimum(factor[finding.rows], FACTORS[finding.outcome])
    return factor * grade


def _motion_allowance(table: pa.Table) -> Float32[np.ndarray, " N"]:
    """Computes how much more label error each clip is allowed for its fast motion, as a factor of at least 1.

    Errors are divided by it when clips are ranked by quality. Otherwise, static clips would always rank first.
    """
    # Without the score `flow_px`, use the score `motion`: the flow over half a second at a width of 640 pixels.
    from_screening = rules.column(table, "motion") * (720 / 640) / (table["fps"].to_numpy() / 2)
    flow_px = rules.column(table, "flow_px")
    flow_px = np.nan_to_num(np.where(np.isnan(flow_px), from_screening, flow_px), nan=USUAL_FLOW_PX)
    return np.sqrt((flow_px / USUAL_FLOW_PX).clip(min=1)).astype(np.float32)


def _normalize_errors(table: pa.Table, check: Check) -> list[Float[np.ndarray, " N"]]:
    """Returns each clip's errors in a quality check, scaled so that 1 is the threshold at which the clip fails.

    Where a higher score is better, as for a fraction of good pixels, 1 - score is taken as the error.
    """
    ratios = []
    for score, thresholds in thresholds_of(check).items():
        values = rules.column(table, "size_error" if score == "large_size_error" else score)  # small objects count too
        if thresholds.fail_above:
            ratios.append(values / thresholds.fail_above)
        if thresholds.fail_below is not None and thresholds.fail_below < 1:
            ratios.append((1 - values) / (1 - thresholds.fail_below))
    return ratios
