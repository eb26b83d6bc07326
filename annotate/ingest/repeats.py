"""Finds frames that only repeat the one before: video that was stored at a higher rate than it was recorded at."""

import itertools
from collections.abc import Sequence

import numpy as np
from jaxtyping import Bool, Float64, UInt8

from .frame_ranges import local_median_steps

_LONGEST_HOLD = 12
"""A frame that is shown more often than this is a still image."""
_MIN_MOTION = 0.25
"""The mean change of luma above which a frame shows motion, not encoding noise."""
_REPEAT, _NOISE = 0.25, 2.0
"""A repeat changes less than this share of the motion before and after it, and less than this much luma."""
_MAX_OFFSET = 2.0
"""The number of time steps by which frames of one rate may deviate from even spacing.

One allows for the cadence, and one for a missed duplicate.
"""
_ABRUPT = 1.4
"""After a dropped frame, the picture changes at least this many times as much as usual."""
_CELL_PX = 4
_CLEAR_CHANGE = 24.0
"""The change of a cell's mean luma that shows motion. A keyframe rarely changes a cell by so much."""
_WIDESPREAD = 0.1
"""If this share of the cells changes by half as much, encoding noise cannot be the cause."""


def find(lumas: Sequence[UInt8[np.ndarray, "h w"]], *, is_strict: bool = False) -> Bool[np.ndarray, " N"]:
    """Marks the frames that duplicate the previous frame, as when 24 fps footage is stored at 30 fps.

    Duplicates count only if they recur regularly. A single one is a stutter or a pause. If `is_strict`, the cadence
    must hold throughout.
    """
    changes = measure_changes(lumas)
    is_repeat = np.zeros(len(lumas), bool)
    if np.count_nonzero(changes > _MIN_MOTION) < 4:
        return is_repeat

    # A duplicate changes much less than the frames on both sides of it.
    for step, change in enumerate(changes):
        before = changes[max(step - _LONGEST_HOLD, 0) : step]
        after = changes[step + 1 : step + 1 + _LONGEST_HOLD]
        sides = [side for side in (before, after) if len(side) >= min(_LONGEST_HOLD, len(changes) // 2)]
        motion = min(float(np.sort(side)[-2]) for side in sides)  # the largest change may be a cut
        is_repeat[step + 1] = motion > _MIN_MOTION and change < min(_REPEAT * motion, _NOISE)
    return is_repeat if _has_regular_cadence(is_repeat, is_strict) else np.zeros_like(is_repeat)


def confirm(lumas: Sequence[UInt8[np.ndarray, "h w"]], is_repeat: Bool[np.ndarray, " N"]) -> bool:
    """Checks that suspected duplicate frames are real ones, by testing whether clear motion pauses at them.

    This prevents false alarms in nearly static video. There, compression noise at keyframes outweighs the motion, so
    that the frames between keyframes look like duplicates.
    """
    import cv2

    scale = 1 / _CELL_PX
    cells = np.stack([cv2.resize(luma, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA) for luma in lumas])
    cells = cells.astype(np.int16)
    changes = np.abs(np.diff(cells, axis=0))

    # Noise is weak everywhere, whereas motion is strong in a few places, so use the largest change and not the mean.
    peaks = changes.max((1, 2))
    is_widespread = (changes > _CLEAR_CHANGE / 2).mean((1, 2)) > _WIDESPREAD

    # Only a repeat that has clear motion right before and after it can be tested.
    verdicts = []
    for before, after in itertools.pairwise(np.flatnonzero(~is_repeat[1:])):
        # Each repeat is compared with the frame that it seems to repeat, so that slow motion adds up.
        peaks_at_repeats = np.abs(cells[before + 2 : after + 1] - cells[before + 1]).max((1, 2))
        motion = min(peaks[before], peaks[after])
        if is_widespread[before] and is_widespread[after]:  # a ticker may keep moving during true repeats
            verdicts += [True] * len(peaks_at_repeats)
        elif motion > _CLEAR_CHANGE:
            verdicts += list(peaks_at_repeats < _REPEAT * motion)
    return bool(sum(verdicts) >= max(3, 2 / 3 * len(verdicts), is_repeat.sum() / 4))


def find_rate_changes(seconds: Float64[np.ndarray, " N"]) -> list[int]:
    """Returns the indices at which the frame rate changes, for example where slow motion begins.

    `seconds` holds the timestamps of the frames that remain after duplicates were dropped.
    """
    even_times, step = np.linspace(seconds[0], seconds[-1], len(seconds), retstep=True)
    offsets = np.abs(seconds - even_times)
    worst = int(offsets.argmax())
    if len(seconds) < 3 or not offsets[worst] > _MAX_OFFSET * abs(step):
        return []

    later = [worst + index for index in find_rate_changes(seconds[worst:])]
    return [*find_rate_changes(seconds[: worst + 1]), worst, *later]


def find_gaps(
    seconds: Float64[np.ndarray, " N"], changes: Float64[np.ndarray, " S"], file_interval: float
) -> Bool[np.ndarray, " S"]:
    """Marks the steps between distinct frames in which the camera dropped frames.

    A conversion's steps differ by only one frame of the file. The picture must also change abruptly at the end of the
    step, because a slow moment can pass for repeats, and a video may have been converted twice.
    """
    is_long = np.diff(seconds) > local_median_steps(seconds) + 1.5 * file_interval
    return is_long & (changes > _ABRUPT * local_median_steps(np.r_[0, changes.cumsum()]))


def measure_changes(lumas: Sequence[UInt8[np.ndarray, "h w"]]) -> Float64[np.ndarray, " S"]:
    """Returns the mean change of luma from each frame to the next."""
    import cv2

    small = [cv2.resize(luma, None, fx=0.5, fy=0.5, interpolation=cv2.INTER_AREA) for luma in lumas]  # less noise
    return np.array([cv2.norm(a, b, cv2.NORM_L1) / a.size for a, b in itertools.pairwise(small)])


def estimate_steps(
    seconds: Float64[np.ndarray, " N"], is_gap: Bool[np.ndarray, " S"], previous_interval: float | None
) -> tuple[float, Float64[np.ndarray, " S"]]:
    """Estimates the camera's frame interval, and each step's duration, from the timestamps of the distinct frames.

    If `previous_interval`, the estimate for the preceding frames, fits too, it is kept, so that a video has one rate.
    """
    runs = np.r_[0, is_gap.cumsum()]

    def mean_in_run(values: np.ndarray) -> np.ndarray:
        return (np.bincount(runs, values) / np.bincount(runs))[runs]

    # The runs between the gaps lie on parallel lines. Their distance tells how many frames are missing.
    indices = np.arange(len(seconds))
    centered = indices - mean_in_run(indices)
    rate = float(centered @ centered / (centered @ seconds))
    interval = 1 / (round(rate) if abs(round(rate) / rate - 1) < 0.01 else rate)
    if previous_interval is not None and abs(rate * previous_interval - 1) < 0.03:
        interval = previous_interval
    num_missing = np.diff(mean_in_run(seconds / interval - indices)).round().clip(min=0)
    return interval, interval * (1 + num_missing)


def _has_regular_cadence(is_repeat: Bool[np.ndarray, " N"], is_strict: bool) -> bool:
    """Checks whether duplicate frames recur in the regular pattern that a frame rate conversion produces."""
    distinct = np.flatnonzero(~is_repeat)
    holds = np.diff(distinct)
    if np.count_nonzero(holds > 1) < 3:
        return False

    counts = np.arange(len(distinct))
    deviations = distinct - np.polyval(np.polyfit(counts, distinct, 1), counts)
    is_unbroken = bool(np.abs(deviations).max() < 0.75)
    if is_unbroken or is_strict:
        return is_unbroken

    # Cuts and slow passages break the pattern. Then most of it must still be there, unlike where a recorder stutters.
    intervals = holds if np.mean(holds > 1) > 0.4 else np.diff(np.flatnonzero(holds > 1))
    histogram = np.bincount(intervals)
    num_regular = (np.convolve(histogram, (1, 1)) if intervals is holds else histogram).max()
    return bool(num_regular >= max(0.7 * len(intervals), 5))
