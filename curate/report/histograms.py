"""Draws each score's histogram as inline SVG, and computes how many clips other thresholds would keep."""

import math
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from ..check import OUTCOMES, Thresholds, is_beyond, rejecting_thresholds, thresholds_of
from ..config import CurateRecipe
from ..verdicts import rules
from ..verdicts.rules import FAIL

BINS = 42
COLORS = {"pass": "#7d8596", "flag": "#efb44c", "fail": "#f2735c"}
_WIDTH, _HEIGHT, _MARGIN, _AXIS_Y = 300, 108, 14, 90
_MOST_TICKS = 6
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
    bounds = [(threshold.outcome, threshold.value) for threshold in thresholds.active()]
    low, high = np.quantile(values, (0.005, 0.995))
    low = min([low, *(threshold for _, threshold in bounds)])
    high = max([high, *(threshold for _, threshold in bounds)])
    if low == high:
        low, high = values.min(), values.max()

    levels = np.zeros(len(values), int)
    for crossed in thresholds.active():
        levels = np.maximum(levels, is_beyond(values, crossed.side, crossed.value) * OUTCOMES.index(crossed.outcome))

    def x_of(value: float) -> float:
        return round(float(_MARGIN + (value - low) / (high - low) * (_WIDTH - 2 * _MARGIN)), 1)

    # Each outline includes the better outcomes, which are drawn over it.
    shapes = []
    edges = np.linspace(float(low), float(high), BINS + 1)
    bins = np.digitize(values, edges[1:-1])
    tallest = np.bincount(bins).max()
    for level, outcome in reversed(list(enumerate(OUTCOMES))):
        tops = _AXIS_Y * (1 - 0.95 * np.bincount(bins[levels <= level], minlength=BINS) / tallest)
        steps = "".join(f"V{top:.1f}H{x_of(right)}" for top, right in zip(tops, edges[1:]))
        shapes.append(f'<path d="M{_MARGIN} {_AXIS_Y}{steps}V{_AXIS_Y}Z" fill="{COLORS[outcome]}"/>')
    for outcome, threshold in bounds:
        shapes.append(f'<path d="M{x_of(threshold)} 0V{_AXIS_Y}" stroke="{COLORS[outcome]}" stroke-dasharray="4 2"/>')

    shapes.append(f'<path d="M{_MARGIN} {_AXIS_Y}H{_WIDTH - _MARGIN}" stroke="#3a3d46"/>')
    for tick in _choose_ticks(low, high):
        shapes.append(f'<path d="M{x_of(tick)} {_AXIS_Y}v3" stroke="#9a9da8"/>')
        shapes.append(f'<text x="{x_of(tick)}" y="{_AXIS_Y + 13}" fill="#9a9da8">{tick:g}</text>')
    return f'<svg viewBox="0 0 {_WIDTH} {_HEIGHT}" font-size="9" text-anchor="middle">{"".join(shapes)}</svg>'


def _choose_ticks(low: float, high: float) -> list[float]:
    """Returns a few round numbers between two values."""
    least_step = (high - low) / _MOST_TICKS
    power = 10.0 ** math.floor(math.log10(least_step))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= least_step)
    return [number * step for number in range(math.ceil(low / step), math.floor(high / step) + 1)]
