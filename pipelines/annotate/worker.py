"""Runs the tasks of `annotate` in a worker process: cutting a video, labeling a clip, or packing a shard."""

import functools
import itertools
import math
import os
import socket
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import cv2
import numpy as np

from ...annotate.datasets.dataset import Dataset, Footage
from ...annotate.datasets.readers.capture import open_for_cutting
from ...annotate.ingest import cut as cutting
from ...annotate.ingest import cut_list
from ...annotate.ingest.video_options import KnownCamera
from ...annotate.networks import inference, sharing, speed_notes, weights
from ...shared import files, shards
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError, UnreadInput
from ...shared.files import url_secrets
from ...shared.process import heap, heartbeat
from ...shared.process.clock import Clock
from ...shared.shards import sketch
from ..dataset import packing
from ..dataset.batch import read_source_hash, write_source_hash
from ..dataset.video_cache import VideoCache
from ..engine.tasks import Task
from ..engine.workers import calls
from ..maintain.label_changes import HASH_SEPARATOR
from ..maintain.removed import Blocklist
from ..recipes import AnnotateRecipe
from ..sources import Entry, datasets, unstated
from ..sources.imports.frame_times import ExportedTimes
from ..sources.imports.options import ImportOptions
from . import gpu_memory, redo
from .importer import LabelImporter, MatchedLabels

if TYPE_CHECKING:
    from .labeler import Labeler


_TESTED_CLIPS = 8
"""The most clips of a video on which its imported poses are tested before any clip is labeled."""

IsWanted = Callable[[cutting.Span], bool]


class VideoClips:
    """Cuts video files into clips, and loads those clips.

    `footage` is the published dataset to which the videos belong, if any. It adds captions, scores and estimated
    labels.
    """

    truth = ""
    """The `source` name that marks a label as ground truth. It is empty, because videos have no ground truth."""

    def __init__(self, recipe: AnnotateRecipe, footage: Footage | None = None) -> None:
        """Prepares to cut videos. They are not cropped or undistorted if their dataset's labels cover whole frames."""
        self._recipe = recipe
        self._footage = footage
        self._importer = LabelImporter(recipe.source)
        self._cut = recipe.cut
        self._keeps_frames = footage is not None and getattr(footage, "labels_whole_frames", True)
        if self._keeps_frames:
            self._cut = recipe.cut.changed(layout=recipe.cut.layout.changed(crop=False))

    def cut(self, entry: Entry, to: str, is_wanted: IsWanted, cache: VideoCache | None = None) -> str:
        """Cuts a video into clips, and writes the list of those that `is_wanted` accepts to the URI `to`.

        Returns a description of any part of the video that could not be used. Raises InputError with the reason if the
        video's dataset excludes it, or could not download it.
        """
        caption = entry.caption
        scores = entry.scores
        recording = ""
        if self._footage is not None:
            self._footage.refuse_excluded(entry.uri, entry.place or entry.uri)
            note = self._footage.describe(entry.uri)
            caption = note.caption
            scores = note.scores
            recording = note.recording
        metadata = {"licence": entry.licence, "caption": caption, "known_as": entry.known_as, "raw_fps": entry.fps}
        folder_fps = unstated.find_rate(entry, self._recipe.source, self._cut)
        source_video = (cache or VideoCache(entry)).probe(decoder=self._cut.decoder, folder_fps=folder_fps, **metadata)
        camera = self._find_calibration(entry)
        matched = None
        if entry.label_file:
            matched = self._importer.match(entry, source_video, is_calibrated=camera is not None)
            matched.write(to)
            camera = camera and self._importer.complete_calibration(entry, source_video, camera)

        untested_spans: list[cutting.Span] = []
        clips = cut_list.ClipListWriter(to, entry.dataset, matched.longest_gap if matched else 0, recording=recording)

        def add_wanted_clips(spans: list[cutting.Span]) -> None:
            clips.add([replace(span, scores={**span.scores, **scores}) for span in spans if is_wanted(span)])

        start, end = entry.time_range(source_video)
        source_video = cutting.find_clips(
            source_video,
            self._cut,
            self._recipe.screen,
            untested_spans.extend if matched else add_wanted_clips,
            start=start,
            end=end,
            camera=camera,
            tag=entry.tag,
            labeled_frames=np.array(matched.frames, np.int64) if matched else None,
            undistort=not self._keeps_frames,
            reads_lens=not self._recipe.horizontal_fov_deg,
        )
        if matched:
            self._check_poses(entry, matched, untested_spans)
            add_wanted_clips(untested_spans)
        clips.close(source_video)
        return source_video.unused

    def load(self, cut_uri: str, number: int) -> AnnotatedClip:
        span = cut_list.read_span(cut_uri, number)
        clip = self.load_frames(span, span.frames)
        return clip if self._footage is None else self._footage.complete(clip, span.video)

    def load_frames(self, span: cutting.Span, frames: np.ndarray) -> AnnotatedClip:
        """Decodes any frames of a clip's video, cropped and resized like the clip."""
        clip = cutting.load_clip(replace(span, frames=frames), self._cut, undistort=not self._keeps_frames)
        return AnnotatedClip.of(clip, scores=span.scores)

    def _find_calibration(self, entry: Entry) -> KnownCamera | None:
        """Returns the list's calibration. An import skips the solver, so it takes the solver's field of view here."""
        if entry.camera:
            return KnownCamera.from_json(entry.camera)
        fov = self._recipe.horizontal_fov_deg
        return KnownCamera(fov=fov) if entry.label_file and fov else None

    def _check_poses(self, entry: Entry, matched: MatchedLabels, spans: list[cutting.Span]) -> None:
        """Refuses a whole video whose poses are misread. A single clip is tested only once, when it is labeled."""
        spans = [span for span in spans if not span.reason]
        if len(spans) > 1:
            sample = spans[:: math.ceil(len(spans) / _TESTED_CLIPS)]
            clips = [(span.frames, functools.partial(self.load_frames, span)) for span in sample]
            self._importer.check_video(entry, matched, clips)


class SceneClips:
    """Cuts the scenes of a dataset with ground truth into clips, and loads those clips with their labels."""

    def __init__(self, recipe: AnnotateRecipe, dataset: Dataset) -> None:
        self._dataset = dataset
        self._cut = recipe.cut
        self.truth = dataset.kind
        self._open = functools.lru_cache(maxsize=2)(functools.partial(open_for_cutting, dataset, cut=recipe.cut))

    def cut(self, entry: Entry, to: str, is_wanted: IsWanted, cache: VideoCache | None = None) -> str:
        """Cuts a scene with ground truth into clips, and writes the list of those that `is_wanted` accepts to `to`.

        Returns a description of any frames that could not be used. Raises InputError if the scene is excluded, or if
        its labels fail a consistency check. A scene has no time ranges, and so no use for the `cache`.
        """
        # not at the top: they import torch, which a worker that only cuts videos does not need
        from ...annotate.datasets.importing import clips as importing
        from ...annotate.datasets.importing import selfcheck

        self._dataset.refuse_excluded(entry.uri, entry.place or entry.uri)
        scene = self._open(entry.uri)
        spans = importing.cut_scene(scene, self._cut, selfcheck.check_scene(scene), entry.known_as)
        scene_video = importing.as_video(scene.facts, self._cut.fps)
        cut_list.write(to, entry.dataset, scene_video, list(filter(is_wanted, spans)), recording=scene.facts.recording)
        return scene.facts.unused

    def load(self, cut_uri: str, number: int) -> AnnotatedClip:
        from ...annotate.datasets.importing import clips as importing

        span = cut_list.read_span(cut_uri, number)
        return importing.load(self._open(span.video.uri), span, self._cut, self._dataset.kind)


def create_clip_source(dataset: str, recipe: AnnotateRecipe) -> VideoClips | SceneClips:
    """Creates the object that cuts and loads the clips of the named dataset. `video` stands for plain video files."""
    if dataset == "video":
        return VideoClips(recipe)
    config = recipe.source
    if config is None or config.kind != dataset:
        config = datasets.DATASETS[dataset]
    assert not isinstance(config, ImportOptions), "the entries of these sources are videos"
    return VideoClips(recipe, config) if isinstance(config, Footage) else SceneClips(recipe, config)


class TaskRunner:
    """Runs the tasks of `annotate` in a worker process: it cuts videos, labels clips and packs shards."""

    def __init__(
        self,
        *,
        recipe: dict[str, Any],
        annotates: bool,
        threads: int,
        source: str = "",
        previous_cache_keys: dict[str, Any] | None = None,
        required_paths: tuple[str, ...] = (),
        revisions: dict[str, str] | None = None,
        skipped_stages: tuple[str, ...] = (),
        copies_per_gpu: int = 1,
    ) -> None:
        """Prepares a worker process for the tasks of `worldreel annotate`.

        Args:
            recipe: The recipe, as a dictionary that can be sent to another machine.
            annotates: Whether to load the annotators. Without them, the worker only cuts videos and packs shards.
            threads: The number of CPU threads that the worker may use.
            source: The file or folder that the videos come from, in order to notice if its disk is unmounted.
            previous_cache_keys: With `--redo`, the cache keys of the existing labels, by the name of their setup.
            required_paths: The paths that every machine of the cluster must be able to read.
            revisions: The hub revisions for networks that specify none, so that all machines load the same weights.
            skipped_stages: The stages that are not loaded, because the videos bring their labels.
            copies_per_gpu: The number of workers that load their own networks onto this one's GPU.

        Raises:
            InputError: If one of the `required_paths` does not exist on this machine.
        """
        if missing := next(itertools.filterfalse(files.exists, required_paths), None):
            raise InputError(
                f"{missing}: does not exist on the machine {socket.gethostname()}. "
                "Every machine of the cluster must be able to read this path, so use a shared file system or a bucket."
            )

        weights.pin(revisions or {})
        cv2.setNumThreads(threads)
        self._recipe = AnnotateRecipe.model_validate(recipe)
        self._source = url_secrets.remember(source)
        self._previous_cache_keys = previous_cache_keys or {}
        self._read_removed = functools.cache(Blocklist)
        self._clip_source = functools.cache(functools.partial(create_clip_source, recipe=self._recipe))
        self._importer = LabelImporter(self._recipe.source, can_refine_cameras=self._recipe.plan.can_refine_cameras)
        self._exported_times = ExportedTimes(self._recipe.source)
        self._copies_per_gpu = copies_per_gpu
        self._labeler = self._load(threads, skipped_stages) if annotates else None

    def _load(self, threads: int, skipped_stages: tuple[str, ...]) -> "Labeler":
        with heap.importing():
            from .labeler import Labeler  # not at the top: it imports torch

        client = sharing.Client(calls.caller) if calls.caller else None
        with sharing.loading_through(client), _warming_up(self._recipe):
            labeler = Labeler(self._recipe, threads, skipped_stages, self._copies_per_gpu)
        labeler.check_time_limits()
        labeler.trial()
        return labeler

    def __call__(self, task: Task) -> dict[str, Any]:
        """Runs a cutting, labeling or packing task, and retries it once if a file is not found.

        Warnings about ignored input and slow networks are returned under `notes`, for the scheduler to print.
        """
        # Asked first, so that a lost network process cannot fail a clip that is already labeled.
        notes = speed_notes.collect(calls.caller) if task.kind == "annotate" else set[str]()
        with warnings.catch_warnings(record=True, action="always", category=UnreadInput) as caught:
            try:
                result = self._run(task)
            except files.NotFound:
                result = self._run(task)  # a brief storage outage can look like a missing file, so retry once

        for warning in caught or ():
            if warning.category is UnreadInput:
                notes.add(str(warning.message))
            else:
                warnings.showwarning(warning.message, warning.category, warning.filename, warning.lineno)
        return result | ({"notes": sorted(notes)} if notes else {})

    def _run(self, task: Task) -> dict[str, Any]:
        """Runs the function for a task's kind. A ValueError becomes a StorageError if the whole source has vanished."""
        heartbeat.report_stage("")
        run = {"cut": self._cut, "annotate": self._annotate, "pack": packing.pack}[task.kind]
        try:
            return run(**task.arguments)
        except ValueError:
            # otherwise a disk that was unmounted looks like bad videos
            if task.kind != "pack" and _is_gone(self._source):
                raise files.StorageError(f"{self._source}: is gone") from None
            raise
        finally:
            heartbeat.report_stage("")  # the scheduler shows the next task before this process begins it

    def _cut(
        self, *, entry: dict[str, Any], to: str, dataset_folder: str | None = None, cache_folder: str | None = None
    ) -> dict[str, Any]:
        """Cuts a video into clips, writes their list to the URI `to`, and saves the video's SHA-256 beside it.

        Clips that the user removed from `dataset_folder` are omitted. Returns the clips, and a description of any
        footage that could not be used.
        """
        video_entry = Entry(**entry)
        if (name := files.printable(video_entry.uri)) != video_entry.uri:
            raise InputError(f"{name}: its name is not UTF-8, so it cannot be stored in the dataset; rename the file")
        url_secrets.remember(video_entry.signed)
        url_secrets.remember(video_entry.signed_label_file)

        cache = VideoCache(video_entry, cache_folder)
        if sha256 := cache.hash_content():
            write_source_hash(to.rpartition("/")[0], video_entry, sha256)
        is_wanted = self._read_removed(dataset_folder).clip_filter(video_entry.uri, sha256)
        unused = self._clip_source(video_entry.dataset).cut(video_entry, to, is_wanted, cache)
        return {"clips": cut_list.read(to)} | ({"unused": unused} if unused else {})

    def _annotate(
        self, *, entry: dict[str, Any], cut_uri: str, number: int, to: str, earlier_tar: str = ""
    ) -> dict[str, Any]:
        """Decodes and labels one clip, writes the result to the file `to`, and returns timings and sizes.

        The file `cut_uri` lists the video's clips, and `number` picks one. When relabeling with `--redo`, `earlier_tar`
        is the clip's old shard, from which unchanged labels are reused.
        """
        assert self._labeler is not None, "a worker without models was given a clip"
        video_entry = Entry(**entry)
        url_secrets.remember(video_entry.signed)
        url_secrets.remember(video_entry.signed_label_file)

        clock = calls.CallerClock(calls.caller) if calls.caller else Clock()
        source = self._clip_source(video_entry.dataset)
        clip = self._exported_times.restore(source.load(cut_uri, number), video_entry)
        if video_entry.dataset == "capture" and video_entry.caption:
            clip = clip.with_(caption=video_entry.caption)
        work_key = redo.work_key(clip.id, read_source_hash(to.rpartition("/")[0], video_entry), self._recipe)
        licences: set[str] = set()
        if video_entry.label_file:
            matched = MatchedLabels.read(cut_uri)
            assert isinstance(source, VideoClips)

            def load_frames(frames: np.ndarray) -> AnnotatedClip:
                return source.load_frames(cut_list.read_span(cut_uri, number), frames)

            clip = self._importer.attach(clip, video_entry, matched, load_frames)
            work_key += HASH_SEPARATOR + matched.content_hash
            licences.update(matched.licences)
        clock.lap("decode")

        licences |= self._labeler.licences(clip)
        read_earlier = None
        earlier_setup_name = earlier_tar.rpartition("/")[2].partition("-")[0]
        previous_keys = self._previous_cache_keys.get(earlier_setup_name)
        if previous_keys is not None:
            clip, read_earlier = redo.reuse(clip, earlier_tar, previous_keys, self._recipe)
            licences |= redo.text_licences(clip, earlier_tar.rsplit("/", 2)[0])
            clock.lap("reuse")
        clip = self._labeler(clip, clock, read_earlier)

        row = shards.index_row(clip, dataset=video_entry.dataset, work_key=work_key, annotator_licences=licences)
        row |= sketch.columns(clip)
        members = shards.encode(clip, self._recipe.store, truth=source.truth)
        clock.lap("encode")
        shards.write_artifact(to, clip.id, members, row)
        clock.lap("write")
        sizes = {"bytes": sum(map(len, members.values())), "video_seconds": clip.shape[0] / clip.fps}
        return clock.seconds() | sizes


def load_networks(
    *,
    recipe: dict[str, Any],
    stages: list[str],
    threads: int,
    revisions: dict[str, str] | None = None,
    skipped_stages: tuple[str, ...] = (),
    copies_per_gpu: int = 1,
) -> sharing.Host:
    """Loads the neural networks of these labeling stages in a process that serves them to several workers.

    Raises InputError if the GPU is too small for `copies_per_gpu` such processes.
    """
    with heap.importing():
        import torch

    cv2.setNumThreads(threads)
    torch.set_num_threads(threads)
    weights.pin(revisions or {})

    options = AnnotateRecipe.model_validate(recipe)
    gpu_memory.check(options, skipped_stages, copies_per_gpu)

    host = sharing.Host()
    with sharing.loading_through(host), _warming_up(options):
        for stage in options.plan.without(skipped_stages).stages:
            if stage.name in stages:
                stage.load()
    return host


def _warming_up(recipe: AnnotateRecipe) -> AbstractContextManager[None]:
    return inference.warming_up(recipe.cut.frames, recipe.cut.height, recipe.cut.width)


def _is_gone(source: str) -> bool:
    """Returns whether the source is missing or is an empty folder, as after its disk was unmounted."""
    if not source:
        return False
    if files.is_remote(source):
        return not files.exists(source)
    path = files.split(source)[1]
    return not os.path.exists(path) or (os.path.isdir(path) and not os.listdir(path))
