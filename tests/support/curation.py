"""Helpers for curation tests, which write datasets of index rows alone and read their verdicts."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from worldreel.curate.check import OUTCOMES
from worldreel.curate.checks import Checks
from worldreel.curate.config import CurateRecipe
from worldreel.curate.report import terminal_summary
from worldreel.curate.report.summary import Summary
from worldreel.curate.verdicts import rules
from worldreel.shared import shards
from worldreel.shared.config import Config, load
from worldreel.shared.shards.index import SCORE
from worldreel.shared.shards.selection import read_selection

_CHECKS = Checks()
curate_recipe = partial(load, CurateRecipe)
ALL = CurateRecipe(evaluation_clips=10)


def row(clip_id: str, **changes: Any) -> dict[str, Any]:
    """Builds a clip's index row with default values. An argument `score_NAME` sets the column `score.NAME`."""
    scores = {name.removeprefix("score_"): changes.pop(name) for name in list(changes) if name.startswith("score_")}
    base = {
        "clip_id": clip_id, "status": "annotated", "reason": "", "source": f"s3://b/{clip_id}.mp4", "dataset": "video",
        "first_frame": 0, "last_frame": 48, "num_frames": 49, "height": 240, "width": 368, "fps": 8.0, "caption": "",
        "licence": "CC0-1.0", "annotators": {}, "annotator_licences": ["Apache-2.0"],
        "degenerate": None, "metric": False,
        "phash": None, "work_key": "k",
    }  # fmt: skip
    return base | changes | {f"score.{name}": value for name, value in scores.items()}


def write(out: Path, *groups: list[dict[str, Any]], names: str = "x") -> str:
    """Writes one shard for each group of index rows. The tar files hold only placeholders."""
    for number, rows in enumerate(groups):
        items = [(r["clip_id"], {"json": b"{}"} if r["status"] == "annotated" else {}, r) for r in rows]
        shards.write_shard(str(out / "shards"), f"{names}-{number:06d}", items)
    return str(out)


def printed(summary: Summary, out: str = "OUT") -> list[str]:
    """Returns the result, the warnings and the notes that `worldreel curate` prints for a summary."""
    lines = terminal_summary.result_lines(summary, out)
    return [*lines, *terminal_summary.warnings(summary, out), *terminal_summary.notes(summary)]


def selected(out: str) -> dict[str, dict[str, Any]]:
    table = read_selection(out)
    assert table is not None
    return {r["clip_id"]: r for r in table.to_pylist()}


def judge(scores: dict[str, float], checks: Config = _CHECKS) -> dict[str, tuple[str, str]]:
    """Applies the quality checks to a clip's scores. Returns (worst outcome, reason) of each check that objects."""
    table = pa.table({SCORE + name: pa.array([value], pa.float32()) for name, value in scores.items()} | {"id": ["x"]})
    judged = rules.JudgedTable(table)
    judged.apply_checks(checks, np.arange(1))
    findings = sorted(judged.findings, key=lambda finding: OUTCOMES.index(finding.outcome))
    return {finding.gate.partition(".")[0]: (finding.outcome, finding.reasons[0]) for finding in findings}
