"""Recognizes the clips that are excluded because their imported cameras jitter, which refinement would repair."""

import numpy as np

from ...shared.clip import REFINED
from ...shared.origin import IMPORTED
from ...shared.shards.index import SCORE
from .rules import JudgedTable, column

COLUMNS = tuple(SCORE + score for score in (IMPORTED, REFINED, "rigid_flow_px", "estimated_key_px"))
_REFINABLE_DATASETS = ("video", "spatialvid")
_GATES = ("rigid_flow.", "degenerate.is_poor_fit")
_MAX_GROWTH = 2.0
"""Over four frames, wrong depth causes four times the reprojection error of one frame, and jitter the same error."""


def count_jittering(judged: JudgedTable) -> int:
    """Counts the clips whose unrefined imported cameras miss the flow as much over one frame as over four."""
    table = judged.table
    misses_flow = np.zeros(len(table), bool)
    for finding in judged.findings:
        if finding.outcome == "fail" and finding.gate.startswith(_GATES):
            misses_flow[finding.rows] = True

    is_unrefined = (column(table, IMPORTED) > 0) & np.isnan(column(table, REFINED))
    jitters = column(table, "estimated_key_px") < _MAX_GROWTH * column(table, "rigid_flow_px")
    datasets = table["dataset"].filter(misses_flow & is_unrefined & jitters).to_pylist()
    return sum(dataset in _REFINABLE_DATASETS for dataset in datasets)
