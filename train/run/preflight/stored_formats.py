"""Describes the formats in which the training clips are stored."""

from collections.abc import Iterator

import numpy as np

from ....shared.shards.clip_formats import SAME_RATE, ClipFormats
from ...config import TrainRecipe
from ...data.clips import load_clips
from ...data.run_data import Data
from ...data.sample import FPS


def describe(recipe: TrainRecipe, data: Data) -> list[str]:
    """Summarizes the frame rates, lengths and resolutions of the training clips, for the overview before a run.

    A clip's length counts only the frames that training can use. If the rates differ, it says how to avoid that.
    """
    formats = ClipFormats()
    for fps, (frames, height, width), num_clips in _group_clips(recipe, data):
        if any(size.frames <= frames for size in data.sizes):  # the run does not use the others
            formats.add(fps, frames, height, width, num_clips)

    lines = formats.describe()
    if formats.rates and not recipe.unlabeled:
        ((usual_rate, _),) = formats.rates.most_common(1)
        if any(abs(float(rate) / float(usual_rate) - 1) > SAME_RATE for rate in formats.rates):
            lines.append(
                "Samples keep their clip's frame rate. "
                f"To train only on the clips of about {usual_rate} fps, curate with `--set fps={usual_rate}`."
            )
    return lines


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
