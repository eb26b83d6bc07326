"""Estimates the focal length from the vanishing points of straight lines.

Most edges of a built scene run along three perpendicular axes (a "Manhattan world"), whose vanishing points fit only
one focal length. Image coordinates are measured from the image's center, in long sides. In shapes, F counts the
candidate focal lengths, V the vanishing points from which a search starts, and N the line segments.
"""

import math
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt8

MAX_FRAMES, MAX_SIDE = 10, 640
MIN_SEGMENTS, MAX_SEGMENTS = 10, 150
FOCALS = np.geomspace(0.25, 3.0, 35)
SKEW = np.radians(1.0)
"""How far an axis may seem to be from perpendicular, because neither buildings nor lenses are exact."""
CORNER_SIGMA = np.radians(20)
"""How far the angle between two walls may be from 90 degrees, as at a bay window or an oblique street corner."""
MIN_MARGIN, MAX_GEOMETRIC_SIGMA = 3.0, 0.1
"""The peak must beat all distant focal lengths by this log likelihood, and the view must determine it this well."""


class Segments(NamedTuple):
    lines: Float[np.ndarray, "2 N 3"]
    """The line through each segment, and the perpendicular line through its middle, in homogeneous coordinates."""
    noise: Float[np.ndarray, " N"]
    """The standard deviation of its direction, in radians."""
    aligned_odds: Float[np.ndarray, " N"]
    """The odds that it follows an axis, and is not clutter, if it points exactly at that axis's vanishing point."""


def estimate_focal(
    rgb: UInt8[np.ndarray, "T H W 3"], ignored: Bool[np.ndarray, "H W"] | None = None
) -> tuple[float, float] | None:
    """Returns the focal length in pixels and its relative standard deviation, or None if the lines leave it open.

    The principal point is taken to be the image's center. Edges in or beside the `ignored` pixels do not count.
    The deviation combines a floor, the precision that the view allows, and the risk of having chosen the wrong peak.
    For a level camera, any corner looks right-angled at some focal length, so only converging verticals make it small.
    """
    long_side = max(rgb.shape[1:3])
    count = min(MAX_FRAMES, len(rgb), long_side // 48)  # Small frames rarely repay the time.
    frames = rgb[np.linspace(0, len(rgb) - 1, count).round().astype(int)]
    detected = [_detect_segments(frame, ignored) for frame in frames]
    detected = [segments for segments in detected if len(segments.noise) >= MIN_SEGMENTS]
    if not detected:
        return None
    frame_scores, sigmas_if_square, sigmas = np.stack([_score_focals(segments) for segments in detected], axis=1)

    # Even among random lines, three axes explain up to a third, and more if the lines are few.
    odds = np.concatenate([segments.aligned_odds for segments in detected])
    explained_share = frame_scores.sum(0).max() / np.log1p(odds).sum()
    if explained_share < 1 / 3 + 1.5 / math.sqrt(len(odds) / len(detected)):
        return None

    # The frames share their errors, so they are averaged. Adding 1 discounts a chance peak in very few frames.
    scores = frame_scores.sum(0) / (count + 1)
    peak = int(scores.argmax())
    geometric_sigma = np.median(sigmas_if_square[:, peak])
    distance = np.log(FOCALS / FOCALS[peak])
    is_distant = np.abs(distance) > 0.2
    margin = scores[peak] - scores[is_distant].max()
    # Clutter fits very long lenses best, so a peak counts only if the score is seen to fall on both sides.
    if not (is_distant[0] and is_distant[-1]) or margin < MIN_MARGIN or geometric_sigma > MAX_GEOMETRIC_SIGMA:
        return None

    around = slice(peak - 1, peak + 2)
    curvature, slope, _ = np.polyfit(distance[around], scores[around], 2)
    focal = FOCALS[peak] * np.exp(-slope / (2 * curvature))
    return float(focal * long_side), math.hypot(0.03, np.median(sigmas[:, peak]), 0.6 / margin)


def _detect_segments(rgb: UInt8[np.ndarray, "H W 3"], ignored: Bool[np.ndarray, "H W"] | None) -> Segments:
    """Finds the longest line segments, except those along the frame's border, a plain bar or the ignored pixels."""
    gray = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)
    excluded = (np.ptp(gray, axis=1) < 16)[:, None] | (np.ptp(gray, axis=0) < 16)
    excluded[[0, -1]] = excluded[:, [0, -1]] = True
    if ignored is not None:
        excluded |= ignored
    excluded = cv2.dilate(excluded.astype(np.uint8), np.ones((9, 9), np.uint8))

    long_side = max(gray.shape)
    shrink = min(1.0, MAX_SIDE / long_side)
    found = cv2.createLineSegmentDetector(scale=0.8 * shrink).detect(gray)[0]
    ends = np.zeros((0, 2, 2), np.float32) if found is None else found.reshape(-1, 2, 2)
    size = np.array(gray.shape[::-1])
    probes = np.array([[0.8, 0.2], [0.5, 0.5], [0.2, 0.8]]) @ ends
    x, y = np.clip(probes.round().astype(int), 0, size - 1).T
    ends = (ends[~excluded[y, x].any(0)] - (size - 1) / 2) / long_side

    length = np.linalg.norm(ends[:, 1] - ends[:, 0], axis=1)
    longest = np.argsort(-length, kind="stable")[:MAX_SEGMENTS]
    longest = longest[length[longest] > max(1 / 30, 10 / long_side)]
    ends, length = ends[longest], length[longest]
    tangent = (ends[:, 1] - ends[:, 0]) / length[:, None]
    normals = np.stack([tangent[:, ::-1] * [1, -1], tangent])
    lines = np.concatenate([normals, -(normals * ends.mean(1)).sum(-1, keepdims=True)], axis=-1)
    noise = np.hypot(np.radians(0.4), 0.6 / (length * long_side * shrink))
    aligned_odds = 160 * length**2 / noise  # Long segments are far less often clutter.
    return Segments(lines.astype(np.float32), noise.astype(np.float32), aligned_odds.astype(np.float32))


def _compare(segments: Segments, points: Float[np.ndarray, "*P 3"]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the odds that each segment runs to each vanishing point, the distance of the point from the segment's
    line, and the standard deviation of that distance. Each has the shape *P N."""
    products = points.reshape(-1, 3).astype(np.float32) @ segments.lines.mT
    across, along = products.reshape(2, *points.shape[:-1], -1)
    sigma = segments.noise * np.sqrt(across**2 + along**2 + 1e-12)
    return segments.aligned_odds * np.exp(-0.5 * np.minimum((across / sigma) ** 2, 50)), across, sigma


def _find_vanishing_points(segments: Segments) -> Float[np.ndarray, "V 3"]:
    """Returns the intersection of two long segments that most others support, and the best one for the remainder."""
    longest = segments.lines[0, :30]
    first, second = np.triu_indices(len(longest), 1)
    points = np.cross(longest[first], longest[second])
    points = points[points.any(1)]
    support = np.log1p(_compare(segments, points)[0])
    best = support.sum(1).argmax()
    return points[[best, np.maximum(support, support[best]).sum(1).argmax()]]


def _search_axes(segments: Segments, project: Float[np.ndarray, "F 1 1 3"]) -> Float[np.ndarray, "F V 3 3"]:
    """Points one axis at a strong vanishing point, and tries the other two in steps of 2 degrees about it."""
    pivot = _find_vanishing_points(segments)[:, None] / project
    basis = np.linalg.svd(pivot)[2]
    angles = np.radians(np.arange(0, 180, 2))
    circle = np.stack([np.cos(angles), np.sin(angles)], axis=1) @ basis[:, :, 1:]
    odds = _compare(segments, circle * project)[0]
    odds = np.maximum(np.maximum(odds[:, :, :45], odds[:, :, 45:]), _compare(segments, pivot * project)[0])
    best = np.log1p(odds).sum(-1).argmax(-1)[..., None, None]
    return np.concatenate([basis[:, :, :1], np.take_along_axis(circle, best + np.array([[0], [45]]), 2)], axis=2)


def _score_focals(segments: Segments) -> Float[np.ndarray, "3 F"]:
    """Returns the log likelihood of the best axes for each of `FOCALS`, and how precisely they fix the focal length.

    There are two such deviations: if the walls are perpendicular, and if they need not be.
    """
    project = np.stack([FOCALS, FOCALS, np.ones_like(FOCALS)], axis=1)[:, None, None]
    axes = _search_axes(segments, project)
    normals = segments.lines[0] * project[..., None, :]
    for _ in range(5):  # Gauss-Newton steps on the rotation, in which a segment counts only for its best axis
        odds, across, sigma = _compare(segments, axes * project)
        best_odds = odds.max(2, keepdims=True)
        weighted = (normals * ((odds == best_odds) * odds / (1 + odds) / sigma**2)[..., None]).mT
        information = weighted @ normals
        by_rotation = np.cross(np.eye(3), axes[..., None, :])
        hessian = (by_rotation @ information @ by_rotation.mT).sum(2) + np.eye(3)
        gradient = weighted @ across[..., None]
        turn = -np.linalg.solve(hessian, (by_rotation @ gradient).sum(2))
        left, _, right = np.linalg.svd(axes + np.cross(turn.mT, axes))
        axes = left @ right
    scores = np.log1p(_compare(segments, axes * project)[0].max(2)).sum(-1)
    best = np.arange(len(FOCALS)), scores.argmax(1)
    return np.stack([scores[best], *_propagate_to_focal(axes[best], information[best], gradient[best])])


def _propagate_to_focal(
    axes: Float[np.ndarray, "F 3 3"], information: Float[np.ndarray, "F 3 3 3"], gradient: Float[np.ndarray, "F 3 3 1"]
) -> list[Float[np.ndarray, " F"]]:
    """Returns the two deviations of `_score_focals`, given each axis's inverse covariance and cost gradient.

    They are large for a frontal view, where a change of focal length moves no axis, or a rotation can undo the change.
    """
    allow_skew = np.linalg.inv(np.eye(3) + SKEW**2 * information)
    z = axes[..., 2:]
    by_log_focal = z * (np.eye(3)[2] - z * axes)
    _, wall, vertical = np.abs(axes[..., 1]).argsort().T
    by_corner = np.cross(axes[np.arange(len(axes)), vertical, None], axes) * np.eye(3)[wall, :, None]
    by_rotation = np.cross(np.eye(3), axes[..., None, :])
    jacobian = np.concatenate([by_rotation, by_log_focal[..., None, :], by_corner[..., None, :]], axis=2)
    hessian = (jacobian @ allow_skew @ information @ jacobian.mT).sum(1) + np.diag([*[1e-3] * 4, CORNER_SIGMA**-2])
    if_square, if_free = (np.sqrt(np.linalg.inv(part)[:, 3, 3]) for part in (hessian[:, :4, :4], hessian))

    # If the verticals disagree with the right angle, freeing the corner would also change the focal length.
    change = np.linalg.solve(hessian, (jacobian @ allow_skew @ gradient).sum(1))[:, 3, 0]
    return [if_square, np.hypot(if_free, change)]
