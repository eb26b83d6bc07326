"""Decides which frame of a video each pose of a label file belongs to."""

from dataclasses import dataclass, replace

import numpy as np
from jaxtyping import Float64, Int64

from ..errors import InputError
from .clocks import find_ticks_per_second, may_be_counter, usual_step
from .label_file import LabelFile

MAX_INTERPOLATED_SECONDS = 0.25
"""The longest step between two poses within which frames get an interpolated pose."""
MAX_SOLVED_SECONDS = 5.0
"""The longest step between two keyframes within which frames are solved. A longer one may hide a loss of tracking."""
_FEW_FRAMES = 16
"""No tool is run on fewer frames than this, if they also last less than a second."""
_TIME_TOLERANCE = 0.1
"""Times that differ by less than this share of a step are the same, because files round their times."""
_ADVICE = (
    "In a list of videos, give the frame of the first pose in the column `poses_start`, and the number of frames from "
    "one pose to the next in `poses_step`."
)


@dataclass(frozen=True, kw_only=True, eq=False)
class FrameMatch:
    """Maps the frames of a video to the poses in a label file that another tool wrote for it."""

    frames: Int64[np.ndarray, " M"]
    """The numbers of the frames that clips may use, in ascending order."""
    positions: Float64[np.ndarray, " M"]
    """The index of each frame's pose in the file. It has a fractional part if the pose must be interpolated."""
    keyframes: Int64[np.ndarray, " K"]
    """If some poses are too far apart to interpolate, the frames that keep their pose. The others are solved."""
    note: str = ""
    """What the user should know about the match, as words that can follow the name of the label file."""


def match_frames(
    labels: LabelFile,
    video_seconds: Float64[np.ndarray, " F"],
    start: int | None = None,
    step: int | None = None,
    *,
    first_timestamp: float | None = None,
    name_numbers: Float64[np.ndarray, " F"] | None = None,
) -> FrameMatch:
    """Matches the frames of a video to the camera poses in a label file that another tool wrote.

    A frame between two poses is used too, unless the file has depth or masks.

    Args:
        labels: The label file.
        video_seconds: The time of every frame of the video, starting at 0.
        start: The frame of the first pose, if the user gave it.
        step: The number of frames from one pose to the next, if the user gave it.
        first_timestamp: The time of the video's first frame on the clock of the poses, if the user gave it.
        name_numbers: The number in the name of each frame, if the video is a folder of images.

    Raises:
        InputError: If it is not clear which frames the poses belong to, or if fewer than two frames have labels.
    """
    named_seconds = _read_named_seconds(labels, name_numbers)
    if first_timestamp is not None:
        if named_seconds is not None:  # the rate of a folder is only assumed
            video_seconds = named_seconds - named_seconds[0]
        pose_seconds = _place_by_first_timestamp(labels, video_seconds, first_timestamp)
        notes = []
    elif step is None and named_seconds is not None and _shares_clock(labels, named_seconds, start):
        pose_seconds = _read_sorted_seconds(labels)
        video_seconds = named_seconds
        notes = []
        if start is not None:
            _check_start(labels, pose_seconds[0], video_seconds, start)
    else:
        pose_seconds, notes = _place_poses(labels, video_seconds, start, step)
    positions = _find_positions(pose_seconds, video_seconds, MAX_SOLVED_SECONDS)
    can_interpolate = ~np.isnan(_find_positions(pose_seconds, video_seconds, MAX_INTERPOLATED_SECONDS))

    # A frame can only be solved against keyframes that the video shows.
    margin = usual_step(video_seconds) / 2
    is_shown = (pose_seconds >= video_seconds[0] - margin) & (pose_seconds <= video_seconds[-1] + margin)
    can_solve = ~np.isnan(_find_positions(pose_seconds[is_shown], video_seconds, MAX_SOLVED_SECONDS))

    is_labeled = (can_interpolate | can_solve) & ~np.isnan(positions)
    if labels.has_depth or labels.has_masks:
        is_complete = labels.find_complete_poses()
        is_labeled = np.isin(positions, np.flatnonzero(is_complete))
        if not is_complete.all():
            notes.append(_describe_missing_maps(labels, is_complete))
    elif num_skipped := _count_frames_in_gaps(is_labeled):
        notes.append(_describe_gaps(num_skipped))

    frames = np.flatnonzero(is_labeled)
    if len(frames) < 2:
        raise InputError(
            f"{labels.uri}: has labels for only {len(frames)} of the video's {len(video_seconds)} frames, expected at "
            f"least 2. {_ADVICE}"
        )

    keyframes = frames[:0]
    if not can_interpolate[frames].all():
        nearest = np.rint(np.interp(pose_seconds, video_seconds[frames], np.arange(len(frames))))
        keyframes = frames[np.unique(nearest.astype(np.int64))]
        if can_interpolate[frames].mean() > 0.5:  # in a dense trajectory, only the gaps are solved
            keyframes = np.union1d(keyframes, frames[can_interpolate[frames]])
        notes.append(_describe_keyframes(labels, len(frames) - len(keyframes), step))
    return FrameMatch(frames=frames, positions=positions[frames], keyframes=keyframes, note="; ".join(notes))


def _place_by_first_timestamp(labels: LabelFile, video_seconds: np.ndarray, first_timestamp: float) -> np.ndarray:
    """Returns the time of each pose in the video, given the time of the video's first frame in the file's unit."""
    if labels.seconds is None:
        raise InputError(f"{labels.uri}: has no times, so `poses_time` cannot be used. {_ADVICE}")

    pose_seconds = _read_sorted_seconds(labels) - first_timestamp / labels.ticks_per_second
    if pose_seconds[-1] <= 0 or pose_seconds[0] >= video_seconds[-1]:
        first, last = labels.seconds[[0, -1]] * labels.ticks_per_second
        raise InputError(
            f"{labels.uri}: has the times {first:.2f} to {last:.2f}, which miss a video that begins at "
            f"{first_timestamp:.2f}. Give `poses_time` on the same clock and in the same unit."
        )
    return pose_seconds


def _read_named_seconds(labels: LabelFile, name_numbers: np.ndarray | None) -> np.ndarray | None:
    """Returns the time of each frame in seconds, if the frames are named by their time."""
    if name_numbers is None:
        return None
    ticks = find_ticks_per_second(name_numbers)
    if ticks == 1e6 and labels.ticks_per_second != ticks and name_numbers[0] <= np.ptp(name_numbers):
        return None  # the ticks of a video file look like microseconds
    seconds = name_numbers / ticks
    return None if may_be_counter(seconds) else seconds


def _shares_clock(labels: LabelFile, seconds: np.ndarray, start: int | None) -> bool:
    """Tells whether the times in the frames' names are on the clock that the poses use.

    Times that begin near 0 must agree exactly, because any two such clocks overlap. Equal counts need no clock.
    """
    if labels.seconds is None or len(seconds) == len(labels.numbers):
        return False
    if min(seconds[0], labels.seconds[0]) <= np.ptp(seconds):
        return start is None and bool(np.isin(labels.seconds, seconds).all())
    is_covered = (seconds >= labels.seconds.min()) & (seconds <= labels.seconds.max())
    return bool(is_covered.any())


def _check_start(labels: LabelFile, first_pose_seconds: float, named_seconds: np.ndarray, start: int) -> None:
    """Raises InputError unless the first pose was recorded at the frame `start`, by the times in the frames' names."""
    if start >= len(named_seconds) or abs(named_seconds[start] - first_pose_seconds) > usual_step(named_seconds):
        raise InputError(
            f"{labels.uri}: has the clock of the frames' names, by which its first pose is not at frame {start}. "
            "Leave `poses_start` empty to match the poses by that clock, or also give `poses_step` to count frames."
        )


def _count_frames_in_gaps(is_labeled: np.ndarray) -> int:
    return int((np.diff(np.flatnonzero(is_labeled)) - 1).sum())


def _describe_gaps(num_skipped: int) -> str:
    return (
        f"has poses more than {MAX_SOLVED_SECONDS:g} s apart, so {num_skipped} frames between them are left out. "
        "To use them, save a pose for every frame, or let the recipe estimate the cameras"
    )


def _describe_keyframes(labels: LabelFile, num_solved: int, step: int | None) -> str:
    note = f"has poses that are far apart, so the {num_solved} frames between them are solved from the video"
    if step is None and labels.seconds is not None and may_be_counter(labels.seconds):
        return f"{note}. If its times count frames instead of seconds, match them with `poses_start` and `poses_step`"
    return note


def _read_counter(labels: LabelFile, video_seconds: np.ndarray, start: int | None) -> LabelFile:
    """Takes the times of a trajectory for frame numbers, if they are whole numbers that only then fit the video.

    Raises InputError if they fit it neither as seconds nor as frames.
    """
    seconds = labels.seconds
    if seconds is None or labels.ticks_per_second != 1 or not may_be_counter(seconds):
        return labels
    numbers = seconds if start is None else seconds - seconds[0]
    if np.ptp(numbers) <= video_seconds[-1] + 1:
        return labels
    is_numbered_from_start = bool(start) and seconds[0] == start
    if start is not None and not is_numbered_from_start and _is_slow_log(labels.uri, numbers, video_seconds, start):
        return labels

    # With about one pose for each frame, a counter only serves to show which pose is missing.
    if start is None and abs(len(numbers) - len(video_seconds)) <= 1:
        if np.ptp(numbers) != len(video_seconds) - 1:
            return labels
        numbers = numbers - numbers[0]

    if numbers[0] == 1 and numbers[-1] == len(video_seconds):  # the tool counts from 1
        numbers = numbers - 1
    if numbers[0] < 0 or numbers[-1] > max(len(video_seconds), len(numbers)):
        raise InputError(
            f"{labels.uri}: has the times {seconds[0]:.0f} to {seconds[-1]:.0f}, which fit the video's "
            f"{len(video_seconds)} frames neither as seconds nor as frame numbers. If they are milliseconds, divide "
            f"them by 1000. {_ADVICE}"
        )
    return replace(labels, numbers=numbers.astype(np.int64), seconds=None)


def _is_slow_log(uri: str, times: np.ndarray, video_seconds: np.ndarray, start: int) -> bool:
    """Tells whether whole numbers from 0 on are the seconds of a regular log. Raises InputError if that is unclear."""
    step = usual_step(times)
    is_regular = np.diff(times) == step
    frames_after_last_pose = len(video_seconds) - 1 - start - times[-1]
    ends_with_video = -1 <= frames_after_last_pose <= max(step, times[-1] / 10)
    if step > MAX_SOLVED_SECONDS or is_regular.mean() < 0.75 or ends_with_video:
        return False
    if times[-1] + 1 < _FEW_FRAMES and times[-1] * usual_step(video_seconds) < 1:
        return True
    if not is_regular.all() and 0 < frames_after_last_pose < times[-1]:  # a tracker has lost some frames
        return False
    remedy = f"set `poses_step` to {step:g}" if is_regular.all() else "divide them by the frame rate"
    raise InputError(
        f"{uri}: its times may be seconds or frame numbers. If they are seconds, give the time of the video's "
        f"first frame in `poses_time` instead of `poses_start`. Otherwise, {remedy}."
    )


def _describe_missing_maps(labels: LabelFile, is_complete: np.ndarray) -> str:
    """Returns a note on the poses that lack a depth map or a mask. Raises InputError if too few are left for a clip."""
    uris = " and ".join(maps.uri for maps in labels.all_maps if not np.isin(labels.numbers, maps.numbers).all())
    if is_complete.sum() < 2:
        raise InputError(
            f"{uris}: the images cover only {is_complete.sum()} of the {len(is_complete)} poses, expected at least 2. "
            "Check that they are complete, and numbered like the poses."
        )
    return f"lacks the depth or the mask of {(~is_complete).sum()} of its frames in {uris}, so these are left out"


def _place_poses(
    labels: LabelFile, video_seconds: np.ndarray, start: int | None, step: int | None
) -> tuple[np.ndarray, list[str]]:
    """Aligns the camera poses of an external file with a video. Returns each pose's time, and notes for the user.

    If given, `start` is the frame of the first pose, and `step` the number of frames between poses. Otherwise, the
    file's frame numbers are used or, if they do not fit the video's length, its timestamps. Poses after the video's end
    may be left out.
    """
    had_times = labels.seconds is not None
    if step is None:
        labels = _read_counter(labels, video_seconds, start)
    if start is not None or step is not None:
        pose_seconds, notes = _place_by_start_and_step(labels, video_seconds, start or 0, step)
        if had_times and labels.seconds is None:
            notes.append("has times that are read as frame numbers. If they are seconds, use `poses_time` instead")
        return pose_seconds, notes

    num_frames = len(video_seconds)
    counts = f"has {len(labels.numbers)} poses, but the video has {num_frames} frames"

    # ViPE's frame numbers may have gaps, so it is the last number that must fit the length of the video.
    frames_after_last_pose = num_frames - 1 - int(labels.numbers[-1])
    if -1 <= frames_after_last_pose <= max(1, usual_step(labels.numbers)):
        notes = [] if len(labels.numbers) == num_frames else [f"{counts}; both are counted from the first frame"]
        return video_seconds[labels.numbers[labels.numbers < num_frames]], notes

    if labels.seconds is None:
        raise InputError(f"{labels.uri}: {counts}. {_ADVICE}")
    first, last = labels.seconds.min(), labels.seconds.max()
    margin = (1 + _TIME_TOLERANCE) * usual_step(video_seconds)
    if first < -margin or last > video_seconds[-1] + margin:
        raise InputError(
            f"{labels.uri}: {counts}, and the poses' times from {first:.2f} to {last:.2f} s do not lie within the "
            f"video. {_ADVICE} Or give the time of the video's first frame in `poses_time`."
        )
    return _read_sorted_seconds(labels), []


def _place_by_start_and_step(
    labels: LabelFile, video_seconds: np.ndarray, start: int, step: int | None
) -> tuple[np.ndarray, list[str]]:
    """Finds the time in the video of each imported pose, given the first pose's frame and the frames between poses.

    Without `step`, the file's timestamps set the spacing if it has any. Returns the times, and notes for the user.
    """
    num_frames = len(video_seconds)
    if not 0 <= start < num_frames:
        raise InputError(f"{labels.uri}: `poses_start` is {start}, but the video has the frames 0 to {num_frames - 1}")
    if step is not None and not 1 <= step <= num_frames:
        raise InputError(f"{labels.uri}: `poses_step` is {step}, expected 1 to the video's {num_frames} frames")

    if step is None and labels.seconds is not None:
        pose_seconds = _read_sorted_seconds(labels) - labels.seconds[0] + video_seconds[start]
        num_late = (pose_seconds > video_seconds[-1] + usual_step(video_seconds)).sum()
    else:
        frames = start + labels.numbers * (step or 1)
        pose_seconds = video_seconds[frames[frames < num_frames]]
        num_late = len(frames) - len(pose_seconds)

    notes = [f"has {len(labels.numbers)} poses, of which {num_late} lie after the video's end"] if num_late else []
    return pose_seconds, notes


def _find_positions(pose_seconds: np.ndarray, video_seconds: np.ndarray, max_step: float) -> Float64[np.ndarray, " F"]:
    """Matches video frames to poses by time, and returns a fractional pose index for each frame.

    The index is NaN if the frame has no pose of its own, and does not lie between two poses at most `max_step` apart.
    """
    if len(pose_seconds) == 0:
        return np.full(len(video_seconds), np.nan)
    positions = np.interp(video_seconds, pose_seconds, np.arange(len(pose_seconds)))
    tolerance = _TIME_TOLERANCE * min(usual_step(video_seconds), usual_step(pose_seconds))

    nearest = np.rint(positions).astype(np.int64)
    has_own_pose = np.abs(pose_seconds[nearest] - video_seconds) <= tolerance

    # Before the first pose and after the last, both neighbors are the same pose, so the step is 0.
    steps = pose_seconds[np.ceil(positions).astype(np.int64)] - pose_seconds[np.floor(positions).astype(np.int64)]
    is_within_short_step = (steps > 0) & (steps <= max_step + tolerance)
    return np.select((has_own_pose, is_within_short_step), (nearest, positions), np.nan)


def _read_sorted_seconds(labels: LabelFile) -> np.ndarray:
    """Returns the times of a file that has them. Raises InputError if they go backward."""
    assert labels.seconds is not None
    backward_steps = np.flatnonzero(np.diff(labels.seconds) < 0)
    if len(backward_steps):
        seconds = labels.seconds[backward_steps[0]]
        raise InputError(f"{labels.uri}: the time goes backward after {seconds:.3f} s. Sort the poses by their time.")
    return labels.seconds
