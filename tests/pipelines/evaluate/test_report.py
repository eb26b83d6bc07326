"""Verdicts against real errors: counts and ranks done by hand."""

import numpy as np
import pyarrow as pa

from curate.check import Thresholds
from curate.checks import Checks
from curate.checks.rigid_flow import RigidFlow
from curate.config import CurateRecipe
from curate.verdicts import rules
from pipelines.evaluate.labels.right import EXACT, Usable
from pipelines.evaluate.thresholds import report
from pipelines.evaluate.thresholds.report import Reference
from shared.shards.index import INDEX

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
    return report.page(judged, Reference.from_errors(errors, EXACT), RECIPE, "x")


def errors(depth: list[float], iou: list[float]) -> list[dict[str, float]]:
    return [{"static_depth.abs_rel": d, "dynamic.iou": i} for d, i in zip(depth, iou)]


def test_precision_and_recall_by_hand() -> None:
    """Ten clips whose scores are 0 to 9: three are kept, and seven are usable."""
    depth = [0.01, 0.02, 0.03, 0.04, 0.05, 0.5, 0.06, 0.07, 0.8, 0.9]
    given = errors(depth, [0.9] * 9 + [0.1])
    said = page(list(range(10)), given)
    assert "3 both keep, 3 both drop; 4 right ones are dropped, 0 wrong ones are kept." in said
    assert "| all | 10 | 7 | 3 | 3 of 3 | 3 of 7 |" in said
    assert "| rigid_key_px | above 2 | 4 | 2 | 2 |" in page([1.0] * 6 + [3.0] * 4, given)
    assert "| depth | static_depth.abs_rel above 0.1 | 3 | 3 |" in said
    assert "| masks | dynamic.iou below 0.5 | 1 | 1 |" in said


def test_a_clip_without_a_number_is_not_too_wrong() -> None:
    """A still camera has no error of its path."""
    beyond = Usable().beyond([{}, {"cameras.ate_percent": 3.0}, {"static_depth.coverage": 0.1}])
    assert beyond["position"].tolist() == [False, True, False]
    assert beyond["cover"].tolist() == [False, False, True]


def test_ranks_by_hand() -> None:
    iou = np.linspace(0.9, 0.2, 10).tolist()  # worse and worse as the score grows
    said = page(list(range(10)), errors([0.01] * 10, iou))
    assert "| rigid_key_px | above 2 | 7 | 4 | 3 | 4.8 | – | 1 |" in said  # all depths are alike, so they have no rank


def test_scores_that_no_clip_has_are_left_out() -> None:
    assert "| rigid_key_px |" not in page([None, None], [{}, {}])
