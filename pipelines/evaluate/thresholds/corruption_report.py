"""The report on corrupted labels: what each threshold says of ground truth with controlled errors.

For every score that a check may reject by:

* *Good* are the true labels and those with one mild corruption; *bad* are those with one harmful corruption that the
  score is there to notice.
* The **precision** of a threshold is the share of bad clips among those that it rejects, with balanced classes.
* The threshold for 95 % precision is the strictest that keeps it; the threshold for 95 % recall is the loosest that
  still rejects 95 % of the bad clips. Any threshold between the two will do.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import numpy as np

from ....curate import measure
from ....curate.check import Side, is_beyond, rejecting_thresholds
from ....curate.checks import Checks
from ....curate.verdicts.rules import derive
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from .. import tables
from .corrupt import CORRUPTIONS, Corruption, labels_differ

NUM_BETWEEN = 3
"""The number of strengths that are tried between mild and harmful, evenly spaced in their logarithm."""

_ERROR_HEAD = ("error", "mild", "harmful", "harmful rejected", "95 % rejected from", "mild kept", "by")
_THRESHOLD_HEAD = (
    "score",
    "rejects",
    "exists for",
    "precision",
    "recall",
    "untouched kept",
    "mild kept",
    "95 % precision from",
    "95 % recall up to",
)

TARGET_SHARE = 0.95
"""The precision and the recall that thresholds should reach. An error with a lower recall counts as not caught."""
MIN_NAMED_SHARE = 0.5
"""A score is named beside an error if it rejects at least this share of the clips with it."""

Scores = dict[str, float]


@dataclass(kw_only=True, eq=False)
class CorruptionScores:
    """The scores of clips with ground-truth labels, before and after artificial errors are added to them.

    `true` holds the scores of the untouched clips. `mild` and `harmful` hold, by the name of the corruption, the scores
    at a strength that training tolerates and at one that it does not.
    """

    true: list[Scores] = field(default_factory=list)
    sources: list[str] = field(default_factory=list)
    """The sources of the true clips."""
    mild: dict[str, list[Scores]] = field(default_factory=dict)
    harmful: dict[str, list[Scores]] = field(default_factory=dict)
    between: dict[str, dict[float, list[Scores]]] = field(default_factory=dict)
    """Corruption -> strength between mild and harmful -> scores."""

    @property
    def all_mild(self) -> list[Scores]:
        return [row for rows in self.mild.values() for row in rows]


def score_corruptions(clips: Iterable[AnnotatedClip], seed: int = 0) -> CorruptionScores:
    """Computes the scores of each clip, first untouched and then with every corruption at every strength.

    A corruption that leaves the labels unchanged is skipped. Raises InputError if a clip lacks a ground-truth label.
    """
    observations = CorruptionScores()
    for number, clip in enumerate(clips):
        if None in (clip.depth, clip.cameras, clip.flow, clip.motion):
            raise InputError(f"{clip.id}: lacks a label, but calibration needs true depth, cameras, flow and motion")
        if clip.depth is not None and not clip.depth.valid.any():
            raise InputError(f"{clip.id}: no pixel has a depth, but calibration needs true depth")

        observations.true.append(measure.scores(clip))
        observations.sources.append(clip.source)
        for index, corruption in enumerate(CORRUPTIONS):
            for strength, rows in _list_strengths(observations, corruption):
                corrupted = corruption.apply(clip, strength, np.random.default_rng([seed, number, index]))
                if labels_differ(clip, corrupted):
                    rows.append(measure.scores(corrupted))

    if not observations.true:
        raise InputError("calibration needs clips with ground truth, but found none")
    return observations


def _list_strengths(observations: CorruptionScores, corruption: Corruption) -> list[tuple[float, list[Scores]]]:
    """Lists the magnitudes, from mild to harmful, at which an artificial label error is added to test quality checks.

    Returns (magnitude, results) pairs. `results` is a list inside `observations`, to which the caller appends scores.
    """
    name = corruption.name
    harmful = (corruption.harmful, observations.harmful.setdefault(name, []))
    if corruption.mild is None:
        return [harmful]

    mild = (corruption.mild, observations.mild.setdefault(name, []))
    steps = np.geomspace(corruption.mild, corruption.harmful, NUM_BETWEEN + 2)[1:-1].tolist()
    between = observations.between.setdefault(name, {})
    return [mild, *((strength, between.setdefault(strength, [])) for strength in steps), harmful]


def format_report(observations: CorruptionScores, checks: Checks, command: str) -> str:
    """Formats a Markdown report of how often the quality checks reject clips with artificially corrupted labels."""
    recall = compute_recall(observations, checks)
    missed = ", ".join(name for name, by_score in recall.items() if by_score["any"] < TARGET_SHARE) or "none"
    true_kept, mild_kept = (
        tables.percent(1 - rejected_share(rows, checks)) for rows in (observations.true, observations.all_mild)
    )
    sources = f", {min(observations.sources)} to {max(observations.sources)}" if observations.sources else ""

    return f"""# How well the checks find corrupted labels

Made by `{command}` from {len(observations.true)} clips with exact ground truth{sources}. Their labels are given one error at a
time: a *mild* error is acceptable in training, and a *harmful* one is not. Pixel distances refer to a width of 720.

Of untouched clips {true_kept} are kept; of those with a mild error {mild_kept}.

## Which errors are caught

{tables.markdown(_ERROR_HEAD, _format_corruption_rows(observations, checks, recall))}

Each error is tried at its harmful strength, and at {NUM_BETWEEN} strengths between mild and harmful. *95 % rejected from* is the
smallest strength from which 95 % of the clips are rejected, so weaker errors may pass. Not caught at 95 %: {missed}.
A clip is not counted if the error leaves its labels unchanged, as when the poses of a fixed camera are shuffled.

## Each threshold

Precision and recall refer to the harmful errors that a score should detect, mixed with as many untouched and mildly wrong clips.
On these clips, any threshold works between the one for 95 % precision (the strictest) and the one for 95 % recall (the loosest).
The default thresholds lie nearer to the loose end, because real labels have more kinds of errors.

{tables.markdown(_THRESHOLD_HEAD, rate_thresholds(observations, checks))}
"""


def _format_corruption_rows(
    observations: CorruptionScores, checks: Checks, recall: dict[str, dict[str, float]]
) -> Iterator[tuple[str, ...]]:
    """Yields a table row for each kind of corruption: its strengths, how often it is rejected, and by which scores.

    `recall` gives, by corruption and score, the share of the harmfully corrupted clips that are rejected.
    """
    for corruption in CORRUPTIONS:
        if corruption.name not in recall:
            continue
        by_score = recall[corruption.name]
        weakest_rejected = find_weakest_rejected(observations, corruption, checks)
        mild = observations.mild.get(corruption.name)
        caught = sorted(
            (-share, score) for score, share in by_score.items() if score != "any" and share >= MIN_NAMED_SHARE
        )
        yield (
            corruption.name,
            corruption.what.format(corruption.mild) if corruption.mild is not None else "–",
            corruption.what.format(corruption.harmful),
            f"{tables.percent(by_score['any'])} of {len(observations.harmful[corruption.name])}",
            "–" if weakest_rejected is None else corruption.what.format(weakest_rejected),
            tables.percent(1 - rejected_share(mild, checks)) if mild else "–",
            ", ".join(score for _, score in caught) or "–",
        )


def rate_thresholds(observations: CorruptionScores, checks: Checks) -> Iterator[tuple[str, ...]]:
    """Yields a table row for each rejection threshold, with its precision and recall on the corrupted clips.

    A score is rated only on the corruptions that it is meant to detect, and is skipped if there are none.
    `_THRESHOLD_HEAD` names the columns.
    """
    targets = {score: errors for _, check in checks if check for score, errors in check.notices.items()}
    for _, score, side, threshold in rejecting_thresholds(checks):
        if score not in targets:
            continue
        true = _collect_score(observations.true, score)
        mild = _collect_score(observations.all_mild, score)
        harmful = _collect_score([row for name in targets[score] for row in observations.harmful.get(name, [])], score)
        good, bad = (values[np.isfinite(values)] for values in (np.concatenate((true, mild)), harmful))

        recall, false_alarms, true_rejected, mild_rejected = (
            is_beyond(values, side, threshold).mean() for values in (bad, good, true, mild)
        )
        precision = recall / (recall + false_alarms) if recall + false_alarms else 1.0
        shares = precision, recall, 1 - true_rejected, 1 - mild_rejected
        strictest = _find_strictest_threshold(good, bad, side)
        loosest = _find_loosest_threshold(bad, side)
        thresholds = map(tables.number, (strictest, loosest))
        yield score, f"{side} {threshold:g}", ", ".join(targets[score]), *map(tables.percent, shares), *thresholds


def find_weakest_rejected(observations: CorruptionScores, corruption: Corruption, checks: Checks) -> float | None:
    """Finds the smallest strength of an artificial label error from which on the quality checks reliably catch it.

    Reliably means that they reject at least `TARGET_SHARE` of the clips. Only strengths above `corruption.mild` are
    considered. Returns None if not even the highest is caught.
    """
    harmful_scores = observations.harmful.get(corruption.name, [])
    by_strength = observations.between.get(corruption.name, {}) | {corruption.harmful: harmful_scores}
    smallest = None
    for strength, rows in sorted(by_strength.items(), reverse=True):
        if not rows or rejected_share(rows, checks) < TARGET_SHARE:
            break
        smallest = strength
    return smallest


def compute_recall(observations: CorruptionScores, checks: Checks) -> dict[str, dict[str, float]]:
    """Returns the share of harmfully corrupted clips that are rejected, by corruption and by score (or `any`)."""
    return {name: _rejected_shares(rows, checks) for name, rows in observations.harmful.items() if rows}


def rejected_share(rows: list[Scores], checks: Checks) -> float:
    """Returns the share of the clips that at least one score rejects."""
    return _rejected_shares(rows, checks)["any"]


def _rejected_shares(rows: list[Scores], checks: Checks) -> dict[str, float]:
    """Computes, for each score, the fraction of clips that are rejected because of it.

    The extra key `any` has the fraction that is rejected by at least one score.
    """
    rejected = {"any": np.zeros(len(rows), bool)}
    for _, score, side, threshold in rejecting_thresholds(checks):
        beyond = is_beyond(derive(score, lambda stored: _collect_score(rows, stored)), side, threshold)
        rejected[score] = rejected.get(score, False) | beyond
        rejected["any"] = rejected["any"] | beyond
    return {score: float(clips.mean()) for score, clips in rejected.items()}


def _find_strictest_threshold(good: np.ndarray, bad: np.ndarray, side: Side) -> float | None:
    """Finds the score threshold that rejects the most clips while at least 95 % of the rejected ones are truly bad.

    `good` and `bad` hold the scores of the two classes, which are weighted equally. Returns None if no threshold
    reaches that precision (`TARGET_SHARE`).
    """
    candidates = np.unique(np.concatenate((good, bad)))
    for threshold in candidates if side == "above" else candidates[::-1]:
        recall = is_beyond(bad, side, threshold).mean()
        false_alarms = is_beyond(good, side, threshold).mean()
        if recall and recall / (recall + false_alarms) >= TARGET_SHARE:
            return float(threshold)
    return None


def _find_loosest_threshold(bad: np.ndarray, side: Side) -> float | None:
    """Finds the loosest threshold that still rejects `TARGET_SHARE` of the bad clips."""
    if not len(bad):
        return None
    from_good = np.sort(bad) if side == "above" else np.sort(bad)[::-1]
    missed = int((1 - TARGET_SHARE) * len(bad))
    return float(np.nextafter(from_good[missed], -np.inf if side == "above" else np.inf))


def _collect_score(rows: list[Scores], score: str) -> np.ndarray:
    return np.array([row.get(score, np.nan) for row in rows], np.float64)
