"""Tells the user which frame rates, lengths and sizes the labeled clips have, and how to get the requested ones."""

import math
from dataclasses import dataclass

from ...annotate.ingest.options import Cut
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.clip_formats import ClipFormats

_RATE_TOLERANCE = 0.02


@dataclass(frozen=True, kw_only=True)
class FormatReport:
    """Tells the user which frame rates, lengths and sizes the clips have, and how many differ from those requested."""

    formats: ClipFormats
    is_sample: bool
    """Whether only some of the dataset's shards were counted."""
    cut: Cut | None
    """The options with which the clips were cut, or None if they are not known."""

    def rows(self) -> list[tuple[str, str]]:
        """Returns the formats as rows for `messages.table`."""
        lines = self.formats.describe()
        if self.is_sample:
            lines.append(f"these formats come from a sample of {number(self.formats.num_clips, 'clip')}")
        return messages.titled_rows("Format", lines)

    def print_notes(self) -> None:
        """Says how many clips differ from the recipe, and which option prevents each difference."""
        if self.cut is not None:
            self._note_other_rates(self.cut)
            self._note_shorter_clips(self.cut)
            self._note_other_sizes(self.cut)

    def _note_other_rates(self, cut: Cut) -> None:
        """Tells the user how many clips have a higher or lower frame rate than requested, and how to prevent that."""
        num_faster = 0
        num_slower = 0
        for rate, count in self.formats.rates.items():
            if math.isclose(float(rate), cut.fps, rel_tol=_RATE_TOLERANCE):
                continue
            if float(rate) < cut.fps:
                num_slower += count
            elif cut.max_fps is None:  # with `max_fps`, the user has allowed the higher rates
                num_faster += count

        remedy = f"repeat `annotate` with `--redo --set cut.max_fps={cut.fps:g}`"
        if cut.bridges_drops:
            remedy += ", which also ends clips at dropped frames"
        if num_faster:
            messages.note(
                f"{self._share(num_faster)} got a higher frame rate than cut.fps={cut.fps:g}.",
                f"To enforce that rate, {remedy}. A full clip then needs a shot of {cut.frames / cut.fps:.1f} s.",
            )
        if num_slower:
            messages.note(
                f"{self._share(num_slower)} got a lower frame rate than cut.fps={cut.fps:g}.",
                "Their videos have a lower rate, or have dropped frames.",
            )

    def _note_shorter_clips(self, cut: Cut) -> None:
        num_shorter = sum(count for length, count in self.formats.lengths.items() if int(length) < cut.frames)
        if num_shorter and not cut.keep_rest:
            messages.note(
                f"{self._share(num_shorter)} got fewer frames than cut.frames={cut.frames}.",
                f"To get only full clips, repeat `annotate` with `--redo --set cut.min_frames={cut.frames}`.",
            )

    def _note_other_sizes(self, cut: Cut) -> None:
        """Tells the user how many clips have another resolution than requested, and how to prevent that."""
        requested_size = f"{cut.height}x{cut.width}"
        num_others = self.formats.num_clips - self.formats.sizes[requested_size]
        if num_others:
            messages.note(
                f"{self._share(num_others)} got another size than {requested_size}, to fit the shape of the video.",
                "If `cut.height` is at least `cut.width`, every clip gets exactly that size. "
                "`train` crops clips to its option `sizes`.",
            )

    def _share(self, count: int) -> str:
        return f"{count:,} of {number(self.formats.num_clips, 'clip')}"
