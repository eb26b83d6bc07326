"""`worldreel status`: the progress of an annotation, as it was last written to the dataset folder."""

import json
import re
from collections import Counter
from collections.abc import Iterator

from ...shared import files, output
from ...shared.errors import InputError
from ...shared.output import kinds
from ...shared.process import messages, terminal
from ...shared.process.terminal import number
from ...shared.shards import absent, current, undecided
from .. import upgrade
from ..dataset import manifest, shard_statistics, source_time, tars
from ..dataset.progress import Progress, describe_left_out
from ..sources import left_out
from .summary import RETRY_ADVICE, describe_formats, is_curated

_SATURATED_SHARE = 0.8
"""Shared networks that are busy for this share of the time are the bottleneck."""
_MAX_REASONS = 5
_FAILURE_TITLES = {
    "refused": "unusable input",
    "exception": "an error",
    "crash": "a crash",
    "timeout": "a timeout",
    "out of memory": "lack of memory",
}
_ADVICE_FOR_MISSING_FOOTAGE = {
    r"s: (damaged|breaks off)": (
        "Some videos are damaged. Replace them with intact files, then repeat `annotate --changed replace`."
    ),
    r"the list's end is after": "Some rows of the list end later than their videos. Check the ends of these rows.",
    r"begins between two key frames": (
        "Some videos were trimmed between two keyframes, so their first frames cannot be decoded. "
        "To use those frames, trim the originals again with re-encoding."
    ),
    r"a camera or a label is missing": (
        "Some frames were left out, because they lack an image, a camera or a label. "
        "If you can add these, repeat `annotate --retry failed` afterwards."
    ),
}
"""Maps a pattern in the index column `unused` to the advice for that cause."""


def command(dataset_folder: str) -> str:
    """Returns the shell command that shows a dataset's progress."""
    return terminal.command("worldreel", "status", dataset_folder)


def show(dataset_folder: str, *, as_json: bool = False) -> None:
    """Prints how far a dataset is labeled, its problems and the next step. Raises InputError if it is no dataset."""
    with manifest.remembered(dataset_folder):
        kind = output.kind_of(dataset_folder)
        if kind not in (None, kinds.ANNOTATION):
            raise InputError(f"{dataset_folder}: holds {kind.title}, expected annotated videos or a training run")
        folder = files.absolute(dataset_folder)
        progress = upgrade.count_progress(folder) or Progress.read(folder)
        is_running = output.is_busy(folder, kinds.ANNOTATION)
        time, formats = _sum_shards(folder)
        unread_paths = left_out.describe_saved(folder)
        listing = current.list_shards(files.join(folder, "shards"))
        absent_shards = absent.describe(listing)

    if as_json:
        num_undecided = sum(map(len, undecided.read(folder).values()))
        facts = {"complete": progress.complete, "at_work": is_running, **vars(progress), "source_time": vars(time)}
        print(json.dumps(facts | {"absent_shards": len(listing.absent), "undecided_clips": num_undecided}, indent=1))
        return

    rows = [
        *_format_counts(progress),
        *formats,
        *messages.titled_rows("Footage", _describe_footage(time)),
        *messages.titled_rows("Speed", describe_speed(progress)),
    ]
    messages.result(_describe_state(progress, is_running), *messages.table(rows))
    messages.result(*_list_problems(progress), *unread_paths, *filter(None, [absent_shards]))
    _print_advice(dataset_folder, progress, time, is_running)


def _sum_shards(dataset_folder: str) -> tuple[source_time.SourceTime, list[tuple[str, str]]]:
    """Adds up a dataset's used and unused video time, and counts the frame rates, lengths and sizes of its clips."""
    record = output.read(dataset_folder)
    if record is not None and tars.RUN in record.results:
        time = shard_statistics.count_source_time(dataset_folder, record.results)
        formats, is_sample = shard_statistics.count_formats(dataset_folder, record.results)
    else:
        time, formats = upgrade.sum_indexes(dataset_folder)
        is_sample = False
    return time, describe_formats(formats, is_sample)


def _describe_state(progress: Progress, is_running: bool) -> str:
    if is_running and progress.clips_per_second:
        return f"Labeling is in progress: {progress.clips_per_second * 60:.1f} clips/min, {progress.time_left()}."
    if is_running:
        return "Labeling is in progress."
    return "Labeling is complete." if progress.complete else "Labeling stopped before it was complete."


def _format_counts(progress: Progress) -> list[tuple[str, str]]:
    """Returns table rows with the numbers of videos and clips in each state, and the main reasons for skipping."""
    at_least = "" if progress.is_listed else "at least "
    videos = f"{at_least}{progress.videos} found, {progress.videos_cut} cut into clips, {progress.videos_failed} failed"
    failed_clips = progress.failed.total() - progress.videos_failed
    clips = f"{progress.annotated} labeled, {progress.screened.total()} skipped, {failed_clips} failed"
    if (waiting := progress.clips_found - progress.clips_settled) > 0:
        clips += f", {waiting} waiting"
    reasons = [f"{number(count, 'clip')}: {reason}" for reason, count in progress.screened.most_common(_MAX_REASONS)]
    return [("Videos", videos), ("Clips", clips), *messages.titled_rows("Skipped", reasons)]


def _describe_footage(time: source_time.SourceTime) -> Iterator[str]:
    """Says which share of the videos' duration became clips, and why the rest did not."""
    if not time.total:
        return
    yield f"{_percent(time.in_clips / time.total)} of {messages.duration(time.total)} became labeled clips"
    for cause, seconds in time.lost.most_common():
        yield f"{_percent(seconds / time.total)} {cause.replace('screened out', 'skipped')}"
    if count := time.rows_without_times:
        yield f"not counted: {count} {'video or clip' if count == 1 else 'videos or clips'} of unknown duration"


def _percent(share: float) -> str:
    return f"{share:.0%}" if 0.01 <= share <= 0.99 or share in (0, 1) else f"{share:.1%}"


def describe_speed(progress: Progress) -> Iterator[str]:
    """Yields lines for `worldreel status` with the labeling time per clip and the slowest stages.

    If the workers share their networks, the lines also say whether more GPUs or more CPUs would help.
    """
    stages = Counter(progress.stage_seconds)
    networks = Counter(progress.network_seconds)
    if not (progress.timed_clips and stages.total()):
        return
    yield f"one worker takes {messages.duration(stages.total() / progress.timed_clips)} per clip"

    if networks.total():
        busy_share = networks.total() / (networks.total() + progress.network_idle_seconds)
        per_clip = messages.duration(networks.total() / progress.timed_clips)
        yield f"the networks take {per_clip} of that, and are busy {busy_share:.0%} of the time"
        is_saturated = busy_share >= _SATURATED_SHARE
        yield "to go faster, add GPUs" if is_saturated else "to go faster, add workers or CPU cores"
        stages = +networks if is_saturated else stages - networks

    slowest = (f"{stage} ({seconds / stages.total():.0%})" for stage, seconds in stages.most_common(3))
    yield f"slowest stages: {', '.join(slowest)}"


def _list_problems(progress: Progress) -> Iterator[str]:
    """Lists faulty machines, examples of each kind of failure, and the videos of which footage is missing."""
    yield from (describe_left_out(machine, why) for machine, why in progress.machines_left_out.items())
    for kind, count in progress.failed.most_common(_MAX_REASONS):
        examples = progress.examples[kind]
        such_as = ", for example" if len(examples) < count else ""
        yield f"{count} failed because of {_FAILURE_TITLES.get(kind, kind)}{such_as}:"
        yield from (f"  {example}" for example in examples)
    if progress.outdated:
        yield f"{number(progress.outdated, 'clip')} could not be labeled again, so the earlier labels are kept."
    if progress.unused:
        yield f"{number(progress.videos_partly_used, 'video')} could be read only in part. This footage is missing:"
        yield from (f"  {files.printable(uri)}: {description}" for uri, description in progress.unused.items())
    if num_unlisted := progress.videos_partly_used - len(progress.unused):
        yield f"  For the other {num_unlisted}, see the column `unused` in shards/*.parquet."


def _print_advice(dataset_folder: str, progress: Progress, time: source_time.SourceTime, is_running: bool) -> None:
    """Prints the end of `worldreel status`: how to fix failed or missing footage, and which command to run next."""
    if question := undecided.describe(dataset_folder):
        messages.warning(question)
    if progress.failed:
        messages.warning(
            f"Some footage could not be labeled. The logs are in {files.join(dataset_folder, 'failures')}.",
            RETRY_ADVICE,
        )
    for pattern, advice in _ADVICE_FOR_MISSING_FOOTAGE.items():
        if any(re.search(pattern, cause) for cause in progress.unused.values()):
            messages.warning(advice)

    if time.uneven_clips:
        messages.note(
            f"The frames of {number(time.uneven_clips, 'clip')} are unevenly spaced in time.",
            "Either the video has dropped frames or a variable frame rate, "
            "or `cut.max_fps` forces a rate that is not a divisor of the video's frame rate.",
        )

    if is_running:
        return
    if not progress.complete:
        messages.next_step("repeat the `annotate` command to resume")
    elif question:
        messages.next_step("repeat the `annotate` command with `--changed keep` or `--changed replace`")
    elif is_curated(dataset_folder, progress.annotated):
        messages.next_step(f"{messages.command('clips', dataset_folder)} to see which clips `curate` has kept")
    else:
        messages.next_step(f"{messages.command('curate', dataset_folder)} to select the clips for training")
