"""Shows the progress of `annotate` while the scheduler works."""

import time
from collections.abc import Collection, Iterable

from ....shared.process import messages
from ....shared.process.terminal import number
from ...dataset.progress import Progress

_UPDATE_S = 0.25
_MAX_LISTED_TASKS = 2
"""If more workers are busy, their number is shown instead of their files."""
_LONG_JOB_S = 30.0
"""A job that has run for this long, and is not finished, suggests viewing its first clips."""


class Display:
    """Shows the progress bar of `annotate`, and prints each warning that arises during the work once."""

    def __init__(self, dataset_folder: str) -> None:
        """Prepares the progress bar for labeling videos into `dataset_folder`."""
        self._dataset_folder = dataset_folder
        self._bar = messages.ProgressBar()
        self._started_at = time.monotonic()
        self._updated_at = float("-inf")
        self._labeled_before: int | None = None
        """The number of clips that earlier commands labeled."""
        self._has_suggested_look = False
        self._warnings: set[str] = set()
        self.trouble = ""
        """What the scheduler is waiting for, such as storage; empty if nothing."""

    def warn_once(self, warnings: Iterable[str]) -> None:
        """Prints those of the warnings that it has not printed before."""
        for warning in sorted(set(warnings) - self._warnings):
            self._warnings.add(warning)
            messages.warning(warning)

    def update(self, progress: Progress, doing: Collection[str], workers: int) -> None:
        """Updates the labeling progress bar, and stores the current throughput in `progress`.

        `doing` has a phrase for each busy worker, such as "cutting a.mp4".
        """
        now = time.monotonic()
        if self._labeled_before is None:
            self._labeled_before = progress.annotated
        num_labeled = progress.annotated - self._labeled_before
        progress.clips_per_second = num_labeled / (now - self._started_at + 1e-9)
        if now - self._updated_at < _UPDATE_S:
            return
        self._updated_at = now

        is_long = now - self._started_at > _LONG_JOB_S and progress.clips_settled < progress.clips_expected
        if num_labeled and is_long and not self._has_suggested_look:
            self._has_suggested_look = True
            look = messages.command("look", self._dataset_folder)
            messages.note(f"The first clip is ready. To view it now, run {look} in another terminal.")

        details = [f"{len(doing)} of {workers} workers busy"] if len(doing) > _MAX_LISTED_TASKS else [*doing]
        if not doing and not num_labeled:
            details = ["starting workers"]
        if num_labeled and num_labeled >= 2 * workers:  # the first clip of each worker includes its start
            details += [f"{progress.clips_per_second * 60:.1f} clips/min", progress.time_left()]
        activity = self.trouble or ", ".join(details)
        text = _describe_counts(progress) + (f" ({activity})" if activity else "")
        self._bar.update(text, progress.clips_settled, progress.clips_expected or None)

    def close(self) -> None:
        self._bar.close()


def _describe_counts(progress: Progress) -> str:
    """Formats the counts for the progress bar, such as "Labeling 3 videos: 5 of about 12 clips done"."""
    text = f"Labeling {progress.describe_videos()}"
    if progress.cut_clips or progress.is_cut:  # before that, nothing is known about the remaining videos
        about = "" if progress.is_cut else "about "
        text += f": {progress.clips_settled} of {about}{number(progress.clips_expected, 'clip')} done"
    if progress.failed:
        text += f", {progress.failed.total()} failed"
    return text
