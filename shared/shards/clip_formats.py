"""Counts the frame rates, lengths and sizes of clips, which may differ from those that their recipe asked for."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from ..process.terminal import number

SAME_RATE = 0.05
"""The filter `fps` of `curate` keeps the clips whose frame rate differs from its value by at most this share."""
_MAX_LISTED_VALUES = 4


@dataclass
class ClipFormats:
    """The number of clips with each frame rate, length and size. The keys are text, so that JSON can store them."""

    rates: Counter[str] = field(default_factory=Counter)
    """Frame rates have three significant digits, so 29.97 fps counts as `30`."""
    lengths: Counter[str] = field(default_factory=Counter)
    sizes: Counter[str] = field(default_factory=Counter)
    """Sizes are written as height and width, such as `480x832`."""

    @property
    def num_clips(self) -> int:
        return self.sizes.total()

    def add(self, fps: float, frames: int, height: int, width: int, num_clips: int = 1) -> None:
        """Counts one or more clips of the same format."""
        self.rates[f"{fps:.3g}"] += num_clips
        self.lengths[str(frames)] += num_clips
        self.sizes[f"{height}x{width}"] += num_clips

    def merge(self, stored_fields: Mapping[str, Mapping[str, int]]) -> None:
        """Adds the counts of another `ClipFormats`, which are given by the names of its fields."""
        for name, counts in stored_fields.items():
            getattr(self, name).update(counts)

    def describe(self) -> list[str]:
        """Summarizes the clips' frame rates, lengths and sizes: in one line if all clips are alike, else in three."""
        if not self.num_clips:
            return []

        rates = _list_values(self.rates, "fps")
        lengths = _list_values(self.lengths, "frames")
        sizes = _list_values(self.sizes, "pixels")
        if len(self.rates) == len(self.lengths) == len(self.sizes) == 1:
            return [f"{lengths} of {sizes} at {rates}"]
        return [rates, lengths, sizes]


def _list_values(counts: Counter[str], unit: str) -> str:
    """Lists the most frequent values, as in `10 fps (3 clips), 30 fps (1 clip)`."""
    values = sorted(counts, key=lambda value: (-counts[value], value))
    if len(values) == 1:
        return f"{values[0]} {unit}"

    phrases = [f"{value} {unit} ({number(counts[value], 'clip')})" for value in values[:_MAX_LISTED_VALUES]]
    num_unlisted = sum(counts[value] for value in values[_MAX_LISTED_VALUES:])
    if num_unlisted:
        phrases.append(f"others ({number(num_unlisted, 'clip')})")
    return ", ".join(phrases)
