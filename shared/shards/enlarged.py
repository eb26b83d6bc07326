"""Counts the clips that are upscaled when they are used. That blurs them, although their source videos may be sharp."""

from collections import Counter
from dataclasses import dataclass, field

from ..geometry.resize import Size
from ..process.terminal import number


@dataclass
class UpscalingCounter:
    """Counts the clips that are upscaled beyond their stored size, so that a warning can say that they get blurred."""

    num_clips: int = 0
    by_sizes: Counter[tuple[Size, Size]] = field(default_factory=Counter)
    """The number of upscaled clips for each pair of stored size and target size."""

    def add(self, stored: Size, size: Size, count: int) -> None:
        self.num_clips += count
        if size[0] > stored[0] or size[1] > stored[1]:
            self.by_sizes[stored, size] += count

    def describe(self, option: str, *, is_annotated: bool = True) -> str:
        """Returns a warning that says how many clips are upscaled and how to avoid it, or "" if none is.

        `option` is the name of the option that sets the target size. With `is_annotated`, the warning also suggests
        annotating the videos again at that size.
        """
        if not self.by_sizes:
            return ""

        ((stored, size), _), *others = self.by_sizes.most_common()
        case = f"{'for example ' if others else ''}from {stored[0]}x{stored[1]} to {size[0]}x{size[1]}"
        advice = f"choose a smaller `{option}`"
        if is_annotated:
            advice += ", or annotate the videos into a new dataset folder "
            advice += f"with --set cut.height={size[0]} --set cut.width={size[1]}"
        count = self.by_sizes.total()
        clips = f"{count} of {number(self.num_clips, 'clip')} {'is' if count == 1 else 'are'}"
        return f"{clips} enlarged ({case}), which blurs the frames: {advice}"
