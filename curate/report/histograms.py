"""Draws each score's histogram as inline SVG, and computes how many clips other thresholds would keep."""

import io
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa

from ..check import OUTCOMES, Thresholds, is_beyond, rejecting_thresholds, thresholds_of
from ..config import CurateRecipe
from ..verdicts import rules
from ..verdicts.rules import FAIL

BINS = 42
COLORS = {"pass": "#7d8596", "flag": "#efb44c", "fail": "#f2735c"}
_STYLE: Any = {
    "svg.fonttype": "none",
    "svg.hashsalt": "worldreel",
    "font.family": "sans-serif",
    "font.size": 8,
    "xtick.color": "#9a9da8",
    "axes.edgecolor": "#3a3d46",
}
THRESHOLD_FACTORS = (0.5, 0.75, 1.0, 1.5, 2.0)
"""Factors of a threshold, for each of which the report says what would be kept."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Histogram:
    """The report's histogram of one score, with the fractions of clips that other thresholds would keep."""

    check: str
    score: str
    measured: int
    """The number of sampled clips that have this score."""
    svg: str
    moves: list[tuple[str, list[tuple[float, float]]]]
    """For each rejecting threshold, such as `above 2`: other values, each with the share of clips that it keeps."""


def histograms(sample: pa.Table, recipe: CurateRecipe) -> list[Histogram]:
    """Builds a histogram of each score over a sample of clips, for the curation report.

    If a score can reject clips, its histogram also says what share of them a stricter or looser threshold would keep.
    Scores that are constant or have no thresholds are skipped.
    """
    num_rejecting = np.zeros(len(sample), int)
    for _, score, side, threshold in rejecting_thresholds(recipe.checks):
        num_rejecting += is_beyond(rules.column(sample, score), side, threshold)
    # These clips fail for another reason, such as a licence or a per-source threshold.
    otherwise_rejected = (sample["level"].to_numpy() == FAIL) & (num_rejecting == 0)

    charts = []
    for name, check in recipe.checks:
        for score, thresholds in thresholds_of(check).items():
            values = rules.column(sample, score)
            measured = values[np.isfinite(values)]
            if not len(measured) or measured.min() == measured.max():
                continue

            moves = []
            for effect, side, threshold in thresholds.active():
                if effect == "fail" and threshold:
                    candidates = ~otherwise_rejected & (num_rejecting - is_beyond(values, side, threshold) == 0)
                    alternatives = [factor * threshold for factor in THRESHOLD_FACTORS]
                    kept_shares = [
                        float((candidates & ~is_beyond(values, side, moved)).mean()) for moved in alternatives
                    ]
                    moves.append((f"{side} {threshold:g}", list(zip(alternatives, kept_shares))))
            svg = _draw_histogram(measured, thresholds)
            charts.append(Histogram(check=name, score=score, measured=len(measured), svg=svg, moves=moves))
    return charts


def _draw_histogram(values: np.ndarray, thresholds: Thresholds) -> str:
    """Draws a score's histogram as SVG, with its thresholds as lines and its bars colored by pass, flag or fail.

    The axis covers the thresholds and the central 99 % of the values. Values beyond it count in the outermost bars.
    """
    import matplotlib as mpl
    from matplotlib.figure import Figure

    bounds = [(threshold.outcome, threshold.value) for threshold in thresholds.active()]
    low, high = np.quantile(values, (0.005, 0.995))
    low = min([low, *(threshold for _, threshold in bounds)])
    high = max([high, *(threshold for _, threshold in bounds)])

    levels = np.zeros(len(values), int)
    for crossed in thresholds.active():
        levels = np.maximum(levels, is_beyond(values, crossed.side, crossed.value) * OUTCOMES.index(crossed.outcome))

    with mpl.rc_context(_STYLE):
        figure = Figure(figsize=(4.2, 1.5))
        axes = figure.add_axes((0.03, 0.17, 0.94, 0.81))  # a layout that fits itself takes half of the time
        axes.hist(
            [values[levels == level].clip(low, high) for level in range(len(OUTCOMES))],
            bins=BINS,
            range=(low, high),
            stacked=True,
            histtype="stepfilled",
            color=[COLORS[outcome] for outcome in OUTCOMES],
        )
        for outcome, threshold in bounds:
            axes.axvline(threshold, color=COLORS[outcome], linestyle="--", linewidth=1)
        axes.spines[["top", "right", "left"]].set_visible(False)
        axes.set_yticks([])

        file = io.StringIO()
        no_metadata = dict.fromkeys(("Date", "Creator", "Format", "Type"))
        figure.savefig(file, format="svg", transparent=True, metadata=no_metadata)
    svg = file.getvalue()
    return svg[svg.index("<svg") :]
