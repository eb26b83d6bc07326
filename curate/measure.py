"""All scores of an annotated clip. They are measured once and stored; thresholds are applied to them later."""

import math

from ..shared.clip import AnnotatedClip
from .checks import Checks
from .upgrade import former_scores


def scores(clip: AnnotatedClip) -> dict[str, float]:
    """The scores of every check, without those that need a label which the clip lacks."""
    from .label_grid import View

    view = View(clip)
    measured = {name: score for _, check in Checks() for name, score in check.measure(view).items()}
    measured |= former_scores(measured)
    return {name: score for name, score in measured.items() if score is not None and math.isfinite(score)}
