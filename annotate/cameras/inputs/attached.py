"""Finds regions that are attached to the camera, such as a robot's gripper, a dashboard or the face in a selfie.

Such a region stays in place in the frame, as the background of a fixed camera does. But the boundary of an object in
front of a fixed camera moves, whereas a rigid scene streams past the fixed boundary of an attached region, which is the
nearer of the two. `world.py` decides which of the two parts is the world.
"""

from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from ...annotator import FlowModel
from ...fixed import regions
from ...fixed.edges import EdgeStatistics, to_small_gray
from ...fixed.masks import Mask, apply_morphology
from ...labels import Attached, Inputs, Labels
from ..geometry import epipolar, keyframes
from ..geometry.bundle import CONFIDENT, Problem
from . import world
from .views import LONG_SIDE_PX, Views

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
MIN_LASTING, MIN_MOVING = 0.1, 0.5
"""The thresholds that tell a moving camera from a fixed one.

The camera moves if `ImageMotion.lasting` exceeds `MIN_LASTING` at the share `MIN_MOVING` of the grid points outside the
region. Measured shares are from 0.6 under a wide sky to 1, and about 0.4 around people before a fixed camera.
"""
MIN_FLOW_PX = 1.5
"""The least flow, in pixels, that counts as evidence of rigidity. Less flow fits any geometry."""
MAYBE_RIGID, RIGID, CLEARLY_RIGID = 0.5, 0.6, 0.85
"""The shares of epipolar inliers at which the scene outside the region is possibly, probably and clearly rigid."""
FAST_FLOW_PX = 8.0
"""The flow beyond which the tolerance for epipolar inliers grows in proportion, as the errors of flow do."""
FLAT_SHARE, MIN_CROSSING, HIDING_CROSSING = 0.85, 0.12, 0.4
"""The thresholds for a flat scene, and for the share of the flow around a region that is normal to its boundary.

A scene is flat if homographies have `FLAT_SHARE` of its epipolar inliers. With less than `MIN_CROSSING`, it slides
along the boundary. With more than `HIDING_CROSSING`, it disappears behind the region, which must then be nearer.
"""
MIN_FIXED_OUTLINE, EDGE_STEP = 0.6, 15.0
"""A region that hides the scene has a fixed edge of `EDGE_STEP` gray levels along this share of its outline."""
STRETCH_STEPS = 10
"""The least number of keyframe steps in a part of a clip that is judged by itself."""
CARRIED_SPEED = 0.1
"""The speed, relative to the moving part's, below which a point travels with the camera in one step."""

Verdict = Literal["attached", "unclear", "background"]
Grid = Float32[np.ndarray, "rows columns"]
Region = Bool[np.ndarray, "rows columns"]
Steps = Float32[np.ndarray, "S rows columns 2"]
"""The flow from each keyframe to the next."""
StepMasks = Bool[np.ndarray, "S rows columns"]


@dataclass(frozen=True, kw_only=True, eq=False)
class ImageMotion:
    """Maps of how far each image point moves during a clip, to find regions fixed to the camera, such as a car's hood.

    The values are relative to the motion of the fast-moving part of the image.
    """

    travel: Grid
    """The extent of the summed flow. Swaying back and forth does not add up in it."""
    lasting: Grid
    """`travel`, capped by a low quantile of the speed over time, so that it is small where an object only passes by."""
    speed: Float32[np.ndarray, "T rows columns"]
    """The speed in each frame. While the camera halts, it is that of the nearest frame in which the camera moves."""


def find_attached(clip: Inputs, flow: FlowModel) -> Labels:
    """Finds the image region that travels with the camera. This is the stage `attached`."""
    edges = EdgeStatistics(to_small_gray(clip.rgb))
    attached = _detect_attached_region(Views.of(clip, flow, LONG_SIDE_PX), edges)
    if attached is None:
        return Labels(attached=Attached())
    return Labels(attached=_follow_outline(attached, regions.find_calm_regions(edges), clip.shape[1:]))


def without_attached(views: Views, attached: Attached) -> Views:
    """Returns the solver's inputs with zero weight on all that travels with the camera, and on a margin around it."""
    if attached.with_load is None:
        return views
    with_margin = np.stack([_distance_to(region) <= RING_INNER for region in attached.with_load])
    return replace(views.without(with_margin), has_attached=True)


def _detect_attached_region(views: Views, edges: EdgeStatistics) -> Attached | None:
    """Detects an image region that is fixed to a moving camera, such as a car's hood. Returns None if there is none."""
    if len(views.keys) < 3:
        return None
    problem = views.fine
    flow, confidence, *_ = views.pairs.at_points(np.array(list(pairwise(views.keys))), problem.points)
    steps = flow.numpy().reshape(-1, *problem.grid, 2)
    is_tracked = confidence.numpy().reshape(-1, *problem.grid) > CONFIDENT
    weight = problem.weight.mean(0).numpy().reshape(problem.grid)
    usable = weight > MIN_WEIGHT

    # The region must stay in place while most of the remaining image keeps moving.
    image_motion = _measure_image_motion(views.keys, steps, is_tracked, usable)
    if image_motion is None:
        return None
    region = _find_still_region(image_motion, weight) | _find_plain_objects(problem, edges, image_motion)
    rest = usable & (_distance_to(region) > RING_INNER)
    if not (region & usable).any() or not rest.any():
        return None
    if np.average(image_motion.lasting[rest] > MIN_LASTING, weights=weight[rest]) < MIN_MOVING:
        return None
    verdict = _judge_region(views, steps, is_tracked, region, rest)
    if verdict == "background":
        return None
    with_load = np.stack([_add_load(region, speed) for speed in image_motion.speed])
    return Attached(region=region, with_load=with_load, is_certain=verdict == "attached")


def _find_plain_objects(problem: Problem, edges: EdgeStatistics, image_motion: ImageMotion) -> Region:
    """Marks the plain objects that have a fixed outline. The flow misses the parts in which it follows reflections.

    They must be nearer than the whole scene, unlike a road that leads into the distance. Most of each must also stand
    still, unlike a road in a pan, whose curb only slides along itself.
    """
    is_plain = _resize(~edges.is_always_edge, problem.grid)
    count, labels = cv2.connectedComponents(_resize(regions.find(edges).objects, problem.grid).view(np.uint8))
    objects = np.zeros_like(is_plain)
    for candidate in (labels == label for label in range(1, count)):
        is_large = (candidate & is_plain).mean() > MIN_SHARE
        stands_still = np.median(image_motion.travel[candidate]) < max(STILL_TRAVEL_SHARES)
        if is_large and stands_still and world.is_foremost(candidate, problem.prior_maps):
            objects |= candidate
    return objects


def _follow_outline(attached: Attached, objects: Mask, size: tuple[int, ...]) -> Attached:
    """Completes a region that the flow has found, by the objects whose fixed outline the frames show there.

    The flow's grid is coarse, and has holes where a glossy or plain surface takes on the scene's motion.
    """
    assert attached.region is not None
    assert attached.with_load is not None
    labels = np.asarray(cv2.connectedComponents(objects.view(np.uint8))[1], np.int32)
    is_near = _resize(_distance_to(attached.region) <= RING_OUTER, objects.shape)
    outlined = objects & (np.bincount(labels.ravel(), is_near.ravel() - 0.5) > 0)[labels]

    on_grid = _resize(outlined, attached.region.shape)
    without_outline = attached.region & (_distance_to(on_grid) > RING_INNER)
    mask = _resize(outlined, size) | _resize(without_outline, size, min_share=0.25)

    # The outlines trim only the region's margin. Between two of them lies a part of the object, such as a joint.
    width_px = round(2 * RING_OUTER * size[1] / attached.region.shape[1])
    mask |= apply_morphology(mask, cv2.MORPH_CLOSE, width_px, width_px) & _resize(attached.region, size)
    return replace(attached, mask=mask, with_load=attached.with_load | on_grid)


def _resize(mask: np.ndarray, size: tuple[int, ...], min_share: float = 0.5) -> np.ndarray:
    return cv2.resize(mask.astype(np.float32), size[::-1]) > min_share


def _judge_region(views: Views, steps: Steps, is_tracked: StepMasks, region: Region, rest: Region) -> Verdict:
    """Decides whether a still region travels with the camera, or is the background of a fixed one."""
    problem = views.fine
    crossing = _measure_crossing_flow(steps * is_tracked[..., None], region, rest)
    has_outline = _measure_fixed_outline(views, region) > MIN_FIXED_OUTLINE
    hides_scene = has_outline and crossing > HIDING_CROSSING

    # The sky stands still too, and flow fails around it. But it has no fixed outline, and is not in front.
    is_in_front = world.measure_depth_lead(~region, region, problem.prior_maps) > 0
    is_distinct = has_outline or is_tracked[:, _ring_around(region)].mean() > 0.5
    if not (hides_scene or (is_in_front and is_distinct)):
        return "background"

    still = torch.from_numpy(region).flatten().float()
    lead = views.measure_lead(problem, 1 - still, still)
    rigid, flat = _measure_inlier_shares(problem, rest)
    if lead < 0:
        may_be_a_porthole = hides_scene and problem.prior is None and rigid > CLEARLY_RIGID  # or else a turntable
        return "unclear" if may_be_a_porthole else "background"
    if rigid < MAYBE_RIGID:
        may_be_too_plain = hides_scene and lead > 2 * world.DECISIVE  # or else water
        return "unclear" if may_be_too_plain else "background"

    # What slides along the region's boundary could also be a train or a crowd in front of a fixed camera.
    is_flat = flat > FLAT_SHARE * rigid
    may_be_a_train = is_flat and crossing < MIN_CROSSING
    may_be_a_crowd = rigid < RIGID and not hides_scene

    # A scene with relief that streams behind a dashboard is the world, even if half of it is hidden.
    is_a_scene = rigid >= RIGID and not is_flat and is_in_front and crossing >= MIN_CROSSING
    is_world = lead > world.DECISIVE or is_a_scene
    return "attached" if is_world and not may_be_a_train and not may_be_a_crowd else "unclear"


def _measure_image_motion(keys: list[int], steps: Steps, is_tracked: StepMasks, usable: Region) -> ImageMotion | None:
    """Measures how far and how persistently the image moves at each grid point, from the flow between keyframes.

    Returns None if the `usable` points hardly move.
    """
    if not usable.any():
        return None
    speed = np.linalg.norm(steps, axis=-1)
    pace = np.quantile(speed[:, usable], FAST_QUANTILE, axis=1)
    moves = np.flatnonzero(pace >= pace.mean() / 2)  # a camera may halt for a while

    # The flow of a fast scene fails, and spills over into a still region. So a rare failure says nothing about a point,
    # and frequent ones say that it moves.
    is_often_lost = is_tracked[moves].mean(0) < 0.5
    path = np.cumsum([np.zeros_like(steps[0]), *steps * (is_tracked | is_often_lost)[..., None]], axis=0)
    travel = np.linalg.norm(np.ptp(path, axis=0), axis=-1)
    fast_px = np.quantile(travel[usable], FAST_QUANTILE)
    if fast_px < MIN_TRAVEL_PX:
        return None
    travel = travel / fast_px

    # A gripper may hold a load for much of the clip, so the part of the clip with the most motion counts.
    relative_speed = np.where(is_tracked[moves], speed[moves] / pace[moves, None, None], 1)
    stretches = np.array_split(relative_speed, max(len(moves) // STRETCH_STEPS, 1))
    slow = max((np.quantile(stretch, SLOW_QUANTILE, axis=0) for stretch in stretches), key=np.mean)
    nearest_step = np.abs(np.arange(keys[-1] + 1)[:, None] - np.array(keys)[moves]).argmin(1)
    return ImageMotion(
        travel=travel,
        lasting=np.where(is_often_lost, slow, np.minimum(travel, slow)),
        speed=relative_speed[nearest_step],
    )


def _add_load(region: Region, speed: Grid) -> Region:
    """Adds what touches the region and stands as still in one frame, such as the object in a gripper."""
    _, labels = cv2.connectedComponents((region | (speed < CARRIED_SPEED)).astype(np.uint8), connectivity=4)
    return np.isin(labels, labels[region])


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


def _measure_fixed_outline(views: Views, region: Region) -> float:
    """Returns the share of a region's outline at which the mean of all keyframes still has an edge."""
    gray = cv2.cvtColor(views.pairs.rgb[views.keys].mean(0, dtype=np.float32), cv2.COLOR_RGB2GRAY)
    gradient = cv2.magnitude(*(cv2.Sobel(gray, cv2.CV_32F, dx, 1 - dx, scale=0.25) for dx in (1, 0)))
    cell_px = round(len(gray) / len(region))
    strongest = cv2.dilate(gradient, np.ones((3 * cell_px, 3 * cell_px), np.uint8))
    outline = _distance_to(region) == 1
    return float((cv2.resize(strongest, region.shape[::-1])[outline] > EDGE_STEP).mean())


def _measure_inlier_shares(problem: Problem, rest: Region) -> tuple[float, float]:
    """Measures whether the image region `rest` moves like a rigid 3-D scene, and whether it moves like a plane.

    Returns the share of its flow vectors that fit a fundamental matrix, and the share that fit a homography. Both are
    medians over the keyframe pairs with the most matches.
    """
    flow_px = (problem.target - problem.points).norm(dim=-1)
    usable = torch.from_numpy(rest).flatten() & (problem.weight > CONFIDENT) & (flow_px > MIN_FLOW_PX)
    edges = usable.sum(1).argsort(descending=True, stable=True)[: len(usable) // 2 + 1]

    shares = []
    for edge in keyframes.pick_evenly(edges.tolist(), 9):
        points = usable[edge]
        reduction = (flow_px[edge, points].nanmedian() / FAST_FLOW_PX).clamp(min=1)
        shares.append(
            epipolar.inlier_shares(problem.points[points] / reduction, problem.target[edge, points] / reduction)
        )
    rigid, flat = np.median(shares, axis=0)
    return float(rigid), float(flat)


def _measure_crossing_flow(steps: Steps, region: Region, rest: Region) -> float:
    """Returns the share of the flow around a region that is normal to the region's boundary."""
    ring = _ring_around(region) & rest
    normal = np.stack(np.gradient(cv2.GaussianBlur(_distance_to(region), (0, 0), 2))[::-1], axis=-1)[ring]
    normal /= np.linalg.norm(normal, axis=-1, keepdims=True) + 1e-9
    flow = steps[:, ring]
    return float(np.abs((flow * normal).sum(-1)).sum() / (np.linalg.norm(flow, axis=-1).sum() + 1e-9))
