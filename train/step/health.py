"""Judges each step of a phase by those before it: whether its gradient is a spike, and whether training has diverged."""

import math
from statistics import median_low

from pydantic import BaseModel

WINDOW = 64
"""A step is compared with so many before it."""
MIN_STEPS = 16
"""Fewer steps say little about a phase."""
MAX_SPIKES = 4
"""After so many spikes in a row, the norm has changed for good."""
EARLY, NORM = 3.0, 30.0
"""Further factors of `divergence`: for the loss in the first steps of a phase, and for the norm, which varies far more."""
DIVERGED, MAX_EXCESS = 2.0, 4.0
"""Values of `Health.excess`. No single step, such as one with a bad label, reaches the first. The second lets a run recover."""
PATIENCE = 100
"""A run that has diverged gets so many steps to recover."""


class Health(BaseModel):
    """The statistics of one phase. They are the same on every rank, and part of a checkpoint."""

    losses: list[float] = []
    norms: list[float] = []
    level: float | None = None
    """The lowest that the largest loss of the window has been. It never rises, so a slow divergence cannot take it along."""
    excess: float = 0.0
    """By how many powers of ten the last steps exceeded their threshold, in sum. A step adds or takes at most 1."""
    num_diverged: int = 0
    """The number of steps since the run diverged."""
    num_spikes: int = 0
    """The number of spikes in a row."""

    def is_spike(self, norm: float, factor: float | None) -> bool:
        """Whether the norm is more than `factor` times the usual one. Call it once for each step."""
        is_spike = factor is not None and len(self.norms) >= MIN_STEPS and norm > factor * median_low(self.norms)
        self.num_spikes = self.num_spikes + 1 if is_spike else 0
        if self.num_spikes >= MAX_SPIKES and not self.excess:
            self.norms = []
        return is_spike

    def add(self, loss: float, norm: float, divergence: float) -> bool:
        """Takes the loss and the norm of a step. Returns True if they show that the weights before the step were healthy."""
        if loss <= 0:  # its samples have no label for this stage
            return False
        # An untrained model has a loss near 1. A first loss far below that may be chance, such as a time with little noise.
        usual = self.level or max(1.0, median_low(self.losses or [loss]))
        usual_norm = max(1.0, median_low(self.norms or [norm]))
        ratio = max(loss / usual / (1 if self.level else EARLY), norm / usual_norm / NORM) / divergence
        self.excess = min(MAX_EXCESS, max(0.0, self.excess + math.log10(min(10.0, max(0.1, ratio)))))
        self.num_diverged = (
            self.num_diverged + 1 if self.excess >= DIVERGED or (self.num_diverged and self.excess) else 0
        )
        if ratio <= 1:
            self.losses, self.norms = [*self.losses, loss][-WINDOW:], [*self.norms, norm][-WINDOW:]
            if len(self.losses) >= MIN_STEPS:
                self.level = min(self.level or math.inf, max(self.losses))
        return not self.excess and loss <= usual
