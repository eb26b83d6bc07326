"""Compares the verdicts with what a person said of the same clips, and learns the thresholds that would agree best."""

import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import pyarrow as pa
from jaxtyping import Bool, Float64

from curate.check import Side, is_beyond, rejecting_bounds
from curate.config import CurateRecipe
from curate.corpus.sorted_rows import distinct_texts
from curate.verdicts import rules
from curate.verdicts.reviews import MARKS
from curate.verdicts.rules import FAIL, JudgedTable
from pipelines.evaluate.thresholds import markdown

MAX_FOLDS = 25
"""Up to so many sources, each is held out alone."""
MAX_THRESHOLDS = 6
LEAST_CLIPS = 20
"""No thresholds are learned from fewer clips."""

Bound = tuple[str, str, Side]
"""Check, score and side of a threshold that rejects."""


def page(judged: JudgedTable, reviews: Mapping[str, str], recipe: CurateRecipe, command: str) -> str:
    """How often verdicts and the person agree, in total and for each check, and which thresholds would agree best; as Markdown."""
    marks = np.array([reviews[clip_id] for clip_id in judged.table["clip_id"].to_pylist()])
    bad, dropped = marks != "keep", judged.levels() == FAIL
    agrees = dropped == bad
    parts = [
        "# Verdicts and a person's judgment",
        f"Made by `{command}`.",
        f"Of {len(marks)} reviewed clips the verdict agrees with the person on {agrees.sum()}, {_share(agrees)}: "
        f"{(~dropped & ~bad).sum()} both keep, {(dropped & bad).sum()} both drop; "
        f"{(dropped & ~bad).sum()} good ones are dropped, {(~dropped & bad).sum()} bad ones are kept.",
        details(judged, marks, recipe, "the person"),
    ]
    return "\n\n".join(parts) + "\n"


def details(judged: JudgedTable, marks: np.ndarray, recipe: CurateRecipe, reference: str) -> str:
    """The sections about single checks and thresholds. Each clip has one of `MARKS`, and `reference` names who gave them."""
    parts = [
        "## Each check",
        "How many of the clips with each mark it rejects.",
        markdown.table(("check", *MARKS), _rejected_marks(judged, marks, recipe)),
        "## The thresholds that would agree best",
        _best_thresholds(judged, marks != "keep", recipe, reference),
    ]
    return "\n\n".join(parts)


def _rejected_marks(judged: JudgedTable, marks: np.ndarray, recipe: CurateRecipe) -> Iterator[Sequence[str]]:
    """(Check, number of rejected clips with each mark); first of all clips."""
    yield "clips", *(str((marks == mark).sum()) for mark in MARKS)
    for name, _ in recipe.checks:
        rows = [f.rows for f in judged.findings if f.outcome == "fail" and f.gate.startswith(f"{name}.")]
        if rows:
            rejected = marks[np.unique(np.concatenate(rows))]
            yield name, *(str((rejected == mark).sum()) for mark in MARKS)


def _best_thresholds(judged: JudgedTable, bad: Bool[np.ndarray, " N"], recipe: CurateRecipe, reference: str) -> str:
    if len(bad) < LEAST_CLIPS or bad.all() or not bad.any():
        return f"They are learned from at least {LEAST_CLIPS} clips, some good and some bad according to {reference}."
    scores, agrees = _scores(judged.table, recipe), (judged.levels() == FAIL) == bad
    fold = distinct_texts(judged.table["source"])[1] % MAX_FOLDS  # clips of one source are alike: never on both sides
    if not fold.any():
        return "They are learned from clips of at least two sources, so that one can be held out."
    kept = np.zeros(len(bad), bool)
    for number in np.unique(fold):
        test = fold == number
        bounds = fit_bounds({bound: values[~test] for bound, values in scores.items()}, bad[~test])
        kept[test] = ~rejects(scores, bounds)[test]
    agrees_held_out = kept != bad
    gain, differ = agrees_held_out.mean() - agrees.mean(), (agrees_held_out != agrees).mean()
    text = (
        f"On sources that they were not learned from, they keep {kept.sum()} clips, among them {(kept & ~bad).sum()} of the "
        f"{(~bad).sum()} good ones. So they agree with {reference} on {_share(agrees_held_out)}; "
        f"the present thresholds on {_share(agrees)}. "
    )
    if gain <= 0:
        return text + "No other thresholds are better: keep the present ones."
    needed = math.ceil(4 * differ / gain**2)
    text += f"To tell a gain of {100 * gain:.0f} points from chance takes about {needed} clips; there are {len(bad)}."
    best = fit_bounds(scores, bad)
    options = "\n".join(f"--set checks.{c}.{s}.fail_{side}={value:.4g}" for (c, s, side), value in best.items())
    return f"{text} These figures hold if no other threshold rejects:\n\n```\n{options or 'none'}\n```"


def fit_bounds(scores: Mapping[Bound, Float64[np.ndarray, " N"]], bad: Bool[np.ndarray, " N"]) -> dict[Bound, float]:
    """The bounds that together reject most of the bad and fewest of the good clips, chosen greedily."""
    bounds: dict[Bound, float] = {}
    least_gain = max(1, len(bad) // 100)  # a threshold that settles fewer clips is learned from noise
    while len(bounds) < MAX_THRESHOLDS:
        rejected = rejects(scores, bounds)
        steps = [
            (int(((rejected | is_beyond(values, bound[2], value)) == bad).sum()), bound, value)
            for bound, values in scores.items()
            if bound not in bounds
            for value in _candidates(values)
        ]
        num_right, bound, value = max(steps, key=lambda step: step[0], default=(0, None, 0.0))
        if bound is None or num_right <= (rejected == bad).sum() + least_gain:
            break
        bounds[bound] = value
    return bounds


def rejects(scores: Mapping[Bound, Float64[np.ndarray, " N"]], bounds: Mapping[Bound, float]) -> Bool[np.ndarray, " N"]:
    """True where a clip is beyond one of the bounds."""
    rejected = np.zeros(len(next(iter(scores.values()))), bool)
    for bound, value in bounds.items():
        rejected |= is_beyond(scores[bound], bound[2], value)
    return rejected


def _scores(table: pa.Table, recipe: CurateRecipe) -> dict[Bound, Float64[np.ndarray, " N"]]:
    """The scores that the recipe rejects by."""
    return {
        (check, score, side): rules.column(table, score).astype(np.float64)
        for check, score, side, _ in rejecting_bounds(recipe.checks)
    }


def _candidates(values: Float64[np.ndarray, " N"]) -> list[float]:
    """Values between neighboring scores, about 50 at most."""
    known = np.unique(values[np.isfinite(values)])
    between = (known[1:] + known[:-1]) / 2
    return between[:: max(1, math.ceil(len(between) / 50))].tolist()


def _share(true: Bool[np.ndarray, " N"]) -> str:
    """In percent, with two standard errors."""
    return f"{100 * true.mean():.0f} % ± {200 * math.sqrt(true.mean() * (1 - true.mean()) / len(true)):.0f}"
