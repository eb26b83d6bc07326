"""Estimates the barrel distortion of a wide lens from how points move in the clips of a shot.

The model is an equidistant fisheye, centered in the frame. Its one parameter is the angle that it spans along the long
side; at 0 it is a pinhole. The angle wins at which fundamental matrices fit the tracks best. They take any focal
length, so the angle only says how strong the distortion is: the focal length of the undistorted frames is left to the
camera stage.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice, pairwise

import numpy as np
from jaxtyping import Bool, Float64, UInt8

from ...shared.clip import Clip
from ...shared.errors import InputError, report_unread
from ...shared.source_map import SourceMap

_LONG_SIDE_PX = 384
"""The long side to which larger clips are reduced."""
_ANGLES = np.radians(np.arange(0.0, 201.0, 20.0))
_MIN_ANGLE = np.radians(90.0)
"""The smallest fisheye angle that is undistorted. Less is mild, and a rolling shutter can look like 80°."""
_MAX_ANGLE = np.radians(180.0)
_MAX_COST, _MIN_VOTES = 0.95, 0.7
"""The thresholds for accepting a fisheye.

They are the largest ratio of its cost to a pinhole's, and the least share of frame pairs that show strong distortion.
"""
_CONFIRMED_COST = 0.6
"""Above this ratio, a fisheye is uncertain: compression and moving objects can give an ordinary lens a ratio of 0.7."""
_STARTS, _MAX_STEPS, _CORNERS = 8, 16, 250
"""The number of start frames, a track's largest length in frames, and the number of corners per start frame."""
_MAX_CLIPS = 3
"""The number of clips with a moving camera from which the lens of a shot is estimated."""
_MIN_PAIRS = 4
_MIN_TRACKS = 50
_MIN_MOTION_PX = 3.0
_NOISE_PX = 0.3


@dataclass(frozen=True)
class _Correspondences:
    """Point correspondences between two frames, relative to the image center and in units of the image's long side."""

    ends: Float64[np.ndarray, "2 N 2"]
    is_inlier: Bool[np.ndarray, " N"]
    """Whether each track roughly fits the epipolar geometry, whatever the lens."""
    long_side_px: int


@dataclass(frozen=True)
class Fisheye:
    """An estimated fisheye lens: its field of view in radians, and its epipolar error relative to a pinhole's."""

    angle: float
    cost_ratio: float


PINHOLE = Fisheye(angle=0.0, cost_ratio=1.0)
"""A lens whose frames are left as they are."""


def build_undistortion_map(clip: Clip, fisheye: Fisheye, *, confirm: bool) -> SourceMap | None:
    """Returns the pixel mapping that removes a fisheye's distortion from a clip, or None to leave the clip as it is.

    If `confirm` is set and the evidence for a fisheye lens is weak, it warns and returns None. Raises InputError if the
    lens is too wide to undistort.
    """
    mapping = clip.source_map
    size = clip.shape[1:]
    if mapping is None or fisheye == PINHOLE:
        return None
    if confirm and fisheye.cost_ratio > _CONFIRMED_COST:
        report_unread(
            f"{clip.source}: may have a fisheye lens, but the evidence is too weak to undistort a clip. If it has one, "
            "give its `camera_model` and intrinsics in a list of videos. To undistort it with the estimated lens, "
            "add `--set 'cut.rules_off=[confirm]'` (with --redo if the folder has clips), which also lets the other "
            "input rules act on weak evidence. That list replaces the folder's own, so repeat any rule that is off"
        )
        return None

    angle = fisheye.angle
    left, top, right, bottom = mapping.crop
    fx = max(size) / angle * mapping.window[2] / size[1]
    intrinsics = fx, fx * mapping.pixel_aspect, (left + right) / 2, (top + bottom) / 2
    if angle < _MAX_ANGLE:
        with suppress(InputError):
            return replace(mapping, intrinsics=intrinsics, is_estimated=True).undistorted("fisheye", (), size)
    raise InputError(
        f"{clip.source}: has a fisheye lens of about {np.degrees(angle):.0f}°, too wide to undistort without its "
        "calibration; give its intrinsics and distortion in a list of videos, or set cut.layout.undistort=false"
    )


def estimate(clips: Iterable[Clip]) -> Fisheye:
    """Estimates fisheye distortion from point tracks in the first few of these clips in which the camera moves.

    It searches for the field of view at which the tracks fit epipolar geometry best. Returns `PINHOLE` unless the
    distortion is strong and explains the tracks clearly better.
    """
    pairs_by_clip = (_find_correspondences(clip.rgb, clip.overlay) for clip in clips)
    with_motion = (clip_pairs for clip_pairs in pairs_by_clip if len(clip_pairs) >= _MIN_PAIRS)
    pairs = [pair for clip_pairs in islice(with_motion, _MAX_CLIPS) for pair in clip_pairs]
    if not pairs:
        return PINHOLE

    costs_by_pair = np.array([_compute_epipolar_costs(pair, _ANGLES) for pair in pairs])
    costs = costs_by_pair.mean(0)
    votes = np.mean(_ANGLES[costs_by_pair.argmin(1)] > _MIN_ANGLE)
    if votes < _MIN_VOTES or costs.min() > _MAX_COST * costs[0]:
        return PINHOLE

    # Refine the best angle in steps of one degree.
    fine_angles = _ANGLES[costs.argmin()] + np.radians(np.arange(-15.0, 16.0))
    angle = float(fine_angles[np.mean([_compute_epipolar_costs(pair, fine_angles) for pair in pairs], axis=0).argmin()])
    return Fisheye(angle, float(costs.min() / costs[0])) if angle > _MIN_ANGLE else PINHOLE


def _find_correspondences(
    rgb: UInt8[np.ndarray, "T H W 3"], overlay: Bool[np.ndarray, "T H W"] | None
) -> list[_Correspondences]:
    """Tracks corners from several start frames of a clip, and returns each run's first and last point positions.

    Corners on overlays are ignored, and runs with too few tracks or too little motion are left out.
    """
    import cv2

    scale = min(_LONG_SIDE_PX / max(rgb.shape[1:3]), 1)
    size = round(rgb.shape[2] * scale), round(rgb.shape[1] * scale)
    grays = [cv2.resize(cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY), size, interpolation=cv2.INTER_AREA) for frame in rgb]
    scene = None
    if overlay is not None:
        never_covered = np.array(~overlay.any(0), np.uint8)
        scene = cv2.erode(cv2.resize(never_covered, size), np.ones((15, 15), np.uint8))

    pairs = []
    for first in np.unique(np.linspace(0, len(rgb) - 1, _STARTS).round().astype(int)):
        frames = grays[first:] if first < len(rgb) / 2 else grays[first::-1]
        corners = cv2.goodFeaturesToTrack(frames[0], _CORNERS, 0.005, 12, mask=scene)
        if corners is None or len(corners) < _MIN_TRACKS:
            continue
        ends = _track_corners(frames[: _MAX_STEPS + 1], corners[:, 0])
        if ends.shape[1] < _MIN_TRACKS or np.median(np.linalg.norm(ends[1] - ends[0], axis=1)) < _MIN_MOTION_PX:
            continue

        _, inliers = cv2.findFundamentalMat(ends[0], ends[1], cv2.FM_RANSAC, 1.5, 0.99, 200)
        if inliers is not None and inliers.sum() >= _MIN_TRACKS:
            pairs.append(_Correspondences((ends + 0.5 - np.array(size) / 2) / max(size), inliers[:, 0] > 0, max(size)))
    return pairs


def _track_corners(grays: list[np.ndarray], corners: np.ndarray) -> Float64[np.ndarray, "2 N 2"]:
    """Tracks corners with Lucas-Kanade flow for as long as half of them survive.

    Returns their start and end positions.
    """
    import cv2

    starts = points = corners
    criteria = cv2.TERM_CRITERIA_COUNT | cv2.TERM_CRITERIA_EPS, 10, 0.02
    flow = cv2.SparsePyrLKOpticalFlow.create(winSize=(11, 11), crit=criteria)

    for frame, next_frame in pairwise(grays):
        next_points, status, _ = flow.calc(frame, next_frame, points, points.copy())
        returned_points, _, _ = flow.calc(next_frame, frame, next_points, next_points.copy())
        is_tracked = (status.ravel() > 0) & (np.linalg.norm(returned_points - points, axis=1) < _NOISE_PX)
        is_tracked &= ((next_points > 5) & (next_points < np.array(frame.shape[::-1]) - 6)).all(1)
        if is_tracked.sum() < len(corners) / 2:
            break
        starts = starts[is_tracked]
        points = next_points[is_tracked]
    return np.stack((starts, points)).astype(np.float64)


def _compute_epipolar_costs(pair: _Correspondences, angles: Float64[np.ndarray, " A"]) -> Float64[np.ndarray, " A"]:
    """Measures how badly point correspondences fit epipolar geometry for each candidate fisheye field of view.

    A fundamental matrix is fitted with the iteratively reweighted eight-point algorithm. The result is the mean Cauchy
    cost of the Sampson distances, which are measured in pixels of the distorted frames.
    """
    rays = _unproject_fisheye(pair.ends, angles)
    ray_differences = np.stack([_unproject_fisheye(pair.ends + 1e-6 * step, angles) - rays for step in np.eye(2)])
    ray_jacobian = ray_differences / (1e-6 * pair.long_side_px)
    rows = (rays[:, 1, :, :, None] * rays[:, 0, :, None, :]).reshape(len(angles), -1, 9)

    weight = np.broadcast_to(pair.is_inlier, rows.shape[:2])
    squared_distances = 0.0
    for scale_px in _NOISE_PX * np.array((4, 4, 2, 2, 1, 1, 1, 1)):
        fundamental = np.linalg.eigh((rows * weight[..., None]).swapaxes(1, 2) @ rows)[1][..., 0].reshape(-1, 3, 3)
        lines = np.stack((rays[:, 1] @ fundamental, rays[:, 0] @ fundamental.swapaxes(1, 2)), 1)
        variance = (np.einsum("aenk,paenk->paen", lines, ray_jacobian) ** 2).sum((0, 2)) + 1e-18
        squared_distances = (lines[:, 0] * rays[:, 0]).sum(-1) ** 2 / variance
        weight = 1 / (variance * (1 + squared_distances / scale_px**2))
    return np.log1p(squared_distances / _NOISE_PX**2).mean(1)


def _unproject_fisheye(
    xy: Float64[np.ndarray, "2 N 2"], angles: Float64[np.ndarray, " A"]
) -> Float64[np.ndarray, "A 2 N 3"]:
    """Unprojects image points through an equidistant fisheye lens, for each candidate field of view in `angles`.

    The rays are in homogeneous coordinates, so that they can point more than 90° away from the optical axis.
    """
    off_axis = angles[:, None, None, None] * np.linalg.norm(xy, axis=-1, keepdims=True)

    # The factor 4 gives the three coordinates a similar size, as the eight-point algorithm needs.
    return np.concatenate((4 * xy * np.sinc(off_axis / np.pi), np.cos(off_axis)), -1)
