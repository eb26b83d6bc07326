"""Writes the tables, the plot and the numbers of an ablation, and compares each arm with a repeated first frame."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ....shared import files
from ....shared.process import messages
from .. import tables
from ..model import baselines
from ..model.report import GEOMETRY, QUALITY
from .seeds import Measures, format_mean, plot

ArmResult = Mapping[str, Any]
"""The result of one arm with one seed, or of a baseline, as ablation.json stores it."""

COLUMNS = {
    "L rgb": "diffusion_rgb",
    "L gm": "diffusion_geometry",
    "logRMSE clean": "clean depth log-RMSE scaled",
    "logRMSE": "noisy depth log-RMSE scaled",
    "δ1.25": "noisy d1.25 scaled",
    "position": "noisy camera position",
    "angle °": "noisy camera angle",
    "flow moving": "noisy scene flow moving",
    "flow all": "noisy scene flow all",
    "mask IoU": "noisy mask IoU",
    "PSNR": "made PSNR",
    "latent FVD": "made latent FVD",
    "made logRMSE": "made true depth log-RMSE",
    "made angle °": "made true camera angle",
    "made IoU": "made true mask IoU",
}
"""The measure behind each column that compares with held-out labels. `made` marks measures of generated clips."""
QUALITY_COLUMNS, GEOMETRY_COLUMNS = ({name: f"made {name}" for name in names} for names in (QUALITY, GEOMETRY))
"""The columns of the paper's Tables 3 and 2."""
RENDERING = ("PSNR", "flow gap")
HOW = ("unrendered", "rendered", "change")
RENDERING_COLUMNS = {f"{name} {how}": f"made {name} {how}" for name in RENDERING for how in HOW}
"""The columns for models with a renderer: PSNR, and the gap between the generated flow and that of the video."""
BASELINE = "(constant baseline)"
"""The row of a prediction that learned nothing: constant depth, a static camera and a static scene."""


def describe_worse_metrics(row: ArmResult, rows: Sequence[ArmResult]) -> list[str]:
    """Lists, as text, the metrics on which a run is worse than the baseline in `rows` that repeats the first frame."""
    repeated = next(other for other in rows if other["arm"] == baselines.REPEATED)
    return baselines.describe_worse_metrics(_strip_generated_prefix(row), _strip_generated_prefix(repeated))


def _strip_generated_prefix(row: ArmResult) -> Measures:
    return {name.removeprefix("made "): value for name, value in row["measures"].items()}


def write(to: Path, rows: Sequence[ArmResult], names: Sequence[str], clips: int) -> None:
    """Writes the ablation's results as Markdown tables, JSON and a plot, with the variants in the order of `names`."""
    order = (BASELINE, *names, baselines.REPEATED, baselines.TRUE)
    by_arm = {arm: runs for arm in order if (runs := [row["measures"] for row in rows if row["arm"] == arm])}
    sections = [_format_table(by_arm, columns) for columns in (COLUMNS, QUALITY_COLUMNS, GEOMETRY_COLUMNS)]
    if any("made PSNR change" in row["measures"] for row in rows):
        sections.append(_format_table(by_arm, RENDERING_COLUMNS))
    sections.append(_format_summary(sorted(rows, key=lambda row: order.index(row["arm"]))))

    files.write_whole(str(to / "ablation.md"), "\n".join(sections).encode())
    files.write_whole(str(to / "ablation.json"), json.dumps({"clips": clips, "rows": list(rows)}, indent=1).encode())
    plot(to / "ablation.png", by_arm, COLUMNS | QUALITY_COLUMNS | GEOMETRY_COLUMNS)


def show(folder: Path, rows: Sequence[ArmResult]) -> None:
    """Prints the written tables, and warns about each run that is worse than a repeated first frame."""
    messages.result(*(folder / "ablation.md").read_text("utf-8").splitlines())
    messages.result("", f"Tables: {folder / 'ablation.md'}", f"Plot: {folder / 'ablation.png'}")
    for row in rows:
        if row["seed"] is not None:
            baselines.warn_if_worse_than_baseline(f"{row['arm']}-{row['seed']}", describe_worse_metrics(row, rows))


def _format_table(by_arm: Mapping[str, Sequence[Measures]], columns: Mapping[str, str]) -> str:
    """Formats a Markdown table of each ablation variant's mean metrics. Variants with none of them are left out."""
    measured = {arm: runs for arm, runs in by_arm.items() if any(run.keys() & columns.values() for run in runs)}
    rows = ((arm, *(format_mean(runs, name) for name in columns.values())) for arm, runs in measured.items())
    return tables.markdown(("arm", *columns), rows) + "\n"


def _format_summary(rows: Sequence[ArmResult]) -> str:
    """Formats a Markdown table that flags the runs that are worse than a video that repeats the first frame.

    It also shows on how many clips each group of metrics could be computed.
    """
    lines = []
    for row in rows:
        if "clips_measured" in row:
            counts = row["clips_measured"].items()
            measured = ", ".join(f"{kind} {count} of {row['clips']}" for kind, count in counts)
            verdict = "**yes**" if row.get("worse_than_repeated_frame") else "no"
            lines.append((row["arm"], "-" if row["seed"] is None else row["seed"], verdict, measured))
    return tables.markdown(("arm", "seed", "worse than a repeated frame", "clips that could be measured"), lines) + "\n"
