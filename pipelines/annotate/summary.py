"""What `annotate` reports when it has finished."""

import itertools
from collections import Counter
from dataclasses import dataclass, field

from ...annotate.ingest.options import Cut
from ...shared import scale, shards
from ...shared.errors import InputError, StorageError
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.clip_formats import ClipFormats
from ..dataset.source_time import SourceTime

RETRY_ADVICE = "After fixing the cause, repeat the `annotate` command with `--retry failed`."
_SEARCHED_SHARDS = 8
_NOTABLE_LEFTOVER = 0.15
"""Leftover frames are reported if they are more than this share of the footage."""


@dataclass(frozen=True, kw_only=True)
class Summary:
    """Counts of videos and clips, including the work that was done before `annotate` resumed."""

    videos: int
    annotated: int
    screened: int
    failed: int
    """The clips and videos that failed. Each has a row in the index with the reason."""
    videos_partly_used: int
    out: str
    bad_rows: int = 0
    """The rows of a list that could not be read. They have no row in the index."""
    leftover_note: str = ""
    """The text of `describe_leftover`."""
    formats: list[tuple[str, str]] = field(default_factory=list, compare=False)
    """The table rows of `describe_formats`."""
    new_clips: int = field(default=0, compare=False)
    """The number of clips that this command labeled itself."""
    seconds: float = field(default=0.0, compare=False)

    def __str__(self) -> str:
        """Returns the message that says how many clips were labeled, and how many of them by this command."""
        labeled = f"Labeled {number(self.annotated, 'clip')} from {number(self.videos, 'video')}"
        others = f"({self.screened} skipped, {self.failed} failed)"
        took = messages.duration(self.seconds)
        if self.new_clips >= self.annotated:
            return f"{labeled} in {took} {others}."
        if self.new_clips:
            return f"{labeled} {others}. This command labeled {self.new_clips} of them, in {took}."
        return f"{labeled} {others}. No clip is new since the last command."

    def report(self) -> None:
        """Prints the final counts of `annotate`, followed by warnings about failed, skipped and unused footage."""
        units = messages.titled_rows("Unit", self._describe_units() if self.new_clips else [])
        messages.result(str(self), *messages.table([*self.formats, *units]))

        status_command = messages.command("status", self.out)
        if self.failed:
            noun = "clip or video" if self.failed == 1 else "clips or videos"
            messages.warning(
                f"{self.failed} {noun} could not be labeled. Run {status_command} to see why.", RETRY_ADVICE
            )
        if self.bad_rows:
            messages.warning(
                f"{number(self.bad_rows, 'row')} of the list could not be used. Run {status_command} to see why."
            )
        if self.videos_partly_used:
            videos = number(self.videos_partly_used, "video")
            messages.warning(
                f"{videos} could be read only in part. Run {status_command} to see which frames are missing."
            )

        if self.screened:
            skipped = number(self.screened, "clip")
            messages.note(f"Skipped {skipped} as unsuitable for labeling. Run {status_command} to see why.")
        if self.leftover_note:
            messages.note(self.leftover_note)

    def _describe_units(self) -> list[str]:
        """Says in which units the depth and cameras are, and why. To stay quick, it reads only the first shards."""
        tables = itertools.islice(shards.iter_index(self.out, scale.EXPLAINING_COLUMNS), _SEARCHED_SHARDS)
        try:
            rows = [row for table in tables for row in table.to_pylist() if row["metric"] is not None]
        except (InputError, StorageError):  # the work is done, and must not fail because of its description
            return []

        counts = Counter(map(scale.explain_unit, rows))
        sample = f" of {len(rows):,} sampled" if len(rows) < self.annotated else ""
        return [f"{number(count, 'clip')}{sample} in {unit}" for unit, count in counts.most_common()]

    def suggest_next_step(self) -> None:
        """Prints the commands with which users usually continue."""
        if self._has_long_video():
            look = f"{messages.command('look', self.out, '--shot')} to view a whole video"
        else:
            look = f"{messages.command('look', self.out)} to view a clip"
        messages.next_step(f"{look}, then {messages.command('curate', self.out)}")

    def _has_long_video(self) -> bool:
        """Checks whether any video was cut into several clips, to decide which viewing command to suggest.

        It may miss such a video, because it reads at most the first few shards.
        """
        if self.annotated > self.videos:
            return True
        if self.annotated < 2:
            return False
        try:
            return bool(find_long_videos(self.out))
        except (InputError, StorageError):  # the work is done, and must not fail because of a hint
            return False


def find_long_videos(dataset_folder: str) -> dict[str, str]:
    """Maps each video that gave several clips to one of its clip IDs. To stay quick, it reads only the first shards."""
    seen_sources = set()
    long_videos = {}
    tables = shards.iter_index(dataset_folder, ["clip_id", "source", "status"])
    for table in itertools.islice(tables, _SEARCHED_SHARDS):
        for row in table.to_pylist():
            if row["status"] != "annotated":
                continue
            if row["source"] in seen_sources:
                long_videos.setdefault(row["source"], row["clip_id"])
            seen_sources.add(row["source"])
    return long_videos


def describe_formats(formats: ClipFormats, is_sample: bool) -> list[tuple[str, str]]:
    """Returns the frame rates, lengths and sizes of a dataset's clips as rows for `messages.table`."""
    lines = formats.describe()
    if is_sample:
        lines.append(f"these formats come from a sample of {number(formats.num_clips, 'clip')}")
    return messages.titled_rows("Format", lines)


def describe_leftover(time: SourceTime, cut: Cut, *, can_redo: bool) -> str:
    """Returns a note on how much footage was too short for another clip and how to use it, or "" if it is little."""
    if time.leftover <= _NOTABLE_LEFTOVER * time.total:
        return ""
    finding = f"{time.leftover / time.total:.0%} of the footage was left over after cutting {cut.frames}-frame clips."

    # Only `all` helps however few frames are left. It divides them and the last clip into two clips of `min_frames`.
    would_help = cut.rest_mode != "all" and not cut.max_clips_per_shot and 2 * cut.min_frames <= cut.frames + 1
    if not (would_help and can_redo):
        return finding
    return f"{finding} To use it, add `--redo --set cut.keep_rest=all`, which can shorten a shot's last full clip."
