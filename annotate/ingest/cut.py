"""Cuts videos into clips.

`screen_and_cut` decodes a video once, finds its shots, and lists its clips with cheap scores. `load_clip` then
reads the pixels of one clip.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

import numpy as np
from jaxtyping import Float64, Int64

from ...shared import video as videos
from ...shared.clip import Clip
from ...shared.errors import InputError, report_unread
from ...shared.source_map import Size, SourceMap
from ...shared.video import Video
from ...shared.video.frame_folder import JITTER
from . import frame_ranges, overlays, sampling, video_options, wide_lens
from .layout import SPLIT_SCREEN, Layout
from .options import Cut
from .sampling import Frames, Windows
from .scene_frames import SceneFrames
from .screen import QualityMeter, Screen
from .shots import ShotDetector
from .split_screens import SplitScreenDetector
from .stated_lens import StatedLenses
from .video_options import KnownCamera

_MIN_SIDE_PX = 32
_LONG_SHOT_S = 30.0
"""A shot that has lasted this many seconds is cut into clips before its end is known."""
_LATE_CUT_FRAMES = 3
"""The largest delay, in frames, with which the detectors report a cut, unless the shortest shot is longer."""
_LATE_END_S = 1.0
"""The seconds by which a requested time range may extend beyond the end of its video.

More is reported, because the range may have been given in frames, or the file may be truncated.
"""
_LENS_POSITIONS = (0.5, 0.17, 0.83, 0.0, 0.99)
"""The relative positions in a shot of the clips that are used to estimate its lens, in the order of use."""
_NO_LABELS = "no labels: the imported labels cover none of these frames"
_LEAST_KEPT = 0.745
"""Share of a frame that must remain after cropping: 16:9 may become 4:3."""
_LONGEST_SHAPE = 3.0
"""Clips are at most 3:1 or 1:3; longer sources are cropped."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Span:
    """Describes a clip without holding its pixels: which frames of a video it has, and their scores.

    A span with a `reason` describes frames that are skipped and get no labels.
    """

    id: str
    """The clip ID in hex digits.

    It is the same on any machine for the same bytes under the same URI, cut the same way.
    """
    video: Video
    frames: Int64[np.ndarray, " T"]
    """The frame numbers in the source video. If no clip fits into a frame range, these are all frames of the range."""
    fps: float
    scores: Mapping[str, float] = field(default_factory=dict)
    source_map: SourceMap | None = None
    """How the clip maps to its source. None: the whole frame is resized and cropped at the center."""
    lens: wide_lens.Fisheye | None = None
    """The lens of the clip's shot. With None, `load_clip` estimates it from this clip alone."""
    phash: int = 0
    """Signed 64-bit perceptual hash of a frame near the middle: duplicates differ in few bits."""
    reason: str = ""
    """Why the clip is screened out; empty if it is to be annotated."""


def screen_and_cut(video: Video, cut: Cut, screen: Screen, *, reads_lens: bool = True) -> list[Span]:
    """Cuts a whole video, and returns its clips and skipped frame ranges in order. See `find_clips`."""
    spans: list[Span] = []
    scanned_video = find_clips(video, cut, screen, spans.extend, reads_lens=reads_lens)
    return [replace(span, video=replace(span.video, unused=scanned_video.unused)) for span in spans]


def find_clips(
    video: Video,
    cut: Cut,
    screen: Screen,
    on_clips: Callable[[list[Span]], Any],
    *,
    start: float = 0.0,
    end: float | None = None,
    camera: KnownCamera | None = None,
    tag: str = "",
    labeled_frames: Frames | None = None,
    undistort: bool = True,
    reads_lens: bool = True,
) -> Video:
    """Decodes a video once, divides it into shots, and cuts them into clips.

    Args:
        video: The video, as `shared.video.probe` describes it.
        cut: How to cut it.
        screen: Which clips to skip.
        on_clips: A function that is called with the next clips as soon as no later frame can change them.
        start: The time at which to begin, in seconds since the first frame.
        end: The time in seconds at which to stop, or None for the end of the video.
        camera: The calibration, if it is known.
        tag: The suffix of the clip IDs. By default, it is derived from `start` and `end`.
        labeled_frames: The sorted numbers of the frames that have imported labels. Clips then consist only of these
            frames, and no lens is estimated, because the labels describe the frames as they are.
        undistort: Whether a fisheye lens that is estimated, or that the video states, may be undistorted.
        reads_lens: Whether to use the lens that the video states. It is never used with `camera` or `labeled_frames`.

    Returns:
        The video with the frames that could be decoded (`shared.video.scan`).

    Raises:
        InputError: If no wanted frame can be decoded, the frames are too small, or `camera` does not fit them.
    """
    if min(video.height, video.width) < _MIN_SIDE_PX:
        size = f"{video.width} x {video.height}"
        raise InputError(f"{video.uri}: its frames are {size}, expected at least {_MIN_SIDE_PX} px a side")

    segments: list[_SegmentCutter] = []
    """The segments of the video whose clips have not all been passed to `on_clips`."""
    seconds = video.seconds
    tag = tag or video_options.range_tag(start, end)

    requested_frames = video_options.frames_between(video, start, end)
    if labeled_frames is not None:
        requested_frames = video_options.narrow_to_labels(video, requested_frames, labeled_frames)
        cut = cut.without("keep_fps")  # a low frame rate would discard most of a short video's labels
        steps = np.diff(labeled_frames)
        if np.count_nonzero(steps > 1) > len(steps) / 2:
            # The labels skip frames, so a labeled frame is needed even if it duplicates the frame before it.
            cut = cut.changed(layout=cut.layout.changed(drop_repeats=False))
    for note in video.notes:
        report_unread(f"{video.uri}: {note}")
    is_uncalibrated = camera is None and labeled_frames is None
    undistort = undistort and cut.layout.undistort and is_uncalibrated
    lenses = StatedLenses(video, undistort=undistort) if reads_lens and is_uncalibrated else None
    estimates_lens = undistort and not (lenses and lenses.knows_distortion)

    counted_seconds = 0.0

    def report(spans: list[Span]) -> None:
        nonlocal counted_seconds
        counted_seconds += _count_seconds(spans)
        for index, span in enumerate(spans):
            if lenses and span.source_map and not span.reason:
                size = clip_size(*span.source_map.shown_size, cut)
                spans[index] = replace(span, source_map=lenses.apply_to(span.source_map, size, span.frames, seconds))
        on_clips([replace(span, id=span.id + tag) for span in spans])

    def add_frame(thumbnail: videos.Thumbnail, layout: Layout, shift: float) -> None:
        """Passes a decoded frame to the cutter of its video segment, and reports the clips that are finished."""
        if thumbnail.is_first:
            if segments and thumbnail.as_announced:
                report(segments.pop().finish(video, seconds))
            mapping = _build_source_map(video, thumbnail.size, layout, camera, cut)
            lens_estimator = _ShotLensEstimator(cut, is_estimated=estimates_lens)
            segments.append(
                _SegmentCutter(
                    thumbnail, mapping, layout.reason, cut, screen, video.fps, lens_estimator, labeled_frames
                )
            )
        segments[-1].add(thumbnail, shift)
        if thumbnail.as_announced:
            spans = segments[-1].pop_finished_clips(video, seconds)
            if spans:
                report(spans)

    is_partial = bool(tag) or len(requested_frames) < video.num_frames
    frames = SceneFrames(video, requested_frames, cut, add_frame)
    scanned = videos.scan_range(video, requested_frames, frames.add) if is_partial else videos.scan(video, frames.add)
    frames.flush()

    # The remaining clips use the timestamps of the frames that were really decoded.
    seconds = scanned.seconds
    *spans, last = (span for segment in segments for span in segment.finish(scanned, seconds))
    duration = min(end or np.inf, video.stated_seconds) - start
    missing_seconds = duration - counted_seconds - _count_seconds([*spans, last])
    report([*spans, _add_missing_time(last, missing_seconds, scanned)])
    if end is not None and end > video.stated_seconds + _LATE_END_S and not scanned.unused:
        missing = f"{video.start_seconds + video.stated_seconds:.2f} to {video.start_seconds + end:g} s"
        return replace(scanned, unused=f"{missing}: the list's end is after the video's")
    return scanned


@lru_cache(maxsize=1)  # every shot of a video asks
def _find_first_gap(video: Video) -> int:
    """Returns the first frame that follows a gap in the video's timestamps, or the number of frames if there is no gap.

    From that frame on, programs that fill gaps count frames differently.
    """
    if video.is_folder or video.num_frames < 2:
        return video.num_frames
    steps = np.diff(video.pts)
    gaps = np.flatnonzero(steps > JITTER * np.median(steps))
    return int(gaps[0]) + 1 if len(gaps) else video.num_frames


def _count_seconds(spans: list[Span]) -> float:
    return sum(span.scores.get(name, 0.0) for span in spans for name in sampling.TIME_SCORES)


def _add_missing_time(span: Span, seconds: float, video: Video) -> Span:
    """Adds `seconds` that lie in no shot to the scores of a video's last clip, as undecodable time or as a gap."""
    if seconds < video.rounding_seconds:
        return span
    name = sampling.UNREAD if video.unused else sampling.GAP
    return replace(span, scores={**span.scores, name: round(span.scores.get(name, 0.0) + seconds, 3)})


def _build_source_map(video: Video, size: Size, layout: Layout, camera: KnownCamera | None, cut: Cut) -> SourceMap:
    """Builds the mapping between a video's and its clips' pixels: crop, resize, and a known camera's undistortion."""
    unscaled = SourceMap.centered(size, size, layout.crop, video.pixel_aspect * layout.stretch)
    target_size = clip_size(*unscaled.shown_size, cut)
    mapping = SourceMap.centered(size, target_size, unscaled.crop, unscaled.pixel_aspect)
    try:
        return mapping if camera is None or layout.reason else camera.apply_to(mapping, target_size)
    except InputError as error:
        raise InputError(f"{video.uri}: {error}") from None


class _ShotLensEstimator:
    """Estimates fisheye distortion once for each shot, so that all clips of the shot are undistorted alike.

    For a long shot, the estimate comes from the clips that are cut first.
    """

    def __init__(self, cut: Cut, *, is_estimated: bool) -> None:
        self._cut = cut
        self._is_estimated = is_estimated
        self._lens: wide_lens.Fisheye | None = None

    def assign(self, spans: list[Span], *, ends_shot: bool) -> list[Span]:
        """Sets the `lens` of these clips to that of the current shot, which is estimated on first use."""
        lens = self._lens or self._estimate([span for span in spans if not span.reason], ends_shot)
        self._lens = None if ends_shot else lens
        return [replace(span, lens=lens) for span in spans]

    def _estimate(self, spans: list[Span], ends_shot: bool) -> wide_lens.Fisheye | None:
        """Estimates the lens distortion from some clips of a shot.

        Returns a pinhole if estimation is turned off, and None if each clip should estimate its own lens.
        """
        if not self._is_estimated:
            return wide_lens.PINHOLE
        if not spans or not self._cut.keeps_shots_whole:
            return None
        if ends_shot and len(spans) == 1:
            return None  # `load_clip` gets the same result without decoding the clip once more
        return wide_lens.estimate(self._read_samples(spans))

    def _read_samples(self, spans: list[Span]) -> Iterator[Clip]:
        """Decodes a few clips from different places in the shot, without undistorting them."""
        samples = dict.fromkeys(spans[int(position * len(spans))] for position in _LENS_POSITIONS)
        for span in samples:
            # Whether another decoder suits this video is known only after the scan.
            video = replace(span.video, decoder="pyav")
            with suppress(InputError):  # a damaged clip is reported when it is labeled
                yield load_clip(replace(span, video=video), self._cut, undistort=False)


class _SegmentCutter:
    """Cuts a segment of a video into shots and clips while its frames are decoded.

    A segment ends where the frame size changes or the file is damaged. Most videos are one segment, and no shot spans
    two. The segment's distinct frames are counted from 0; `_numbers` has their numbers in the source.
    """

    def __init__(
        self,
        thumbnail: videos.Thumbnail,
        mapping: SourceMap,
        reason: str,
        cut: Cut,
        screen: Screen,
        fps: float,
        lens: _ShotLensEstimator,
        labeled_frames: Frames | None,
    ) -> None:
        """Sets up shot detection, split-screen detection and quality scoring for a segment that begins at `thumbnail`.

        A non-empty `reason` says why the whole segment must be skipped, for example because it is 360° video.
        """
        self._mapping = mapping
        self._reason = reason
        self._cut = cut
        self._screen = screen
        self._lens = lens
        self._labeled_frames = labeled_frames

        self._shots = ShotDetector(cut, fps)
        self._split_screens = SplitScreenDetector(confirm=cut.applies("confirm"))

        self._numbers: list[int] = []
        self._shifts: list[float] = []
        """When each frame was recorded, minus when the file shows it. They differ where repeats were dropped."""
        self._cuts: list[int] = []
        """The first frames of the shots and transitions after the current one."""
        self._start = 0
        """The first frame of the current shot that has not been cut into clips yet."""
        self._has_clips = False
        """Whether clips of the current shot have already been returned."""
        self._next_check_seconds = thumbnail.seconds + _LONG_SHOT_S
        """The time at which a shot that has not ended is cut as far as it is known."""
        self._meter = QualityMeter(min(screen.sample_seconds, cut.frames / cut.fps / 2), cut.fps)

    def add(self, thumbnail: videos.Thumbnail, shift: float) -> None:
        """Passes the next frame to the detectors of cuts and split screens, and measures its quality.

        `shift` is the time at which the frame was recorded minus its timestamp in the file, in seconds.
        """
        index = len(self._numbers)
        self._seconds = thumbnail.seconds
        self._numbers.append(thumbnail.number)
        self._shifts.append(shift)
        if self._reason:
            return

        if self._cut.applies("edits") and self._cut.layout.screen_unsupported:
            self._split_screens.add(index, thumbnail.luma)
        self._end_shots(self._shots.add(thumbnail))
        self._split_screens.continue_shot(self._num_decided)
        self._meter.add(replace(thumbnail, number=index))

    @property
    def _num_decided(self) -> int:
        """The number of frames among which no further shot can begin."""
        return self._shots.num_decided - 1 - self._cut.min_shot_frames - _LATE_CUT_FRAMES

    def _end_shots(self, cuts: list[int]) -> None:
        self._cuts += cuts
        for end in cuts:
            self._split_screens.end_shot(end)

    def pop_finished_clips(self, video: Video, seconds: Float64[np.ndarray, " N"]) -> list[Span]:
        """Returns the next clips whose boundaries are final, so that labeling can start while the video is decoded.

        Each call covers at most one shot. The last clips of an unfinished shot are held back, because they depend on
        where it ends. `seconds` holds the timestamps of all source frames.
        """
        if self._cuts:
            is_decided = self._split_screens.is_decided(self._cuts[0])
            return self._finish_shot(video, seconds, self._cuts.pop(0), is_cut=True) if is_decided else []
        if self._seconds < self._next_check_seconds or self._cut.max_clips_per_shot or self._reason:
            return []

        self._next_check_seconds = self._seconds + _LONG_SHOT_S / 2
        decided_frames = range(self._start, self._num_decided)
        spans = self._cut_shot(video, seconds, decided_frames, is_cut=False) if decided_frames else []

        # A clip of leftover frames is too short to keep the rate, and may have taken frames from the clip before it.
        ends_short = bool(spans) and len(spans[-1].frames) < self._cut.frames
        num_held = 2 if ends_short and self._cut.keeps_shots_whole else 1
        if len(spans) <= num_held:
            return []

        spans = self._mark_endings(spans, seconds, decided_frames, is_cut=False)
        self._start = bisect_left(self._numbers, spans[-num_held].frames[0])
        self._has_clips = True
        return self._lens.assign(spans, ends_shot=False)[:-num_held]

    def finish(self, video: Video, seconds: Float64[np.ndarray, " N"]) -> list[Span]:
        """Ends the last shot after the last frame was added, and returns all clips that have not been returned yet."""
        if self._reason:
            numbers = np.array(self._numbers)
            return build_spans(video, sampling.refuse(seconds[numbers], self._cut, self._reason), numbers, self._cut)

        self._end_shots(self._shots.finish())
        self._split_screens.end_shot(len(self._numbers))
        spans = []
        while self._cuts:
            spans += self._finish_shot(video, seconds, self._cuts.pop(0), is_cut=True)
        return spans + self._finish_shot(video, seconds, len(self._numbers), is_cut=False)

    def _finish_shot(self, video: Video, seconds: Float64[np.ndarray, " N"], end: int, *, is_cut: bool) -> list[Span]:
        """Cuts the current shot, which ends before frame `end`, into clips, and begins the next shot."""
        shot = range(self._start, end)
        spans = self._mark_endings(self._cut_shot(video, seconds, shot, is_cut=is_cut), seconds, shot, is_cut=is_cut)
        self._start = end
        self._has_clips = False
        self._next_check_seconds = self._seconds + _LONG_SHOT_S
        return self._lens.assign(spans, ends_shot=True)

    def _cut_shot(self, video: Video, seconds: Float64[np.ndarray, " N"], shot: range, *, is_cut: bool) -> list[Span]:
        """Cuts the frames of one shot into clips with scores.

        Transitions and split screens are marked as skipped.

        Args:
            video: The source video.
            seconds: The timestamps of all source frames.
            shot: The frames of the shot, or of the part of it that is known so far.
            is_cut: Whether a cut follows these frames. Frames are trimmed only next to a cut.
        """
        first_gap = _find_first_gap(video)
        video = replace(video, height=self._mapping.source_size[0], width=self._mapping.source_size[1])
        numbers = np.array(self._numbers[shot.start : shot.stop])
        times = seconds[numbers] + self._shifts[shot.start : shot.stop]
        if self._shots.is_transition(shot.start):
            reason = f"transition: a dissolve, fade or wipe of {len(shot)} frames (see cut.rules_off)"
            return build_spans(video, sampling.refuse(times, self._cut, reason), numbers, self._cut)
        if self._split_screens.is_split(shot.stop):
            return build_spans(video, sampling.refuse(times, self._cut, SPLIT_SCREEN), numbers, self._cut)

        least_fps = self._meter.least_fps(shot.start, shot.stop)
        first = self._cut.trim_frames if shot.start > 0 and not self._has_clips else 0
        end = len(shot) - (self._cut.trim_frames if is_cut else 0)
        if self._labeled_frames is not None:
            labeled = np.flatnonzero(np.isin(numbers, self._labeled_frames))
            if not len(labeled):
                return build_spans(video, sampling.refuse(times, self._cut, _NO_LABELS), numbers, self._cut)
            numbers = numbers[labeled]
            times = times[labeled]
            first, end = np.searchsorted(labeled, (first, end)).tolist()

        # If the trimmed shot gives no clip, try again without trimming.
        clips = sampling.choose_clips(times, first, end, self._cut, least_fps) if first < end else None
        if clips is None or not clips.frames:
            clips = sampling.choose_clips(times, 0, len(times), self._cut, least_fps)
        spans = map(self._score_clip, build_spans(video, clips, numbers, self._cut, self._mapping))
        return [
            self._add_times(span, times[window.frames])
            if window.has_uneven_source or sampling.UNEVEN in span.scores or span.frames[0] >= first_gap
            else span
            for span, window in zip(spans, clips.parts)
        ]

    def _add_times(self, span: Span, times: Float64[np.ndarray, " T"]) -> Span:
        """Stores when a clip's frames were recorded in its source map. A skipped clip is returned unchanged."""
        if span.reason:
            return span
        recorded = tuple(self._numbers[0] + bisect_left(self._numbers, number) for number in span.frames)
        has_repeats = recorded[-1] < span.frames[-1]
        seconds = tuple(times.round(6).tolist())
        mapping = replace(self._mapping, seconds=seconds, recorded_frames=recorded if has_repeats else None)
        return replace(span, source_map=mapping)

    def _mark_endings(
        self, spans: list[Span], seconds: Float64[np.ndarray, " N"], shot: range, *, is_cut: bool
    ) -> list[Span]:
        """Records a shot's pauses, and the cut that ends it, in the scores of the last clip before each of them."""
        with_next_frame = slice(shot.start, shot.stop + is_cut)
        numbers = self._numbers[with_next_frame]
        endings = {}
        if is_cut and not self._shots.is_transition(shot.start) and not self._shots.is_transition(shot.stop):
            endings[numbers[-1]] = sampling.NEXT_CUT
        if self._cut.applies("bridge_drops"):
            # The picture often jumps at a pause, which then looks like a cut.
            times = seconds[numbers] + self._shifts[with_next_frame]
            pauses = frame_ranges.find_pauses(times, sampling.longest_step(self._cut))
            endings |= {numbers[index]: sampling.NEXT_PAUSE for index in pauses}

        marked = list(spans)
        for number, name in endings.items():
            index = bisect_left(spans, number, key=lambda span: span.frames[0]) - 1
            if index >= 0:
                marked[index] = replace(marked[index], scores={name: float(number), **marked[index].scores})
        return marked

    def _score_clip(self, span: Span) -> Span:
        """Adds a clip's scores and perceptual hash, and a reason to skip it if a score is out of range."""
        first, last = (bisect_left(self._numbers, span.frames[end]) for end in (0, -1))
        scores = self._meter.scores(first, last, span.video)
        display_size = self._mapping.shown_size
        height, width = clip_size(*display_size, self._cut)
        scores |= {
            **span.scores,
            "aspect": display_size[1] / display_size[0],
            "upscale": max(height / display_size[0], width / display_size[1], 1.0),
        }

        has_subject = self._cut.applies("confirm") and self._meter.has_moving_subject(first, last)
        reason = span.reason or self._screen.reason(scores, has_moving_subject=has_subject)
        return replace(span, scores=scores, phash=self._meter.phash(first, last), reason=reason)


def load_clip(span: Span, cut: Cut, *, undistort: bool = True) -> Clip:
    """Decodes a clip's frames at the configured size, finds overlays such as logos, and removes fisheye distortion.

    Without `undistort`, no distortion is estimated.

    Raises:
        InputError: If exactly these frames cannot be decoded, or if the lens is too wide to undistort.
    """
    video = span.video
    mapping = span.source_map or _build_source_map(video, (video.height, video.width), Layout(), None, cut)
    clip = _read_clip(span, cut, mapping)
    if not (undistort and cut.layout.undistort) or mapping.intrinsics is not None:
        return clip

    lens = span.lens or wide_lens.estimate([clip])
    undistortion_map = wide_lens.build_undistortion_map(clip, lens, confirm=cut.applies("confirm"))
    return clip if undistortion_map is None else _read_clip(span, cut, undistortion_map)


def _read_clip(span: Span, cut: Cut, mapping: SourceMap) -> Clip:
    """Decodes a clip's frames, crops and resizes them with `mapping`, and detects overlays such as logos."""
    video = span.video
    size = clip_size(*mapping.shown_size, cut)
    source_intrinsics = mapping.given_intrinsics
    rgb = videos.read(video, span.frames, mapping.resampler(size))

    # The cutter has no times for the frames that an import adds, and earlier releases did not list them.
    if sampling.UNEVEN in span.scores and len(mapping.seconds or ()) != len(span.frames):
        mapping = replace(mapping, seconds=tuple(video.seconds[span.frames].round(6).tolist()), recorded_frames=None)

    overlay = None
    if cut.layout.mask_overlays:
        overlay = overlays.find(rgb, span.fps, webcams=cut.applies("edits"), confirm=cut.applies("confirm"))

    return Clip(
        id=span.id,
        rgb=rgb,
        fps=span.fps,
        source=video.uri,
        frames=span.frames,
        caption=video.caption,
        licence=video.licence,
        overlay=overlay,
        known_intrinsics=None if source_intrinsics is None else mapping.clip_intrinsics(source_intrinsics, size),
        source_map=replace(mapping, first_pts=int(video.pts[span.frames[0]])),
    )


def clip_size(shown_height: int, shown_width: float, cut: Cut) -> tuple[int, int]:
    """Chooses the height and width of a video's clips from the video's display size.

    Clips normally get the configured size, with the sides swapped for portrait videos. If cropping to it would lose
    more than a quarter of the frame, they keep the video's aspect ratio (up to 3:1), at the configured area, with sides
    in multiples of 16. A configured size that is square or portrait is always used as it is.
    """
    if cut.height >= cut.width:
        return cut.height, cut.width

    height, width = (cut.width, cut.height) if shown_height > shown_width else (cut.height, cut.width)
    clip_aspect = width / height
    source_aspect = shown_width / shown_height
    if min(clip_aspect / source_aspect, source_aspect / clip_aspect) >= _LEAST_KEPT:
        return height, width

    source_aspect = min(max(source_aspect, 1 / _LONGEST_SHAPE), _LONGEST_SHAPE)
    area = cut.height * cut.width
    height, width = (
        max(round(side / 16), 1) * 16 for side in ((area / source_aspect) ** 0.5, (area * source_aspect) ** 0.5)
    )
    return height, width


def build_spans(
    video: Video, clips: Windows, shot: Int64[np.ndarray, " N"], cut: Cut, mapping: SourceMap | None = None
) -> list[Span]:
    """Builds the description of each clip that was chosen from a shot, with its clip ID and source frame numbers.

    `clips` counts frames from the start of the shot, and `shot` holds the source frame number of each of them.
    """
    return [
        Span(
            id=clip_id(video, shot[window.frames].tolist(), window.fps, cut, mapping),
            video=video,
            frames=shot[window.frames],
            fps=window.fps,
            scores={**window.scores, **_score_next_step(window, shot)},
            source_map=mapping,
            reason=window.reason,
        )
        for window in clips.parts
    ]


def _score_next_step(window: sampling.Window, shot: Int64[np.ndarray, " N"]) -> dict[str, float]:
    """Records where the next clip continues this one, unless readers of the index can infer it from the stride."""
    if window.next_frame is None:
        return {}
    steps = np.diff(shot[[*window.frames, window.next_frame]])
    return {sampling.NEXT_STEP: float(steps[-1])} if steps[-1] > steps.min() else {}


def clip_id(video: Video, frames: list[int], fps: float, cut: Cut, mapping: SourceMap | None = None) -> str:
    """Computes a clip's ID by hashing the video's identity, the clip's frames, and the options that affect its pixels.

    The ID is the same whenever the same video is cut in the same way. Another crop or camera gives another ID.
    """
    # Undecodable frames are not counted, so that the reviews and labels of earlier releases stay with their clips.
    decoded = [number - bisect_left(video.lost, number) for number in frames]
    content = f"{video.identity} {decoded} {cut.frames} {fps!r} {cut.height} {cut.width}"

    if mapping is not None and (mapping.given_intrinsics or mapping.crop != (0, 0, *mapping.source_size[::-1])):
        model = None if mapping.is_estimated else mapping.distortion_model  # it is estimated after the clip has its id
        content += f" {mapping.crop} {mapping.given_intrinsics} {model} {mapping.distortion}"
    if not cut.layout.mask_overlays:
        content += " without overlays"
    if not cut.layout.undistort:
        content += " distorted"
    return hashlib.blake2b(content.encode(), digest_size=video_options.ID_DIGITS // 2).hexdigest()
