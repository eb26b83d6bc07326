"""Verdicts against real errors: counts and ranks done by hand."""

import numpy as np
import pyarrow as pa

from worldreel.curate.check import Thresholds
from worldreel.curate.checks import Checks
from worldreel.curate.checks.rigid_flow import RigidFlow
from worldreel.curate.config import CurateRecipe
from worldreel.curate.verdicts import rules
from worldreel.pipelines.evaluate.labels.criteria import EXACT
from worldreel.pipelines.evaluate.thresholds import report
from worldreel.pipelines.evaluate.thresholds.report import ReferenceVerdicts
from worldreel.shared.shards.index import INDEX

RECIPE = CurateRecipe(
    checks=Checks(**dict.fromkeys(Checks.model_fields)).model_copy(
        update={
            "rigid_flow": RigidFlow(
                **dict.fromkeys(RigidFlow.model_fields) | {"rigid_key_px": Thresholds(fail_above=2.0)}
            )
        }
    )
)


def page(values: list[float | None], errors: list[dict[str, float]]) -> str:
    """The report on clips with these scores and errors."""
    rows = [{"clip_id": str(n), "status": "annotated", "num_frames": 9, "source": str(n)} for n in range(len(values))]
    table = pa.Table.from_pylist(rows, INDEX)
    judged = rules.judge(table.append_column("score.rigid_key_px", pa.array(values, pa.float32())), RECIPE)
    return report.format_report(judged, ReferenceVerdicts.from_errors(errors, EXACT), RECIPE, "x")


def errors(depth: list[float], iou: list[float]) -> list[dict[str, float]]:
    return [{"static_depth.abs_rel": d, "dynamic.iou": i} for d, i in zip(depth, iou)]


def row(markdown: str, name: str, *, under: str) -> dict[str, str]:
    """Returns a row's cells by column, from the table whose first column is `under`, or {} if there is none."""
    (table,) = (part for part in markdown.split("\n\n") if part.startswith(f"| {under} |"))
    header, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return next((dict(zip(header[1:], cells[1:])) for cells in rows if cells[0] == name), {})


SCORES = list(range(10))
"""The first three clips are kept."""
ERRORS = errors([0.01, 0.02, 0.03, 0.04, 0.05, 0.5, 0.06, 0.07, 0.8, 0.9], [0.9] * 9 + [0.1])
"""Seven clips are right."""


def test_agreements_and_disagreements_are_counted() -> None:
    assert "3 both keep, 3 both drop; 4 right ones are dropped, 0 wrong ones are kept." in page(SCORES, ERRORS)


def test_precision_and_recall_are_counted() -> None:
    cells = row(page(SCORES, ERRORS), "all", under="recordings")
    assert (cells["clips"], cells["right"], cells["kept"]) == ("10", "7", "3")
    assert cells["kept that are right"] == "3 of 3"
    assert cells["right that are kept"] == "3 of 7"


def test_a_threshold_counts_the_right_and_wrong_clips_that_it_rejects() -> None:
    cells = row(page(SCORES, ERRORS), "rigid_key_px", under="score")
    assert cells["rejects"] == "above 2"
    assert (cells["clips"], cells["wrong"], cells["right, alone"]) == ("7", "3", "4")


def test_wrong_clips_are_counted_by_their_error() -> None:
    text = page(SCORES, ERRORS)
    depth = row(text, "depth", under="error")
    masks = row(text, "masks", under="error")
    assert depth == {"wrong if": "static_depth.abs_rel above 0.1", "clips": "3", "rejected": "3"}
    assert masks == {"wrong if": "dynamic.iou below 0.5", "clips": "1", "rejected": "1"}


def test_a_missing_metric_does_not_fail_its_criterion() -> None:
    """A still camera has no error of its path."""
    assert EXACT.failures({}) == []
    assert EXACT.failures({"cameras.ate_percent": 3.0}) == ["position"]
    assert EXACT.failures({"static_depth.coverage": 0.1}) == ["cover"]


def test_the_scores_of_right_clips_are_summarized_by_a_quantile() -> None:
    cells = row(page(SCORES, ERRORS), "rigid_key_px", under="score")
    assert cells["95 % of right within"] == "6.7"  # of 0, 1, 2, 3, 4, 6 and 7


def test_a_score_is_correlated_with_each_error_that_varies() -> None:
    iou = np.linspace(0.9, 0.2, 10).tolist()  # worse and worse as the score grows
    cells = row(page(SCORES, errors([0.01] * 10, iou)), "rigid_key_px", under="score")
    assert cells["dynamic.iou"] == "1"
    assert cells["static_depth.abs_rel"] == "–"


def test_scores_that_no_clip_has_are_left_out() -> None:
    assert "| rigid_key_px |" not in page([None, None], [{}, {}])
