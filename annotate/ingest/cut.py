"""From videos to clips. `screen_and_cut` decodes a video once, finds its shots and lists its clips with cheap scores; `load_clip`
reads the pixels of one of them.
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

import numpy as np
from jaxtyping import Float64, Int64
from pydantic import Field

from annotate.ingest.screen import Meter, Screen
from shared import video as videos
from shared.clip import Clip
from shared.config import Config
from shared.source_map import SourceMap
from shared.video import Decoder, Video

_SAME_RATE = 0.02
"""Rates that differ by less than this share are the same: a source of 23.976 frames/s gives every frame to a clip of 24."""
_MIN_SIDE_PX = 32
_LONG_SHOT_S = 30.0
"""A shot that lasts longer is cut while it goes on, at a rate that suits what is known of it."""
_LATE_CUT_FRAMES = 3
"""The detectors find a cut at most so many frames late, or those of the shortest shot."""
_LEAST_KEPT = 0.745
"""Share of a picture that must remain after cropping: 16:9 may become 4:3."""
_LONGEST_SHAPE = 3.0
"""Clips are at most 3:1 or 1:3; longer sources are cropped."""


class Cut(Config):
    """How long, how fast and how large clips are, and where shots end."""

    frames: Annotated[int, Field(ge=1)] = 49
    """Length of a clip. The video encoder of the model needs 4k + 1."""
    min_frames: Annotated[int, Field(ge=1)] = 17
    """A shot with fewer frames than `frames`, even at its own rate, gives a clip of 4k + 1 frames, down to this many."""
    fps: Annotated[float, Field(gt=0)] = 8.0
    """The lowest rate. A shot that is short or moves fast is sampled faster; each clip has its rate. Slower sources are refused,
    because no frame is used twice."""
    max_fps: Annotated[float, Field(gt=0)] | None = None
    """The highest rate; None: the source's. If it equals `fps`, every clip has that rate."""
    height: Annotated[int, Field(ge=16)] = 240
    """Height of a landscape clip in pixels."""
    width: Annotated[int, Field(ge=16)] = 368
    """Width of a landscape clip. Portrait video gives portrait clips, and a source of a very different shape gives clips of its own
    shape with the same area. If the size is square or portrait, every clip has it."""
    detector: Literal["adaptive", "content"] = "adaptive"
    """PySceneDetect's detector: `adaptive` compares a change with those around it, `content` with a fixed threshold."""
    threshold: Annotated[float, Field(gt=0)] = 3.0
    """The change that is a cut: as a multiple of the changes around it (adaptive), or as it is (content; 27 is usual)."""
    min_content: Annotated[float, Field(ge=0)] = 15.0
    """Smallest change of hue, saturation and brightness that can be a cut (adaptive only)."""
    min_shot_frames: Annotated[int, Field(ge=1)] = 5
    """Shortest shot: a cut that follows another within fewer frames is ignored."""
    trim_frames: Annotated[int, Field(ge=0)] = 1
    """Source frames left out on both sides of a cut, except where a shot would be too short without them."""
    max_clips_per_shot: Annotated[int, Field(ge=1)] | None = None
    """At most this many clips, spread over the shot; None: as many as fit."""
    decoder: Decoder = "pyav"
    """`decord` is faster on some files, but contains an ffmpeg of 2021: use it only for files that you trust."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Span:
    """A clip without its pixels: frames of a video, their scores, and the reason if it is refused."""

    id: str
    """Hex digits: the same for the same bytes under the same uri, cut the same way, on any machine."""
    video: Video
    frames: Int64[np.ndarray, " T"]
    """Numbers of source frames; all those of the shot if no clip fits into it."""
    fps: float
    scores: Mapping[str, float] = field(default_factory=dict)
    phash: int = 0
    """Signed 64-bit perceptual hash of a picture near the middle: duplicates differ in few bits."""
    reason: str = ""
    """Why it is refused; empty: it is to be annotated."""


def screen_and_cut(video: Video, cut: Cut, screen: Screen) -> list[Span]:
    """All clips of a video in order, and one refused span for each shot without a clip: see `find_clips`."""
    spans: list[Span] = []
    seen = find_clips(video, cut, screen, spans.extend)
    return [replace(span, video=replace(span.video, unused=seen.unused)) for span in spans]


def find_clips(video: Video, cut: Cut, screen: Screen, found: Callable[[list[Span]], Any]) -> Video:
    """Decodes a video once, and calls `found` with its next clips as soon as no later frame can change them.

    Returns the video with the frames that could be decoded (`shared.video.scan`). Raises ValueError if there is none, or if the
    pictures are too small to measure.
    """
    if min(video.height, video.width) < _MIN_SIDE_PX:
        size = f"{video.width} x {video.height}"
        raise ValueError(f"{video.uri}: its pictures are {size}, expected at least {_MIN_SIDE_PX} px a side")
    parts: list[_Part] = []
    """Those with clips that were not found yet."""
    seconds = video.seconds

    def measure(picture: videos.Picture) -> None:
        if picture.is_first:
            if parts and picture.as_announced:
                found(parts.pop().rest(video, seconds, picture.number))
            parts.append(_Part(picture, cut, screen))
        parts[-1].add(picture)
        if picture.as_announced and (spans := parts[-1].settled(video, seconds)):
            found(spans)

    seen = videos.scan(video, measure)
    seconds = seen.seconds
    for part, end in zip(parts, [*(part.first for part in parts[1:]), seen.num_frames]):
        found(part.rest(seen, seconds, end))
    return seen


class _Part:
    """Frames of one size that follow each other: most videos are one part. No shot spans two."""

    def __init__(self, picture: videos.Picture, cut: Cut, screen: Screen) -> None:
        from scenedetect import FrameTimecode
        from scenedetect.detectors import AdaptiveDetector, ContentDetector

        self.first, self._size, self._cut, self._screen = picture.number, picture.size, cut, screen
        if cut.detector == "adaptive":
            self._detector = AdaptiveDetector(
                cut.threshold, min_scene_len=cut.min_shot_frames, min_content_val=cut.min_content
            )
        else:
            self._detector = ContentDetector(cut.threshold, min_scene_len=cut.min_shot_frames)
        self._clock = FrameTimecode(0, 25.0)  # PySceneDetect needs a frame rate; a fixed one makes it count frames
        self._cuts: list[int] = []
        """The first frames of the shots after the current one."""
        self._start, self._is_begun = picture.number, False
        """Of the current shot, without the clips that were found in it; and whether there are any."""
        self._last, self._look_at = picture.number, picture.seconds + _LONG_SHOT_S
        """The last frame, and the time at which a shot that still goes on is cut as far as it is known."""
        self._meter = Meter(min(screen.sample_seconds, cut.frames / cut.fps / 2), cut.fps)

    def add(self, picture: videos.Picture) -> None:
        number = picture.number - self.first
        repeats = self._cut.min_shot_frames  # of the first picture: the detectors find no cut right after it
        for step in range(0 if number == 0 else repeats, repeats + 1):
            cuts = self._detector.process_frame(self._clock + (step + number), picture.bgr)
            self._cuts += [self.first + c.frame_num - repeats for c in cuts if c.frame_num > repeats]
        self._meter.add(replace(picture, number=number))
        self._last, self._seconds = picture.number, picture.seconds

    def settled(self, video: Video, seconds: Float64[np.ndarray, " N"]) -> list[Span]:
        """The clips that no later frame can change, each once: those of shots that have ended, and of one that has lasted long
        all but the last, so that what remains of it is never too short."""
        if self._cuts:
            return self._next_shot(video, seconds, self._cuts.pop(0), is_cut=True)
        if self._seconds < self._look_at or self._cut.max_clips_per_shot:
            return []
        self._look_at = self._seconds + _LONG_SHOT_S / 2
        known = range(self._start, self._last - self._cut.min_shot_frames - _LATE_CUT_FRAMES)
        spans = self._cut_shot(video, seconds, known, is_cut=False)
        if len(spans) < 2:
            return []
        self._start, self._is_begun = int(spans[-1].frames[0]), True
        return spans[:-1]

    def rest(self, video: Video, seconds: Float64[np.ndarray, " N"], end: int) -> list[Span]:
        """The clips that are left when the part has ended; `end` is the number of the frame after its last one."""
        spans = []
        while self._cuts:
            spans += self._next_shot(video, seconds, self._cuts.pop(0), is_cut=True)
        return spans + self._next_shot(video, seconds, end, is_cut=False)

    def _next_shot(self, video: Video, seconds: Float64[np.ndarray, " N"], end: int, *, is_cut: bool) -> list[Span]:
        spans = self._cut_shot(video, seconds, range(self._start, end), is_cut=is_cut)
        self._start, self._is_begun, self._look_at = end, False, self._seconds + _LONG_SHOT_S
        return spans

    def _cut_shot(self, video: Video, seconds: Float64[np.ndarray, " N"], shot: range, *, is_cut: bool) -> list[Span]:
        """Clips of one shot, or of what is known of it. Frames are trimmed only at cuts; `is_cut`: there is one at its end."""
        if self._size != (video.height, video.width):
            video = replace(video, height=self._size[0], width=self._size[1])
        least_fps = self._meter.least_fps(shot.start - self.first, shot.stop - self.first)
        trim = self._cut.trim_frames
        first = shot.start + (trim if shot.start > self.first and not self._is_begun else 0)
        end = shot.stop - (trim if is_cut else 0)
        clips = windows(seconds, first, end, self._cut, least_fps) if first < end else None
        if clips is None or not clips.frames:
            clips = windows(seconds, shot.start, shot.stop, self._cut, least_fps)
        if not clips.frames and self._is_begun:
            return []
        return [self._with_scores(span) for span in spans_of(video, clips, np.array(shot), self._cut)]

    def _with_scores(self, span: Span) -> Span:
        first, last = int(span.frames[0]) - self.first, int(span.frames[-1]) - self.first
        scores = self._meter.scores(first, last, span.video)
        shown = span.video.height, span.video.width * span.video.pixel_aspect
        scores["upscale"] = max(_scale(*shown, *clip_size(*shown, self._cut)), 1.0)
        reason = span.reason or self._screen.reason(scores)
        return replace(span, scores=scores, phash=self._meter.phash(first, last), reason=reason)


def load_clip(span: Span, cut: Cut) -> Clip:
    """The clip with its pixels, at `clip_size`. Raises ValueError if exactly these frames cannot be decoded."""
    video = span.video
    size = clip_size(video.height, video.width * video.pixel_aspect, cut)
    mapping = SourceMap.centered((video.height, video.width), size, pixel_aspect=video.pixel_aspect)
    return Clip(
        id=span.id,
        rgb=videos.read(video, span.frames, mapping.resampler(size)),
        source_map=replace(mapping, first_pts=int(video.pts[span.frames[0]])),
        fps=span.fps,
        source=video.uri,
        frames=span.frames,
        caption=video.caption,
        licence=video.licence,
    )


def clip_size(shown_height: int, shown_width: float, cut: Cut) -> tuple[int, int]:
    """Height and width of the clips of a source: the recipe's size, turned upright for portrait sources.

    If cropping to it would lose more than a quarter of the picture, clips keep the shape of the source, at the area of the recipe's
    size, with sides in multiples of 16.
    """
    if cut.height >= cut.width:
        return cut.height, cut.width
    height, width = (cut.width, cut.height) if shown_height > shown_width else (cut.height, cut.width)
    shape, shown = width / height, shown_width / shown_height
    if min(shape / shown, shown / shape) >= _LEAST_KEPT:
        return height, width
    shown = min(max(shown, 1 / _LONGEST_SHAPE), _LONGEST_SHAPE)
    area = cut.height * cut.width
    height, width = (max(round(side / 16), 1) * 16 for side in ((area / shown) ** 0.5, (area * shown) ** 0.5))
    return height, width


@dataclass(frozen=True, kw_only=True)
class Windows:
    """The frame numbers of the clips of a shot."""

    frames: list[Int64[np.ndarray, " T"]]
    fps: float
    reason: str = ""
    """Why there are none."""


def windows(seconds: Float64[np.ndarray, " N"], first: int, end: int, cut: Cut, least_fps: float = 0.0) -> Windows:
    """Clips in frames `first` to `end - 1`, one after the other, at the lowest rate at which `cut.frames` frames fit into the shot.

    `least_fps` is the lowest rate at which flow between frames can be followed. A shot that is too short at every rate gives one
    shorter clip.
    """
    shot = seconds[first:end]
    source_fps = _rate(shot) if len(shot) > 1 else cut.fps
    if source_fps < cut.fps * (1 - _SAME_RATE):
        reason = f"too slow: {source_fps:.4g} frames/s, expected at least {cut.fps:g} (cut.fps)"
        return Windows(frames=[], fps=cut.fps, reason=reason)
    rates = _rates(source_fps, cut)
    for fps in [fps for fps in rates if fps >= least_fps] or rates[-1:]:
        if clips := _pick_clips(shot, cut.frames, fps, source_fps):
            kept = min(len(clips), cut.max_clips_per_shot or len(clips))
            return Windows(frames=[first + clips[i * len(clips) // kept] for i in range(kept)], fps=fps)
    for num_frames in range((cut.frames - 2) // 4 * 4 + 1, cut.min_frames - 1, -4):
        if clips := _pick_clips(shot, num_frames, rates[-1], source_fps):
            return Windows(frames=[first + clips[0]], fps=rates[-1])
    needed = min(cut.min_frames, cut.frames)
    duration = float(shot[-1] - shot[0]) + 1 / source_fps
    reason = (
        f"too short: {len(shot)} frames in {duration:.2f} s, expected at least {needed} without a gap (cut.min_frames)"
    )
    return Windows(frames=[], fps=cut.fps, reason=reason)


def _rates(source_fps: float, cut: Cut) -> list[float]:
    """Rates to try, from the lowest: the recipe's, then those that take every n-th frame of the source, for even steps."""
    if abs(source_fps / cut.fps - 1) <= _SAME_RATE:
        return [cut.fps]
    even = [round(source_fps / n, 3) for n in range(int(source_fps / cut.fps), 0, -1)]
    highest = cut.max_fps or source_fps
    return [cut.fps, *(fps for fps in even if cut.fps * (1 + _SAME_RATE) < fps <= highest * (1 + _SAME_RATE))]


def _rate(seconds: Float64[np.ndarray, " N"]) -> float:
    """Frames a second, leaving out gaps in time."""
    steps = np.diff(seconds)
    return 1 / float(steps[steps < 1.9 * np.median(steps)].mean())  # one missing frame makes a step twice as long


def _pick_clips(
    shot: Float64[np.ndarray, " N"], num_frames: int, fps: float, source_fps: float
) -> list[Int64[np.ndarray, " T"]]:
    """Frame numbers of all clips of this length, one after the other, none across a gap in time."""
    step = 1 / source_fps if abs(source_fps / fps - 1) <= _SAME_RATE else 1 / fps
    clips, start = [], 0
    while start < len(shot) and shot[start] + (num_frames - 1) * step <= shot[-1] + 0.5 / source_fps:
        frames, restart = _pick_frames(shot, start, num_frames, step)
        if restart is None:
            clips.append(frames)
        start = restart or int(frames[-1]) + 1
    return clips


def _pick_frames(
    shot: Float64[np.ndarray, " N"], start: int, num_frames: int, step: float
) -> tuple[Int64[np.ndarray, " T"], int | None]:
    """The frames nearest in time to even steps from `start` on; and if one is missing, where the next try has to start."""
    wanted = shot[start] + step * np.arange(num_frames)
    if len(shot) > 1:
        after = np.clip(np.searchsorted(shot, wanted), 1, len(shot) - 1)
        frames = after - (wanted - shot[after - 1] <= shot[after] - wanted)
    else:
        frames = np.zeros(num_frames, np.int64)
    is_missing = np.abs(shot[frames] - wanted) > step / 2 + 1e-9
    is_missing[1:] |= np.diff(frames) < 1
    return frames, max(int(frames[is_missing.argmax()]), start + 1) if is_missing.any() else None


def spans_of(video: Video, clips: Windows, shot: Int64[np.ndarray, " N"], cut: Cut) -> list[Span]:
    """The clips of a shot; if there are none, the whole shot with the reason. Their ids follow from what is cut and how."""
    spans = []
    for frames in clips.frames or [shot]:
        clip = clip_id(video, frames.tolist(), clips.fps, cut)
        spans.append(Span(id=clip, video=video, frames=frames, fps=clips.fps, reason=clips.reason))
    return spans


def clip_id(video: Video, frames: list[int], fps: float, cut: Cut) -> str:
    """The same clip of the same video has the same id in every run."""
    content = f"{video.identity} {frames} {cut.frames} {fps!r} {cut.height} {cut.width}"
    return hashlib.blake2b(content.encode(), digest_size=16).hexdigest()


def _scale(shown_height: int, shown_width: float, height: int, width: int) -> float:
    """The factor by which a picture is enlarged to cover height x width."""
    return max(height / shown_height, width / shown_width)
