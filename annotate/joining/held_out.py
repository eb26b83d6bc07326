"""Scores camera paths by feature tracks between nearby keyframes, which no solver was fitted to.

A solver always explains its own flow better than the chain does, even where it only follows the errors of that flow.
Features have other errors. A track that spans both sides of a keyframe also reveals a change of scale.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float

from ...shared import camera
from ..cameras.geometry import bundle
from ..cameras.geometry.bundle import Problem
from ..cameras.geometry.keyframes import pick_evenly
from .features import FeatureMatcher
from .graph import KeyframeGraph, ShotEstimate

MAX_ANCHORS = 48
"""The largest number of keyframes from which tracks start."""
OFFSETS = (-6, -2, 2, 6)
"""The offsets of the keyframes in which a keyframe's features are looked for. All are shorter than any loop."""
MAX_ERROR_PX = 3.0
"""A match that no estimate explains within this distance is taken to be wrong."""
MIN_MATCHES = 20


def find_tracks(graph: KeyframeGraph, matcher: FeatureMatcher) -> list[Problem]:
    """Matches SIFT features from evenly spaced keyframes to their neighbors, as held-out data for scoring cameras.

    Returns a bundle adjustment problem for each of those keyframes that has enough matches. Its points are the
    keyframe's features, and the unmatched ones have zero weight.
    """
    count = len(graph.keyframes)
    tracks = []
    for anchor in pick_evenly(list(range(0, count, 2)), MAX_ANCHORS):
        neighbors = [anchor + offset for offset in OFFSETS if 0 <= anchor + offset < count]
        points = matcher.positions(anchor)
        target = points.repeat(len(neighbors), 1, 1)
        weight = torch.zeros(target.shape[:2])
        for row, neighbor in enumerate(neighbors):
            in_anchor, in_neighbor = matcher.match(anchor, neighbor)
            target[row, in_anchor] = matcher.positions(neighbor)[in_neighbor]
            weight[row, in_anchor] = 1
        if weight.sum() >= MIN_MATCHES:
            edges = torch.tensor([(anchor, neighbor) for neighbor in neighbors])
            tracks.append(replace(graph.problem, points=points, edges=edges, target=target, weight=weight))
    return tracks


def mean_errors(tracks: Sequence[Problem], *estimates: ShotEstimate) -> list[float] | None:
    """Scores alternative camera trajectories of a shot by their mean reprojection error on feature tracks.

    Returns one error in pixels for each of the `estimates`, or None if there are too few matches. A match that fits
    none of the trajectories is ignored as an outlier.
    """
    anchor_errors = []
    for problem in tracks:
        errors = np.stack([_reprojection_errors(problem, estimate) for estimate in estimates])
        is_plausible = errors.min(0) < MAX_ERROR_PX
        if is_plausible.sum() >= MIN_MATCHES:
            anchor_errors.append(errors[:, is_plausible].mean(1))
    return np.mean(anchor_errors, 0).tolist() if anchor_errors else None


def _reprojection_errors(tracks: Problem, estimate: ShotEstimate) -> Float[np.ndarray, " M"]:
    """Triangulates feature tracks with the estimated cameras, and returns each match's clamped error in pixels."""
    problem = estimate.undistort(tracks)
    rotation, translation = (part.float() for part in bundle.relative_poses(estimate.state, tracks.edges))
    source_camera, target_cameras = (
        tracks.intrinsics(estimate.state.log_focal[ends].exp().float()) for ends in tracks.edges.T
    )
    at_infinity = rotation @ camera.rays(problem.points, source_camera[0]).T
    translation = translation[..., None]
    observed = camera.rays(problem.target, target_cameras).mT[:, :2].contiguous()

    # The point lies at `at_infinity + d * translation`. Each match gives two linear equations in its inverse depth d.
    slope = translation[:, :2] - observed * translation[:, 2:]
    offset = observed * at_infinity[:, 2:] - at_infinity[:, :2]
    curvature = (tracks.weight * bundle.dot(slope, slope)).sum(0)
    inverse_depth = (tracks.weight * bundle.dot(slope, offset)).sum(0) / (curvature + 1e-12)
    p_target = at_infinity + inverse_depth.clamp(min=0) * translation

    # Errors are compared in the frames' own pixels, or a lens that shrinks the image would seem better.
    projected = estimate.lens.from_pinhole(camera.project(p_target.mT, target_cameras, bundle.NEAR_Z))
    observed_px = estimate.shutter.correct(tracks, estimate.state.focal).target
    errors = (projected - observed_px).norm(dim=-1)[tracks.weight > 0]
    return errors.nan_to_num(MAX_ERROR_PX).clamp(max=MAX_ERROR_PX).numpy()
