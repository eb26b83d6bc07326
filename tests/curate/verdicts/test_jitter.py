"""`curate` suggests refinement only for the clips that it would repair."""

import numpy as np
import pyarrow as pa
import pytest

from tests.support.curation import row
from worldreel.curate.checks import Checks
from worldreel.curate.verdicts.jitter import count_jittering
from worldreel.curate.verdicts.rules import JudgedTable

JITTERING = {"has_imported_cameras": 1.0, "is_poor_fit": 1.0, "rigid_flow_px": 9.0, "estimated_key_px": 10.0}


@pytest.mark.parametrize(
    ("changes", "count"),
    [
        ({}, 1),
        ({"has_refined_cameras": 1.0}, 0),
        ({"has_imported_cameras": np.nan}, 0),
        ({"estimated_key_px": 36.0}, 0),
        ({"is_poor_fit": 0.0, "rigid_flow_px": 0.01, "estimated_key_px": 0.01}, 0),
    ],
)
def test_only_unrefined_imports_that_fail_by_jitter_are_counted(changes, count):
    scores = {f"score_{name}": value for name, value in (JITTERING | changes).items()}
    judged = JudgedTable(pa.Table.from_pylist([row("a", **scores)]))
    judged.apply_checks(Checks(), np.arange(1))

    assert count_jittering(judged) == count
