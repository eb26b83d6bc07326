"""Looks up how much training weight each measured pixel has. The weights come from the functions that the trainer calls."""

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
    """What a selection says about one clip."""

    sampling_weight: float
    """How often the clip is sampled, from 0 to 1."""
    windows: Windows


class Verdicts:
    """The selection of a dataset folder, as a trainer with `partial_clips` reads it. Every split counts."""

    def __init__(self, folder: str) -> None:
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
        """Marks the excluded pixels behind the static scene, as the trainer does before it cuts windows."""
        row, _ = self._rows[clip.id]
        return kept.mark_behind_scene(clip, row)


def weigh_pixels(
    clip: AnnotatedClip, windows: Windows, measured: Mapping[str, PixelErrors]
) -> dict[str, Float[np.ndarray, " N"]]:
    """Returns the loss weight of each measured pixel, by label. The clip's sampling weight is not included."""
    weights = {name: np.zeros(len(one.errors)) for name, one in measured.items()}
    for frames, exclusions in windows:
        of_window = LabelWeights(clip.cut(*frames), exclusions)
        for name, one in measured.items():
            maps = LABELS[name].weigh(of_window)
            frame, row, column = one.pixels
            inside = (frames.first <= frame) & (frame < frames.first + len(maps))
            weights[name][inside] = maps[frame[inside] - frames.first, row[inside], column[inside]]
    return weights
