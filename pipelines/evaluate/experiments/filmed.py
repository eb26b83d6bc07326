"""Scores a decoder against real ground truth. As in training, its input is the latent of estimated labels."""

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
from .tracks import SparseSceneFlow

TRACK_ERROR = "scene flow of tracks"
"""The error of scene flow at tracked points, relative to their motion. Predicting none gives 1."""
_SCORED = "true depth, poses, masks or tracks"
_WITHOUT_UNIT = ("depth log-RMSE scaled", "d1.25 scaled", "camera angle", "mask IoU")
"""The metrics that do not depend on scale. Sparse ground truth is normalized to another scale than dense labels."""


class _Window(NamedTuple):
    """Consecutive frames of a real clip, with their estimated labels, ground truth and true motion of tracks."""

    labels: Batch
    true: Batch
    steps: SparseSceneFlow | None


class RealWindows:
    """A test set for the geometry decoder, made of real videos that have ground truth.

    Their clips are cut into consecutive windows of the training length. The decoder's input is encoded from a window's
    estimated labels or RGB frames, and its output is compared with the ground truth.
    """

    def __init__(self, dataset_folder: str, folder: str, patterns: Sequence[str], size: Size) -> None:
        """Cuts a dataset's clips into windows of `size`, and pairs each with ground truth from the benchmark `folder`.

        `patterns` selects the benchmark's sequences by name. Raises InputError if no window has ground truth.
        """
        paths.require_local(dataset_folder, "with `filmed`, the dataset folder")
        sequences = layouts.find(Path(folder), patterns)
        rows, omitted = filmed.match_rows(Path(dataset_folder), sequences)
        self.notes = [note for note in omitted if note.startswith("Not annotated")]
        """A sentence for each clip or sequence that is held out, but cannot be scored."""
        self.sources = {row["source"] for _, row in rows}
        self.by_clip = defaultdict[str, list[_Window]](list)

        with_truth = [(name, row) for name, row in rows if sequences[name].ground_truth]
        for name, clip, truth in filmed.read_clips(Path(dataset_folder), with_truth, sequences):
            assert truth is not None
            true = truth.label(clip)
            clip_truth = truth.for_clip(clip)
            for start in range(0, len(clip.rgb) - size.frames + 1, size.frames - 1):
                labels, target = (
                    collate([from_clip(version, **size.model_dump(), start=start)]) for version in (clip, true)
                )
                steps = SparseSceneFlow.from_tracks(clip_truth, start, size)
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
        """Returns the mean errors of `predict`. Every clip counts equally."""
        return metrics.average([_measure_clip(windows, predict) for windows in self.by_clip.values()])


def _measure_clip(windows: Sequence[_Window], predict: Predict) -> Measures:
    """Evaluates the geometry decoder against the ground truth of one clip, which is split into `windows` of frames.

    Returns the mean metrics of depth, camera rotation, masks and 3-D motion. Those that depend on scale are left out.
    """
    window_errors = []
    track_error = metrics.SceneFlowError()
    for window in windows:
        predicted = predict(window.labels)
        window_errors.append(measure_prediction(predicted, window.true))
        if window.steps is not None:
            track_error += window.steps.measure(predicted)

    measures = {name: error for name, error in metrics.average(window_errors).items() if name in _WITHOUT_UNIT}
    if track_error.count:
        measures[TRACK_ERROR] = track_error.relative
    return measures
