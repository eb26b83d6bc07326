"""Tightens all thresholds on label errors by one factor, for the paper's sweep of confidence thresholds."""

from ....curate.check import Thresholds, thresholds_of
from ....shared.config import Config


def tighten[C: Config](checks: C, times: float) -> C:
    """Returns a copy of the quality checks whose thresholds on label errors are `times` as strict.

    2 allows half the error, 0.5 allows twice the error, and 0 turns these checks off. An upper threshold limits an
    error, and is divided by `times`. A lower one limits a score that is 1 at best, and its distance from 1 is divided.
    """
    if times == 1:  # in floating point, 1 - (1 - x) is not always x
        return checks

    changes = {}
    for name, check in checks:
        if check is None or not check.is_confidence:
            continue
        if times == 0:
            changes[name] = None
        else:
            tighter = {score: _tighten_score(thresholds, times) for score, thresholds in thresholds_of(check).items()}
            changes[name] = check.changed(**tighter)
    return checks.model_copy(update=changes)


def _tighten_score(thresholds: Thresholds, times: float) -> Thresholds:
    tightened = {}
    for threshold in thresholds.active():
        value = threshold.value
        tightened[threshold.name] = value / times if threshold.side == "above" else 1 - (1 - value) / times
    return thresholds.changed(**tightened)
