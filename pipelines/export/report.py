"""Counts what became of the clips of an export, and tells the user."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from ...shared import files, scale
from ...shared.dataset.choice import NOT_KEPT
from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number
from .deletion import show_deleted
from .descriptions import DESCRIPTIONS, Description
from .folder import SPLITS
from .framing import Cropping, SizeChoice, show_cropping
from .request import ALL_ADVICE
from .sequence import SUMMARY_LINES, Format

REDO_ADVICE = "or add --redo to replace the existing files"
_MAX_SHOWN = 10
"""The number of clips that are named for each kind of problem."""


@dataclass(kw_only=True)
class ExportReport:
    """Counts the clips that an export has written, reused, left out or failed on, and prints the summary."""

    filtered: Counter[str]
    """The clips that the filters left out, by reason."""
    num_sequences: int = 0
    new: int = 0
    old: int = 0
    held_out: int = 0
    deleted_ids: set[str] = field(default_factory=set)
    remaining: int = 0
    notes: list[str] = field(default_factory=list)
    summary_lines: Counter[str] = field(default_factory=Counter)
    breaks: dict[str, str] = field(default_factory=dict)
    """Where and why a new piece of a video begins, by the ID of its first clip."""
    method_notes: dict[str, str] = field(default_factory=dict)
    """Why the clips of a shot were not solved together, by the shot's name."""
    scale_sources: Counter[scale.ScaleSource] = field(default_factory=Counter)
    croppings: Counter[Cropping] = field(default_factory=Counter)
    distorted: int = 0
    """The number of clips whose frames keep the lens distortion of their shot."""
    outdated: dict[str, str] = field(default_factory=dict)
    """Why the existing files of each clip were not replaced, by its ID."""
    unwanted_files: list[str] = field(default_factory=list)
    """The files that still show a removed or filtered clip, because they are shared, edited or unrecorded."""
    edited_files: list[str] = field(default_factory=list)
    """The obsolete files that were not deleted, because the user has edited them."""
    unsuitable: dict[str, str] = field(default_factory=dict)
    """Why each clip that lacks labels was left out, by its ID."""
    failures: dict[str, str] = field(default_factory=dict)
    """Why each clip failed, by its ID."""

    def add(self, description: Description, cropping: Cropping, *, is_new: bool) -> None:
        """Counts an exported clip or shot, and collects the warnings from its JSON metadata.

        `is_new` is False if the files were already up to date.
        """
        self.num_sequences += len(description["sequences"])
        self.unsuitable |= description.get("left_out", {})

        for sequence in description["sequences"]:
            count = len(sequence["clips"])
            self.held_out += count * (sequence["split"] not in (None, "train"))
            self.scale_sources[sequence["scale_source"]] += count
            self.croppings[cropping] += count
            if is_new:
                self.new += count
            else:
                self.old += count

            world = sequence.get("world", {})
            if world.get("lens_k1") and not world.get("undistorted"):
                self.distorted += count
            if method_note := world.get("note"):
                self.method_notes[world["name"]] = method_note
            warnings = sort_notes(sequence["name"], sequence["notes"], count, self.summary_lines)
            if len(self.notes) <= _MAX_SHOWN:
                self.notes += warnings

    def show(self, to: str, format_: Format, size: SizeChoice) -> None:
        """Prints the summary and the warnings of an export. Raises InputError if the export is incomplete or empty."""
        existing = f"; {self.old:,} already there" if self.old else ""
        messages.result(f"Exported {number(self.new, 'clip')} to {to}{existing}.")
        if self.num_sequences < self.new + self.old:
            messages.result(f"The clips are joined into {number(self.num_sequences, 'shot')}.")
        show_filtered(self.filtered)
        if self.remaining:
            messages.result(f"The folder also holds {number(self.remaining, 'clip')} from earlier exports.")
        self.show_deletions()

        show_summary_lines(self.summary_lines)
        show_cropping(self.croppings, size, allows_whole=format_.allows_whole)
        show_units(self.scale_sources)
        if self.held_out:
            messages.status(
                f"{files.join(to, SPLITS)} marks {number(self.held_out, 'clip')} as held out for validation or testing."
            )

        self._show_warnings(to)
        if self.distorted and "cameras" in format_.requires:
            show_distortion(self.distorted)
        if self.breaks:
            messages.note(*_format_reasons(self.breaks))
        if self.method_notes:
            messages.note(*_format_reasons(self.method_notes))
        self._raise_if_incomplete(to)

    def show_deletions(self) -> None:
        """Prints which clips were deleted from the export, and warns about files that still show unwanted clips."""
        show_deleted(self.deleted_ids, "this export")
        if self.edited_files:
            messages.warning(
                "These obsolete files stay, because they have been edited. No later export will delete them:",
                *self.edited_files,
            )
        if self.unwanted_files:
            messages.warning("These files still show clips that were removed or filtered out:", *self.unwanted_files)

    def _raise_if_incomplete(self, to: str) -> None:
        """Raises InputError if clips failed or are outdated, if removed clips remain, or if no clip was exportable."""
        if self.failures:
            ((reason, _),) = Counter(self.failures.values()).most_common(1)
            raise InputError(
                f"{to}: {number(len(self.failures), 'clip')} could not be exported ({reason}). "
                "Fix the cause, and repeat the command to export the rest."
            )

        if self.outdated:
            ((reason, _),) = Counter(self.outdated.values()).most_common(1)
            count = number(len(self.outdated), "clip")
            raise InputError(f"{to}: {count} could not be updated, because {reason}, {REDO_ADVICE}.")

        if self.unwanted_files:
            raise InputError(
                f"{to}: still shows removed or dropped clips, for example in {self.unwanted_files[0]}. "
                "Delete those files, or repeat the command that exported them."
            )

        if not self.new + self.old:
            raise InputError(f"{to}: no clip could be exported, because all lack labels that this format needs")

    def _show_warnings(self, to: str) -> None:
        """Prints the warnings of the exported clips, and lists the outdated, skipped and failed clips."""
        for note in self.notes[:_MAX_SHOWN]:
            messages.warning(note)
        if len(self.notes) > _MAX_SHOWN:
            messages.warning(
                f"More clips have such warnings. See `notes` in the files in {files.join(to, DESCRIPTIONS)}."
            )

        if self.outdated:
            messages.warning("The frames and labels of these clips were not updated:", *_format_reasons(self.outdated))
        if self.unsuitable:
            count = number(len(self.unsuitable), "clip")
            messages.warning(
                f"Left out {count} without the labels that this format needs:", *_format_reasons(self.unsuitable)
            )
        if self.failures:
            messages.warning("These clips failed:", *_format_reasons(self.failures))


def sort_notes(name: str, notes: Iterable[str], num_clips: int, summary_lines: Counter[str]) -> list[str]:
    """Counts the clips of a sequence's notes that need no action in `summary_lines`. Returns the others as warnings."""
    warnings = []
    for note in notes:
        if lines := [line for ending, line in SUMMARY_LINES.items() if note.endswith(ending)]:
            summary_lines[lines[0]] += 1 if note.startswith("clip ") else num_clips  # it is about one clip, or all
        else:
            warnings.append(f"{name}: {note}")
    return warnings


def show_summary_lines(summary_lines: Counter[str]) -> None:
    for line, count in summary_lines.items():
        messages.status(line.format(number(count, "clip")))


def show_filtered(reasons: Counter[str]) -> None:
    """Prints how many clips the filters left out, for each reason."""
    for reason, count in reasons.most_common():
        messages.result(f"Left out {number(count, 'clip')}: {reason}." + f" {ALL_ADVICE}" * (reason == NOT_KEPT))


def show_distortion(num_clips: int) -> None:
    """Says that exported cameras have lens distortion, and how to get pinholes instead."""
    messages.note(
        f"The cameras of {number(num_clips, 'clip')} have lens distortion (the model OPENCV). "
        "nerfstudio and gsplat read it, but the original Gaussian splatting code does not.",
        "For undistorted frames with a pinhole camera, export to a new folder with `--format colmap-pinhole`.",
    )


def show_units(counts: Mapping[scale.ScaleSource, int]) -> None:
    """Prints the units of the written clips."""
    for source in sorted(counts):
        messages.status(f"Lengths in {number(counts[source], 'clip')} are in {scale.describe_unit(source)}.")


def _format_reasons(reasons: Mapping[str, str]) -> list[str]:
    lines = [f"{clip_id}: {reason}" for clip_id, reason in reasons.items()]
    if len(lines) <= _MAX_SHOWN or messages.is_verbose():
        return lines
    return [*lines[:_MAX_SHOWN], f"and {len(lines) - _MAX_SHOWN:,} more; add --verbose to list all"]
