"""Measures all scores of an annotated clip. They are stored, and thresholds are applied to them later."""

import math
from collections.abc import Collection, Mapping

from ..shared.clip import AnnotatedClip
from .checks import Checks


def scores(
    clip: AnnotatedClip, checks: Collection[str] | None = None, *, known: Mapping[str, float] | None = None
) -> dict[str, float]:
    """Runs the named quality checks, or all of them, on a clip, and returns their scores by name.

    Scores that need a label which the clip lacks are left out. `known` has earlier scores of the same labels, from
    before a shard rounded these. The built-in checks keep such values, whereas a plug-in may depend on the caption.
    """
    from .label_grid import View

    view = View(clip)
    measured = {}
    for name, check in Checks():
        if checks is None or name in checks:
            kept = known if known and check.is_built_in() else {}
            measured.update({score: kept.get(score, value) for score, value in check.measure(view).items()})
    return {name: score for name, score in measured.items() if score is not None and math.isfinite(score)}
