"""Checks that a clip shows one shot."""

from typing import TYPE_CHECKING, ClassVar

from ..check import Check, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View

SUSPECTED_CUT = 2.0
"""The score `cut` above which a clip is searched for cuts. That score sees all source frames, also between a clip's.

Two cuts beside each other give less than 4, and about 2.5 in a moving scene.
"""


class OneShot(Check):
    """Checks that the clip is one continuous shot, without a cut, dissolve, fade or wipe."""

    complaint: ClassVar[str] = "a dissolve, fade or wipe replaces the scene"
    complaints_by_score: ClassVar = {"num_cuts": "a cut replaces the scene"}
    transition_share: Thresholds | None = Thresholds(fail_above=0.0)
    """The fraction of frames that belong to a dissolve, fade or wipe."""
    num_cuts: Thresholds | None = Thresholds(fail_above=0.0)
    """The number of cuts to another scene within a clip of a video. It is 0 unless the score `cut` exceeds 2."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures the fraction of frames that belong to a dissolve, fade or wipe, and counts the cuts."""
        import cv2

        from ...shared.video import scene_changes, transitions

        frames = [cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY) for rgb in view.clip.rgb]
        is_transition = transitions.find(list(map(transitions.shrink, frames)), view.clip.fps)
        scores = {"transition_share": float(is_transition.mean())}
        if (largest_jump := view.clip.scores.get("cut")) is not None:
            scores["num_cuts"] = len(scene_changes.find(frames)) if largest_jump > SUSPECTED_CUT else 0
        return scores
