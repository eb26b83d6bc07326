"""Which frames of a shot become clips, and at which rate."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Float64, Int64

from annotate.ingest.options import Cut

_SAME_RATE = 0.02
"""Rates that differ by less than this share are the same: a source of 23.976 frames/s gives every frame to a clip of 24."""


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
    if source_fps < cut.fps * (1 - _SAME_RATE) and cut.max_fps == cut.fps:
        reason = f"too slow: {source_fps:.4g} frames/s, expected at least {cut.fps:g} (cut.fps and cut.max_fps)"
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
    if source_fps < cut.fps:
        return [round(source_fps, 3)]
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
