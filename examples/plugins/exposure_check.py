"""A check: worldreel curate out --set checks.exposure.overexposed.fail_above=0.3"""

from typing import ClassVar

from worldreel.curate.check import Check, Thresholds


class Exposure(Check):
    """Overexposed regions have no texture, so their labels are guesses."""

    overexposed: Thresholds | None = Thresholds(flag_above=0.2, fail_above=0.5)
    """The share of pixels that are white in all channels."""

    complaint: ClassVar[str] = "the frames are overexposed"

    @staticmethod
    def measure(view):  # runs once for each clip; the score is stored, so that thresholds can change later
        return {"overexposed": float((view.clip.rgb.min(axis=-1) >= 250).mean())}
