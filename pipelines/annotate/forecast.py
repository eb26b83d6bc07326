"""Estimates the clips, hours and disk space of an annotation before it starts. It writes nothing to the dataset folder."""

import array
import contextlib
import heapq
import itertools
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from statistics import fmean

import numpy as np

from ...annotate.datasets.dataset import Dataset
from ...annotate.ingest import cut_list, sampling, video_options
from ...shared import files, label_files, video
from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number
from .. import sources
from ..engine import manifest, ray_pool
from ..engine.progress import Progress
from ..engine.task_arguments import AnnotateArguments, CutArguments
from ..engine.tasks import Task
from ..engine.workers import pool
from ..recipes import AnnotateRecipe, for_out
from ..sources import Entry
from . import pools, redo
from .overview import size
from .worker import TaskRunner, assumed_fps

_SAMPLE_VIDEOS = 20
_TRIAL_PIXELS, _MIN_TRIAL_FRAMES = 49 * 240 * 368, 17
"""One clip is labeled to measure the cost. If it has more pixels than this it is shortened, so that a dry run stays quick."""
_TRIAL_SECONDS = 10.0
"""How many seconds of a video are searched for the trial clip."""
_ADVICE = "For a better forecast, label a few videos with `--limit 20`, then repeat this dry run."


@dataclass(frozen=True, kw_only=True)
class _Cost:
    """What one clip costs on average."""

    seconds: float
    network_seconds: float = 0.0
    """The part of `seconds` in shared networks, which work on one clip at a time."""
    num_bytes: float
    basis: str
    """A sentence that says how the cost was measured."""
    is_complete: bool = True
    """False if the time of the recipe's networks is missing."""


def estimate(
    source: str,
    out: str,
    recipe: AnnotateRecipe,
    *,
    limit: int | None,
    address: str | None,
    video_folder: str | None = None,
) -> tuple[list[tuple[str, str]], list[str]]:
    """Returns the forecast for the whole source as rows of a table, and sentences that explain how it was made.

    Raises InputError if the source has no videos.
    """
    recipe = for_out(recipe, out)
    import_labels = recipe.cut.import_labels is not False
    entries = sources.entries(source, recipe.source, video_folder=video_folder, import_labels=import_labels)
    num_videos, sample = _count_and_sample(itertools.islice(entries, limit))
    progress = _progress_of_recipe(out, recipe)
    if progress.complete and progress.timed_clips:
        num_clips = num_videos * progress.annotated / progress.videos
        cost = _cost_in_run(progress, out)
        basis = f"The {number(progress.videos, 'video')} in {out} gave {number(progress.annotated, 'clip')}."
    else:
        lengths = {entry.key: _clip_lengths(entry, recipe) for entry in sample}
        frames = [length for found in lengths.values() for length in found]
        usable = [entry for entry in sample if lengths[entry.key]]
        if not usable:
            raise InputError(f"{source}: none of {number(len(sample), 'sampled video')} is readable and long enough")
        num_clips = num_videos * len(frames) / len(sample)
        cost = _cost_in_run(progress, out) if progress.timed_clips else _cost_of_trial(usable, recipe, fmean(frames))
        basis = (
            f"The number of clips is estimated from the length of {number(len(sample), 'video')}, ignoring scene cuts."
        )
    workers, groups = _count_workers(recipe, address)
    worker_seconds = num_clips * cost.seconds / min(workers, max(num_clips, 1))
    seconds = max(worker_seconds, num_clips * cost.network_seconds / groups)
    time = f"about {messages.duration(seconds)} with {number(workers, 'worker')}"
    rows = [
        ("Clips", f"about {num_clips:,.0f} from {number(num_videos, 'video')}"),
        ("Time", time if cost.is_complete else f"{time}, plus the time of the networks"),
        ("Disk", f"about {size(num_clips * cost.num_bytes)}"),
    ]
    return rows, [basis, cost.basis, *([] if progress.timed_clips else [_ADVICE])]


def _count_and_sample(entries: Iterator[Entry]) -> tuple[int, list[Entry]]:
    """The number of distinct entries, and those with the smallest hashes: a uniform sample that is the same every time."""
    hashes = array.array("Q")

    def hash_of(entry: Entry) -> int:
        hashes.append(manifest.hash_key(entry.key))
        return hashes[-1]

    sample = {entry.key: entry for entry in reversed(heapq.nsmallest(_SAMPLE_VIDEOS, entries, key=hash_of))}
    return len(np.unique(hashes)), list(sample.values())


def _progress_of_recipe(out: str, recipe: AnnotateRecipe) -> Progress:
    """The progress of the dataset folder if it has this recipe, and otherwise an empty one."""
    if [redo.conflicts(run.recipe, recipe) for run in manifest.runs(out).values()] == [{}]:
        with contextlib.suppress(ValueError):
            return Progress.read(out)
    return Progress()


def _clip_lengths(entry: Entry, recipe: AnnotateRecipe) -> list[int]:
    """The number of frames of each clip of an entry, if a video is one shot. An unreadable entry has no clips."""
    cut = recipe.cut
    try:
        if isinstance(recipe.source, Dataset):
            from ...annotate.datasets.importing import clips as importing  # it imports torch

            return [
                len(span.frames) for span in importing.spans(recipe.source.open(entry.uri), cut, {}) if not span.reason
            ]
        probed = video.probe(entry.uri, folder_fps=assumed_fps(entry, recipe))
        used = video_options.frames_between(probed, *entry.time_range(probed))
        seconds = probed.seconds
        if entry.label_file:
            labels = label_files.open_labels(entry.label_file, with_depth=getattr(recipe.source, "depth", True))
            match = label_files.match_frames(labels, seconds, start=entry.poses_start, step=entry.poses_step)
            seconds = seconds[np.intersect1d(match.frames, used)]
            used = range(len(seconds))
    except ValueError:
        return []
    if not used:
        return []
    return [len(frames) for frames in sampling.windows(seconds, used.start, used.stop, cut).frames]


def _cost_in_run(progress: Progress, out: str) -> _Cost:
    return _Cost(
        seconds=sum(progress.stage_seconds.values()) / progress.timed_clips,
        network_seconds=sum(progress.network_seconds.values()) / progress.timed_clips,
        num_bytes=progress.timed_bytes / progress.timed_clips,
        basis=f"Time and disk space are scaled from the {number(progress.timed_clips, 'clip')} in {out}.",
    )


def _cost_of_trial(entries: list[Entry], recipe: AnnotateRecipe, mean_frames: float) -> _Cost:
    """The cost of one clip, scaled to the mean length. A dry run loads no published network and calls no server, so a recipe
    that has any is timed with the methods of `embedded` in their place."""
    embedded = AnnotateRecipe(source=recipe.source, cut=recipe.cut, screen=recipe.screen, store=recipe.store)
    is_complete = _methods(recipe) == _methods(embedded)
    cut = recipe.cut
    affordable = max(_TRIAL_PIXELS // (cut.height * cut.width), _MIN_TRIAL_FRAMES)
    trial = (recipe if is_complete else embedded).changed(cut=cut.changed(frames=min(cut.frames, affordable)))
    worker = TaskRunner(**pools.worker(trial, annotates=True).arguments)
    for entry in entries:
        with contextlib.suppress(ValueError), tempfile.TemporaryDirectory() as folder:
            frames, seconds, num_bytes = _label_first_clip(worker, entry, folder)
            basis = f"Time and disk space are scaled from one clip of {frames} frames that was labeled on this machine"
            basis += "." if is_complete else " without the recipe's networks."
            scale = mean_frames / frames
            return _Cost(seconds=seconds * scale, num_bytes=num_bytes * scale, basis=basis, is_complete=is_complete)
    raise InputError(f"no clip in the first {_TRIAL_SECONDS:g} s of the sampled videos could be labeled. {_ADVICE}")


def _methods(recipe: AnnotateRecipe) -> list[tuple[str, float]]:
    return [(stage.kind, stage.gpus) for stage in recipe.plan.stages]


def _label_first_clip(worker: TaskRunner, entry: Entry, folder: str) -> tuple[int, float, int]:
    """The frames, seconds and bytes of an entry's first clip. Raises InputError if it has none."""
    uri = files.join(folder, "clips.json")
    end = min(entry.start + _TRIAL_SECONDS, entry.end or np.inf)
    arguments = CutArguments(entry=asdict(replace(entry, end=end)), to=uri)
    worker(Task(kind="cut", key="", batch="", arguments=arguments, timeout_s=np.inf))
    clip = next((clip for clip in cut_list.read(uri) if not clip.reason), None)
    if clip is None:
        raise InputError(f"{entry.uri}: the clips at the start of this video are all unsuitable for labeling")
    arguments = AnnotateArguments(
        entry=asdict(entry), cut_uri=clip.uri, number=clip.number, to=files.join(folder, "clip")
    )
    done = worker(Task(kind="annotate", key="", batch="", arguments=arguments, timeout_s=np.inf))
    return clip.row["num_frames"], sum(done["wall"].values()), done["bytes"]


def _count_workers(recipe: AnnotateRecipe, address: str | None) -> tuple[int, int]:
    """Counts the workers that would label clips, and how many times the networks would be loaded for them."""
    try:
        machines = None if address is None else ray_pool.list_machines(address)
    except InputError as error:
        messages.warning(f"The forecast does not know the size of the cluster: {error}")
        machines = []
    with contextlib.suppress(ValueError):
        annotators = [worker for worker in pools.workers(recipe, machines) if "annotate" in worker.kinds]
        return len(annotators), len(pool.groups(annotators))
    return recipe.fleet.workers or 1, recipe.fleet.workers or 1
