"""Scores a decoder against the ground truth of real sequences. It reads the latent of their estimated labels, as in training."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ....shared.errors import InputError
from ....shared.files import paths
from ....shared.geometry import metrics
from ....train.config import Size
from ....train.data.sample import Batch, collate
from ....train.data.targets import from_clip
from ..ground_truth import filmed, layouts
from ..model.decoder import Predict, measure_prediction
from .seeds import Measures
from .tracks import TrueSteps

TRACK_ERROR = "scene flow of tracks"
"""The error of scene flow at tracked points, relative to their motion. Predicting none gives 1."""
_SCORED = "true depth, poses, masks or tracks"
_WITHOUT_UNIT = ("depth log-RMSE scaled", "d1.25 scaled", "camera angle", "mask IoU")
"""The measures that need no unit of length. Sparse ground truth would give a sample another unit than its labels do."""


class _Window(NamedTuple):
    labels: Batch
    true: Batch
    steps: TrueSteps | None


class RealWindows:
    """Consecutive windows of the clips of some real sequences, each with its labels and with its ground truth."""

    def __init__(self, out: str, folder: str, patterns: Sequence[str], size: Size) -> None:
        """Raises InputError if no window has ground truth."""
        paths.require_local(out, "with `filmed`, the dataset folder")
        sequences = layouts.find(Path(folder), patterns)
        rows, omitted = filmed.match_rows(Path(out), sequences)
        self.notes = [note for note in omitted if note.startswith("Not annotated")]
        """A sentence for each clip or sequence that is held out, but cannot be scored."""
        self.sources = {row["source"] for _, row in rows}
        self.by_clip = defaultdict[str, list[_Window]](list)
        with_truth = [(name, row) for name, row in rows if sequences[name].ground_truth]
        for name, clip, truth in filmed.read_clips(Path(out), with_truth, sequences):
            assert truth is not None
            true = truth.label(clip)
            of_clip = truth.for_clip(clip)
            for start in range(0, len(clip.rgb) - size.frames + 1, size.frames - 1):
                labels, target = (collate([from_clip(one, **size.model_dump(), start=start)]) for one in (clip, true))
                steps = TrueSteps.of_window(of_clip, start, size)
                if true.depth or true.cameras or true.motion or steps:
                    self.by_clip[clip.id].append(_Window(labels, target, steps))
            if clip.id not in self.by_clip:
                self.notes.append(f"Not scored: {name} has no window of {size.frames} frames with {_SCORED}")
        if not self.by_clip:
            raise InputError(
                f"{folder}: no held-out sequence has {size.frames} annotated frames with {_SCORED}; "
                "choose other sequences with the option held_out_sequences"
            )

    def measure(self, predict: Predict) -> Measures:
        """The mean errors over the clips, each of which counts alike."""
        return metrics.average([_measure_clip(windows, predict) for windows in self.by_clip.values()])


def _measure_clip(windows: Sequence[_Window], predict: Predict) -> Measures:
    of_windows = []
    of_tracks = metrics.SceneFlowError()
    for window in windows:
        predicted = predict(window.labels)
        of_windows.append(measure_prediction(predicted, window.true))
        if window.steps is not None:
            of_tracks += window.steps.measure(predicted)
    measures = {name: error for name, error in metrics.average(of_windows).items() if name in _WITHOUT_UNIT}
    if of_tracks.count:
        measures[TRACK_ERROR] = of_tracks.relative
    return measures
