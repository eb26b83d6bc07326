"""Sums up errors and training weights over clips: mean errors, their confidence intervals, and sparsification curves.

Every clip counts equally, however many of its pixels have ground truth. No pixel is kept in memory.
"""

from typing import Any

import numpy as np
from jaxtyping import Float

from .....shared.clip import AnnotatedClip
from ...ground_truth.truth import GroundTruth
from .errors import LABELS, measure_errors
from .weights import SelectionLookup, weigh_pixels

MIN_CLIPS_FOR_INTERVALS = 5
NUM_RESAMPLES = 2000
_NUM_BINS = 4096
_SHARES = np.arange(1, 101) / 100

Values = Float[np.ndarray, " N"]


class CurationGain:
    """Measures how much curation lowers the error of a dataset's labels against ground truth.

    For each label, it compares the plain mean error with the mean under the weights that training would use.
    """

    def __init__(self, folder: str) -> None:
        self._verdicts = SelectionLookup(folder)
        self._labels = {name: LabelGain(label.max_error) for name, label in LABELS.items()}
        self.num_uncurated = 0
        """The number of clips that were left out, because they are newer than the selection."""

    def add(self, clip: AnnotatedClip, ground_truth: GroundTruth) -> None:
        """Accumulates one clip's per-pixel errors and training weights. A clip that was never curated is skipped."""
        if clip.id not in self._verdicts:
            self.num_uncurated += 1
            return

        verdict = self._verdicts[clip.id]
        measured = measure_errors(clip, ground_truth)
        clip = self._verdicts.mark_behind_scene(clip)
        for name, weights in weigh_pixels(clip, verdict.windows, measured).items():
            self._labels[name].add(measured[name].errors, verdict.sampling_weight * weights)

    def summarize(self) -> dict[str, dict[str, Any]]:
        """Returns the figures of each label that was measured; see `LabelGain.summarize`."""
        return {name: label.summarize() for name, label in self._labels.items() if label.clips}


class LabelGain:
    """Accumulates one label's per-pixel errors and training weights, to show whether the weighting lowers the error."""

    def __init__(self, max_error: float) -> None:
        self.clips: list[tuple[float, float, float]] = []
        """The mean error, the mean weight and the mean weighted error of each clip."""
        self._max_error = max_error
        self._by_weight = _SparsificationHistogram()
        self._by_error = _SparsificationHistogram()

    def add(self, errors: Values, weights: Values) -> None:
        """Adds the pixels of one clip. Their weights are between 0 and 1."""
        self.clips.append((errors.mean(), weights.mean(), (weights * errors).mean()))
        self._by_weight.add(1 - weights, errors)
        self._by_error.add(np.sqrt(errors / self._max_error), errors)  # the root gives small errors finer bins

    def summarize(self) -> dict[str, Any]:
        """Returns the mean error before and after curation, with 95 % intervals and sparsification curves.

        `share` is the weight that remains, and `perfect` the error of an oracle that keeps the same share. If no weight
        remains, the errors after curation are left out.
        """
        clips = np.array(self.clips)
        figures = _compute_figures(clips)
        if figures["share"]:
            figures["perfect"] = self._by_error.error_of_best(np.array([figures["share"]])).item()
        curves = {
            "share": _SHARES.tolist(),
            "curated": self._by_weight.error_of_best(_SHARES).tolist(),
            "perfect": self._by_error.error_of_best(_SHARES).tolist(),
        }
        return {"clips": len(clips), **figures, "intervals": _bootstrap_intervals(clips), "curves": curves}


class _SparsificationHistogram:
    """Accumulates a sparsification curve: the mean error that remains as the worst-ranked pixels are removed.

    Errors are summed in bins by rank, from 0 (best) to 1 (worst), so that no pixels need to be stored. The curve is
    interpolated within a bin.
    """

    def __init__(self) -> None:
        self._mass = np.zeros(_NUM_BINS)
        self._error = np.zeros(_NUM_BINS)

    def add(self, ranks: Values, errors: Values) -> None:
        bins = np.rint(ranks * (_NUM_BINS - 1)).astype(int)
        self._mass += np.bincount(bins, minlength=_NUM_BINS) / len(errors)
        self._error += np.bincount(bins, errors, _NUM_BINS) / len(errors)

    def error_of_best(self, shares: np.ndarray) -> np.ndarray:
        """Returns the mean error that remains if only the best-ranked pixels are kept, for each share to keep."""
        mass = shares * self._mass.sum()
        return np.interp(mass, np.r_[0, self._mass.cumsum()], np.r_[0, self._error.cumsum()]) / mass


def _compute_figures(clips: Float[np.ndarray, "C 3"]) -> dict[str, float]:
    """Computes a label's mean error before and after curation, which gives each pixel a training weight.

    Each row of `clips` holds a clip's mean error, mean weight and mean weighted error. Returns the unweighted error
    (`all`), the weighted error (`curated`), their difference (`change`), and the mean weight (`share`).
    """
    error, weight, weighted_error = clips.mean(0).tolist()
    figures = {"all": error, "share": weight}
    if weight:
        figures["curated"] = weighted_error / weight
        figures["change"] = figures["curated"] - error
    return figures


def _bootstrap_intervals(clips: Float[np.ndarray, "C 3"]) -> dict[str, list[float]]:
    """Bootstraps 95 % confidence intervals of the label errors before and after curation, by resampling the clips.

    Returns no intervals if there are too few clips.
    """
    if len(clips) < MIN_CLIPS_FOR_INTERVALS:
        return {}
    rng = np.random.default_rng(0)
    samples = [_compute_figures(rng.choice(clips, len(clips))) for _ in range(NUM_RESAMPLES)]
    return {
        name: np.percentile([sample[name] for sample in samples if name in sample], (2.5, 97.5)).tolist()
        for name in _compute_figures(clips)
    }
