"""Tests whether the poses of another tool fit their video, or whether they were read in the wrong convention.

Tracked corners vote between the poses as they were read and each other reading of the same numbers. The test needs no
depth. It refuses poses only on clear evidence, and leaves smaller errors to `curate`. All thresholds in pixels hold at
the size at which the corners are tracked.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ...shared.clip import AnnotatedClip, Cameras
from ...shared.errors import InputError
from ...shared.label_files.conventions import PoseConvention
from .corner_tracks import CornerTracks, measure_errors, track_moving_pairs

_ERROR_RATIO = 2.0
_NOISE_PX = 0.25
"""A track votes against a reading whose error exceeds the other's error times `_ERROR_RATIO`, plus this margin."""
_MIN_VOTES, _MIN_VOTE_SHARE, _MIN_MAJORITY = 30, 0.25, 6.0
"""The evidence that is needed to prefer another reading.

The tracks that favor it must reach this number, this share of all tracks, and this multiple of those that favor the
given poses. The majority is large because a vehicle that overtakes the camera favors the inverted poses too.
"""
_MAX_UNEXPLAINED_MOTION = 0.3
"""Poses fit if their median error is at most this share of the corners' median motion."""
_CLOSE_FIT = 0.1
"""A convention is named as the cause only within this share, because one of seven may fit roughly by chance."""
_TIE = 0.1
"""Two readings fit equally well if their mean errors differ by less than this share."""
_MAX_JITTER = np.radians(1.5)
"""Smaller errors contradict no poses, because the jitter of a feed-forward network can cause them."""
_MIN_PAIR_TRACKS = 20
_CONTRADICTING_SHARE = 0.85
"""This share of a pair's tracks must contradict its poses, because most tracks may lie on moving objects."""


@dataclass(frozen=True, eq=False)
class TrackedClip:
    """The evidence that one clip gives about its poses."""

    frames: str
    """Names the clip's frames in messages."""
    pairs: list[CornerTracks]
    world_from_cam: np.ndarray

    @classmethod
    def of(cls, clip: AnnotatedClip, cameras: Cameras, keys: np.ndarray | None = None) -> "TrackedClip":
        """Tracks corners through a clip.

        Args:
            clip: The frames. Its masks, if it has any, keep moving objects from being tracked.
            cameras: The cameras, still in the world frame of their tool, because the other readings depend on it.
            keys: The indices of the frames whose poses are given, if these are not all.
        """
        frames = f"frames {clip.frames[0]} to {clip.frames[-1]}"
        return cls(frames, track_moving_pairs(clip, cameras, keys), cameras.world_from_cam)


def check_poses(clip: AnnotatedClip, cameras: Cameras, origin: str, convention: PoseConvention | None = None) -> None:
    """Applies `check_clips` to a single clip."""
    check_clips([TrackedClip.of(clip, cameras)], origin, convention)


def check_clips(clips: Sequence[TrackedClip], origin: str, convention: PoseConvention | None = None) -> None:
    """Raises InputError if the poses of one video clearly fit its frames in another convention, or clearly in none.

    A file has one convention, so one clip can decide for those that cannot tell, unless another contradicts it.

    Args:
        clips: Some of the video's clips.
        origin: The file or the model, which the error names.
        convention: How the file was read. It is None if the user cannot state another convention.
    """
    assumed = convention or PoseConvention()
    clips = [clip for clip in clips if clip.pairs]
    for clip in clips:
        better = _find_better_conventions(clip.pairs, clip.world_from_cam, assumed)
        better = [other for other in better if not any(_rules_out(witness, other, assumed) for witness in clips)]
        if better:
            raise InputError(_describe_misfit(clip, better, origin, convention))
    if clips and all(_is_contradicted(clip.pairs, clip.world_from_cam) for clip in clips):
        raise InputError(_describe_misfit(clips[0], [], origin, convention))


def _rules_out(clip: TrackedClip, other: PoseConvention, assumed: PoseConvention) -> bool:
    other_errors_px = _measure_all(clip.pairs, assumed.reread(clip.world_from_cam, other))
    return _wins_vote(_measure_all(clip.pairs, clip.world_from_cam), other_errors_px)


def _describe_misfit(
    clip: TrackedClip, better: list[PoseConvention], origin: str, convention: PoseConvention | None
) -> str:
    frames = clip.frames
    assumed = convention or PoseConvention()
    mismatch = (
        f"{origin}: the poses do not fit {frames} of the video, and no common convention makes them fit closely. Check "
        "that they belong to these frames and to the camera itself, and that the focal length is right."
    )
    if not better:
        return mismatch

    changes = " and to ".join(assumed.describe_changes(better[0]))
    advice = _advise_stating(better) if convention else "Correct the script that wrote or converted them."
    if _fits(clip.pairs, assumed.reread(clip.world_from_cam, better[0]), _CLOSE_FIT):
        return f"{origin}: the poses seem to {changes}, because {frames} then fit much better. {advice}"
    return f"{mismatch} If all that holds, the poses seem to {changes}. {advice}"


def _find_better_conventions(
    pairs: list[CornerTracks], world_from_cam: np.ndarray, assumed: PoseConvention
) -> list[PoseConvention]:
    """Returns the convention that fits best, if it clearly beats the assumed one, and any that fit as well.

    Several fit if the camera moves along only one axis. The one that is most like the assumed one then comes first.
    """
    assumed_errors_px = _measure_all(pairs, world_from_cam)
    mean_errors_px = {}
    for convention in assumed.list_others():
        reread_poses = assumed.reread(world_from_cam, convention)
        errors_px = _measure_all(pairs, reread_poses)
        if _wins_vote(errors_px, assumed_errors_px) and _fits(pairs, reread_poses):
            mean_errors_px[convention] = np.exp(np.log(errors_px + _NOISE_PX).mean())  # geometric, for the outliers

    lowest_px = min(mean_errors_px.values(), default=0)
    return [convention for convention, error_px in mean_errors_px.items() if error_px <= (1 + _TIE) * lowest_px]


def _measure_all(pairs: list[CornerTracks], world_from_cam: np.ndarray) -> np.ndarray:
    return np.concatenate([measure_errors(tracks, world_from_cam) for tracks in pairs])


def _fits(pairs: list[CornerTracks], world_from_cam: np.ndarray, share: float = _MAX_UNEXPLAINED_MOTION) -> bool:
    motion_px = np.concatenate([tracks.motion_px for tracks in pairs])
    return bool(np.median(_measure_all(pairs, world_from_cam)) <= share * np.median(motion_px))


def _wins_vote(errors_px: np.ndarray, rival_errors_px: np.ndarray) -> bool:
    votes = np.count_nonzero(rival_errors_px > _ERROR_RATIO * errors_px + _NOISE_PX)
    rival_votes = np.count_nonzero(errors_px > _ERROR_RATIO * rival_errors_px + _NOISE_PX)
    return bool(votes >= max(_MIN_VOTES, _MIN_VOTE_SHARE * len(errors_px), _MIN_MAJORITY * rival_votes))


def _is_contradicted(pairs: list[CornerTracks], world_from_cam: np.ndarray) -> bool:
    """Tells whether the poses are far off in several pairs of frames, and fit in hardly any.

    Poses that are wrong in only a part of the clip pass, because `curate` can keep the other frames.
    """
    num_contradicted = 0
    num_fitting = 0
    for tracks in pairs:
        if len(tracks.motion_px) >= _MIN_PAIR_TRACKS:
            errors_px = measure_errors(tracks, world_from_cam)
            tolerance_px = np.maximum(_MAX_JITTER * tracks.focal_px, _MAX_UNEXPLAINED_MOTION * tracks.motion_px)
            num_contradicted += np.mean(errors_px > tolerance_px) >= _CONTRADICTING_SHARE
            num_fitting += _fits([tracks], world_from_cam)
    return bool(num_contradicted >= 4 and num_fitting <= 1)


def _advise_stating(conventions: list[PoseConvention]) -> str:
    best, *others = conventions
    advice = f"Name the file in a list of videos, and set its column `poses_convention` to `{best}`."
    if others:
        alternatives = " or ".join(f"`{other}`" for other in others)
        advice += f" These frames cannot tell that from {alternatives}."
    return f"{advice} If your tool does not write that, check the focal length."
