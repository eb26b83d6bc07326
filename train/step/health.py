"""Detects gradient spikes and divergence, by comparing each step with those before it.

The arithmetic mean of the loss in its best window is the `level`. Recent steps are compared with it by their geometric
mean. That is below the arithmetic mean by a factor that grows with the noise, so a noisy loss, such as that of one
sample, gets more room.
"""

import math
from collections.abc import Sequence
from itertools import accumulate
from statistics import fmean, median_low

from pydantic import BaseModel

BASELINE_STEPS = 64
"""The number of steps over which the loss level (`Health.level`) and the median gradient norm are measured."""
WINDOW = 16
"""The number of recent steps that are judged together. It is also the fewest from which the loss level is measured."""
MAX_SPIKES = 4
"""After this many spikes in a row, the larger gradient norm is accepted."""
NORM_FACTOR = 30.0
"""The divergence threshold of the gradient norm, as a multiple of that of the loss. The norm varies far more."""
EXPLOSION_FACTOR, EXPLOSION_STEPS = 10.0, 3
"""`EXPLOSION_STEPS` steps in a row that exceed the threshold `EXPLOSION_FACTOR`-fold are a divergence at once."""
DRIFT = 0.25
"""The tolerance for lasting rises: a healthy loss may stay at `divergence ** DRIFT` times the loss level."""
MAX_LOSS = 1e30
"""The value that stands for a loss that is not finite."""
PATIENCE = 100
"""The number of steps in which a diverged run must recover."""


class Health(BaseModel):
    """Detects gradient spikes and divergence from the recent losses and gradient norms.

    Its state is the same on every rank, and is part of a checkpoint.
    """

    level: float | None = None
    """The loss level: the running minimum of the mean loss. None after a change of stage, loss weights or data."""
    stage_levels: dict[str, float] = {}
    """The last loss level of each kind of stage."""
    inherited: float | None = None
    """The earlier loss level of the current kind of stage. A new measurement can only raise it, and at most tenfold."""
    losses: list[float] = []
    norms: list[float] = []
    ratios: list[float] = []
    """Each recent step's loss over the loss level, or its scaled-down relative gradient norm if that is larger."""
    num_diverged: int = 0
    """The number of steps since the run diverged; 0 if it has not, or has recovered."""
    num_spikes: int = 0
    """The number of spikes in a row."""

    @property
    def is_suspect(self) -> bool:
        """True if the run has diverged, or if its last steps may be the beginning of an explosion."""
        return bool(self.num_diverged) or max(self.ratios[-EXPLOSION_STEPS:], default=0) > EXPLOSION_FACTOR

    def for_other_loss(self, old_stage: str, new_stage: str) -> "Health":
        """Returns a reset divergence detector, for when a new training stage, loss weights or data shift the loss.

        Only each stage's baseline loss is carried over. Nothing is reset if the stage stays the same and the run may
        already be diverging, because its high loss would then be taken as normal.
        """
        if self.is_suspect and old_stage == new_stage:
            return self
        levels = self.stage_levels | ({old_stage: self.level} if self.level else {})
        return Health(stage_levels=levels, inherited=levels.get(new_stage))

    def set_level(self, losses: Sequence[float]) -> None:
        """Sets the baseline loss against which divergence is detected, from the first `losses` of a stage or dataset.

        Losses of 0, which come from batches without labels, are ignored.
        """
        losses = [loss for loss in losses if loss > 0]
        if not losses:
            return

        mean = fmean(min(loss, MAX_LOSS) for loss in losses)
        if self.inherited:
            # The cap matters if the last step has destroyed the weights.
            self.level = min(max(mean, self.inherited), EXPLOSION_FACTOR * self.inherited)
        elif len(losses) < WINDOW / 2:
            # A few losses can be low by chance, at timesteps with little noise. An untrained model has a loss near 1.
            self.level = max(mean, 1.0)
        else:
            self.level = mean

    def is_spike(self, norm: float, factor: float | None) -> bool:
        """Returns whether a gradient norm exceeds `factor` times the recent median. Call it once for each step.

        There is no spike until `WINDOW` norms have been recorded. After `MAX_SPIKES` spikes in a row, the median is
        measured anew, unless the run has diverged.
        """
        is_spike = factor is not None and len(self.norms) >= WINDOW and norm > factor * median_low(self.norms)
        self.num_spikes = self.num_spikes + 1 if is_spike else 0
        if self.num_spikes >= MAX_SPIKES and not self.num_diverged:
            self.norms = []
        return is_spike

    def add(self, loss: float, norm: float, divergence: float) -> bool:
        """Records a step's loss and gradient norm, and updates whether training has diverged.

        `divergence` is the threshold, as a multiple of the baseline loss. Returns True if the recent steps were near
        the baseline, so that the weights before this step count as healthy.
        """
        if loss <= 0:  # its samples have no label for this stage
            return False
        loss = loss if math.isfinite(loss) else MAX_LOSS
        if self.level is None:
            self.set_level([loss])
        assert self.level is not None

        usual_norm = max(1.0, median_low(self.norms or [norm]))
        ratio = max(loss / self.level, norm / usual_norm / NORM_FACTOR)
        self.ratios = [*self.ratios, ratio][-WINDOW:]

        # The run is healthy if its last n steps were near the baseline, for every n up to `WINDOW`.
        explosion = EXPLOSION_FACTOR * divergence
        logs = [math.log(min(max(ratio, 1 / EXPLOSION_FACTOR), explosion)) for ratio in reversed(self.ratios)]
        is_healthy = max(accumulate(log / math.log(divergence) - DRIFT for log in logs)) <= 1 - DRIFT

        # A run diverges by a few extreme steps, or by a whole window of high ones.
        has_exploded = sum(ratio >= explosion for ratio in self.ratios[-EXPLOSION_STEPS:]) == EXPLOSION_STEPS
        is_high = len(logs) == WINDOW and fmean(logs) > math.log(divergence)

        # A divergence ends only when the mean of the whole window is near the baseline too.
        has_recovered = is_healthy and fmean(map(math.exp, logs)) <= divergence**DRIFT
        is_diverged = has_exploded or is_high or (self.num_diverged > 0 and not has_recovered)
        self.num_diverged = self.num_diverged + 1 if is_diverged else 0

        # Update the baselines, but keep outliers from distorting them.
        self.losses = [*self.losses, min(loss, divergence * self.level)][-BASELINE_STEPS:]
        if ratio <= divergence:
            self.norms = [*self.norms, norm][-BASELINE_STEPS:]
        if len(self.losses) >= WINDOW:
            self.level = min(self.level, fmean(self.losses))
        return is_healthy and not is_diverged
