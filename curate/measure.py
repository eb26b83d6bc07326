"""Measures all scores of an annotated clip. They are stored, and thresholds are applied to them later."""

import math
from collections.abc import Collection

from ..shared.clip import AnnotatedClip
from .checks import Checks


def scores(clip: AnnotatedClip, checks: Collection[str] | None = None) -> dict[str, float]:
    """Runs the named quality checks, or all of them, on a clip, and returns their scores by name.

    Scores that need a label which the clip lacks are left out.
    """
    from .label_grid import View

    view = View(clip)
    measured = {}
    for name, check in Checks():
        if checks is None or name in checks:
            measured.update(check.measure(view))
    return {name: score for name, score in measured.items() if score is not None and math.isfinite(score)}
