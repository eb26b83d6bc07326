"""Estimates the clips, hours and disk space of an annotation before it starts.

It writes nothing to the dataset folder.
"""

import array
import contextlib
import heapq
import itertools
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace

import numpy as np

from ...annotate.ingest import cut_list
from ...annotate.ingest.options import Cut
from ...shared import files
from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number
from ..dataset import manifest
from ..dataset.progress import Progress
from ..dataset.task_arguments import AnnotateArguments, CutArguments
from ..engine import ray_pool
from ..engine.tasks import Task
from ..engine.workers import pool
from ..recipes import AnnotateRecipe
from ..sources import Entry
from . import clip_counts, gpu_speed, pools, redo, source_listing
from .overview import size
from .scheduling.display import warn_of_crop
from .worker import TaskRunner

_SAMPLE_VIDEOS = 20
_TRIAL_PIXELS = 49 * 240 * 368
"""The clip that is labeled to measure the cost is shortened to this many pixels, so that a dry run stays quick."""
_MIN_TRIAL_FRAMES = 17
_TRIAL_SECONDS = 10.0
"""How many seconds of a video are searched for the trial clip."""
_DEPTH_NETWORK_FACTOR = 1.2
"""How much a depth network enlarges the trial clip, by giving every pixel a depth and a scene flow.

It was measured with ZoeDepth on real videos.
"""
_ADVICE = "For a better forecast, label a few videos with `--limit 20`, then repeat this dry run."


class SampleError(InputError):
    """The sampled videos allow no forecast, although others may give clips."""


@dataclass(frozen=True, kw_only=True)
class _GpuCost:
    """The GPU time that labeling one clip takes."""

    hours: float | None
    """None if the time is unknown."""
    where: str = ""
    basis: str

    def format_hours(self, num_clips: float) -> str:
        if self.hours is None:
            return "unknown"
        total = num_clips * self.hours
        if total < 0.1:
            return f"less than 0.1 {self.where}"
        return f"about {total:{',.0f' if total >= 10 else '.2g'}} {self.where}"


@dataclass(frozen=True, kw_only=True)
class _ClipCost:
    """The average time and disk space that labeling one clip takes."""

    seconds: float
    network_seconds: float = 0.0
    """The part of `seconds` in shared networks, which work on one clip at a time."""
    gpu: _GpuCost | None = None
    num_bytes: float
    basis: str
    """A sentence that says how the cost was measured."""
    is_complete: bool = True
    """False if the time of the recipe's networks is missing."""


def estimate(
    source: str,
    dataset_folder: str,
    recipe: AnnotateRecipe,
    *,
    limit: int | None,
    address: str | None,
    video_folder: str | None = None,
    split: str | None = None,
    skipped_stages: tuple[str, ...] = (),
) -> tuple[list[tuple[str, str]], list[str]]:
    """Estimates how many clips a source of videos gives, and the time and disk space that labeling them takes.

    `skipped_stages` are those whose labels come with the videos. Returns the estimates as rows of a table, and
    sentences that explain how they were made. Raises InputError if the source cannot be listed, and SampleError if no
    sampled video is usable.
    """
    entries = source_listing.open_listing(source, dataset_folder, recipe, video_folder, split)
    num_videos, sample = _count_and_sample(itertools.islice(entries, limit))

    # Measurements from earlier work on this dataset are preferred to a trial.
    progress = _read_matching_progress(dataset_folder, recipe)
    if progress.complete and progress.timed_clips:
        num_clips = num_videos * progress.annotated / progress.videos
        cost = _average_earlier_cost(progress, dataset_folder, recipe)
        basis = f"The {number(progress.videos, 'video')} in {dataset_folder} gave {number(progress.annotated, 'clip')}."
    else:
        predictions = clip_counts.predict(sample, recipe)
        usable_videos = [entry for entry, count in zip(sample, predictions.by_video) if count.clips]
        if not usable_videos:
            example = f". For example, {predictions.first_error}" if predictions.first_error else ""
            raise SampleError(f"{source}: no sampled video is readable, long enough and suitable for labeling{example}")
        sample_clips = sum(count.clips for count in predictions.by_video)
        sample_frames = sum(count.frames for count in predictions.by_video)
        num_clips = num_videos * sample_clips / len(sample)
        if progress.timed_clips:
            cost = _average_earlier_cost(progress, dataset_folder, recipe)
        else:
            mean_frames = sample_frames / sample_clips
            cost = _measure_trial_cost(usable_videos, recipe, mean_frames)
            cost = replace(cost, gpu=_forecast_gpu_cost(recipe, skipped_stages, mean_frames))
            if _runs_depth_network(recipe, skipped_stages):
                cost = replace(cost, num_bytes=cost.num_bytes * _DEPTH_NETWORK_FACTOR)
        basis = predictions.basis

    # Either the workers or the networks that they share are the bottleneck.
    workers, num_network_copies = _count_workers(recipe, address, skipped_stages)
    worker_seconds = num_clips * cost.seconds / min(workers, max(num_clips, 1))
    seconds = max(worker_seconds, num_clips * cost.network_seconds / num_network_copies)

    time = f"about {messages.duration(seconds)} with {number(workers, 'worker')}"
    rows = [
        ("Clips", f"about {num_clips:,.0f} from {number(num_videos, 'video')}"),
        ("Time", time if cost.is_complete else f"{time}, plus the time of the networks"),
        *([("GPU hours", cost.gpu.format_hours(num_clips))] if cost.gpu else []),
        ("Disk", f"about {size(num_clips * cost.num_bytes)}"),
    ]
    sentences = [basis, cost.basis, *([cost.gpu.basis] if cost.gpu else [])]
    return rows, sentences if progress.timed_clips else [*sentences, _ADVICE]


def _count_and_sample(entries: Iterator[Entry]) -> tuple[int, list[Entry]]:
    """Counts the distinct videos in one pass, and returns that count and a uniform sample of the videos.

    The sample consists of the videos with the smallest hashes, so it is the same every time.
    """
    hashes = array.array("Q")

    def hash_of(entry: Entry) -> int:
        hashes.append(manifest.hash_key(entry.key))
        return hashes[-1]

    sample = {entry.key: entry for entry in reversed(heapq.nsmallest(_SAMPLE_VIDEOS, entries, key=hash_of))}
    return len(np.unique(hashes)), list(sample.values())


def _read_matching_progress(dataset_folder: str, recipe: AnnotateRecipe) -> Progress:
    """Reads the dataset's progress if it was labeled with this recipe. Otherwise, returns an empty progress."""
    if [redo.find_conflicts(run.recipe, recipe) for run in manifest.read_setups(dataset_folder).values()] == [{}]:
        with contextlib.suppress(ValueError):
            return Progress.read(dataset_folder)
    return Progress()


def _average_earlier_cost(progress: Progress, dataset_folder: str, recipe: AnnotateRecipe) -> _ClipCost:
    return _ClipCost(
        seconds=sum(progress.stage_seconds.values()) / progress.timed_clips,
        network_seconds=sum(progress.network_seconds.values()) / progress.timed_clips,
        gpu=_average_gpu_cost(progress, recipe),
        num_bytes=progress.timed_bytes / progress.timed_clips,
        basis=f"Time and disk space are scaled from the {number(progress.timed_clips, 'clip')} in {dataset_folder}.",
    )


def _measure_trial_cost(entries: list[Entry], recipe: AnnotateRecipe, mean_frames: float) -> _ClipCost:
    """Estimates the time and disk space to label a clip of `mean_frames` frames, by labeling one sample clip.

    The sample is labeled with the methods of the built-in recipe `embedded`, because a dry run loads no published
    network and calls no server. If `recipe` uses other methods, the estimate is marked as incomplete.
    """
    embedded = AnnotateRecipe(source=recipe.source, cut=recipe.cut, screen=recipe.screen, store=recipe.store)
    is_complete = _list_methods(recipe) == _list_methods(embedded)
    cut = recipe.cut
    max_frames = max(_TRIAL_PIXELS // (cut.height * cut.width), _MIN_TRIAL_FRAMES)
    trial_recipe = (recipe if is_complete else embedded).changed(cut=cut.changed(frames=min(cut.frames, max_frames)))

    worker = TaskRunner(**pools.worker(trial_recipe, annotates=True).arguments)
    for entry in entries:
        with contextlib.suppress(ValueError), tempfile.TemporaryDirectory() as folder:
            frames, seconds, num_bytes = _label_first_clip(worker, entry, folder, cut)
            basis = f"Time and disk space are scaled from one clip of {frames} frames that was labeled on this machine"
            basis += "." if is_complete else " without the recipe's networks."
            scale = mean_frames / frames
            return _ClipCost(seconds=seconds * scale, num_bytes=num_bytes * scale, basis=basis, is_complete=is_complete)
    raise SampleError(f"no clip in the first {_TRIAL_SECONDS:g} s of the sampled videos could be labeled. {_ADVICE}")


def _forecast_gpu_cost(recipe: AnnotateRecipe, skipped_stages: tuple[str, ...], mean_frames: float) -> _GpuCost | None:
    """Forecasts the GPU time for a clip of `mean_frames` frames. Returns None if the recipe needs no GPU."""
    uses_gpu = any(stage.gpus for stage in recipe.plan.without(skipped_stages).stages)
    rate = gpu_speed.find_rate(recipe, skipped_stages)
    if rate is None:
        basis = "GPU hours are forecast only if all networks of `open` or `paper` run unchanged, at their clip size."
        return _GpuCost(hours=None, basis=basis) if uses_gpu else None

    frames = recipe.cut.frames
    return _GpuCost(
        hours=mean_frames / frames / rate.clips_per_hour,
        where=f"on {rate.gpu}" if uses_gpu else f"if {rate.gpu} ran the networks instead of the CPU",
        basis=f"The GPU hours assume {rate.clips_per_hour:,} clips of {frames} frames an hour, which {rate.basis}.",
    )


def _average_gpu_cost(progress: Progress, recipe: AnnotateRecipe) -> _GpuCost | None:
    """Returns the GPU time of the clips that are labeled already, or None if the recipe needs no GPU."""
    gpu_stages = [stage for stage in recipe.plan.stages if stage.gpus and stage.name in progress.stage_seconds]
    if not gpu_stages:
        return None
    if not (progress.network_seconds and all(stage.is_shareable for stage in gpu_stages)):
        return _GpuCost(hours=None, basis="GPU hours are measured only if the workers share all networks on the GPU.")

    share = max(annotator.gpus for annotator in recipe.annotators)
    hours = share * sum(progress.network_seconds.values()) / progress.timed_clips / 3600
    basis = (
        f"The GPU hours follow from their measured rate: a GPU that is kept busy labels {1 / hours:,.0f} in an hour."
    )
    return _GpuCost(hours=hours, where="at the measured rate", basis=basis)


def _runs_depth_network(recipe: AnnotateRecipe, skipped_stages: tuple[str, ...]) -> bool:
    plan = recipe.plan.without(skipped_stages)
    return any(stage.networks and "raw_depth" in stage.provides for stage in plan.stages)


def _list_methods(recipe: AnnotateRecipe) -> list[tuple[str, float]]:
    return [(stage.kind, stage.gpus) for stage in recipe.plan.stages]


def _label_first_clip(worker: TaskRunner, entry: Entry, folder: str, cut: Cut) -> tuple[int, float, int]:
    """Labels the first usable clip of a video, and returns its frame count, its labeling time and its size in bytes.

    Raises InputError if the first seconds of the video give no usable clip.
    """
    clip_list_uri = files.join(folder, "clips.json")
    end = min(entry.start + _TRIAL_SECONDS, entry.end or np.inf)
    arguments = CutArguments(entry=asdict(replace(entry, end=end)), to=clip_list_uri)
    worker(Task(kind="cut", key="", batch="", arguments=arguments, timeout_s=np.inf))
    clip = next((clip for clip in cut_list.read(clip_list_uri) if not clip.reason), None)
    if clip is None:
        raise InputError(f"{entry.uri}: the clips at the start of this video are all unsuitable for labeling")
    warn_of_crop(clip, cut)

    arguments = AnnotateArguments(
        entry=asdict(entry), cut_uri=clip.uri, number=clip.number, to=files.join(folder, "clip")
    )
    measurements = worker(Task(kind="annotate", key="", batch="", arguments=arguments, timeout_s=np.inf))
    return clip.row["num_frames"], sum(measurements["wall"].values()), measurements["bytes"]


def _count_workers(recipe: AnnotateRecipe, address: str | None, skipped_stages: tuple[str, ...]) -> tuple[int, int]:
    """Counts the workers that would label clips, and how many times the networks would be loaded for them."""
    try:
        machines = None if address is None else ray_pool.list_machines(address)
    except InputError as error:
        messages.warning(f"The forecast does not know the size of the cluster: {error}")
        machines = []
    with contextlib.suppress(ValueError):
        workers = pools.workers(recipe, machines, skipped_stages=skipped_stages)
        annotators = [worker for worker in workers if "annotate" in worker.kinds]
        return len(annotators), len(pool.groups(annotators))
    return recipe.fleet.workers or 1, recipe.fleet.workers or 1
