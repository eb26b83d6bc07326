"""The barrel distortion of a wide lens, estimated from how points move in the clips of a shot.

The model is an equidistant fisheye, centered in the frame. Its one parameter is the angle that it spans along the long side; at 0
it is a pinhole. The angle wins at which fundamental matrices fit the tracks best. They take any focal length, so the angle only
says how strong the distortion is: the focal length of the undistorted frames is left to the camera stage.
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
"""A fisheye is accepted at this ratio of its cost to a pinhole's or less, if this share of frame pairs shows strong distortion."""
_CONFIRMED_COST = 0.6
"""Above this ratio, a fisheye is uncertain: compression and moving objects can give an ordinary lens a ratio of 0.7."""
_STARTS, _MAX_STEPS, _CORNERS = 8, 16, 250
"""The number of frames in which tracks start, a track's largest length in frames, and the number of corners in each start."""
_MAX_CLIPS = 3
"""The number of clips with a moving camera from which the lens of a shot is estimated."""
_MIN_PAIRS = 4
_MIN_TRACKS = 50
_MIN_MOTION_PX = 3.0
_NOISE_PX = 0.3


@dataclass(frozen=True)
class _Pair:
    """The ends of the tracks between two frames, relative to the center and in long sides."""

    ends: Float64[np.ndarray, "2 N 2"]
    is_inlier: Bool[np.ndarray, " N"]
    """Whether each track roughly fits the epipolar geometry, whatever the lens."""
    long_side_px: int


@dataclass(frozen=True)
class Fisheye:
    """An estimated lens: its angle in radians, and the ratio of its cost to the cost of a pinhole."""

    angle: float
    cost_ratio: float


PINHOLE = Fisheye(angle=0.0, cost_ratio=1.0)
"""A lens whose frames are left as they are."""


def undistorted(clip: Clip, fisheye: Fisheye, *, confirm: bool) -> SourceMap | None:
    """Returns the map that undistorts a clip with this lens, or None if the lens has no strong distortion.

    With `confirm`, an uncertain distortion only gives a warning. Raises InputError if the lens is too wide.
    """
    mapping = clip.source_map
    size = clip.shape[1:]
    if mapping is None or fisheye == PINHOLE:
        return None
    if confirm and fisheye.cost_ratio > _CONFIRMED_COST:
        report_unread(
            f"{clip.source}: may have a fisheye lens, but the evidence is too weak to undistort a clip. If it has one, "
            "give its `camera_model` and intrinsics in a list of videos, or set cut.confirm=false"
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
        f"{clip.source}: has a fisheye lens of about {np.degrees(angle):.0f}°, too wide to undistort without its calibration; "
        "give its intrinsics and distortion in a list of videos, or set cut.layout.undistort=false"
    )


def estimate(clips: Iterable[Clip]) -> Fisheye:
    """Estimates one lens from the first few of these clips in which the camera moves.

    Returns `PINHOLE` unless the distortion is strong and explains the tracks clearly better.
    """
    pairs_by_clip = (_tracked(clip.rgb, clip.overlay) for clip in clips)
    with_motion = (clip_pairs for clip_pairs in pairs_by_clip if len(clip_pairs) >= _MIN_PAIRS)
    pairs = [pair for clip_pairs in islice(with_motion, _MAX_CLIPS) for pair in clip_pairs]
    if not pairs:
        return PINHOLE

    each = np.array([_costs(pair, _ANGLES) for pair in pairs])
    costs = each.mean(0)
    votes = np.mean(_ANGLES[each.argmin(1)] > _MIN_ANGLE)
    if votes < _MIN_VOTES or costs.min() > _MAX_COST * costs[0]:
        return PINHOLE
    finer = _ANGLES[costs.argmin()] + np.radians(np.arange(-15.0, 16.0))
    angle = float(finer[np.mean([_costs(pair, finer) for pair in pairs], axis=0).argmin()])
    return Fisheye(angle, float(costs.min() / costs[0])) if angle > _MIN_ANGLE else PINHOLE


def _tracked(rgb: UInt8[np.ndarray, "T H W 3"], overlay: Bool[np.ndarray, "T H W"] | None) -> list[_Pair]:
    """Pairs of frames from all over the clip, without those between which too little moves."""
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
        ends = _followed(frames[: _MAX_STEPS + 1], corners[:, 0])
        if ends.shape[1] < _MIN_TRACKS or np.median(np.linalg.norm(ends[1] - ends[0], axis=1)) < _MIN_MOTION_PX:
            continue
        _, inliers = cv2.findFundamentalMat(ends[0], ends[1], cv2.FM_RANSAC, 1.5, 0.99, 200)
        if inliers is not None and inliers.sum() >= _MIN_TRACKS:
            pairs.append(_Pair((ends + 0.5 - np.array(size) / 2) / max(size), inliers[:, 0] > 0, max(size)))
    return pairs


def _followed(grays: list[np.ndarray], corners: np.ndarray) -> Float64[np.ndarray, "2 N 2"]:
    """The corners of the first frame, and where they are in the last frame to which half of them can be followed."""
    import cv2

    starts = here = corners
    criteria = cv2.TERM_CRITERIA_COUNT | cv2.TERM_CRITERIA_EPS, 10, 0.02
    flow = cv2.SparsePyrLKOpticalFlow.create(winSize=(11, 11), crit=criteria)
    for one, other in pairwise(grays):
        there, found, _ = flow.calc(one, other, here, here.copy())
        back, _, _ = flow.calc(other, one, there, there.copy())
        kept = (found.ravel() > 0) & (np.linalg.norm(back - here, axis=1) < _NOISE_PX)
        kept &= ((there > 5) & (there < np.array(one.shape[::-1]) - 6)).all(1)
        if kept.sum() < len(corners) / 2:
            break
        starts = starts[kept]
        here = there[kept]
    return np.stack((starts, here)).astype(np.float64)


def _costs(pair: _Pair, angles: Float64[np.ndarray, " A"]) -> Float64[np.ndarray, " A"]:
    """For each angle, the mean Cauchy cost of the Sampson distances in the frames, by reweighted eight-point fits."""
    rays = _rays(pair.ends, angles)
    by_pixel = np.stack([_rays(pair.ends + 1e-6 * step, angles) - rays for step in np.eye(2)]) / (
        1e-6 * pair.long_side_px
    )
    rows = (rays[:, 1, :, :, None] * rays[:, 0, :, None, :]).reshape(len(angles), -1, 9)
    weight = np.broadcast_to(pair.is_inlier, rows.shape[:2])
    squared = 0.0
    for scale_px in _NOISE_PX * np.array((4, 4, 2, 2, 1, 1, 1, 1)):
        matrix = np.linalg.eigh((rows * weight[..., None]).swapaxes(1, 2) @ rows)[1][..., 0].reshape(-1, 3, 3)
        lines = np.stack((rays[:, 1] @ matrix, rays[:, 0] @ matrix.swapaxes(1, 2)), 1)
        variance = (np.einsum("aenk,paenk->paen", lines, by_pixel) ** 2).sum((0, 2)) + 1e-18
        squared = (lines[:, 0] * rays[:, 0]).sum(-1) ** 2 / variance
        weight = 1 / (variance * (1 + squared / scale_px**2))
    return np.log1p(squared / _NOISE_PX**2).mean(1)


def _rays(xy: Float64[np.ndarray, "2 N 2"], angles: Float64[np.ndarray, " A"]) -> Float64[np.ndarray, "A 2 N 3"]:
    """Homogeneous coordinates of the undistorted points, for each angle. They exist also beyond 90° from the axis.

    The factor gives the three coordinates a like size, as the eight-point fit needs.
    """
    off_axis = angles[:, None, None, None] * np.linalg.norm(xy, axis=-1, keepdims=True)
    return np.concatenate((4 * xy * np.sinc(off_axis / np.pi), np.cos(off_axis)), -1)
