"""Finds gradual transitions in small gray frames: dissolves, fades and wipes.

Fast motion also replaces all that a frame shows, so each kind is recognized by how it does that. `bench_transitions`
measures the misses and the false cuts.
"""

import functools
import math
from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np
from jaxtyping import Bool, Float32, UInt8

Frame = Float32[np.ndarray, "h w"]
Frames = Float32[np.ndarray, "T h w"]

_WIDTH, _HEIGHT = 64, 36
_LONGEST_S = 2.2
"""The longest time over which frames are compared."""
_NOISE = 1.0
"""The variance of gray levels that encoding causes."""
_SAME_SCENE = 0.5
"""The similarity of details above which two frames show one scene."""
_MAX_BLEND_ERROR = 1.35
"""The error below which a frame counts as a blend. An exact dissolve gives 0.5, and motion rarely less than 1.6."""
_MIN_WIPE_SCORE = 0.9
"""The score above which a wipe is detected. Most wipes exceed 1.2; a near object crossing the frame may reach 0.9."""
_STRIPS = 32
_BLANK = 0.2
"""A frame with less than this share of a scene's contrast is blank. It may still show a logo."""
_CUT_SHARE = 0.7
"""A change is a hard cut if one step makes this share of it."""
_MARGIN = 0.2
"""The share of its length by which a dissolve or wipe is extended at each end."""


def shrink(gray: UInt8[np.ndarray, "H W"]) -> Frame:
    """Downscales a gray frame to the size at which transitions are detected."""
    import cv2

    return cv2.resize(gray, (_WIDTH, _HEIGHT), interpolation=cv2.INTER_AREA).astype(np.float32)


def window_frames(fps: float) -> int:
    """Returns how many frames apart compared frames may be. It is clamped for time lapses and slow motion."""
    return int(np.clip(_LONGEST_S * fps, 4, 132))


def find(small: Sequence[Frame], fps: float) -> Bool[np.ndarray, " T"]:
    """Detects fades, wipes and dissolves, and returns a mask of the frames that belong to one.

    `small` holds consecutive gray frames that `shrink` has downscaled.
    """
    import cv2

    frames = np.stack(small)
    details = frames - np.stack([cv2.blur(frame, (5, 5)) for frame in small])
    distances = _squared_distances(frames)
    differ = _differ_gradually(details, distances)
    contrasts = np.sqrt(frames.var((1, 2)) + _NOISE)
    window = window_frames(fps)

    # A fade-out is a fade-in of the reversed video.
    in_transition = _find_fades_in(contrasts, window) | _find_fades_in(contrasts[::-1], window)[::-1]
    in_transition |= _find_wipes(frames, differ, window)

    for _, first, last in sorted(_find_dissolve_candidates(frames, details, distances, differ, window)):
        if in_transition[first:last].any():  # only the best blend of a transition locates it
            continue
        _, similarity = _align(details[first], details[last])
        if similarity <= _SAME_SCENE:  # a shift of fine texture resembles a blend too
            in_transition[_locate_dissolve(distances, first, last)] = True
    return in_transition


def _differ_gradually(details: Frames, distances: Float32[np.ndarray, "T T"]) -> Bool[np.ndarray, "T T"]:
    """Marks the pairs of frames that show different scenes, although no hard cut lies between them.

    Scenes are compared by their high-pass images, `details`. `distances` has the mean squared difference of each pair.
    Only entries [earlier frame, later frame] of the result are meaningful.
    """
    products = _mean_products(details) + _NOISE
    similarity = 2 * products / np.add.outer(products.diagonal(), products.diagonal())
    steps = np.broadcast_to(np.r_[0, distances.diagonal(1)], distances.shape)
    largest_step = np.maximum.accumulate(np.triu(steps, 1), axis=1)
    return (similarity < _SAME_SCENE) & (largest_step < _CUT_SHARE**2 * distances)


def _find_fades_in(contrasts: Float32[np.ndarray, " T"], window: int) -> Bool[np.ndarray, " T"]:
    """Marks the frames of fade-ins, in which the contrast rises gradually from that of an almost blank frame."""
    in_transition = np.zeros(len(contrasts), bool)
    for first in np.flatnonzero(np.diff(contrasts) > 0):
        last = first + _count_ramp_steps(contrasts[first : first + window + 1])
        rises = np.diff(contrasts[first : last + 1])
        if contrasts[first] < _BLANK * contrasts[last] and rises.max() < _CUT_SHARE * rises.sum():
            in_transition[first:last] = True
    return in_transition


def _find_dissolve_candidates(
    frames: Frames, details: Frames, distances: Float32[np.ndarray, "T T"], differ: Bool[np.ndarray, "T T"], window: int
) -> Iterator[tuple[float, int, int]]:
    """Yields (error, first frame, last frame) for each range whose middle frame looks like a blend of its two ends.

    Motion disturbs the pixels of a dissolve, but not its statistics (Alattar 1993): the middle has the mean brightness
    of the ends, half their variance, and half the energy of their details in each region.

    Args:
        details: The high-pass filtered frames.
        distances: The mean squared difference of each pair of frames.
        differ: The pairs of frames that show different scenes without a hard cut. Only these are tested.
        window: The length of the longest range, in frames.
    """
    means = frames.mean((1, 2))
    contrasts = np.sqrt(frames.var((1, 2)) + _NOISE)
    energies = np.square(details).reshape(-1, 3, _HEIGHT // 3, 4, _WIDTH // 4).mean((2, 4)) + _NOISE

    for half in range(1, window // 2 + 1):
        first = np.flatnonzero(differ.diagonal(2 * half))
        middle = first + half
        last = middle + half
        # the squared distance from the mean of the ends, by Apollonius's theorem
        pixels = (distances[first, middle] + distances[middle, last]) / (2 * distances[first, last]) - 0.25
        brightness = np.abs(means[middle] - (means[first] + means[last]) / 2) / contrasts[middle]
        variance = np.square(2 * contrasts[middle] / (contrasts[first] + contrasts[last]))
        energy = np.log(4 * energies[middle] / (energies[first] + energies[last]))

        error = pixels + brightness + variance + np.sqrt(np.square(energy).mean((1, 2)))
        fits = error < _MAX_BLEND_ERROR
        yield from zip(error[fits].tolist(), first[fits].tolist(), last[fits].tolist())


def _locate_dissolve(distances: Float32[np.ndarray, "T T"], first: int, last: int) -> slice:
    """Returns the frame range of a dissolve that was detected between the frames `first` and `last`.

    From their midpoint, the range grows while the frames move steadily from one scene towards the other.
    """
    progress = distances[first] - distances[last]
    middle = (first + last) // 2
    before = middle - _count_ramp_steps(-progress[middle::-1][: last - first + 1])
    after = middle + _count_ramp_steps(progress[middle:][: last - first + 1])
    return _frames_between(before, after)


def _count_ramp_steps(values: Float32[np.ndarray, " N"]) -> int:
    """Counts the steps for which the values rise, until their slope falls below half of its mean so far."""
    return 1 + int(np.argmax((values[1:] - values[0]) / np.sqrt(np.arange(1, len(values)))))


def _frames_between(before: int, after: int) -> slice:
    """Returns the frames between two others plus a margin, because a transition's ends are too faint to detect."""
    margin = round(_MARGIN * (after - before))
    return slice(max(before + 1 - margin, 0), after + margin)


def _find_wipes(frames: Frames, differ: Bool[np.ndarray, "T T"], window: int) -> Bool[np.ndarray, " T"]:
    """Marks the frames of wipe transitions, in which a new scene sweeps across the image.

    A wipe is a cut that reaches the strips of a frame one after the other. Its score is the height of each strip's
    largest change, times how well the times of these changes are ordered. `differ` marks the pairs of frames that show
    different scenes.
    """
    from scipy.ndimage import median_filter

    steps = np.abs(np.diff(frames, axis=0)).reshape(-1, _HEIGHT * _WIDTH)
    changes = np.log(steps + 4 * _NOISE) @ _make_strips()
    changes -= np.median(changes, axis=2, keepdims=True)  # a cut or a jolt changes all strips at once
    strip_distance = _STRIPS // 5  # a fast wipe passes several strips in one step

    in_transition = np.zeros(len(frames), bool)
    for start in range(0, len(steps), math.ceil(window / 8)):
        window_changes = changes[:, start : start + window]
        times = start + window_changes.argmax(1)
        order = np.sign(times[:, strip_distance:] - times[:, :-strip_distance]).mean(1)
        scores = order**2 * (window_changes.max(1) - window_changes.mean(1)).mean(1)
        if scores.max() > _MIN_WIPE_SCORE:
            crossing_times = median_filter(times[scores.argmax()], 5, mode="mirror")
            before = int(crossing_times.min())
            after = int(crossing_times.max()) + 1
            if differ[before, after] and not _is_pan(frames[before : after + 1]):
                in_transition[_frames_between(before, after)] = True
    return in_transition


def _align(first: Frame, second: Frame) -> tuple[Sequence[float], float]:
    """Returns the shift between two frames by phase correlation, and their similarity after that shift."""
    import cv2

    window = cv2.createHanningWindow((_WIDTH, _HEIGHT), cv2.CV_32F)
    return cv2.phaseCorrelate(first * window, second * window)


def _is_pan(frames: Frames) -> bool:
    """Tells whether the image shifts by more than a third of its size over these frames, as in a camera pan.

    In a pan, an edge of the scene sweeps across the image, and could be mistaken for a wipe transition.
    """
    shifts = [_align(first, second)[0] for first, second in pairwise(frames)]
    travel = len(shifts) * np.median(shifts, axis=0) / (_WIDTH, _HEIGHT)
    return bool(np.abs(travel).max() > 1 / 3)


@functools.cache
def _make_strips() -> Float32[np.ndarray, "shapes pixels strips"]:
    """Builds weights that average a frame over strips of equal area, in the order in which a wipe crosses them.

    There is one set of strips for each shape of wipe transition: straight, diagonal, barn door, iris and clock.
    """
    x, y = np.meshgrid(np.linspace(-1, 1, _WIDTH), np.linspace(-1, 1, _HEIGHT))
    edges = x, y, x + y, x - y
    doors = abs(x), abs(y)
    irises = np.hypot(x, y), np.hypot(x * _WIDTH, y * _HEIGHT), np.maximum(*doors)
    clock = np.arctan2(x, y)
    ranks = np.reshape((*edges, *doors, *irises, clock), (-1, x.size)).argsort(kind="stable").argsort()
    return np.eye(_STRIPS, dtype=np.float32)[ranks * _STRIPS // x.size] * (_STRIPS / x.size)


def _squared_distances(frames: Frames) -> Float32[np.ndarray, "T T"]:
    """Computes the mean squared difference of every pair of frames, after subtracting each frame's mean."""
    products = _mean_products(frames - frames.mean((1, 2), keepdims=True))
    return np.add.outer(products.diagonal(), products.diagonal()) - 2 * products


def _mean_products(frames: Frames) -> Float32[np.ndarray, "T T"]:
    pixels = frames.reshape(len(frames), -1)
    return pixels @ pixels.T / pixels.shape[1]
