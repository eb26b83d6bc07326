"""Finds regions that are attached to the camera, such as a car's hood, a dashboard or the face in a selfie.

Such a region stays in place in the frame, as the background of a fixed camera does. But the boundary of an object in
front of a fixed camera moves, whereas a rigid scene streams past the fixed boundary of an attached region, which is the
nearer of the two.
"""

from dataclasses import dataclass
from itertools import pairwise

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from ..annotator import FlowModel
from ..labels import Attached, Inputs, Labels
from . import epipolar, keyframes
from .bundle import CONFIDENT, Problem
from .degenerate import BORDER
from .views import FINE, LONG_SIDE_PX, Views

FAST_QUANTILE, SLOW_QUANTILE = 0.85, 0.2
"""The quantile of flow over grid points that counts as fast, and the quantile over time that counts as slow."""
MIN_TRAVEL_PX = 6.0
"""The least summed flow of the moving part, in pixels, at which an attached region is looked for."""
STILL_TRAVEL_SHARES = (0.04, 0.08, 0.16, 0.32)
"""Thresholds on a still region's summed flow, relative to the moving part's.

All are tried: a hood is still, and a head sways.
"""
MIN_WEIGHT = 0.1
"""The least mean weight of a usable grid point.

Below it, the point has no consistent flow, or lies on a movable instance.
"""
MIN_SHARE = 0.05
"""The least share of the total weight that an attached region must have. A smaller one does not mislead the solver."""
RING_INNER, RING_OUTER = 1.5, 3.0
"""The inner and outer radius of the ring around a region, in grid points.

Inside the inner one, flow mixes the two parts.
"""
MIN_JUMP, MIN_STREAMING = 2.5, 0.5
"""A region's boundary is fixed if `MIN_STREAMING` of its ring moves `MIN_JUMP` times as far as the region may."""
MIN_LASTING, MIN_MOVING = 0.1, 0.6
"""The thresholds that tell a moving camera from a fixed one.

The camera moves if `ImageMotion.lasting` exceeds `MIN_LASTING` at the share `MIN_MOVING` of the grid points outside the
region. Measured shares are 0.67 to 1, and at most 0.44 around people in front of a fixed camera.
"""
MIN_FLOW_PX = 1.5
"""The least flow, in pixels, that counts as evidence of rigidity. Less flow fits any geometry."""
MAYBE_RIGID, RIGID = 0.5, 0.6
"""The shares of epipolar inliers at which the scene outside the region is possibly rigid, and certainly rigid."""
FLAT_SHARE, MIN_CROSSING = 0.85, 0.12
"""The thresholds for a flat scene, and for flow that crosses a region's boundary.

A scene is flat if homographies have `FLAT_SHARE` of its epipolar inliers. Flow crosses a boundary if `MIN_CROSSING` of
it is normal to the boundary.
"""
IN_FRONT_SHARE, BEHIND_SHARE = 0.75, 0.5
"""Thresholds on the share of a region that the depth network puts nearer than the rest of the scene.

The region is in front above the first, and behind below the second.
"""
MIN_BORDER_BIAS = 0.25
"""A region lies low or high in the frame if its shares of the bottom and top borders differ by this much."""

Grid = Float32[np.ndarray, "rows columns"]
Region = Bool[np.ndarray, "rows columns"]
Steps = Float32[np.ndarray, "S rows columns 2"]
"""The flow from each keyframe to the next."""


@dataclass(frozen=True, kw_only=True, eq=False)
class ImageMotion:
    """Maps of how far each image point moves during a clip, to find regions fixed to the camera, such as a car's hood.

    The values are relative to the motion of the fast-moving part of the image.
    """

    travel: Grid
    """The extent of the summed flow. Swaying back and forth does not add up in it."""
    lasting: Grid
    """`travel`, capped by a low quantile of the speed over time, so that it is small where an object only passes by."""


def find_attached(clip: Inputs, flow: FlowModel) -> Labels:
    """Finds the image region that travels with the camera. This is the stage `attached`."""
    return Labels(attached=_detect_attached_region(Views.of(clip, flow, LONG_SIDE_PX)) or Attached())


def without_attached(views: Views, attached: Attached) -> Views:
    """Returns the solver's inputs with zero weight on the attached region and a margin around it."""
    return views if attached.region is None else views.without(_distance_to(attached.region) <= RING_INNER)


def _detect_attached_region(views: Views) -> Attached | None:
    """Detects an image region that is fixed to a moving camera, such as a car's hood. Returns None if there is none."""
    if len(views.keys) < 3:
        return None
    grid, points = keyframes.point_grid(views.pairs.size, FINE)
    steps = views.pairs.at_points(np.array(list(pairwise(views.keys))), points)[0].numpy().reshape(-1, *grid, 2)
    weight = views.fine.weight.mean(0).cpu().numpy().reshape(grid)
    usable = weight > MIN_WEIGHT

    # The region must stay in place while most of the remaining image keeps moving.
    image_motion = _measure_image_motion(steps, usable)
    if image_motion is None:
        return None
    region = _find_still_region(image_motion, weight)
    rest = usable & (_distance_to(region) > RING_INNER)
    if not (region & usable).any() or not rest.any():
        return None
    if np.average(image_motion.lasting[rest] > MIN_LASTING, weights=weight[rest]) < MIN_MOVING:
        return None

    # The remaining image must be one rigid scene that lies behind the region.
    in_front = _is_in_front(views.fine, region & usable, rest)
    rigid, flat = _measure_inlier_shares(views.fine, rest)
    if in_front is False or rigid < MAYBE_RIGID:
        return None

    # A plane that slides along the region's boundary could also be a train in front of a fixed camera.
    may_be_a_train = flat > FLAT_SHARE * rigid and _measure_crossing_flow(steps, region, rest) < MIN_CROSSING
    is_certain = bool(in_front) and rigid >= RIGID and not may_be_a_train
    return Attached(region=region, is_certain=is_certain)


def _measure_image_motion(steps: Steps, usable: Region) -> ImageMotion | None:
    """Measures how far and how persistently the image moves at each grid point, from the flow between keyframes.

    Returns None if the `usable` points hardly move.
    """
    if not usable.any():
        return None
    path = np.cumsum([np.zeros_like(steps[0]), *steps], axis=0)
    travel = np.linalg.norm(np.ptp(path, axis=0), axis=-1)
    fast_px = np.quantile(travel[usable], FAST_QUANTILE)
    if fast_px < MIN_TRAVEL_PX:
        return None

    speed = np.linalg.norm(steps, axis=-1)
    pace = np.quantile(speed[:, usable], FAST_QUANTILE, axis=1)
    moves = pace > pace.mean() / 2  # a camera may halt for a while
    slow = np.quantile(speed[moves] / pace[moves, None, None], SLOW_QUANTILE, axis=0)
    return ImageMotion(travel=travel / fast_px, lasting=np.minimum(travel / fast_px, slow))


def _find_still_region(image_motion: ImageMotion, weight: Grid) -> Region:
    """Returns a mask of the regions at the image border that stay in place while their surroundings keep moving."""
    candidates = []
    for max_travel in STILL_TRAVEL_SHARES:
        count, labels = cv2.connectedComponents((image_motion.travel < max_travel).astype(np.uint8), connectivity=4)
        for component in (labels == label for label in range(1, count)):
            is_at_border = component[1:-1, 1:-1].sum() < component.sum()
            if is_at_border and weight[component].sum() > MIN_SHARE * weight.sum():
                around = image_motion.lasting[_ring_around(component) & (weight > MIN_WEIGHT)]
                candidates.append((np.sum(around > MIN_JUMP * max_travel) / max(len(around), 1), component))

    # Among overlapping candidates, prefer the one with the most motion around it.
    region = np.zeros(weight.shape, bool)
    candidates.sort(key=lambda candidate: (candidate[0], candidate[1].sum()), reverse=True)
    for moving_share, component in candidates:
        if moving_share > MIN_STREAMING and not (component & region).any():
            region |= component
    return region


def _distance_to(region: Region) -> Grid:
    return np.asarray(cv2.distanceTransform((~region).astype(np.uint8), cv2.DIST_L2, cv2.DIST_MASK_PRECISE), np.float32)


def _ring_around(region: Region) -> Region:
    distance = _distance_to(region)
    return (distance > RING_INNER) & (distance <= RING_OUTER)


def _is_in_front(problem: Problem, region: Region, rest: Region) -> bool | None:
    """Returns whether an image region is nearer to the camera than the rest of the image, or None if that is unclear.

    A depth network's prediction decides. Without one, a region at the bottom of the image counts as near.
    """
    bottom_bias = region[-BORDER:].any(0).mean() - region[:BORDER].any(0).mean()
    if problem.prior is None:
        return None if abs(bottom_bias) < MIN_BORDER_BIAS else bool(bottom_bias > 0)

    inverse_depth = problem.prior.median(0).values.cpu().numpy().reshape(region.shape)
    nearer_share = np.mean(inverse_depth[region] > np.median(inverse_depth[rest]))
    if nearer_share >= IN_FRONT_SHARE:
        return True
    # A network may give a glossy hood the depth of its reflections, so a low region is never ruled out.
    return None if nearer_share > BEHIND_SHARE or bottom_bias > MIN_BORDER_BIAS else False


def _measure_inlier_shares(problem: Problem, rest: Region) -> tuple[float, float]:
    """Measures whether the image region `rest` moves like a rigid 3-D scene, and whether it moves like a plane.

    Returns the share of its flow vectors that fit a fundamental matrix, and the share that fit a homography. Both are
    medians over the keyframe pairs with the most matches.
    """
    problem = problem.to("cpu")
    moves = (problem.target - problem.points).norm(dim=-1) > MIN_FLOW_PX
    usable = torch.from_numpy(rest).flatten() & (problem.weight > CONFIDENT) & moves
    edges = usable.sum(1).argsort(descending=True, stable=True)[: len(usable) // 2 + 1]

    shares = [
        epipolar.inlier_shares(problem.points[usable[edge]], problem.target[edge, usable[edge]])
        for edge in keyframes.pick_evenly(edges.tolist(), 9)
    ]
    rigid, flat = np.median(shares, axis=0)
    return float(rigid), float(flat)


def _measure_crossing_flow(steps: Steps, region: Region, rest: Region) -> float:
    """Returns the share of the flow around a region that is normal to the region's boundary."""
    ring = _ring_around(region) & rest
    normal = np.stack(np.gradient(cv2.GaussianBlur(_distance_to(region), (0, 0), 2))[::-1], axis=-1)[ring]
    normal /= np.linalg.norm(normal, axis=-1, keepdims=True) + 1e-9
    flow = steps[:, ring]
    return float(np.abs((flow * normal).sum(-1)).sum() / (np.linalg.norm(flow, axis=-1).sum() + 1e-9))
