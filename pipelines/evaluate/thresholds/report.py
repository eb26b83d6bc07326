"""The calibration report: how well the verdicts of `curate` agree with marks that say which clips are right.

The marks are a person's reviews, or follow from errors against ground truth. The report also learns the thresholds that
agree best.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import numpy as np
from jaxtyping import Bool, Float64

from ....curate.check import OUTCOMES, Side, is_beyond, rejecting_thresholds
from ....curate.config import CurateRecipe
from ....curate.verdicts import rules
from ....curate.verdicts.quality import quality
from ....curate.verdicts.reviews import MARKS
from ....curate.verdicts.rules import JudgedTable
from ....shared.shards.index import distinct_texts
from ....shared.shards.selection import LABELS
from .. import tables
from ..labels.criteria import Criterion, Rule

stats: Any = import_module("scipy.stats")  # pyright would spend many minutes on inferring its types

MAX_FOLDS = 25
"""The most folds of the cross-validation. Up to this many sources, each is held out alone."""
MAX_THRESHOLDS = 6
MIN_CLIPS_TO_LEARN = 20
MIN_CLIPS_TO_CORRELATE = 8

Threshold = tuple[str, str, Side]
"""Check, score and side of a threshold that rejects."""
Clips = Bool[np.ndarray, " N"]

_MARKS = {"cameras": "wrong camera", "depth": "wrong depth", "coverage": "wrong depth", "dynamic": "wrong mask"}
_COUNTS = ("clips", "right", "kept", "kept that are right", "right that are kept", "right that are flagged")
_THRESHOLDS = ("score", "rejects", "clips", "wrong", "right, alone", "95 % of right within")


@dataclass(frozen=True, kw_only=True, eq=False)
class ReferenceVerdicts:
    """Says which clips really have correct labels, according to a human reviewer or to ground truth.

    The automatic verdicts of `curate` are evaluated against these. The clips are in the same order in both.
    """

    name: str
    """Who gave the marks: the person, or the ground truth."""
    marks: np.ndarray
    """`keep` for a right clip, otherwise what is wrong with it."""
    errors: Sequence[Mapping[str, float]] = ()
    rule: Rule | None = None
    """The rule by which the marks follow from `errors`."""

    @classmethod
    def from_errors(cls, errors: Sequence[Mapping[str, float]], rule: Rule) -> "ReferenceVerdicts":
        """Derives each clip's correct verdict, such as "keep" or "wrong depth", from its errors against ground truth.

        `rule` says how accurate each label must be. If several labels are wrong, the verdict names the first.
        """
        marks = []
        for clip_errors in errors:
            wrong = next((label for label, is_right in rule.labels(clip_errors).items() if not is_right), None)
            marks.append("keep" if wrong is None else _MARKS.get(wrong, f"wrong {wrong}"))
        return cls(name="the ground truth", marks=np.array(marks), errors=errors, rule=rule)

    @property
    def right(self) -> Clips:
        return self.marks == "keep"


def format_report(
    judged: JudgedTable, reference: ReferenceVerdicts, recipe: CurateRecipe, command: str, held_out: Clips | None = None
) -> str:
    """Formats a Markdown report of how well the verdicts of `curate` agree with ground truth or a human reviewer.

    The clips that the mask `held_out` marks are also counted separately, and no proposal depends on them.
    """
    right = reference.right
    held_out = np.zeros_like(right) if held_out is None else held_out
    kept = judged.levels() <= OUTCOMES.index(recipe.keep)
    marks = list(dict.fromkeys((*MARKS, *reference.marks.tolist())))
    sections = [
        f"# Verdicts and {reference.name}",
        f"Made by `{command}`.",
        f"Of {len(right)} clips the verdict agrees with {reference.name} on {(kept == right).sum()}, "
        f"{_format_share(kept == right)}: {(kept & right).sum()} both keep, {(~kept & ~right).sum()} both drop; "
        f"{(~kept & right).sum()} right ones are dropped, {(kept & ~right).sum()} wrong ones are kept.",
        tables.markdown(("recordings", *_COUNTS, "quality AUC"), _count_clips(judged, right, kept, recipe, held_out)),
        "The AUC is the probability that a right clip has a higher quality than a wrong one; 0.5 is chance.",
    ]

    criteria = [] if reference.rule is None else reference.rule.criteria
    criteria = [criterion for criterion in criteria if any(criterion.metric in clip for clip in reference.errors)]
    if criteria:
        labels = _count_labels(judged, reference)
        sections += [
            "## Each label",
            tables.markdown(("label", "passed that are right", "right that passed"), labels),
            tables.markdown(("error", "wrong if", "clips", "rejected"), _count_failures(criteria, reference, kept)),
        ]

    thresholds = _rate_thresholds(judged, reference, recipe, criteria, held_out)
    sections += [
        "## Each check",
        "Each cell counts the clips that a check rejects, "
        "among the right clips (`keep`) or those with one kind of error.",
        tables.markdown(("check", *marks), _count_rejected(judged, reference.marks, marks, recipe)),
        "## Each threshold",
        "Each row counts the clips that a threshold rejects, the wrong ones among them, and the right ones that only "
        "it rejects. Further columns are Spearman's rank correlations with each error, positive where a worse score "
        "goes with a larger error.",
        tables.markdown((*_THRESHOLDS, *(criterion.metric for criterion in criteria)), thresholds),
        "## The thresholds that would agree best",
        _propose_thresholds(judged, reference, kept, recipe, held_out),
    ]
    return "\n\n".join(sections) + "\n"


def _count_clips(
    judged: JudgedTable, right: Clips, kept: Clips, recipe: CurateRecipe, held_out: Clips
) -> Iterator[Sequence[object]]:
    """Yields table rows that compare the clips that curation keeps with the clips whose labels are really right.

    A row has the counts, precision, recall, the right clips that are flagged, and the AUC of the quality score. There
    is one for all clips and, if some are held out, one for those and one for the others.
    """
    qualities = quality(judged, recipe)
    flagged = judged.levels() == OUTCOMES.index("flag")
    splits = {"held out": held_out, "others": ~held_out} if held_out.any() else {}

    for name, rows in (splits | {"all": np.ones_like(right)}).items():
        counts = (np.count_nonzero(rows & clips) for clips in (rows, right, kept))
        fractions = map(_format_count, (right[rows & kept], kept[rows & right], flagged[rows & right]))
        yield name, *counts, *fractions, tables.number(_auc(qualities[rows & right], qualities[rows & ~right]))


def _auc(right_scores: np.ndarray, wrong_scores: np.ndarray) -> float | None:
    """Returns the area under the ROC curve, or None unless there are both right and wrong clips."""
    pairs = len(right_scores) * len(wrong_scores)
    if not pairs:
        return None
    test = stats.mannwhitneyu(right_scores, wrong_scores, method="asymptotic")
    return float(test.statistic) / pairs


def _count_labels(judged: JudgedTable, reference: ReferenceVerdicts) -> Iterator[Sequence[str]]:
    """Yields a table row for each measured label, with the precision and recall of curation's decision to use it."""
    assert reference.rule is not None
    clips = [reference.rule.labels(errors) for errors in reference.errors]
    for label, is_usable in zip(LABELS, judged.is_usable().T):
        if any(measured := [label in clip for clip in clips]):
            right = np.array([clip[label] for clip in clips if label in clip])
            is_usable = is_usable[measured]
            yield label, _format_count(right[is_usable]), _format_count(is_usable[right])


def _count_failures(
    criteria: Sequence[Criterion], reference: ReferenceVerdicts, kept: Clips
) -> Iterator[Sequence[object]]:
    """Yields a table row per accuracy requirement: how many clips violate it, and how many of those are not kept."""
    for criterion in criteria:
        fails = np.array([criterion.fails(clip) for clip in reference.errors])
        also = " and {} above {:g}".format(*criterion.unless) if criterion.unless else ""
        yield (
            criterion.name,
            f"{criterion.metric} {criterion.side} {criterion.threshold:g}{also}",
            fails.sum(),
            (fails & ~kept).sum(),
        )


def _count_rejected(
    judged: JudgedTable, marks: np.ndarray, columns: Sequence[str], recipe: CurateRecipe
) -> Iterator[Sequence[object]]:
    """Yields table rows that count clips by reference verdict: first all clips, then those that each check rejects.

    `marks` holds each clip's reference verdict, such as "keep" or "wrong depth".
    """
    yield "clips", *((marks == mark).sum() for mark in columns)
    for name, _ in recipe.checks:
        if rows := [f.rows for f in judged.findings if f.outcome == "fail" and f.gate.startswith(f"{name}.")]:
            rejected = marks[np.unique(np.concatenate(rows))]
            yield name, *((rejected == mark).sum() for mark in columns)


def _rate_thresholds(
    judged: JudgedTable,
    reference: ReferenceVerdicts,
    recipe: CurateRecipe,
    criteria: Sequence[Criterion],
    held_out: Clips,
) -> Iterator[Sequence[object]]:
    """Yields a report row for each rejection threshold, which shows how well it detects clips with wrong labels.

    After the score and its threshold, the columns are:

    * the number of clips that it rejects;
    * how many of those really have wrong labels;
    * how many correct clips are lost to this threshold alone;
    * the threshold that would keep 95 % of the correct clips that are not held out;
    * the score's rank correlation with each error against ground truth.
    """
    right = reference.right
    is_only_failure = judged.count_failures() == 1
    for check, score, side, threshold in rejecting_thresholds(recipe.checks):
        values = rules.column(judged.table, score).astype(np.float64)
        if not np.isfinite(values).any():
            continue

        rejected = np.zeros_like(right)
        for finding in judged.findings:
            if (finding.gate, finding.outcome) == (f"{check}.{score}", "fail"):
                rejected[finding.rows] = True

        right_values = values[right & ~held_out & np.isfinite(values)]
        within = float(np.quantile(right_values, 0.05 if side == "below" else 0.95)) if len(right_values) else None
        counts = rejected.sum(), (rejected & ~right).sum(), (rejected & right & is_only_failure).sum()
        correlations = (_correlate(values, side, reference, criterion) for criterion in criteria)
        yield score, f"{side} {threshold:g}", *counts, *map(tables.number, (within, *correlations))


def _correlate(
    scores: Float64[np.ndarray, " N"], side: Side, reference: ReferenceVerdicts, error: Criterion
) -> float | None:
    """Returns Spearman's correlation between a score and a true error, or None if it cannot be estimated.

    It is positive if a worse score goes with a worse error.
    """
    errors = np.array([clip.get(error.metric, np.nan) for clip in reference.errors])
    both = np.isfinite(scores) & np.isfinite(errors)
    if both.sum() < MIN_CLIPS_TO_CORRELATE or not np.ptp(scores[both]) or not np.ptp(errors[both]):
        return None
    correlation = stats.spearmanr(scores[both], errors[both])
    return correlation.statistic if side == error.side else -correlation.statistic


def _propose_thresholds(
    judged: JudgedTable, reference: ReferenceVerdicts, kept: Clips, recipe: CurateRecipe, held_out: Clips
) -> str:
    """Fits new rejection thresholds, cross-validates them by video, and returns a recommendation as Markdown.

    Args:
        kept: Marks the clips that the present thresholds keep.
        held_out: Marks the clips that only test the proposal. They take no part in fitting or choosing it.
    """
    all_scores: dict[Threshold, np.ndarray] = {
        (check, score, side): rules.column(judged.table, score).astype(np.float64)
        for check, score, side, _ in rejecting_thresholds(recipe.checks)
    }
    scores = {threshold: values[~held_out] for threshold, values in all_scores.items()}
    bad = ~reference.right[~held_out]
    agrees = (kept == reference.right)[~held_out]
    if len(bad) < MIN_CLIPS_TO_LEARN or bad.all() or not bad.any():
        clips = "clips that are not held out" if held_out.any() else "clips"
        return f"Proposing thresholds needs at least {MIN_CLIPS_TO_LEARN} {clips}, some right and some wrong."

    # Clips of one source are alike, so they are never on both sides.
    fold = distinct_texts(judged.table.filter(~held_out)["source"])[1] % MAX_FOLDS
    if not fold.any():
        return "Proposing thresholds needs clips of at least two sources, so that one can be held out."

    would_keep = _cross_validate(scores, bad, fold)
    would_agree = would_keep != bad
    gain = would_agree.mean() - agrees.mean()
    share_changed = (would_agree != agrees).mean()
    text = (
        f"In cross-validation over videos, the proposed thresholds keep {would_keep.sum()} clips, "
        f"among them {(would_keep & ~bad).sum()} of the {(~bad).sum()} right ones. So they agree with {reference.name} "
        f"on {_format_share(would_agree)}; the present thresholds on {_format_share(agrees)}. "
    )
    if gain <= 0:
        return text + "No other thresholds are better: keep the present ones."

    # With this many clips, the gain is two standard errors.
    clips_needed = math.ceil(4 * share_changed / gain**2)
    text += (
        f"To tell a gain of {100 * gain:.0f} points from chance takes about {clips_needed} clips; there are {len(bad)}."
    )
    best = fit_thresholds(scores, bad)
    if held_out.any():
        proposed = (is_rejected(all_scores, best) != reference.right)[held_out]
        present = (kept == reference.right)[held_out]
        text += (
            f" Of the held-out clips, the proposed thresholds judge {_format_count(proposed)} correctly, "
            f"and the present ones {_format_count(present)}."
        )
    options = "\n".join(f"--set checks.{c}.{s}.fail_{side}={value:.4g}" for (c, s, side), value in best.items())
    return f"{text} These figures hold if no other threshold rejects:\n\n```\n{options or 'none'}\n```"


def _cross_validate(scores: Mapping[Threshold, Float64[np.ndarray, " N"]], bad: Clips, fold: np.ndarray) -> Clips:
    """Marks the clips that pass the thresholds which are fitted on all folds but their own."""
    kept = np.zeros(len(bad), bool)
    for number in np.unique(fold):
        test = fold == number
        thresholds = fit_thresholds({threshold: values[~test] for threshold, values in scores.items()}, bad[~test])
        kept[test] = ~is_rejected(scores, thresholds)[test]
    return kept


def fit_thresholds(scores: Mapping[Threshold, Float64[np.ndarray, " N"]], bad: Clips) -> dict[Threshold, float]:
    """Greedily chooses up to `MAX_THRESHOLDS` score thresholds that together best separate bad clips from good ones.

    It stops early when a further threshold would correct the verdicts of too few clips.
    """
    thresholds: dict[Threshold, float] = {}
    least_gain = max(1, len(bad) // 100)  # a gain of no more than this many clips may be noise
    while len(thresholds) < MAX_THRESHOLDS:
        rejected = is_rejected(scores, thresholds)
        trials: list[tuple[int, Threshold, float]] = []
        for threshold, values in scores.items():
            if threshold in thresholds:
                continue
            _, _, side = threshold
            for value in _list_candidate_thresholds(values):
                would_reject = rejected | is_beyond(values, side, value)
                trials.append((int((would_reject == bad).sum()), threshold, value))

        num_right, threshold, value = max(trials, key=lambda trial: trial[0], default=(0, None, 0.0))
        if threshold is None or num_right <= (rejected == bad).sum() + least_gain:
            break
        thresholds[threshold] = value
    return thresholds


def is_rejected(scores: Mapping[Threshold, Float64[np.ndarray, " N"]], thresholds: Mapping[Threshold, float]) -> Clips:
    """True where a clip is beyond one of the thresholds."""
    rejected = np.zeros(len(next(iter(scores.values()))), bool)
    for threshold, value in thresholds.items():
        rejected |= is_beyond(scores[threshold], threshold[2], value)
    return rejected


def _list_candidate_thresholds(values: Float64[np.ndarray, " N"]) -> list[float]:
    """Lists up to 50 midpoints between neighboring scores."""
    distinct = np.unique(values[np.isfinite(values)])
    midpoints = (distinct[1:] + distinct[:-1]) / 2
    return midpoints[:: max(1, math.ceil(len(midpoints) / 50))].tolist()


def _format_count(flags: Clips) -> str:
    return f"{flags.sum()} of {len(flags)}"


def _format_share(flags: Clips) -> str:
    """Formats the share of true values in percent, ± two standard errors."""
    return f"{100 * flags.mean():.0f} % ± {200 * math.sqrt(flags.mean() * (1 - flags.mean()) / len(flags)):.0f}"
