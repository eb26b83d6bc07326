"""One factor for all thresholds on label errors: what the paper's sweep of confidence thresholds varies."""

from typing import TypeVar

from ....curate.check import Check, Thresholds, thresholds_of
from ....shared.config import Config

C = TypeVar("C", bound=Config)


def tighten(checks: C, times: float) -> C:
    """The checks with thresholds on label errors that are `times` as strict: 2 allows half the error, 0.5 twice; 0 turns them off.

    Upper thresholds are errors and are divided by `times`. Lower ones are shares of right pixels: their distance to 1 is divided.
    """
    if times == 1:  # in floating point, 1 - (1 - x) is not always x
        return checks
    changes = {}
    for name, check in checks:
        if isinstance(check, Check) and check.is_confidence:
            tighter = {
                score: _tighten_score(thresholds, times) for score, thresholds in thresholds_of(check).items() if times
            }
            changes[name] = check.changed(**tighter) if times else None
    return checks.model_copy(update=changes)


def _tighten_score(thresholds: Thresholds, times: float) -> Thresholds:
    tightened = {}
    for effect, side, value in thresholds.active():
        tightened[f"{effect}_{side}"] = value / times if side == "above" else 1 - (1 - value) / times
    return thresholds.changed(**tightened)
