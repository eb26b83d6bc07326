"""Shows the progress of `annotate` while the scheduler works."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from ....annotate.ingest.cut import Cut, clip_size
from ....annotate.ingest.cut_list import ListedClip
from ....shared.process import messages
from ....shared.process.terminal import number
from ...dataset.progress import Progress

_UPDATE_S = 0.25
_MAX_LISTED_TASKS = 2
"""If more workers are busy, their number is shown instead of their files."""
_NOTABLE_CROP = 0.05
"""A crop is reported if its share of a frame exceeds that of the last reported crop by this much."""
_LONG_JOB_S = 30.0
"""A job that has run for this long, and is not finished, suggests viewing its first clips."""


class Display:
    """Shows the progress bar of `annotate`, and prints each warning that arises during the work once."""

    def __init__(self, dataset_folder: str, cut: Cut) -> None:
        """Prepares the progress bar for labeling videos into `dataset_folder`."""
        self._dataset_folder = dataset_folder
        self._cut = cut
        self._reported_crop = 0.0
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

    def report_crop(self, clips: Iterable[ListedClip]) -> None:
        """Warns if the clips of a video are cropped clearly more than any that were reported before."""
        if clip := next((clip for clip in clips if not clip.reason), None):
            self._reported_crop = warn_of_crop(clip, self._cut, self._reported_crop)

    def update(
        self, progress: Progress, doing: Mapping[int, str], workers: int, stage_of: Callable[[int], str]
    ) -> None:
        """Updates the labeling progress bar, and stores the current throughput in `progress`.

        `doing` has a phrase for each busy worker, such as "cutting a.mp4". `stage_of` returns a worker's stage, or "".
        """
        now = time.monotonic()
        if self._labeled_before is None:
            self._labeled_before = progress.annotated
        num_labeled = progress.annotated - self._labeled_before
        progress.clips_per_second = num_labeled / (now - self._started_at + 1e-9)
        if now - self._updated_at < _UPDATE_S and workers > 1:  # an inline worker reports each stage only once
            return
        self._updated_at = now

        is_long = now - self._started_at > _LONG_JOB_S and progress.clips_settled < progress.clips_expected
        if num_labeled and is_long and not self._has_suggested_look:
            self._has_suggested_look = True
            look = messages.command("look", self._dataset_folder)
            messages.status(f"The first clip is ready. To view it now, run {look} in another terminal.")

        stages = {worker: stage for worker in doing if (stage := stage_of(worker))}
        details = [f"{task}: {stages[worker]}" if worker in stages else task for worker, task in doing.items()]
        if len(doing) > _MAX_LISTED_TASKS:
            details = [f"{len(doing)} of {workers} workers busy"]
            details += [f"{count} in stage {stage}" for stage, count in Counter(stages.values()).most_common(2)]
        if not doing and not num_labeled and not progress.cut_clips:
            details = ["starting workers"]
        if num_labeled and num_labeled >= 2 * workers:  # the first clip of each worker includes its start
            details += [f"{progress.clips_per_second * 60:.1f} clips/min", progress.time_left()]
        activity = self.trouble or "; ".join(details)
        text = _describe_counts(progress) + (f" ({activity})" if activity else "")
        self._bar.update(text, progress.clips_settled, progress.clips_expected or None)

    def close(self) -> None:
        self._bar.close()


def warn_of_crop(clip: ListedClip, cut: Cut, reported_share: float = 0.0) -> float:
    """Says how much of each frame a clip leaves out, and how to avoid that. Returns the last reported share."""
    share = _measure_crop(clip, cut)
    if share < reported_share + _NOTABLE_CROP:
        return reported_share

    height, width = clip_size(*clip.shown_size, cut)
    finding = f"Clips of {height}x{width} pixels crop {share:.0%} of each frame of {clip.row['source']}."

    # Video models need multiples of 16, and all videos of about one shape should get the same advice.
    exact_height = cut.width * min(clip.shown_size) / max(clip.shown_size)
    for multiple in (16, 2):
        fitting_height = max(multiple * round(exact_height / multiple), 16)
        if _measure_crop(clip, cut.changed(height=fitting_height)) < _NOTABLE_CROP:
            messages.warning(
                f"{finding} In a new dataset folder, `--set cut.height={fitting_height}` fits this shape, "
                "but can crop other shapes more."
            )
            return share
    messages.status(finding)
    return share


def _measure_crop(clip: ListedClip, cut: Cut) -> float:
    """Returns the share of each frame that a clip of this video leaves out."""
    height, width = clip_size(*clip.shown_size, cut)
    aspect_ratios = width / height, clip.shown_size[1] / clip.shown_size[0]
    return 1 - min(aspect_ratios) / max(aspect_ratios)


def _describe_counts(progress: Progress) -> str:
    """Formats the counts for the progress bar, such as "Labeling 3 videos: 5 of about 12 clips done"."""
    text = f"Labeling {progress.describe_videos()}"
    if progress.cut_clips or progress.is_cut:  # before that, nothing is known about the remaining videos
        about = "" if progress.is_cut else "about "
        text += f": {progress.clips_settled} of {about}{number(progress.clips_expected, 'clip')} done"
    if progress.failed:
        text += f", {progress.failed.total()} failed"
    return text
