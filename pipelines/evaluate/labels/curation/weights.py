"""Looks up the training weight of each measured pixel, with the same functions as the trainer."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from jaxtyping import Float

from .....shared.clip import AnnotatedClip
from .....shared.labels.exclusions import Frames
from .....shared.labels.pixel_filter import PixelFilter
from .....shared.labels.weights import LabelWeights, WindowExclusions
from .....shared.shards import kept, selection
from .errors import LABELS, PixelErrors

WINDOW_FRAMES = 9
"""Clips are weighed in windows of the shortest length that the trainer accepts."""

Windows = tuple[tuple[Frames, WindowExclusions], ...]
"""Windows that cover a clip, each with what `curate` excluded in it. Neighbors share one frame."""


class Verdict(NamedTuple):
    """The result of curating one clip: its sampling weight, and the labels excluded in each window of frames."""

    sampling_weight: float
    """How often the clip is sampled, from 0 to 1."""
    windows: Windows


class SelectionLookup:
    """Maps a clip ID to the result of curation: its sampling weight, and the labels excluded in each frame range.

    It covers all splits. Clips of which only some frames were kept count as usable, as with the training option
    `partial_clips`.
    """

    def __init__(self, folder: str) -> None:
        """Reads every clip's sampling weight and excluded labels from a curated dataset folder."""
        self._pixel_filter = PixelFilter.of(selection.read_schema(folder).metadata)
        self._rows = {}
        for batch in selection.iter_row_groups(folder, ["clip_id", *kept.WEIGHTING, *kept.EXCLUSION_COLUMNS]):
            weights = kept.sampling_weights(batch, partial_clips=True).tolist()
            self._rows |= {row["clip_id"]: (row, weight) for row, weight in zip(batch.to_pylist(), weights)}
        # Balancing can raise sampling weights above 1, but a share cannot be larger than the whole.
        self._full_weight = max([1.0, *(weight for _, weight in self._rows.values())])

    def __contains__(self, clip_id: str) -> bool:
        return clip_id in self._rows

    def __getitem__(self, clip_id: str) -> Verdict:
        row, weight = self._rows[clip_id]
        last = row["num_frames"] - 1
        step = WINDOW_FRAMES - 1
        ranges = (Frames(first, min(first + step, last)) for first in range(0, last, step))
        windows = tuple((frames, kept.exclusions_in(row, frames, self._pixel_filter)) for frames in ranges)
        return Verdict(weight / self._full_weight, windows)

    def mark_behind_scene(self, clip: AnnotatedClip) -> AnnotatedClip:
        """Marks the pixels that training excludes because their depth puts a moving object behind its background."""
        row, _ = self._rows[clip.id]
        return kept.mark_behind_scene(clip, row)


def weigh_pixels(
    clip: AnnotatedClip, windows: Windows, measured: Mapping[str, PixelErrors]
) -> dict[str, Float[np.ndarray, " N"]]:
    """Returns, for each label, the loss weights that training would give the pixels listed in `measured`.

    This shows whether wrong labels get low weights. `windows` pairs frame ranges with the labels that curation excluded
    there. The clip's sampling weight is not applied.
    """
    weights = {name: np.zeros(len(pixel_errors.errors)) for name, pixel_errors in measured.items()}
    for frames, exclusions in windows:
        window_weights = LabelWeights(clip.cut(*frames), exclusions)
        for name, pixel_errors in measured.items():
            maps = LABELS[name].weigh(window_weights)
            frame, row, column = pixel_errors.pixels
            inside = (frames.first <= frame) & (frame < frames.first + len(maps))
            weights[name][inside] = maps[frame[inside] - frames.first, row[inside], column[inside]]
    return weights
