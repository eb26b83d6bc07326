"""From videos to clips. `screen_and_cut` decodes a video once, finds its shots and lists its clips with cheap scores; `load_clip`
reads the pixels of one of them.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from jaxtyping import Float64, Int64

from ...shared import video as videos
from ...shared.clip import Clip
from ...shared.errors import InputError
from ...shared.source_map import Size, SourceMap
from ...shared.video import Video
from ...shared.video.frame_folder import JITTER
from . import overlays, sampling, video_options, wide_lens
from .layout import SPLIT_SCREEN, Layout
from .options import Cut
from .sampling import Frames, Windows
from .scene_frames import SceneFrames
from .screen import Meter, Screen
from .shots import Shots
from .split_screens import SplitScreens
from .video_options import KnownCamera

_MIN_SIDE_PX = 32
_LONG_SHOT_S = 30.0
"""The duration in seconds after which a shot is cut into clips before its end is known, at a rate that suits it so far."""
_LATE_CUT_FRAMES = 3
"""The largest delay, in frames, with which the detectors report a cut, unless the shortest shot is longer."""
_LATE_END_S = 1.0
"""The seconds by which a time range may outlast its video. More is reported: the list may count frames, or the file be cut off."""
_LENS_POSITIONS = (0.5, 0.17, 0.83, 0.0, 0.99)
"""Where in a shot the clips lie from which its lens is estimated, in the order in which they are tried."""
_NO_LABELS = "no labels: the imported labels cover none of these frames"
_LEAST_KEPT = 0.745
"""Share of a frame that must remain after cropping: 16:9 may become 4:3."""
_LONGEST_SHAPE = 3.0
"""Clips are at most 3:1 or 1:3; longer sources are cropped."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Span:
    """A clip without its pixels: frames of a video, their scores, and the reason if it is refused."""

    id: str
    """The clip ID in hex digits. It is the same on any machine for the same bytes under the same URI, cut the same way."""
    video: Video
    frames: Int64[np.ndarray, " T"]
    """Numbers of source frames; all those of a frame range if no clip fits into it."""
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


def screen_and_cut(video: Video, cut: Cut, screen: Screen) -> list[Span]:
    """All clips of a video in order, and one refused span for each frame range without a clip: see `find_clips`."""
    spans: list[Span] = []
    seen = find_clips(video, cut, screen, spans.extend)
    return [replace(span, video=replace(span.video, unused=seen.unused)) for span in spans]


def find_clips(
    video: Video,
    cut: Cut,
    screen: Screen,
    found: Callable[[list[Span]], Any],
    *,
    start: float = 0.0,
    end: float | None = None,
    camera: KnownCamera | None = None,
    tag: str = "",
    labeled_frames: Frames | None = None,
    undistort: bool = True,
) -> Video:
    """Decodes a video once, divides it into shots, and cuts them into clips.

    Args:
        video: The video, as `shared.video.probe` describes it.
        cut: How to cut it.
        screen: Which clips to skip.
        found: It is called with the next clips as soon as no later frame can change them.
        start: The time in seconds at which to begin.
        end: The time in seconds at which to stop, or None for the end of the video.
        camera: The calibration, if it is known.
        tag: The suffix of the clip IDs. By default, it is derived from `start` and `end`.
        labeled_frames: The sorted numbers of the frames that have imported labels. Clips then consist only of these
            frames, and no lens is estimated, because the labels describe the frames as they are.
        undistort: Whether a fisheye lens may be estimated.

    Returns:
        The video with the frames that could be decoded (`shared.video.scan`).

    Raises:
        InputError: If no wanted frame can be decoded, the frames are too small, or `camera` does not fit them.
    """
    if min(video.height, video.width) < _MIN_SIDE_PX:
        size = f"{video.width} x {video.height}"
        raise InputError(f"{video.uri}: its frames are {size}, expected at least {_MIN_SIDE_PX} px a side")
    parts: list[_Part] = []
    """The parts whose clips have not all been passed to `found`."""
    seconds = video.seconds
    tag = tag or video_options.range_tag(start, end)

    wanted = video_options.frames_between(video, start, end)
    if labeled_frames is not None:
        wanted = video_options.narrow_to_labels(video, wanted, labeled_frames)
        steps = np.diff(labeled_frames)
        if np.count_nonzero(steps > 1) > len(steps) / 2:
            # The labels skip frames. One that repeats an unlabeled frame is still needed.
            cut = cut.changed(layout=cut.layout.changed(drop_repeats=False))
    estimates_lens = undistort and cut.layout.undistort and camera is None and labeled_frames is None

    counted_seconds = 0.0
    first_gap = _find_first_gap(video)

    def report(spans: list[Span]) -> None:
        nonlocal counted_seconds
        counted_seconds += _count_seconds(spans)
        spans = [_with_times(span, seconds) if span.frames[0] >= first_gap else span for span in spans]
        found([replace(span, id=span.id + tag) for span in spans])

    def measure(thumbnail: videos.Thumbnail, layout: Layout, shift: float) -> None:
        if thumbnail.is_first:
            if parts and thumbnail.as_announced:
                report(parts.pop().rest(video, seconds))
            mapping = _source_map(video, thumbnail.size, layout, camera, cut)
            lens = _ShotLens(cut, is_estimated=estimates_lens)
            parts.append(_Part(thumbnail, mapping, layout.reason, cut, screen, video.fps, lens, labeled_frames))
        parts[-1].add(thumbnail, shift)
        if thumbnail.as_announced and (spans := parts[-1].settled(video, seconds)):
            report(spans)

    is_partial = bool(tag) or len(wanted) < video.num_frames
    frames = SceneFrames(video, wanted, cut, measure)
    seen = videos.scan_range(video, wanted, frames.add) if is_partial else videos.scan(video, frames.add)
    frames.flush()
    seconds = seen.seconds
    first_gap = _find_first_gap(seen)
    *spans, last = (span for part in parts for span in part.rest(seen, seconds))
    duration = min(end or np.inf, video.stated_seconds) - start
    report([*spans, _with_missing_time(last, duration - counted_seconds - _count_seconds([*spans, last]), seen)])
    if end is not None and end > video.stated_seconds + _LATE_END_S and not seen.unused:
        return replace(seen, unused=f"{video.stated_seconds:.2f} to {end:g} s: the list's end is after the video's")
    return seen


def _find_first_gap(video: Video) -> int:
    """The first frame of a file that follows a gap in time. From there on, programs that fill gaps count frames differently."""
    if video.is_folder or video.num_frames < 2:
        return video.num_frames
    steps = np.diff(video.pts)
    gaps = np.flatnonzero(steps > JITTER * np.median(steps))
    return int(gaps[0]) + 1 if len(gaps) else video.num_frames


def _with_times(span: Span, seconds: Float64[np.ndarray, " N"]) -> Span:
    if span.source_map is None or span.reason:
        return span
    return replace(span, source_map=replace(span.source_map, seconds=tuple(seconds[span.frames].round(6).tolist())))


def _count_seconds(spans: list[Span]) -> float:
    return sum(span.scores.get(name, 0.0) for span in spans for name in sampling.TIME_SCORES)


def _with_missing_time(span: Span, seconds: float, video: Video) -> Span:
    """Adds the time that lies in none of a video's shots to the scores of its last span."""
    if seconds < video.rounding_seconds:
        return span
    name = sampling.UNREAD if video.unused else sampling.GAP
    return replace(span, scores={**span.scores, name: round(span.scores.get(name, 0.0) + seconds, 3)})


def _source_map(video: Video, size: Size, layout: Layout, camera: KnownCamera | None, cut: Cut) -> SourceMap:
    whole = SourceMap.centered(size, size, layout.crop, video.pixel_aspect * layout.stretch)
    to_size = clip_size(*whole.shown_size, cut)
    mapping = SourceMap.centered(size, to_size, whole.crop, whole.pixel_aspect)
    try:
        return mapping if camera is None or layout.reason else camera.applied(mapping, to_size)
    except InputError as error:
        raise InputError(f"{video.uri}: {error}") from None


class _ShotLens:
    """Gives all clips of a shot the same lens. For a long shot, the clips that are cut first decide."""

    def __init__(self, cut: Cut, *, is_estimated: bool) -> None:
        self._cut = cut
        self._is_estimated = is_estimated
        self._lens: wide_lens.Fisheye | None = None

    def assign(self, spans: list[Span], *, ends_shot: bool) -> list[Span]:
        """Returns the next clips of the current shot with their `lens`."""
        lens = self._lens or self._estimate([span for span in spans if not span.reason], ends_shot)
        self._lens = None if ends_shot else lens
        return [replace(span, lens=lens) for span in spans]

    def _estimate(self, spans: list[Span], ends_shot: bool) -> wide_lens.Fisheye | None:
        if not self._is_estimated:
            return wide_lens.PINHOLE
        if not spans or not self._cut.keeps_shots_whole:
            return None
        if ends_shot and len(spans) == 1:
            return None  # `load_clip` gets the same result without decoding the clip once more
        return wide_lens.estimate(self._read_samples(spans))

    def _read_samples(self, spans: list[Span]) -> Iterator[Clip]:
        samples = dict.fromkeys(spans[int(position * len(spans))] for position in _LENS_POSITIONS)
        for span in samples:
            # Whether another decoder suits this video is known only after the scan.
            video = replace(span.video, decoder="pyav")
            with suppress(InputError):  # a damaged clip is reported when it is labeled
                yield load_clip(replace(span, video=video), self._cut, undistort=False)


class _Part:
    """Frames of one size that follow each other: most videos are one part. No shot spans two.

    Its distinct frames are counted from 0; `_numbers` has their numbers in the source.
    """

    def __init__(
        self,
        thumbnail: videos.Thumbnail,
        mapping: SourceMap,
        reason: str,
        cut: Cut,
        screen: Screen,
        fps: float,
        lens: _ShotLens,
        labeled_frames: Frames | None,
    ) -> None:
        """`reason` says why the layout of these frames cannot be used; it is empty if it can."""
        self._mapping = mapping
        self._reason = reason
        self._cut = cut
        self._screen = screen
        self._lens = lens
        self._labeled_frames = labeled_frames
        self._shots = Shots(cut, fps)
        self._split_screens = SplitScreens(confirm=cut.confirms)
        self._numbers: list[int] = []
        self._shifts: list[float] = []
        """When each frame was recorded, minus when the file shows it. They differ where repeats were dropped."""
        self._cuts: list[int] = []
        """The first frames of the shots and transitions after the current one."""
        self._start, self._has_clips = 0, False
        """The current shot's first frame after the clips that were found in it, and whether there are any."""
        self._look_at = thumbnail.seconds + _LONG_SHOT_S
        """The time at which a shot that has not ended is cut as far as it is known."""
        self._meter = Meter(min(screen.sample_seconds, cut.frames / cut.fps / 2), cut.fps)

    def add(self, thumbnail: videos.Thumbnail, shift: float) -> None:
        index = len(self._numbers)
        self._seconds = thumbnail.seconds
        self._numbers.append(thumbnail.number)
        self._shifts.append(shift)
        if self._reason:
            return
        if self._cut.finds_edits and self._cut.layout.screen_unsupported:
            self._split_screens.add(index, thumbnail.luma)
        self._end_shots(self._shots.add(thumbnail))
        self._split_screens.continue_shot(self._num_known)
        self._meter.add(replace(thumbnail, number=index))

    @property
    def _num_known(self) -> int:
        """The number of frames among which no further shot can begin."""
        return self._shots.num_decided - 1 - self._cut.min_shot_frames - _LATE_CUT_FRAMES

    def _end_shots(self, cuts: list[int]) -> None:
        self._cuts += cuts
        for end in cuts:
            self._split_screens.end_shot(end)

    def settled(self, video: Video, seconds: Float64[np.ndarray, " N"]) -> list[Span]:
        """The clips that no later frame can change, each once.

        A long shot that has not ended holds back the clips that depend on where it ends, so that its rest is never too short.
        """
        if self._cuts:
            is_decided = self._split_screens.is_decided(self._cuts[0])
            return self._next_shot(video, seconds, self._cuts.pop(0), is_cut=True) if is_decided else []
        if self._seconds < self._look_at or self._cut.max_clips_per_shot or self._reason:
            return []
        self._look_at = self._seconds + _LONG_SHOT_S / 2
        known = range(self._start, self._num_known)
        spans = self._cut_shot(video, seconds, known, is_cut=False) if known else []

        # A clip of leftover frames is too short to keep the rate, and may have taken frames from the clip before it.
        ends_short = bool(spans) and len(spans[-1].frames) < self._cut.frames
        num_held = 2 if ends_short and self._cut.keeps_shots_whole else 1
        if len(spans) <= num_held:
            return []
        self._start = bisect_left(self._numbers, spans[-num_held].frames[0])
        self._has_clips = True
        return self._lens.assign(spans, ends_shot=False)[:-num_held]

    def rest(self, video: Video, seconds: Float64[np.ndarray, " N"]) -> list[Span]:
        """The clips that are left when the part has ended."""
        if self._reason:
            numbers = np.array(self._numbers)
            return spans_of(video, sampling.refuse(seconds[numbers], self._cut, self._reason), numbers, self._cut)
        self._end_shots(self._shots.finish())
        self._split_screens.end_shot(len(self._numbers))
        spans = []
        while self._cuts:
            spans += self._next_shot(video, seconds, self._cuts.pop(0), is_cut=True)
        return spans + self._next_shot(video, seconds, len(self._numbers), is_cut=False)

    def _next_shot(self, video: Video, seconds: Float64[np.ndarray, " N"], end: int, *, is_cut: bool) -> list[Span]:
        spans = self._cut_shot(video, seconds, range(self._start, end), is_cut=is_cut)
        self._start = end
        self._has_clips = False
        self._look_at = self._seconds + _LONG_SHOT_S
        return self._lens.assign(spans, ends_shot=True)

    def _cut_shot(self, video: Video, seconds: Float64[np.ndarray, " N"], shot: range, *, is_cut: bool) -> list[Span]:
        """Clips of one shot, or of what is known of it. Frames are trimmed only at cuts; `is_cut`: there is one at its end."""
        video = replace(video, height=self._mapping.source_size[0], width=self._mapping.source_size[1])
        numbers = np.array(self._numbers[shot.start : shot.stop])
        times = seconds[numbers] + self._shifts[shot.start : shot.stop]
        if self._shots.is_transition(shot.start):
            reason = f"transition: a dissolve, fade or wipe of {len(shot)} frames (cut.transitions)"
            return spans_of(video, sampling.refuse(times, self._cut, reason), numbers, self._cut)
        if self._split_screens.is_split(shot.stop):
            return spans_of(video, sampling.refuse(times, self._cut, SPLIT_SCREEN), numbers, self._cut)

        least_fps = self._meter.least_fps(shot.start, shot.stop)
        first = self._cut.trim_frames if shot.start > 0 and not self._has_clips else 0
        end = len(shot) - (self._cut.trim_frames if is_cut else 0)
        if self._labeled_frames is not None:
            labeled = np.flatnonzero(np.isin(numbers, self._labeled_frames))
            if not len(labeled):
                return spans_of(video, sampling.refuse(times, self._cut, _NO_LABELS), numbers, self._cut)
            numbers = numbers[labeled]
            times = times[labeled]
            first, end = np.searchsorted(labeled, (first, end)).tolist()

        clips = sampling.windows(times, first, end, self._cut, least_fps) if first < end else None
        if clips is None or not clips.frames:
            clips = sampling.windows(times, 0, len(times), self._cut, least_fps)
        return [self._with_scores(span) for span in spans_of(video, clips, numbers, self._cut, self._mapping)]

    def _with_scores(self, span: Span) -> Span:
        first, last = (bisect_left(self._numbers, span.frames[end]) for end in (0, -1))
        scores = self._meter.scores(first, last, span.video)
        shown = self._mapping.shown_size
        height, width = clip_size(*shown, self._cut)
        scores |= {
            **span.scores,
            "aspect": shown[1] / shown[0],
            "upscale": max(height / shown[0], width / shown[1], 1.0),
        }
        has_subject = self._cut.confirms and self._meter.has_moving_subject(first, last)
        reason = span.reason or self._screen.reason(scores, has_moving_subject=has_subject)
        return replace(span, scores=scores, phash=self._meter.phash(first, last), reason=reason)


def load_clip(span: Span, cut: Cut, *, undistort: bool = True) -> Clip:
    """The clip with its pixels at `clip_size`, and its overlay. Without `undistort`, no distortion is estimated.

    Raises InputError if exactly these frames cannot be decoded, or if they show a lens that is too wide to undistort.
    """
    video = span.video
    mapping = span.source_map or _source_map(video, (video.height, video.width), Layout(), None, cut)
    clip = _read_clip(span, cut, mapping)
    if not (undistort and cut.layout.undistort) or mapping.intrinsics is not None:
        return clip
    lens = span.lens or wide_lens.estimate([clip])
    undistorted = wide_lens.undistorted(clip, lens, confirm=cut.confirms)
    return clip if undistorted is None else _read_clip(span, cut, undistorted)


def _read_clip(span: Span, cut: Cut, mapping: SourceMap) -> Clip:
    video = span.video
    size = clip_size(*mapping.shown_size, cut)
    known = mapping.given_intrinsics
    rgb = videos.read(video, span.frames, mapping.resampler(size))
    seconds = tuple(video.seconds[span.frames].round(6).tolist()) if sampling.UNEVEN in span.scores else mapping.seconds
    overlay = None
    if cut.layout.mask_overlays:
        overlay = overlays.find(rgb, span.fps, webcams=cut.finds_edits, confirm=cut.confirms)
    return Clip(
        id=span.id,
        rgb=rgb,
        fps=span.fps,
        source=video.uri,
        frames=span.frames,
        caption=video.caption,
        licence=video.licence,
        overlay=overlay,
        known_intrinsics=None if known is None else mapping.clip_intrinsics(known, size),
        source_map=replace(mapping, first_pts=int(video.pts[span.frames[0]]), seconds=seconds),
    )


def clip_size(shown_height: int, shown_width: float, cut: Cut) -> tuple[int, int]:
    """Height and width of the clips of a source: the recipe's size, turned upright for portrait sources.

    If cropping to it would lose more than a quarter of the frame, clips keep the shape of the source, at the area of the recipe's
    size, with sides in multiples of 16.
    """
    if cut.height >= cut.width:
        return cut.height, cut.width
    height, width = (cut.width, cut.height) if shown_height > shown_width else (cut.height, cut.width)
    shape = width / height
    shown = shown_width / shown_height
    if min(shape / shown, shown / shape) >= _LEAST_KEPT:
        return height, width
    shown = min(max(shown, 1 / _LONGEST_SHAPE), _LONGEST_SHAPE)
    area = cut.height * cut.width
    height, width = (max(round(side / 16), 1) * 16 for side in ((area / shown) ** 0.5, (area * shown) ** 0.5))
    return height, width


def spans_of(
    video: Video, clips: Windows, shot: Int64[np.ndarray, " N"], cut: Cut, mapping: SourceMap | None = None
) -> list[Span]:
    """The spans of a shot, whose frames have these numbers in the source. Their ids follow from what is cut and how."""
    return [
        Span(
            id=clip_id(video, shot[window.frames].tolist(), window.fps, cut, mapping),
            video=video,
            frames=shot[window.frames],
            fps=window.fps,
            scores=window.scores,
            source_map=mapping,
            reason=window.reason,
        )
        for window in clips.parts
    ]


def clip_id(video: Video, frames: list[int], fps: float, cut: Cut, mapping: SourceMap | None = None) -> str:
    """A clip's ID, which is the same in every annotation of the same video. Another crop or camera gives another ID."""
    # Lost frames do not count, so that the reviews and labels of earlier releases stay with their clips.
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
