"""How good the thresholds are: what each one says of ground truth with controlled errors.

For every score that a check may reject by:

* *Good* are the true labels and those with one mild corruption; *bad* are those with one harmful corruption that the score is there
  to notice.
* The **precision** of a bound is the share of bad clips among those that it rejects, if good and bad are equally many.
* The bound for 95 % precision is the strictest that keeps it; the bound for 95 % recall is the loosest that still rejects 95 % of
  the bad. Any bound between the two will do, and the suggested one is their geometric mean.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import numpy as np

from curate import measure
from curate.check import Check, Side, is_beyond, rejecting_bounds
from curate.checks import Checks
from pipelines.evaluate.thresholds import markdown
from pipelines.evaluate.thresholds.corrupt import CORRUPTIONS, Corruption, changed
from shared.clip import AnnotatedClip
from shared.errors import InputError

BETWEEN = 3
"""Strengths that are tried between mild and harmful, evenly spaced in their logarithm."""

_ERROR_HEAD = ("error", "mild", "harmful", "harmful rejected", "95 % rejected from", "mild kept", "by")
_GATE_HEAD = (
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

MOST = 0.95
"""The precision and the recall that bounds are given for; errors that are rejected less often count as not caught."""
CAUGHT = 0.5
"""A score is named beside an error if it rejects at least this share of the clips with it."""

Scores = dict[str, float]


@dataclass(kw_only=True, eq=False)
class Observations:
    """Scores of true clips, and of the same clips with each corruption."""

    true: list[Scores] = field(default_factory=list)
    sources: list[str] = field(default_factory=list)
    """Of the true clips."""
    mild: dict[str, list[Scores]] = field(default_factory=dict)
    harmful: dict[str, list[Scores]] = field(default_factory=dict)
    between: dict[str, dict[float, list[Scores]]] = field(default_factory=dict)
    """Corruption -> strength between mild and harmful -> scores."""

    @property
    def all_mild(self) -> list[Scores]:
        return [row for rows in self.mild.values() for row in rows]


@dataclass(frozen=True, kw_only=True)
class Gate:
    """The quality of one bound, and the bounds that the score could have."""

    check: str
    score: str
    exists_for: tuple[str, ...]
    """Errors of labels."""
    side: Side
    bound: float
    precision: float
    recall: float
    """Share of rejected clips among those with a harmful corruption that the score is there to notice."""
    true_kept: float
    """Share of true clips that are kept."""
    mild_kept: float
    bound_for_precision: float | None
    bound_for_recall: float | None

    @property
    def suggested(self) -> float | None:
        a, b = self.bound_for_precision, self.bound_for_recall
        if a is None or b is None:
            return a
        stricter_first = a <= b if self.side == "above" else a >= b
        return float(np.sqrt(a * b)) if stricter_first and a * b > 0 else a


def observe(clips: Iterable[AnnotatedClip], seed: int = 0) -> Observations:
    """Measure every clip with every corruption. Raises InputError if a clip lacks a true label."""
    observations = Observations()
    for number, clip in enumerate(clips):
        if None in (clip.depth, clip.cameras, clip.flow, clip.motion):
            raise InputError(f"{clip.id}: calibration asks for true depth, cameras, flow and motion")
        if clip.depth is not None and not clip.depth.valid.any():
            raise InputError(f"{clip.id}: no pixel has a depth, calibration asks for true ones")
        observations.true.append(measure.scores(clip))
        observations.sources.append(clip.source)
        for index, corruption in enumerate(CORRUPTIONS):
            for strength, rows in _strengths(observations, corruption):
                corrupted = corruption.apply(clip, strength, np.random.default_rng([seed, number, index]))
                if changed(clip, corrupted):
                    rows.append(measure.scores(corrupted))
    if not observations.true:
        raise InputError("calibration asks for clips with ground truth, found none")
    return observations


def _strengths(observations: Observations, corruption: Corruption) -> list[tuple[float, list[Scores]]]:
    """(Strength, the list that its scores go to), from mild to harmful."""
    name = corruption.name
    harmful = (corruption.harmful, observations.harmful.setdefault(name, []))
    if corruption.mild is None:
        return [harmful]
    mild = (corruption.mild, observations.mild.setdefault(name, []))
    steps = np.geomspace(corruption.mild, corruption.harmful, BETWEEN + 2)[1:-1].tolist()
    between = observations.between.setdefault(name, {})
    return [mild, *((strength, between.setdefault(strength, [])) for strength in steps), harmful]


def page(observations: Observations, checks: Checks, command: str) -> str:
    """What each gate says of the errors, as Markdown."""
    recall = recall_of(observations, checks)
    missed = ", ".join(name for name, by_score in recall.items() if by_score["any"] < MOST) or "none"
    true_kept, mild_kept = (
        markdown.percent(1 - rejected_share(rows, checks)) for rows in (observations.true, observations.all_mild)
    )
    sources = f", {min(observations.sources)} to {max(observations.sources)}" if observations.sources else ""
    return f"""# How well the checks find corrupted labels

Made by `{command}` from {len(observations.true)} clips with exact ground truth{sources}. Their labels are given one error at a
time: *mild* is what we still want to train on, *harmful* teaches something false. Pixels are at 720 wide.

Of untouched clips {true_kept} are kept; of those with a mild error {mild_kept}.

## Which errors are caught

{markdown.table(_ERROR_HEAD, _error_rows(observations, checks, recall))}

*95 % rejected from* is the least strength, of {BETWEEN} between mild and harmful and harmful itself, from which on 95 %
of the clips are rejected: what is weaker may pass. Not caught at 95 %: {missed}. A clip whose labels an error leaves as they were
(the order of a static camera's poses) is not counted.

## Each threshold

Precision and recall are of the harmful errors that a score exists for, against untouched and mildly wrong clips in equal number.
Any threshold between the one for 95 % precision (the strictest) and the one for 95 % recall (the loosest) does on these clips. The
thresholds that ship lie between, nearer to the loose end, because real labels have more kinds of errors.

{markdown.table(_GATE_HEAD, _gate_rows(observations, checks))}
"""


def _error_rows(
    observations: Observations, checks: Checks, recall: dict[str, dict[str, float]]
) -> Iterator[tuple[str, ...]]:
    for corruption in CORRUPTIONS:
        if corruption.name not in recall:
            continue
        by_score = recall[corruption.name]
        smallest = rejected_from(observations, corruption, checks)
        mild = observations.mild.get(corruption.name)
        caught = sorted((-share, score) for score, share in by_score.items() if score != "any" and share >= CAUGHT)
        yield (
            corruption.name,
            corruption.what.format(corruption.mild) if corruption.mild is not None else "–",
            corruption.what.format(corruption.harmful),
            f"{markdown.percent(by_score['any'])} of {len(observations.harmful[corruption.name])}",
            "–" if smallest is None else corruption.what.format(smallest),
            markdown.percent(1 - rejected_share(mild, checks)) if mild else "–",
            ", ".join(score for _, score in caught) or "–",
        )


def _gate_rows(observations: Observations, checks: Checks) -> Iterator[tuple[str, ...]]:
    for gate in gates(observations, checks):
        yield (
            gate.score,
            f"{gate.side} {gate.bound:g}",
            ", ".join(gate.exists_for),
            markdown.percent(gate.precision),
            markdown.percent(gate.recall),
            markdown.percent(gate.true_kept),
            markdown.percent(gate.mild_kept),
            markdown.number(gate.bound_for_precision),
            markdown.number(gate.bound_for_recall),
        )


def rejected_from(observations: Observations, corruption: Corruption, checks: Checks) -> float | None:
    """The smallest tried strength from which on `MOST` clips are rejected; None: not even at the harmful one."""
    by_strength = observations.between.get(corruption.name, {}) | {
        corruption.harmful: observations.harmful.get(corruption.name, [])
    }
    smallest = None
    for strength, rows in sorted(by_strength.items(), reverse=True):
        if not rows or rejected_share(rows, checks) < MOST:
            break
        smallest = strength
    return smallest


def gates(observations: Observations, checks: Checks) -> list[Gate]:
    """One for every bound that rejects, of the scores that exist for some error of labels."""
    notices = {
        score: errors for _, check in checks if isinstance(check, Check) for score, errors in check.notices.items()
    }
    return [_gate(observations, notices[bound[1]], *bound) for bound in rejecting_bounds(checks) if bound[1] in notices]


def recall_of(observations: Observations, checks: Checks) -> dict[str, dict[str, float]]:
    """Corruption -> score -> share of its harmful clips that the score rejects; `any`: that at least one score rejects."""
    return {name: _rejected_shares(rows, checks) for name, rows in observations.harmful.items() if rows}


def rejected_share(rows: list[Scores], checks: Checks) -> float:
    """Share of clips that at least one score rejects."""
    return _rejected_shares(rows, checks)["any"]


def _rejected_shares(rows: list[Scores], checks: Checks) -> dict[str, float]:
    rejected = {"any": np.zeros(len(rows), bool)}
    for _, score, side, bound in rejecting_bounds(checks):
        beyond = is_beyond(_values(rows, score), side, bound)
        rejected[score] = rejected.get(score, False) | beyond
        rejected["any"] = rejected["any"] | beyond
    return {score: float(clips.mean()) for score, clips in rejected.items()}


def _gate(
    observations: Observations, exists_for: tuple[str, ...], check: str, score: str, side: Side, bound: float
) -> Gate:
    mild = observations.all_mild
    harmful = [row for name in exists_for for row in observations.harmful.get(name, [])]
    good, bad = (_measured(rows, score) for rows in ([*observations.true, *mild], harmful))
    recall, false = float(is_beyond(bad, side, bound).mean()), float(is_beyond(good, side, bound).mean())
    return Gate(
        check=check,
        score=score,
        exists_for=exists_for,
        side=side,
        bound=bound,
        precision=recall / (recall + false) if recall + false else 1.0,
        recall=recall,
        true_kept=1 - float(is_beyond(_values(observations.true, score), side, bound).mean()),
        mild_kept=1 - float(is_beyond(_values(mild, score), side, bound).mean()),
        bound_for_precision=_strictest_bound(good, bad, side),
        bound_for_recall=_loosest_bound(bad, side),
    )


def _strictest_bound(good: np.ndarray, bad: np.ndarray, side: Side) -> float | None:
    """The strictest bound with a precision of `MOST`, if good and bad are equally many; None: there is none."""
    candidates = np.unique(np.concatenate((good, bad)))
    for bound in candidates if side == "above" else candidates[::-1]:
        hit, false = is_beyond(bad, side, bound).mean(), is_beyond(good, side, bound).mean()
        if hit and hit / (hit + false) >= MOST:
            return float(bound)
    return None


def _loosest_bound(bad: np.ndarray, side: Side) -> float | None:
    """The loosest bound with a recall of `MOST`."""
    if not len(bad):
        return None
    from_good = np.sort(bad) if side == "above" else np.sort(bad)[::-1]
    missed = int((1 - MOST) * len(bad))
    return float(np.nextafter(from_good[missed], -np.inf if side == "above" else np.inf))


def _values(rows: list[Scores], score: str) -> np.ndarray:
    return np.array([row.get(score, np.nan) for row in rows], np.float64)


def _measured(rows: list[Scores], score: str) -> np.ndarray:
    values = _values(rows, score)
    return values[np.isfinite(values)]
