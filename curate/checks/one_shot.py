"""Checks that a clip shows one shot."""

from typing import TYPE_CHECKING, ClassVar

from ..check import Check, Thresholds

if TYPE_CHECKING:
    from ..label_grid import View


class OneShot(Check):
    """Checks that the clip is one continuous shot, without a dissolve, fade or wipe."""

    complaint: ClassVar[str] = "a dissolve, fade or wipe replaces the scene"
    transition_share: Thresholds | None = Thresholds(fail_above=0.0)
    """The fraction of frames that belong to a dissolve, fade or wipe."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        """Measures the fraction of frames that belong to a dissolve, fade or wipe."""
        import cv2

        from ...shared.video import transitions

        frames = [transitions.shrink(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)) for rgb in view.clip.rgb]
        return {"transition_share": float(transitions.find(frames, view.clip.fps).mean())}
