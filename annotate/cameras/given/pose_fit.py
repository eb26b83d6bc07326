"""Tests whether the poses of another tool fit their video, or whether they were read in the wrong convention.

Tracked corners vote between the poses as they were read and each other reading of the same numbers. The test uses depth
if the poses came with it. It refuses poses only on clear evidence from the static world, and leaves smaller errors to
`curate`. All thresholds in pixels hold at the size at which the corners are tracked.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.spatial.transform import Rotation

from ....shared.clip import AnnotatedClip, Cameras
from ....shared.errors import InputError, report_unread
from ....shared.label_files.conventions import PoseConvention
from ..inputs import world
from .corner_tracks import CornerTracks, DepthMaps, average_in_cells, measure_errors, track_moving_pairs

_ERROR_RATIO = 2.0
_NOISE_PX = 0.25
"""A track votes against a reading whose error exceeds the other's error times `_ERROR_RATIO`, plus this margin."""
_MIN_VOTES, _MIN_VOTE_SHARE = 30, 0.25
"""The tracks that favor another reading must reach this number, and this share of all tracks."""
_CELL_MAJORITY = 6.0
"""Corners need this majority to claim a cell, because the background beside a vehicle is often tracked with it."""
_MIN_LEAD = 2 * world.DECISIVE
"""Corners refute poses only with this lead, which they lack if the poses explain even a narrow strip behind them."""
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
_OPTION_OF_MODELS = "for a model, `--set depth.trust_poses=true` or `--set cameras.trust_poses=true`"


@dataclass(frozen=True, eq=False)
class TrackedClip:
    """The evidence that one clip gives about its poses."""

    frames: str
    """Names the clip's frames in messages."""
    pairs: list[CornerTracks]
    world_from_cam: np.ndarray

    @classmethod
    def of(
        cls, clip: AnnotatedClip, cameras: Cameras, keys: np.ndarray | None = None, z: DepthMaps | None = None
    ) -> "TrackedClip":
        """Tracks corners through a clip.

        Args:
            clip: The frames. Its masks, if it has any, keep moving objects from being tracked.
            cameras: The cameras, still in the world frame of their tool, because the other readings depend on it.
            keys: The indices of the frames whose poses are given, if these are not all.
            z: The depth that came with the cameras, in any unit. It is 0 where it is unknown.
        """
        frames = f"frames {clip.frames[0]} to {clip.frames[-1]}"
        return cls(frames, track_moving_pairs(clip, cameras, keys, z), cameras.world_from_cam)

    @property
    def is_island(self) -> bool:
        """Whether all corners lie on a subject before a plain backdrop, so that either it or the camera may move."""
        return all(world.is_island(average_in_cells([tracks], np.ones(len(tracks.cells)))) for tracks in self.pairs)


def check_poses(
    clips: Sequence[TrackedClip], origin: str, convention: PoseConvention | None = None, *, is_trusted: bool = False
) -> None:
    """Raises InputError if the poses of one video clearly fit its frames in another convention, or clearly in none.

    Args:
        clips: Some of the video's clips.
        origin: The file or the model, which the error names.
        convention: How the file was read. It is None if the user cannot state another convention.
        is_trusted: Whether the user vouches for the poses. The error then becomes a warning.
    """
    assumed = convention or PoseConvention()
    misfit = _find_misfit([clip for clip in clips if clip.pairs], assumed)
    if misfit is None:
        return

    clip, better = misfit
    if not is_trusted:
        problem = _describe_misfit(clip, better, origin, convention)
        other_way = f"state `{convention}` as their `poses_convention`" if convention else _OPTION_OF_MODELS
        raise InputError(f"{problem} If the poses are right, add `--set source.trust_poses=true`, or {other_way}.")
    finding = " and to ".join(assumed.describe_changes(better[0])) if better else "contradict the video"
    report_unread(f"{origin}: the poses seem to {finding}. They are kept as you asked, and `curate` will judge them.")


def _find_misfit(clips: list[TrackedClip], assumed: PoseConvention) -> tuple[TrackedClip, list[PoseConvention]] | None:
    """Returns a clip that shows that the poses are wrong, and the conventions that fit better, if there are any.

    A file has one convention, so one clip can decide for those that cannot tell, unless another contradicts it.
    """
    for clip in clips:
        better = _find_better_conventions(clip, assumed)
        better = [other for other in better if not any(_rules_out(witness, other, assumed) for witness in clips)]
        if better:
            return clip, better
    clips = [clip for clip in clips if not clip.is_island]
    is_contradicted = clips and all(_is_contradicted(clip.pairs, clip.world_from_cam) for clip in clips)
    return (clips[0], []) if is_contradicted else None


def _rules_out(clip: TrackedClip, other: PoseConvention, assumed: PoseConvention) -> bool:
    return _wins_vote(clip.pairs, clip.world_from_cam, assumed.reread(clip.world_from_cam, other))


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
    if _fits(clip.pairs, _measure_all(clip.pairs, assumed.reread(clip.world_from_cam, better[0])), _CLOSE_FIT):
        return f"{origin}: the poses seem to {changes}, because {frames} then fit much better. {advice}"
    return f"{mismatch} If all that holds, the poses seem to {changes}. {advice}"


def _find_better_conventions(clip: TrackedClip, assumed: PoseConvention) -> list[PoseConvention]:
    """Returns the convention that fits best, if it clearly beats the assumed one, and any that fit as well.

    Several fit if the camera moves along only one axis. The one that is most like the assumed one then comes first.
    """
    turn = Rotation.from_matrix(clip.world_from_cam[0, :3, :3].T @ clip.world_from_cam[:, :3, :3]).magnitude().max()
    if clip.is_island and turn < _MAX_JITTER:  # the slight drift of a fixed camera explains any straight motion
        return []
    share = _CLOSE_FIT if clip.is_island else _MAX_UNEXPLAINED_MOTION
    mean_errors_px = {}
    for convention in assumed.list_others():
        reread_poses = assumed.reread(clip.world_from_cam, convention)
        errors_px = _measure_all(clip.pairs, reread_poses)
        if _fits(clip.pairs, errors_px, share) and _wins_vote(clip.pairs, reread_poses, clip.world_from_cam):
            mean_errors_px[convention] = _average(errors_px)

    lowest_px = min(mean_errors_px.values(), default=0)
    return [convention for convention, error_px in mean_errors_px.items() if error_px <= (1 + _TIE) * lowest_px]


def _measure_all(pairs: list[CornerTracks], world_from_cam: np.ndarray, *, with_depth: bool = False) -> np.ndarray:
    return np.concatenate([measure_errors(tracks, world_from_cam, with_depth=with_depth) for tracks in pairs])


def _average(errors_px: np.ndarray) -> float:
    return float(np.exp(np.log(errors_px + _NOISE_PX).mean()))  # geometric, for the outliers


def _fits(pairs: list[CornerTracks], errors_px: np.ndarray, share: float = _MAX_UNEXPLAINED_MOTION) -> bool:
    motion_px = np.concatenate([tracks.motion_px for tracks in pairs])
    return bool(np.median(errors_px) <= share * np.median(motion_px))


def _wins_vote(pairs: list[CornerTracks], world_from_cam: np.ndarray, rival: np.ndarray) -> bool:
    """Tells whether the corners of the static world clearly favor one reading of the poses over a rival reading.

    Depth may be wrong, so it only adds votes for a reading that fits it closely, and is ahead without it too.
    """
    errors_px, rival_errors_px = _measure_all(pairs, world_from_cam), _measure_all(pairs, rival)
    votes, rival_votes = _vote(errors_px, rival_errors_px), _vote(rival_errors_px, errors_px)
    depth_errors_px = _measure_all(pairs, world_from_cam, with_depth=True)
    if _fits(pairs, depth_errors_px, _CLOSE_FIT) and _average(errors_px) < _average(rival_errors_px):
        votes |= _vote(depth_errors_px, _measure_all(pairs, rival, with_depth=True))
    return bool(votes.sum() >= max(_MIN_VOTES, _MIN_VOTE_SHARE * len(votes))) and _is_world(pairs, votes, rival_votes)


def _vote(errors_px: np.ndarray, rival_errors_px: np.ndarray) -> np.ndarray:
    return rival_errors_px > _ERROR_RATIO * errors_px + _NOISE_PX


def _is_world(pairs: list[CornerTracks], corners: np.ndarray, other_corners: np.ndarray) -> bool:
    """Tells whether some corners clearly lie on the static world rather than others. Both are masks over all pairs."""
    nearness = average_in_cells(pairs, np.concatenate([tracks.nearness for tracks in pairs]))
    majority = average_in_cells(pairs, corners - _CELL_MAJORITY * other_corners)
    return world.measure_lead(majority > 0, majority < 0, nearness=nearness if nearness.any() else None) >= _MIN_LEAD


def _is_contradicted(pairs: list[CornerTracks], world_from_cam: np.ndarray) -> bool:
    """Tells whether the poses are far off in several pairs of frames, and fit in hardly any.

    Poses that are wrong in only a part of the clip pass, because `curate` can keep the other frames.
    """
    pairs = [tracks for tracks in pairs if len(tracks.motion_px) >= _MIN_PAIR_TRACKS]
    contradicted = {}
    for tracks in pairs:
        tolerance_px = np.maximum(_MAX_JITTER * tracks.focal_px, _MAX_UNEXPLAINED_MOTION * tracks.motion_px)
        is_off = measure_errors(tracks, world_from_cam) > tolerance_px
        if is_off.mean() >= _CONTRADICTING_SHARE:
            contradicted[tracks] = is_off
    if len(contradicted) < 4 or sum(_fits([tracks], measure_errors(tracks, world_from_cam)) for tracks in pairs) > 1:
        return False
    is_off = np.concatenate(list(contradicted.values()))
    return _is_world(list(contradicted), is_off, ~is_off)


def _advise_stating(conventions: list[PoseConvention]) -> str:
    best, *others = conventions
    advice = f"Name the file in a list of videos, and set its column `poses_convention` to `{best}`."
    if others:
        alternatives = " or ".join(f"`{other}`" for other in others)
        advice += f" These frames cannot tell that from {alternatives}."
    return f"{advice} If your tool does not write that, check the focal length."
