"""Predicts how many clips and frames some videos give, for the forecast of `annotate --dry-run`.

The length of a video is not enough: fast motion raises the frame rate of its clips, which can triple their frames and
their bytes. So the first few videos are really cut, and the others are assumed to differ from their length alike.
"""

import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median_high

import numpy as np

from ...annotate.datasets.dataset import Dataset
from ...annotate.ingest import cut as cutting
from ...annotate.ingest import sampling, video_options
from ...annotate.ingest.options import Cut
from ...shared import label_files, video
from ...shared.errors import UnreadInput
from ...shared.process.terminal import number
from ..recipes import AnnotateRecipe
from ..sources import Entry
from ..sources.unstated import find_rate

_CUT_VIDEOS = 8
"""Videos are really cut, which takes some seconds each, until so many of them have given a clip."""
_CUT_SECONDS = 10.0
"""Of a longer video, only so many seconds are cut."""


@dataclass(frozen=True)
class ClipCount:
    """The expected number of clips of a video, and of frames in all of them."""

    clips: float = 0.0
    frames: float = 0.0

    @classmethod
    def of(cls, clips: Sequence[sampling.Frames]) -> "ClipCount":
        return cls(len(clips), sum(map(len, clips)))


@dataclass(frozen=True)
class Prediction:
    """The expected clips of each video, and a sentence that says how they were estimated."""

    by_video: list[ClipCount]
    basis: str
    first_error: str = ""
    """Why the first unreadable video could not be read."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Footage:
    """The part of a video from which clips may be cut."""

    video: video.Video
    frames: sampling.Frames
    has_labels: bool
    cut: Cut

    @property
    def seconds(self) -> np.ndarray:
        return self.video.seconds[self.frames]

    def count_by_length(self, least_fps: float = 0.0) -> ClipCount:
        """Counts the clips that the footage gives if it is one shot, whose motion needs at least `least_fps`."""
        return ClipCount.of(sampling.choose_clips(self.seconds, 0, len(self.frames), self.cut, least_fps).frames)


def predict(entries: Sequence[Entry], recipe: AnnotateRecipe) -> Prediction:
    """Predicts the clips of each of these videos, or scenes of a dataset. An unreadable one has none."""
    if isinstance(recipe.source, Dataset):
        counts = [_count_in_scene(recipe.source, entry, recipe.cut) for entry in entries]
        return Prediction(
            counts, f"The number of clips is estimated from the length of {number(len(entries), 'scene')}."
        )

    by_length: dict[int, ClipCount] = {}
    by_cutting: dict[int, ClipCount] = {}
    first_error = ""
    for index, entry in enumerate(entries):
        try:
            with warnings.catch_warnings(action="ignore", category=UnreadInput):
                footage = _open_footage(entry, recipe)
                count = footage.count_by_length()
                num_usable = sum(cut_count.clips > 0 for cut_count in by_cutting.values())
                if count.clips and num_usable < _CUT_VIDEOS:
                    by_cutting[index] = _count_by_cutting(footage, recipe)
            by_length[index] = count
        except ValueError as error:
            first_error = first_error or str(error)

    counts = [ClipCount()] * len(entries)
    if by_cutting:
        expected = [by_length[index] for index in by_cutting]
        clip_factor = sum(count.clips for count in by_cutting.values()) / sum(count.clips for count in expected)
        frame_factor = sum(count.frames for count in by_cutting.values()) / sum(count.frames for count in expected)
        for index, count in by_length.items():
            counts[index] = by_cutting.get(index, ClipCount(count.clips * clip_factor, count.frames * frame_factor))

    basis = (
        f"The number of clips is estimated from the length of {number(len(entries), 'video')}, "
        f"and by cutting up to {_CUT_SECONDS:g} s of {number(len(by_cutting), 'video')}."
    )
    return Prediction(counts, basis, first_error)


def _count_in_scene(dataset: Dataset, entry: Entry, cut: Cut) -> ClipCount:
    from ...annotate.datasets.importing import clips as importing  # it imports torch

    try:
        spans = importing.cut_scene(dataset.open(entry.uri), cut, {})
        return ClipCount.of([span.frames for span in spans if not span.reason])
    except ValueError:
        return ClipCount()


def _open_footage(entry: Entry, recipe: AnnotateRecipe) -> _Footage:
    """Finds the frames of a video that clips may use. Raises InputError if it is unreadable or has no such frame."""
    probed = video.probe(entry.uri, folder_fps=find_rate(entry, recipe.source, recipe.cut), raw_fps=entry.fps)
    wanted = video_options.frames_between(probed, *entry.time_range(probed))
    frames = np.arange(wanted.start, wanted.stop)
    if not entry.label_file:
        return _Footage(video=probed, frames=frames, has_labels=False, cut=recipe.cut)

    # With imported labels, clips can use only the frames that have a camera pose.
    labels = label_files.open_labels(entry.label_file, with_depth=getattr(recipe.source, "depth", True))
    labeled = np.array(entry.match_frames(labels, probed).frames, np.int64)
    frames = np.intersect1d(labeled, video_options.narrow_to_labels(probed, wanted, labeled))
    return _Footage(video=probed, frames=frames, has_labels=True, cut=recipe.cut.without("keep_fps"))


def _count_by_cutting(footage: _Footage, recipe: AnnotateRecipe) -> ClipCount:
    """Counts the clips of a short video exactly, and those of a long video from the frame rate that a part needs."""
    seconds = footage.seconds
    if seconds[-1] - seconds[0] <= _CUT_SECONDS:
        return ClipCount.of([span.frames for span in _cut(footage, recipe) if not span.reason])

    # The middle is more typical than the start, which may be a title.
    first = len(seconds) // 2 if footage.video.is_seekable else 0
    start = min(seconds[first], seconds[-1] - _CUT_SECONDS)
    part = replace(footage, frames=footage.frames[(seconds >= start) & (seconds <= start + _CUT_SECONDS)])
    clips = [span for span in _cut(part, recipe) if not span.reason]
    needed_rates = [span.fps if sampling.FAST_MOTION in span.scores else 0.0 for span in clips]
    return footage.count_by_length(median_high(needed_rates or [0.0]))


def _cut(footage: _Footage, recipe: AnnotateRecipe) -> list[cutting.Span]:
    """Cuts footage as `annotate` would, but leaves out the lens, which does not change the number of frames."""
    spans: list[cutting.Span] = []
    seconds = footage.video.seconds
    end_frame = footage.frames[-1] + 1
    cutting.find_clips(
        footage.video,
        footage.cut,
        recipe.screen,
        spans.extend,
        start=float(seconds[footage.frames[0]]),
        end=float(seconds[end_frame]) if end_frame < len(seconds) else None,
        labeled_frames=footage.frames if footage.has_labels else None,
        undistort=False,
        reads_lens=False,
    )
    return spans
