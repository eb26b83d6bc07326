"""Counts the clips that suffer when they are brought to a size: upscaling blurs them, and cropping cuts them."""

from collections import Counter
from dataclasses import dataclass, field

from ..geometry.resize import Size
from ..process.terminal import number

MAX_CROPPED_SHARE = 0.35
"""The share of a clip's image that the crop to another shape may remove without a warning."""


@dataclass
class ResizeCounter:
    """Counts the clips that lose much of their image or are upscaled, for a warning."""

    num_clips: int = 0
    cropped: Counter[tuple[Size, Size]] = field(default_factory=Counter)
    enlarged: Counter[tuple[Size, Size]] = field(default_factory=Counter)
    """The number of clips for each pair of stored size and target size."""

    def add(self, stored: Size, size: Size, count: int) -> None:
        self.num_clips += count
        is_cropped = _find_cropped_share(stored, size) > MAX_CROPPED_SHARE
        if is_cropped:
            self.cropped[stored, size] += count
        # A portrait clip that would fit a landscape size if it were turned gains nothing from new labels.
        if _is_larger(size, stored) and (not is_cropped or _is_larger(size, (stored[1], stored[0]))):
            self.enlarged[stored, size] += count

    def describe(
        self,
        option: str,
        *,
        is_annotated: bool = True,
        for_other_shapes: str = "label portrait and landscape videos separately",
    ) -> str:
        """Returns a warning that says how many clips are cropped or upscaled and how to avoid it, or "" if none is.

        `option` is the name of the option that sets the target size. With `is_annotated`, the warning also suggests
        annotating the videos again at that size.
        """
        sentences = []
        if self.cropped:
            loss = f"which removes {_find_cropped_share(*self.cropped.most_common()[0][0]):.0%} of the image"
            advice = f"choose a `{option}` closer to their shape, or {for_other_shapes}"
            sentences.append(f"{self._count(self.cropped, 'cropped')}, {loss}: {advice}")
        if self.enlarged:
            (_, size), _ = self.enlarged.most_common()[0]
            advice = f"choose a smaller `{option}`"
            if is_annotated:
                advice += ", or annotate the videos into a new dataset folder "
                advice += f"with --set cut.height={size[0]} --set cut.width={size[1]}"
            sentences.append(f"{self._count(self.enlarged, 'enlarged')}, which blurs the frames: {advice}")
        return ". ".join(sentences)

    def _count(self, by_sizes: Counter[tuple[Size, Size]], change: str) -> str:
        ((stored, size), _), *others = by_sizes.most_common()
        case = f"{'for example ' if others else ''}from {stored[0]}x{stored[1]} to {size[0]}x{size[1]}"
        count = by_sizes.total()
        return f"{count} of {number(self.num_clips, 'clip')} {'is' if count == 1 else 'are'} {change} ({case})"


def _is_larger(size: Size, stored: Size) -> bool:
    return size[0] > stored[0] or size[1] > stored[1]


def _find_cropped_share(stored: Size, size: Size) -> float:
    ratio = stored[0] * size[1] / (stored[1] * size[0])
    return 1 - min(ratio, 1 / ratio)
