"""Recognizes from the optical flow that a moving camera films a plane, which shows no depth."""

import cv2
import numpy as np
from jaxtyping import Float64

from .bundle import CONFIDENT, Problem
from .epipolar import FEWEST_POINTS

FIELDS_OF_VIEW_DEG = np.geomspace(20, 110, 9)
"""The fields of view of plausible lenses.

Below 14°, where `curate` flags a lens too, a pan looks more like a sliding image.
"""
MAX_RELIEF_PX, MIN_BEND_PX = 1.0, 0.07
"""The largest residual of a homography on a planar scene, and the precision of a fitted homography, in pixels."""

Points = Float64[np.ndarray, "N 2"]


def is_planar(problem: Problem, given_focal_px: float | None) -> bool:
    """Returns whether the camera films a flat surface, such as a poster or a screen.

    That is so if a homography explains the flow, but a pan or zoom with any plausible focal length does not.
    """
    focals = [*(max(problem.size) / 2 / np.tan(np.radians(FIELDS_OF_VIEW_DEG) / 2)), *filter(None, [given_focal_px])]
    center = np.array(problem.size[::-1]) / 2
    longest_edges = problem.edges.diff().abs()[:, 0].argsort(descending=True, stable=True)[:6]

    errors = []
    for edge in longest_edges:
        confident = problem.weight[edge] > CONFIDENT
        start, end = (uv[confident].double().numpy() - center for uv in (problem.points, problem.target[edge]))
        if len(start) < FEWEST_POINTS:
            continue
        homography = cv2.findHomography(start, end, cv2.LMEDS)[0]
        if homography is not None:
            fitted = cv2.perspectiveTransform(start[None], homography)[0]
            relief = np.quantile(np.linalg.norm(fitted - end, axis=1), 0.85)  # the rest may be objects without a mask
            rotated = (_rotate_towards(start, fitted, focal) for focal in focals)
            errors.append([relief, *(_distance_of_shapes(points, fitted) for points in (start, *rotated))])
    if not errors:
        return False

    relief, sliding_error, *rotation_errors = np.median(errors, axis=0).tolist()
    # The homography averages out the flow's noise, so even a smaller difference tells a sliding image from a pan.
    return relief < MAX_RELIEF_PX and min(rotation_errors) > max(2.5 * min(relief, sliding_error), MIN_BEND_PX)


def _rotate_towards(start: Points, end: Points, focal_px: float) -> Points:
    """Warps the centered pixel positions `start` by the camera rotation that best aligns them with `end` (Kabsch)."""
    end = (end - end.mean(0)) * np.linalg.norm(start.std(0)) / np.linalg.norm(end.std(0)) + end.mean(0)
    before, after = (np.column_stack((uv / focal_px, np.ones(len(uv)))) for uv in (start, end))
    u, _, vt = np.linalg.svd(before.T @ after)
    rays = before @ u @ vt
    return focal_px * rays[:, :2] / rays[:, 2:]


def _distance_of_shapes(points: Points, target: Points) -> float:
    """Returns the median residual after a 2-D similarity transform has aligned the points with the target."""
    a, b = ((uv - uv.mean(0)) @ (1, 1j) for uv in (points, target))
    return float(np.median(np.abs(a * np.vdot(a, b) / np.vdot(a, a) - b)))
