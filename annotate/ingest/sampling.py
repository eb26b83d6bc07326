"""Chooses the frames and the frame rate of a shot's clips, and accounts for the time that no clip uses."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise

import numpy as np
from jaxtyping import Int64

from ...shared.config.yaml_text import to_inline_yaml
from ...shared.video.timing import mean_fps
from . import frame_ranges, rules
from .frame_ranges import FrameRange, Seconds
from .options import Cut, RestMode

SOURCE, LEFTOVER, GAP, SKIPPED, UNREAD = TIME_SCORES = (
    "source_seconds",
    "leftover_seconds",
    "gap_seconds",
    "skipped_seconds",
    "unread_seconds",
)
"""The scores that add up to a video's duration over its rows of the index.

They are the time that a row spans, and the time beside it that is too short for another clip, has no frames, is beyond
`cut.max_clips_per_shot`, or cannot be decoded. Scores of 0 are left out.
"""
UNEVEN = "uneven_steps"
"""The score of a clip whose steps in time differ: the largest difference from their mean, as a share of it."""
NEXT_CUT, NEXT_PAUSE = "next_cut_frame", "next_pause_frame"
"""The scores of the last row before a cut or a pause: the number in the source of the first frame after it."""
NEXT_STEP = "frames_to_next_clip"
"""The number of source frames from a clip's last frame to the clip that continues it, unless that is its own stride."""
FAST_MOTION, SHORT_SHOT = "is_fps_raised_for_motion", "is_fps_raised_for_length"
"""The scores that say why a clip has a higher frame rate than the lowest that its video allows."""
GUESSED_RATE = "is_fps_guessed"
"""The score of a clip whose frame rate neither its files, their makers nor the user have stated."""

_SAME_RATE = 0.02
"""Frame rates that differ by less than this share count as equal, such as 23.976 and 24."""
_SAME_STEP = 0.1
_TOO_SHORT = "too short"
_TO_GET_A_CLIP = "to get a clip (with --redo if the folder has other clips)"
ROUNDING_SECONDS = 0.002
"""The tolerance of comparisons of times, in seconds, because files and lists round them to milliseconds."""

Frames = Int64[np.ndarray, " _"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Window:
    """The frame indices and frame rate of one clip within a shot, or a skipped frame range with the reason."""

    frames: Frames
    fps: float
    reason: str = ""
    """Why these frames give no clip; empty for a clip."""
    scores: Mapping[str, float] = field(default_factory=dict)
    next_frame: int | None = None
    """The first frame of the clip that continues this one, if there is such a clip."""
    has_uneven_source: bool = False
    """Whether the clip comes from footage with dropped frames or a changing frame rate."""


@dataclass(frozen=True)
class Windows:
    """The result of dividing one shot of a video into clips.

    `parts` lists frame ranges in temporal order. Each either becomes a clip, or gives the reason why it is skipped.
    """

    parts: list[Window]

    @property
    def frames(self) -> list[Frames]:
        """The frame numbers of each clip."""
        return [window.frames for window in self.parts if not window.reason]


def choose_clips(seconds: Seconds, first: int, end: int, cut: Cut, least_fps: float = 0.0) -> Windows:
    """Divides the frames `first` to `end - 1` of a shot into consecutive clips, and lists the frame ranges without one.

    The shot is first split at pauses in its timestamps `seconds`. Without the rule `bridge_drops`, it is also split
    at dropped frames and at changes of frame rate.

    Each frame range is sampled at the lowest allowed rate at which `cut.required_frames` fit into it. A range that is
    too short at every rate gives a shorter clip, or none below `cut.min_frames`. If a shot has several ranges, their
    leftover frames give shorter clips too, because every gap could otherwise cost the length of a clip.

    `least_fps` is the lowest rate at which optical flow between frames is reliable.
    """
    min_frames = min(cut.min_frames, cut.frames)
    if cut.bridges_drops:
        relative = frame_ranges.split_at_pauses(seconds[first:end], longest_step(cut))
    else:
        relative = frame_ranges.split(seconds[first:end], min_frames, longest_step(cut))
    ranges = [
        replace(frame_range, first=first + frame_range.first, end=first + frame_range.end) for frame_range in relative
    ]
    has_several_ranges = sum(part.end - part.first >= min_frames for part in ranges) > 1
    rest_mode = cut.rest_mode or has_several_ranges
    candidates = [window for part in ranges for window in _cut_frame_range(seconds, part, cut, least_fps, rest_mode)]

    # Consecutive ranges that are too short are reported as one.
    windows: list[Window] = []
    for reason, group in groupby(candidates, key=lambda window: window.reason):
        same_reason = list(group)
        if reason == _TOO_SHORT:
            windows.append(_merge_short_ranges(seconds, same_reason, cut))
        else:
            windows += same_reason

    # If the number of clips is limited, spread them evenly over the shot.
    clips = [window for window in windows if not window.reason]
    count = min(len(clips), cut.max_clips_per_shot or len(clips))
    skipped = set(clips) - {clips[index * len(clips) // count] for index in range(count)}
    return _add_time_scores(seconds, [window for window in windows if window not in skipped], skipped, cut)


def longest_step(cut: Cut) -> float:
    """Returns the longest time between two frames of a clip at the rate `cut.fps`, in seconds."""
    return (1 + _SAME_RATE) / cut.fps


def refuse(seconds: Seconds, cut: Cut, reason: str) -> Windows:
    """Marks a whole shot as skipped, for a reason other than its timestamps."""
    return _add_time_scores(seconds, [Window(frames=np.arange(len(seconds)), fps=cut.fps, reason=reason)], set(), cut)


def _cut_frame_range(
    seconds: Seconds, frame_range: FrameRange, cut: Cut, least_fps: float, rest_mode: RestMode
) -> list[Window]:
    """Cuts a continuous stretch of video into clips, after choosing a frame rate for them.

    If the stretch is too short or its frame rate too low, the result is one entry that says why it is skipped.
    `least_fps` is the lowest rate at which optical flow is reliable. `rest_mode` says what to do with leftover frames.
    """
    times = seconds[frame_range.first : frame_range.end]
    all_frames = np.arange(frame_range.first, frame_range.end)
    if len(times) < min(cut.min_frames, cut.frames):
        return [Window(frames=all_frames, fps=cut.fps, reason=_TOO_SHORT)]

    if cut.bridges_drops and not frame_range.is_constant:
        windows = _cut_uneven_range(times, cut, least_fps, rest_mode)
    else:
        windows = _cut_at_one_rate(times, cut, least_fps, rest_mode, is_constant=frame_range.is_constant)
    if not windows:
        return [Window(frames=all_frames, fps=cut.fps, reason=_TOO_SHORT)]

    windows = [replace(window, frames=all_frames[window.frames]) for window in windows]
    return [*(replace(window, next_frame=int(later.frames[0])) for window, later in pairwise(windows)), windows[-1]]


def _cut_at_one_rate(
    times: Seconds, cut: Cut, least_fps: float, rest_mode: RestMode, *, is_constant: bool
) -> list[Window]:
    """Cuts frames into clips that all have the same rate. `is_constant` says whether the frames are evenly spaced."""
    steps = np.diff(times) if len(times) > 1 else np.array([1 / cut.fps])
    source_fps = 1 / float(steps.mean() if is_constant else np.median(steps))
    gapless_fps = source_fps if is_constant else 1 / float(steps.max())
    if gapless_fps < cut.fps * (1 - _SAME_RATE) and cut.max_fps == cut.fps:
        reason = f"too slow: {gapless_fps:.4g} frames/s, expected at least {cut.fps:g} (cut.fps and cut.max_fps)"
        if source_fps >= cut.fps * (1 - _SAME_RATE):
            reason += f"; it is that slow only where frames were dropped, so set cut.max_fps=null {_TO_GET_A_CLIP}"
        return [Window(frames=np.arange(len(times)), fps=cut.fps, reason=reason)]

    rates = [fps for fps in _list_candidate_rates(source_fps, cut) if fps <= gapless_fps * (1 + 2 * _SAME_RATE)]
    rates = rates or _list_candidate_rates(gapless_fps, cut)
    if is_constant:
        times = np.arange(len(times)) / source_fps  # without the jitter of the clock

    # Take the lowest rate at which a clip fits, or else the highest.
    usable_rates = [fps for fps in rates if fps >= least_fps] or rates[-1:]
    pickers = [_FramePicker(times, fps, source_fps, cut) for fps in usable_rates]
    picker = next((picker for picker in pickers if picker.pick_clip(0, cut.required_frames) is not None), pickers[-1])
    scores = _score_raised_rate(rates, picker.fps, least_fps)
    return [Window(frames=frames, fps=picker.fps, scores=scores) for frames in picker.pick_clips(rest_mode)]


def _cut_uneven_range(times: Seconds, cut: Cut, least_fps: float, rest_mode: RestMode) -> list[Window]:
    """Cuts footage with dropped frames or a changing rate into clips that continue each other.

    Each clip is sampled at a rate that suits its part of the footage, and states the mean rate of its frames.
    """
    # Take the lowest rate at which a clip fits, or else the highest.
    rates = _list_candidate_rates(frame_ranges.usual_fps(times), cut)
    for min_fps in (least_fps, *(fps * (1 - _SAME_RATE) for fps in rates if fps > least_fps), np.inf):
        frames = _sample_by_time(times, 0, cut, min_fps)
        if len(frames) >= cut.required_frames:
            break
    scores = _score_raised_rate(rates, min_fps, least_fps)

    clips = [frames[: cut.frames]]
    while len(frames) > cut.frames:
        frames = _sample_by_time(times, int(frames[-1]), cut, min_fps)
        clips.append(frames[: cut.frames])
    return [
        Window(frames=frames, fps=mean_fps(times[frames], cut.fps), scores=scores, has_uneven_source=True)
        for frames in _settle_leftover(clips, cut, rest_mode)
    ]


def _sample_by_time(times: Seconds, start: int, cut: Cut, min_fps: float) -> Frames:
    """Picks the frames of the clip that begins at `start`, and the first frame of the next, as far as there are any.

    It takes the frames that are nearest to evenly spaced times, so a dropped frame is replaced by its neighbor.
    """
    # The stride decides how far the clip reaches, so the rate of the footage is measured again over that reach.
    stride = 1
    for _ in range(2):
        reach = stride * cut.frames + 1
        source_fps = frame_ranges.usual_fps(times[: start + reach][-reach:])
        rates = _list_candidate_rates(source_fps, cut)
        fps = next((fps for fps in rates if fps >= min_fps), rates[-1])
        stride = max(round(source_fps / fps), 1)

    all_frames = np.arange(start, min(start + cut.frames + 1, len(times)))
    is_too_fast = cut.max_fps and mean_fps(times[all_frames], cut.fps) > cut.max_fps * (1 + _SAME_RATE)
    if _find_stride(source_fps, fps) == 1 and not is_too_fast:
        return all_frames

    step = stride / source_fps if _find_stride(source_fps, fps) else 1 / fps
    wanted = np.arange(times[start], times[-1] + 0.5 / source_fps, step)
    return np.unique(np.searchsorted((times[:-1] + times[1:]) / 2, wanted))[: cut.frames + 1]


def _settle_leftover(clips: list[Frames], cut: Cut, rest_mode: RestMode) -> list[Frames]:
    """Drops, shortens or lengthens the last clip of unevenly timed footage, as `rest_mode` says, unless it is full."""
    *full_clips, leftover = clips
    if len(leftover) == cut.frames:
        return clips
    if full_clips and not rest_mode:
        return full_clips

    if rest_mode != "all":
        leftover = leftover[: (len(leftover) - 1) // 4 * 4 + 1]
    elif full_clips and len(leftover) < cut.min_frames:
        last_frames = np.concatenate(clips[-2:])
        count = min(cut.min_frames, len(last_frames) // 2)
        return [*clips[:-2], last_frames[:-count], last_frames[-count:]]
    return [*full_clips, leftover] if len(leftover) >= cut.min_frames else full_clips


def _find_stride(source_fps: float, fps: float) -> int | None:
    """Returns the n for which every n-th source frame gives about `fps`, or None if there is none."""
    stride = max(round(source_fps / fps), 1)
    return stride if abs(source_fps / stride / fps - 1) <= _SAME_RATE else None


def _list_candidate_rates(source_fps: float, cut: Cut) -> list[float]:
    """Lists the allowed frame rates of a clip that takes every n-th frame of a video, in ascending order.

    For a 30 fps video and a target `cut.fps` of 12, they are 15 and 30, because 10 is below the target. If all exceed
    `cut.max_fps`, the target itself is returned, although its frames will be unevenly spaced.
    """
    rates = [cut.fps] if _find_stride(source_fps, cut.fps) else []
    if source_fps < cut.fps:
        return rates or [round(source_fps, 3)]

    strided_rates = [round(source_fps / stride, 3) for stride in range(int(source_fps / cut.fps), 0, -1)]
    max_fps = cut.max_fps or source_fps
    rates += [fps for fps in strided_rates if cut.fps * (1 + _SAME_RATE) < fps <= max_fps * (1 + _SAME_RATE)]
    return rates or [cut.fps]


def _score_raised_rate(rates: list[float], min_fps: float, least_fps: float) -> dict[str, float]:
    """Returns the score that says why a clip needs the rate `min_fps`, or no score if the lowest of `rates` suffices.

    `rates` are the allowed rates in ascending order, and `least_fps` is the lowest at which optical flow is reliable.
    """
    if not (rejected_rates := [fps for fps in rates[:-1] if fps < min_fps]):
        return {}
    return {FAST_MOTION if rejected_rates[-1] < least_fps else SHORT_SHOT: 1.0}


class _FramePicker:
    """Subsamples a continuous stretch of video to a target frame rate, and divides its frames into clips.

    Frame indices count from the start of that stretch.
    """

    def __init__(self, times: Seconds, fps: float, source_fps: float, cut: Cut) -> None:
        """Prepares to subsample frames with the timestamps `times` from `source_fps` to `fps`."""
        self.fps = fps
        self._times = times
        self._cut = cut
        stride = _find_stride(source_fps, fps)
        self._step_seconds = stride / source_fps if stride else 1 / fps
        self._frame_ends = np.append((times[:-1] + times[1:]) / 2, times[-1] + 0.5 / source_fps)
        """For each frame, the latest time to which it is the nearest frame."""

    def pick_clips(self, rest_mode: RestMode) -> list[Frames]:
        """Picks the frame indices of as many full-length clips as fit, one after the other.

        `rest_mode` decides about the leftover frames: False drops them unless there is no full clip, True makes a
        shorter clip of 4k + 1 frames, and "all" tries to use all of them.
        """
        full_clips: list[Frames] = []
        while (clip := self.pick_clip(self._start_after(full_clips), self._cut.frames)) is not None:
            full_clips.append(clip)
        if rest_mode == "all":
            return self._extend_to_end(full_clips)
        if full_clips and not rest_mode:
            return full_clips

        # Video autoencoders take 4k + 1 frames.
        shorter_lengths = range((self._cut.frames - 2) // 4 * 4 + 1, self._cut.min_frames - 1, -4)
        return full_clips + self._pick_longest(self._start_after(full_clips), shorter_lengths)

    def pick_clip(self, earliest: int, num_frames: int) -> Frames | None:
        """Picks the frame indices of one clip, as evenly spaced in time as possible and without repeating a frame.

        The clip starts as soon as it can from frame `earliest` on. Returns None if it does not fit.
        """
        for start in range(earliest, len(self._times)):
            frames = np.searchsorted(self._frame_ends, self._times[start] + self._step_seconds * np.arange(num_frames))
            if frames[-1] == len(self._times):
                break
            if (np.diff(frames) > 0).all():
                return frames
        return None

    def _pick_longest(self, earliest: int, descending_lengths: range) -> list[Frames]:
        """Returns a list with one clip of the first length that fits, or an empty list."""
        for num_frames in descending_lengths:
            if (clip := self.pick_clip(earliest, num_frames)) is not None:
                return [clip]
        return []

    def _extend_to_end(self, full_clips: list[Frames]) -> list[Frames]:
        """Appends one clip of all the frames that remain after the full-length clips.

        If they are too few for a clip, the last full clip gives up some of its frames. If that would make it too short,
        the remaining frames are dropped.
        """
        min_frames = self._cut.min_frames
        leftover = self._pick_longest(self._start_after(full_clips), range(self._cut.frames - 1, 0, -1))
        if not leftover or len(leftover[0]) >= min_frames:
            return full_clips + leftover

        last_frames = np.concatenate(full_clips[-1:] + leftover)
        if len(last_frames) < 2 * min_frames:
            return full_clips
        return [*full_clips[:-1], last_frames[:-min_frames], last_frames[-min_frames:]]

    def _start_after(self, clips: list[Frames]) -> int:
        """Returns the first frame at which the next clip may start, given the clips that were already picked."""
        if not clips:
            return 0
        last_clip = clips[-1]
        next_frame = int(last_clip[-1]) + 1
        if not self._cut.keeps_shots_whole:
            return next_frame

        # Keep the same time step between two clips as within a clip.
        next_time = self._times[last_clip[0]] + self._step_seconds * len(last_clip)
        return max(int(np.searchsorted(self._frame_ends, next_time)), next_frame)


def _merge_short_ranges(seconds: Seconds, short: list[Window], cut: Cut) -> Window:
    """Merges consecutive frame ranges that are too short for a clip, so that they are reported only once."""
    frames = np.concatenate([window.frames for window in short])
    duration = sum(part.sum() for part in frame_ranges.durations(seconds[frames], 1 / cut.fps))
    expected = f"expected at least {min(cut.min_frames, cut.frames)} without a gap (cut.min_frames)"
    reason = f"{_TOO_SHORT}: {len(frames)} frames in {duration:.2f} s, {expected}"
    if cause := _blame_options(seconds[frames], cut):
        reason += f"; {cause}"
    return Window(frames=frames, fps=cut.fps, reason=reason)


def _blame_options(times: Seconds, cut: Cut) -> str:
    """Explains how `cut.max_fps` or a cutting rule keeps these frames from giving a clip, or returns ""."""
    if cut.max_fps is None and cut.bridges_drops:
        return ""
    bridging = {}
    if (cut.rules or rules.LATEST) < rules.FIRST_VERSIONS["bridge_drops"]:
        bridging["rules"] = rules.LATEST
    if "bridge_drops" in (cut.rules_off or ()):
        bridging["rules_off"] = [rule for rule in cut.rules_off or () if rule != "bridge_drops"]
    relaxed = cut.changed(max_fps=None, **bridging)
    if not choose_clips(times, 0, len(times), relaxed).frames:
        return ""

    longest = longest_step(cut)
    num_parts = len(frame_ranges.split(times, 1, longest))
    is_uneven = num_parts > len(frame_ranges.split_at_pauses(times, longest))
    remedies = ["cut.max_fps=null"] if cut.max_fps else []
    if is_uneven:
        remedies += [f"cut.{name}={to_inline_yaml(value).replace(' ', '')}" for name, value in bridging.items()]

    if is_uneven and not cut.bridges_drops:
        setting = "the rule bridge_drops is off" if bridging else "cut.max_fps equals cut.fps"
        cause = f"dropped frames or changes of frame rate split them into {num_parts} parts, because {setting}"
    elif cut.max_fps is None:
        return ""
    elif is_uneven:
        cause = f"the video has dropped frames or an uneven rate, and too few frames remain at {cut.max_fps:g} fps"
    else:
        cause = f"too few of them remain at {cut.max_fps:g} fps"
    return f"{cause}, so set {' and '.join(remedies)} {_TO_GET_A_CLIP}"


def _add_time_scores(seconds: Seconds, windows: list[Window], skipped: set[Window], cut: Cut) -> Windows:
    """Adds statistics on used and unused footage to the scores of a shot's clips and rejected ranges (`windows`).

    Each gets the seconds that it covers, and the seconds lost to leftover frames, timestamp gaps and `skipped` clips.
    Over all `windows`, these add up to the shot's duration. Uneven frame spacing is recorded too.
    """
    durations, gaps = frame_ranges.durations(seconds, 1 / cut.fps)
    by_frame = {
        LEFTOVER: durations.copy(),
        GAP: gaps,
        SKIPPED: np.zeros_like(durations),
        SOURCE: np.zeros_like(durations),
    }
    for name, group in ((SKIPPED, skipped), (SOURCE, windows)):
        for window in group:
            first, last = window.frames[0], window.frames[-1]
            by_frame[name][first : last + 1] = durations[first : last + 1]
            by_frame[name][first:last] += gaps[first:last]
            by_frame[LEFTOVER][first : last + 1] = gaps[first:last] = 0

    # Each clip accounts for the time up to the next one, and the first also for the time before it.
    starts = [0, *(window.frames[0] for window in windows[1:])]
    sums = {name: np.add.reduceat(values, starts).round(3).tolist() for name, values in by_frame.items()}
    scored_windows = []
    for index, window in enumerate(windows):
        scores = {name: values[index] for name, values in sums.items() if values[index] >= ROUNDING_SECONDS}
        if not window.reason and (unevenness := measure_unevenness(seconds[window.frames])):
            scores[UNEVEN] = unevenness
        scored_windows.append(replace(window, scores={**scores, **window.scores}))
    return Windows(scored_windows)


def measure_unevenness(seconds: Seconds) -> float:
    """Returns the largest relative deviation of a time step from the mean step, or 0 for evenly spaced frames."""
    steps = np.diff(seconds)
    if not len(steps):
        return 0.0
    difference = float(np.abs(steps - steps.mean()).max())
    is_uneven = difference > max(_SAME_STEP * steps.mean(), ROUNDING_SECONDS)
    return difference / float(steps.mean()) if is_uneven else 0.0
