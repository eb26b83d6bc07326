"""Compares the clips as they are stored with the samples that a run takes from them."""

from collections import Counter
from collections.abc import Iterator

import numpy as np

from ....shared.process.terminal import some_of
from ....shared.shards.clip_formats import SAME_RATE, ClipFormats
from ...config import TrainRecipe
from ...data import stream
from ...data.clips import load_clips
from ...data.run_data import Data
from ...data.sample import FPS


class StoredFormats:
    """Summarizes the frame rates, lengths and resolutions of the training clips, for the overview before a run.

    A clip's length counts only the frames that training can use.
    """

    def __init__(self, recipe: TrainRecipe, data: Data) -> None:
        """Counts the training clips by frame rate and shape, and those that are longer than their samples."""
        self._is_annotated = not recipe.unlabeled
        self._formats = ClipFormats()
        self._shortened = Counter[tuple[int, int]]()
        """The number of clips that are longer than their samples, by the length of the clip and that of the sample."""

        for fps, (frames, height, width), num_clips in _group_clips(recipe, data):
            fitting_sizes = [size for size in data.sizes if size.frames <= frames]
            if not fitting_sizes:
                continue  # the run does not use these clips
            self._formats.add(fps, frames, height, width, num_clips)
            sample_frames = stream.size_for((height, width), fitting_sizes).frames
            if sample_frames < frames:
                self._shortened[frames, sample_frames] += num_clips

    def describe(self) -> list[str]:
        """Returns the lines for the overview of the run."""
        lines = self._formats.describe()
        if self._is_annotated:
            lines.append("samples keep their clip's frame rate (`cut.fps` and `cut.max_fps` in `annotate`)")
        return lines

    def describe_mixed_rates(self) -> str:
        """Returns a note that the training clips differ in frame rate, with advice on how to avoid that.

        Returns "" if they all have about the same rate, or if the run trains on unlabeled videos.
        """
        rates = self._formats.rates
        if len(rates) < 2 or not self._is_annotated:
            return ""
        ((usual_rate, _),) = rates.most_common(1)
        if all(abs(float(rate) / float(usual_rate) - 1) <= SAME_RATE for rate in rates):
            return ""

        return (
            f"The clips have frame rates from {min(rates, key=float)} to {max(rates, key=float)} fps. "
            f"To train only on the clips of about {usual_rate} fps, curate with `--set fps={usual_rate}`."
        )

    def describe_shortened(self) -> str:
        """Returns a note on how many clips are longer than the training samples cut from them, or "" if none is."""
        if not self._shortened:
            return ""

        clip_lengths, sample_lengths = zip(*self._shortened)
        clips = some_of(self._shortened.total(), self._formats.num_clips, "clip")
        return (
            f"Training uses at most {max(sample_lengths)} frames at a time from {clips}, "
            f"although the longest has {max(clip_lengths)}. "
            "To train on longer videos, raise `frames` in the option `sizes`."
        )


def _group_clips(recipe: TrainRecipe, data: Data) -> Iterator[tuple[float, tuple[int, int, int], int]]:
    """Counts the training clips by format, and yields (fps, (frames, height, width), number of clips)."""
    min_frames = min(size.frames for size in data.sizes)
    clips = load_clips(data.selection, data.stream.splits, recipe.partial_clips, min_frames)
    sampled_datasets = [dataset for dataset, _ in data.stream.sources()]
    is_sampled = np.isin(clips.datasets, sampled_datasets)[clips.dataset]
    rates = np.nan_to_num(clips.fps, nan=FPS).round(2)

    for shape_index, shape in enumerate(clips.shapes):
        distinct_rates, counts = np.unique(rates[is_sampled & (clips.shape == shape_index)], return_counts=True)
        for fps, count in zip(distinct_rates.tolist(), counts.tolist()):
            yield fps, shape, count
