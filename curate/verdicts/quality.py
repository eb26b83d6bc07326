"""One score from 0 to 1 for each clip, by which clips are ranked. It follows from the stored scores and the recipe's thresholds.

Every score of a label error is divided by the threshold at which it rejects, and counts relative to the clip's motion. The quality
is 1 / (1 + e), where e is the root of the sum of squares of each check's largest such ratio. A flag and a failure then lower it by
a fixed factor.
"""

import numpy as np
import pyarrow as pa
from jaxtyping import Float32

from curate.check import Check, thresholds_of
from curate.config import CurateRecipe
from curate.verdicts import rules
from curate.verdicts.rules import JudgedTable
from shared.shards.index import SCORE

FACTORS = {"flag": 0.8, "fail": 0.4}
"""Of a clip's worst finding about its labels."""
UNMEASURED = 0.5
"""The ratio of a check that a clip has no score of: what is unknown must not rank first."""
USUAL_FLOW_PX, MIN_FLOW_PX = 8.0, 0.5
"""Per frame at 720 wide: the motion at which errors count as they are, and the motion below which they count no higher."""
MOTION_POWER = 0.75
"""Errors are divided by this power of the flow. With it, the quality of right filmed clips does not depend on their flow."""
COLUMNS = (f"{SCORE}flow_px", f"{SCORE}motion")
"""The columns of an index that the quality reads beside those of the checks."""


def quality(judged: JudgedTable, recipe: CurateRecipe) -> Float32[np.ndarray, " N"]:
    """0 for clips that were not annotated. Licences, lengths and other reasons that say nothing about labels do not count."""
    squares, factor = np.zeros(len(judged.table), np.float32), judged.annotated().astype(np.float32)
    allowance = _motion_allowance(judged.table)
    for checks, rows in rules.checks_of_rows(judged.table, recipe):
        for _, check in checks:
            if isinstance(check, Check) and check.is_confidence and (ratios := _ratios(judged.table, check)):
                squares[rows] += np.nan_to_num((np.fmax.reduce(ratios) / allowance)[rows], nan=UNMEASURED) ** 2
    for finding in judged.findings:
        if finding.doubts:
            factor[finding.rows] = np.minimum(factor[finding.rows], FACTORS[finding.outcome])
    return factor / (1 + np.sqrt(squares))


def _motion_allowance(table: pa.Table) -> Float32[np.ndarray, " N"]:
    """How many times the usual errors a clip may have for its motion; 1 if that is not known.

    Clips of earlier releases have only `motion`, the flow over half a second at 640 wide.
    """
    from_screening = rules.column(table, "motion") * (720 / 640) / (0.5 * table["fps"].to_numpy())
    flow_px = rules.column(table, "flow_px")
    flow_px = np.nan_to_num(np.where(np.isnan(flow_px), from_screening, flow_px), nan=USUAL_FLOW_PX)
    return ((flow_px.clip(min=MIN_FLOW_PX) / USUAL_FLOW_PX) ** MOTION_POWER).astype(np.float32)


def _ratios(table: pa.Table, check: Check) -> list[Float32[np.ndarray, " N"]]:
    """1 at the threshold, and 0 without any error. Scores with a lower threshold are shares of good pixels."""
    ratios = []
    for score, thresholds in thresholds_of(check).items():
        values = rules.column(table, score)
        if thresholds.fail_above:
            ratios.append(values / thresholds.fail_above)
        if thresholds.fail_below is not None and thresholds.fail_below < 1:
            ratios.append((1 - values) / (1 - thresholds.fail_below))
    return ratios
