"""What `annotate` reports when it has finished."""

import itertools
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from ...annotate.ingest.options import Cut
from ...annotate.ingest.sampling import FAST_MOTION, SHORT_SHOT
from ...shared import scale, shards
from ...shared.errors import InputError, StorageError
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.clip_formats import SAME_RATE, ClipFormats
from ...shared.shards.index import SCORE
from ...shared.shards.row_types import IndexRow
from ...shared.shards.selection import is_current, iter_row_groups

RETRY_ADVICE = "After fixing the cause, repeat the `annotate` command with `--retry failed`."
_SEARCHED_SHARDS = 8
_RATE_CAUSES = {
    SCORE + FAST_MOTION: "the motion is too fast for optical flow at a lower rate",
    SCORE + SHORT_SHOT: "the shot would give too few frames at a lower rate",
}
_NOTABLE_LEFTOVER = 0.15
"""Leftover frames are reported if they are more than this share of the footage."""
_LEFTOVER_ADVICE = "To use it, add `--redo --set cut.keep_rest=all`, which gives clips of more varied lengths."
_TOLERATED_FAILURES = 0.01
"""The share of the videos, and of the clips, that may fail. One broken file in a large job must not stop a script."""


@dataclass(frozen=True, kw_only=True)
class Summary:
    """Counts of videos and clips, including the work that was done before `annotate` resumed."""

    videos: int
    annotated: int
    screened: int
    failed: int
    """The clips and videos that failed. Each has a row in the index with the reason."""
    videos_failed: int = 0
    """The part of `failed` that is videos."""
    gone_failures: tuple[int, int] = (0, 0)
    """The failed videos and the failed clips whose input has left the source."""
    videos_partly_used: int
    out: str
    bad_rows: int = 0
    """The rows of a list that could not be read. They have no row in the index."""
    rows_of_trial: int = 0
    """With a limit on the videos, the number of rows that were read. The bad rows may be any of those."""
    leftover_share: float = 0.0
    """The share of the footage that was too short for another clip."""
    can_redo: bool = False
    formats: list[tuple[str, str]] = field(default_factory=list, compare=False)
    """The table rows of `describe_formats`."""
    cut: Cut = field(default=Cut(), compare=False)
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
        explanations = self._explain_clips() if self.new_clips else []
        messages.result(str(self), *messages.table([*self.formats, *explanations]))

        status_command = messages.command("status", self.out)
        if failed := self.failed - sum(self.gone_failures):
            noun = "clip or video" if failed == 1 else "clips or videos"
            messages.warning(f"{failed} {noun} could not be labeled. Run {status_command} to see why.", RETRY_ADVICE)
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
            messages.warning(f"Skipped {skipped} as unsuitable for labeling. Run {status_command} to see why.")
        if self.leftover_share > _NOTABLE_LEFTOVER:
            self._report_leftover()

    def _report_leftover(self) -> None:
        """Says how much footage was too short for another clip. It is a warning if an option would use that footage."""
        finding = f"{self.leftover_share:.0%} of the footage was left over at the ends of shots."
        if self.can_redo and _could_use_leftover(self.cut):
            messages.warning(f"{finding} {_LEFTOVER_ADVICE}")
        else:
            messages.status(finding)

    def refuse_many_failures(self, undescribed_clips: int = 0) -> None:
        """Raises InputError if more than 1 % of the dataset's videos or clips have failed, in this or earlier commands.

        A bad row of a list counts as a failed video. Each of the `undescribed_clips`, which are labeled but lack their
        caption or embedding, counts as a failed clip. Skipped clips do not count at all, nor do failures whose input
        has left the source.
        """
        gone_videos, gone_clips = self.gone_failures
        unlabeled_clips = self.failed - self.videos_failed - gone_clips
        bad_videos = 0 if self.rows_of_trial else self.bad_rows
        counts = {
            "video": (self.videos_failed - gone_videos + bad_videos, self.videos + bad_videos),
            "row": (self.bad_rows - bad_videos, self.rows_of_trial),
            "clip": (unlabeled_clips + undescribed_clips, unlabeled_clips + self.annotated),
        }
        shares = [
            f"{failed} of {number(total, noun)}"
            for noun, (failed, total) in counts.items()
            if failed > _TOLERATED_FAILURES * total
        ]
        if shares:
            raise InputError(
                f"{self.out}: {' and '.join(shares)} failed, which is more than {_TOLERATED_FAILURES:.0%}. All other "
                "work is finished. Fix the failures as the warnings above say, or go on with what was labeled."
            )

    def _explain_clips(self) -> list[tuple[str, str]]:
        """Returns table rows that explain the clips' rates and units. To stay quick, it reads only the first shards."""
        try:
            rows = _read_first_clips(self.out, [*scale.EXPLAINING_COLUMNS, "fps", *_RATE_CAUSES])
        except InputError, StorageError:  # the work is done, and must not fail because of its description
            return []

        sample = f" of {len(rows):,} sampled" if len(rows) < self.annotated else ""
        rates = Counter(_explain_rate(row, self.cut.fps) for row in rows)
        units = Counter(scale.explain_unit(row) for row in rows if row["metric"] is not None)
        table_rows = []
        for title, counts in (("Rate", rates), ("Unit", units)):
            lines = [f"{number(count, 'clip')}{sample}: {text}" for text, count in counts.most_common() if text]
            table_rows += messages.titled_rows(title, lines)
        return table_rows

    def suggest_next_step(self) -> None:
        """Prints the commands with which users usually continue."""
        has_long_video = self.annotated > self.videos
        has_selection = False
        with suppress(InputError, StorageError):  # the work is done, and must not fail because of a hint
            has_long_video = has_long_video or bool(find_long_videos(self.out))
            has_selection = is_curated(self.out, self.annotated)

        if has_long_video:
            look = f"{messages.command('look', self.out, '--shot')} to view a whole video"
        else:
            look = f"{messages.command('look', self.out)} to view a clip"
        curate = "" if has_selection else f", then {messages.command('curate', self.out)}"
        messages.next_step(look + curate)


def _explain_rate(row: IndexRow, wanted_fps: float) -> str:
    """Says why the clip with this index row has another frame rate than `cut.fps`, or returns "" if it has that."""
    if abs(row["fps"] / wanted_fps - 1) <= SAME_RATE:
        return ""
    if row["fps"] < wanted_fps:
        return f"below cut.fps={wanted_fps:g}, because the video has too few frames per second"
    if causes := [cause for score, cause in _RATE_CAUSES.items() if row.get(score)]:
        return f"above cut.fps={wanted_fps:g}, because {causes[0]}"
    return f"above cut.fps={wanted_fps:g}, which is a lower limit; a clip takes every n-th frame of its video"


def is_curated(dataset_folder: str, num_labeled: int) -> bool:
    """Checks whether a dataset has an up-to-date selection, which covers all its `num_labeled` clips."""
    counts = (len(rows["work_key"].drop_null()) for rows in iter_row_groups(dataset_folder, ["work_key"]))
    return is_current(dataset_folder, warn=False) and sum(counts) >= num_labeled


def find_long_videos(dataset_folder: str) -> dict[str, str]:
    """Maps each video that gave several clips to its first clip's ID. To stay quick, it reads only the first shards."""
    rows = _read_first_clips(dataset_folder, ["clip_id", "source"])
    counts = Counter(row["source"] for row in rows)
    return {row["source"]: row["clip_id"] for row in reversed(rows) if counts[row["source"]] > 1}


def _read_first_clips(dataset_folder: str, columns: list[str]) -> list[IndexRow]:
    """Reads these columns of the index for the labeled clips of the first few shards."""
    tables = itertools.islice(shards.iter_index(dataset_folder, ["status", *columns]), _SEARCHED_SHARDS)
    return [row for table in tables for row in table.to_pylist() if row["status"] == "annotated"]


def describe_formats(formats: ClipFormats, is_sample: bool) -> list[tuple[str, str]]:
    """Returns the frame rates, lengths and sizes of a dataset's clips as rows for `messages.table`."""
    lines = formats.describe()
    if is_sample:
        lines.append(f"these formats come from a sample of {number(formats.num_clips, 'clip')}")
    return messages.titled_rows("Format", lines)


def _could_use_leftover(cut: Cut) -> bool:
    # Only `all` helps however few frames are left. It divides them and the last clip into two clips of `min_frames`.
    return cut.rest_mode != "all" and not cut.max_clips_per_shot and 2 * cut.min_frames <= cut.frames + 1
