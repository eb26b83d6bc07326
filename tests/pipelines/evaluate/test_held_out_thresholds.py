"""The thresholds that `evaluate calibrate` proposes do not depend on the held-out clips."""

from pathlib import Path

import numpy as np

from tests.support.curation import row, write
from worldreel.curate.config import CurateRecipe
from worldreel.curate.verdicts import rules
from worldreel.pipelines.evaluate.thresholds.report import ReferenceVerdicts, format_report
from worldreel.shared import shards


def test_held_out_clips_test_the_proposed_thresholds_but_do_not_change_them(tmp_path: Path) -> None:
    """The 24 other clips are wrong above 0.5 px. The 40 held-out ones are right at 0.8 px, and would outvote them."""
    errors = np.repeat([0.25, 0.75, 0.8], [12, 12, 40])
    rows = [row(f"{number:02}", score_rigid_flow_px=error) for number, error in enumerate(errors)]
    judged = rules.judge(shards.read_index(write(tmp_path, rows)), CurateRecipe())
    reference = ReferenceVerdicts(name="the person", marks=np.where(errors == 0.75, "wrong camera", "keep"))

    page = format_report(judged, reference, CurateRecipe(), "calibrate", held_out=errors == 0.8)

    assert "--set checks.rigid_flow.rigid_flow_px.fail_above=0.5\n" in page
    assert "the proposed thresholds judge 0 of 40 correctly, and the present ones 40 of 40" in page
    assert "| rigid_flow_px | above 2 | 0 | 0 | 0 | 0.25" in page
