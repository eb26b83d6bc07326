"""The measurements and the unknowns of a shot's bundle adjustment, and their initial values from the chained clips."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from jaxtyping import Bool, Float
from scipy.cluster.hierarchy import DisjointSet
from torch import Tensor

from ...shared import camera
from ..cameras.geometry import bundle
from ..cameras.geometry.bundle import Problem, State
from ..cameras.geometry.keyframes import point_grid
from ..cameras.geometry.shutter import Shutter, measure_turn_rates
from .chain import ChainLink
from .lens import Lens
from .result import Placement
from .tracking import GRID_POINTS, ClipTracks, Edge, Keyframe

MIN_DEPTH_POINTS = 10
"""The fewest grid points with stored depth from which a keyframe's median depth is taken."""
SCALE_SIGMA = 0.01
"""How much the error of the stored depth's scale is expected to change between keyframes, as a logarithm."""
GUESSED_SCALE_SIGMA = 0.3
"""Replaces `SCALE_SIGMA` where tracking was lost, or the relative scale of two clips could not be measured."""
MIN_TRACKED_SHARE = 0.05
"""Tracking is lost between two keyframes if a smaller share of their grid has confident flow."""


@dataclass(frozen=True, kw_only=True, eq=False)
class KeyframeGraph:
    """The input of a bundle adjustment across clips: keyframes, point tracks between them, and depth priors.

    All lengths are in the common unit that the clips got when their camera paths were concatenated.
    """

    keyframes: Sequence[Keyframe]
    problem: Problem
    """The edges between keyframes, in pixels of the distorted frames."""
    has_depth: Bool[Tensor, "K N"]
    prior: Float[Tensor, "K N"]
    """The stored inverse depth, or `median_prior` where there is none."""
    median_prior: Float[Tensor, "K 1"]
    """The median stored inverse depth of each keyframe, interpolated for keyframes without depth."""
    scale_sigmas: Float[np.ndarray, " steps"]
    """The standard deviation of the change of `ShotEstimate.log_scale` from each keyframe to the next."""
    focal_prior_px: float
    is_lost: Bool[np.ndarray, " steps"]
    """Whether tracking was lost between each keyframe and the next, as in a fast turn."""

    def with_edges(self, edges: Sequence[Edge]) -> "KeyframeGraph":
        """Returns a copy of the keyframe graph with additional edges, such as loop closures, appended."""
        added = make_problem(edges, [keyframe.frame for keyframe in self.keyframes], self.problem.size)
        problem = replace(
            self.problem,
            edges=torch.cat((self.problem.edges, added.edges)),
            target=torch.cat((self.problem.target, added.target)),
            weight=torch.cat((self.problem.weight, added.weight)),
        )
        return replace(self, problem=problem)

    def find_gaps(self) -> Bool[np.ndarray, " steps"]:
        """Marks the steps at which tracking was lost, and whose two sides no loop has connected again."""
        parts = DisjointSet(range(len(self.keyframes)))
        for source, target in self.problem.edges[self.problem.weight.sum(1) > 0].tolist():
            parts.merge(source, target)
        return np.array([not parts.connected(step, step + 1) for step in range(len(self.is_lost))])


@dataclass(frozen=True, kw_only=True, eq=False)
class ShotEstimate:
    """The state of a bundle adjustment across the clips of a shot: keyframe poses and depths, and one shared lens."""

    state: State
    lens: Lens
    shutter: Shutter
    log_scale: Float[Tensor, "K 1"]
    """The logarithm of the factor that takes each keyframe's stored inverse depth to the estimated one."""

    def with_focal(self, focal_px: float) -> "ShotEstimate":
        log_focal = torch.full_like(self.state.log_focal, math.log(focal_px))
        return replace(self, state=replace(self.state, log_focal=log_focal))

    def undistort(self, problem: Problem) -> Problem:
        """Returns the measurements as the pinhole camera of `state` would have made them."""
        problem = self.shutter.correct(problem, self.state.focal)
        return replace(
            problem, points=self.lens.to_pinhole(problem.points), target=self.lens.to_pinhole(problem.target)
        )

    def errors_px(self, problem: Problem) -> Float[Tensor, "E N"]:
        """Returns the reprojection error of every measurement."""
        return bundle.predict(self.undistort(problem), self.state).squared_error().sqrt()


def make_problem(edges: Sequence[Edge], frames: Sequence[int], size: tuple[int, int]) -> Problem:
    """Builds a bundle adjustment problem from the point tracks (`edges`) that connect two of the given `frames`.

    The problem's cameras are numbered in the order of `frames`.
    """
    index_of = {frame: index for index, frame in enumerate(frames)}
    edges = [edge for edge in edges if edge.source_frame in index_of and edge.target_frame in index_of]
    grid, points = point_grid(size, GRID_POINTS)
    return Problem(
        points=points,
        grid=grid,
        size=size,
        edges=torch.tensor([(index_of[edge.source_frame], index_of[edge.target_frame]) for edge in edges]),
        target=torch.stack([edge.uv for edge in edges]),
        weight=torch.stack([edge.weight for edge in edges]),
    )


def build_graph(
    links: Sequence[ChainLink], tracks: Sequence[ClipTracks], chained: Sequence[Placement]
) -> KeyframeGraph:
    """Merges the keyframes and point tracks of consecutive clips into one graph for bundle adjustment.

    Each clip's stored depth serves as a prior. `chained` gives the factors that bring all clips to a common scale.
    """
    keyframes = []
    edges = []
    depths = []
    fallback_depths = []
    scale_sigmas = []
    for link, clip_tracks, placement in zip(links, tracks, chained):
        scale = float(placement.depth_factors[0, 0, 0])
        keyframes += clip_tracks.keyframes
        edges += clip_tracks.keyframe_edges
        depths += [scale * keyframe.stored_depth for keyframe in clip_tracks.keyframes]
        fallback_depths += [scale * link.first_depth] * len(clip_tracks.keyframes)
        scale_sigmas.append(GUESSED_SCALE_SIGMA if link.join is None else SCALE_SIGMA)
        scale_sigmas += [SCALE_SIGMA] * (len(clip_tracks.keyframes) - 1)

    # A keyframe with too little depth takes its median from the keyframes around it.
    depth = torch.stack(depths)
    has_depth = depth > 0
    median_depth = np.array(fallback_depths)
    measured = np.flatnonzero(has_depth.sum(1).numpy() >= MIN_DEPTH_POINTS)
    if len(measured):
        medians = torch.where(has_depth, depth, torch.nan).nanmedian(1).values.numpy()
        median_depth = np.interp(np.arange(len(depth)), measured, medians[measured])
    median_prior = torch.from_numpy(1 / median_depth).float()[:, None]

    height, width = keyframes[0].gray.shape
    problem = make_problem(edges, [keyframe.frame for keyframe in keyframes], (height, width))
    problem, is_lost = _without_lost_flow(problem, len(keyframes))
    return KeyframeGraph(
        keyframes=keyframes,
        problem=problem,
        is_lost=is_lost,
        has_depth=has_depth,
        prior=torch.where(has_depth, 1 / depth, median_prior),
        median_prior=median_prior,
        scale_sigmas=np.where(is_lost, GUESSED_SCALE_SIGMA, scale_sigmas[1:]),
        focal_prior_px=_median_focal_px(links) * width / links[0].size[1],
    )


def _without_lost_flow(problem: Problem, num_keyframes: int) -> tuple[Problem, Bool[np.ndarray, " steps"]]:
    """Disables the point matches of a bundle adjustment that span a moment at which optical flow lost track.

    Returns the new problem, in which they have zero weight, and for each pair of consecutive keyframes whether tracking
    was lost between them.
    """
    first, last = problem.edges.sort(dim=1).values.numpy().T
    tracked_share = (problem.weight > bundle.CONFIDENT).float().mean(1).numpy()
    is_lost = np.ones(num_keyframes - 1, bool)
    is_lost[first[(last == first + 1) & (tracked_share >= MIN_TRACKED_SHARE)]] = False

    losses_before = np.append(0, is_lost.cumsum())
    is_tracked = torch.from_numpy(losses_before[first] == losses_before[last])
    return replace(problem, weight=problem.weight * is_tracked[:, None]), is_lost


def chained_estimate(graph: KeyframeGraph, chained: Sequence[Placement], first_link: ChainLink) -> ShotEstimate:
    """Builds the initial state of a multi-clip bundle adjustment from the clips' concatenated camera paths.

    Each keyframe still has the focal length of its own clip.
    """
    frames = [keyframe.frame - graph.keyframes[0].frame for keyframe in graph.keyframes]
    world_from_cam = np.concatenate([placement.world_from_cam for placement in chained])
    cam_from_world = torch.from_numpy(camera.invert(world_from_cam[frames]))
    stored_intrinsics = np.concatenate([placement.intrinsics for placement in chained])[frames]
    intrinsics = camera.resized(stored_intrinsics, first_link.size, graph.problem.size)

    state = State(
        rotation=cam_from_world[:, :3, :3],
        translation=cam_from_world[:, :3, 3],
        inverse_depth=graph.prior,
        log_focal=torch.from_numpy(np.log(intrinsics[:, 0])),
    )
    fx, fy, cx, cy = intrinsics[0].tolist()
    lens = Lens(size=graph.problem.size, principal_point=(cx, cy), aspect=fy / fx)
    shutter = Shutter(reads_columns=first_link.reads_columns, turn_rates=measure_turn_rates(world_from_cam)[frames])
    return ShotEstimate(state=state, lens=lens, shutter=shutter, log_scale=torch.zeros_like(graph.median_prior))


def _median_focal_px(links: Sequence[ChainLink]) -> float:
    """Returns the median focal length of the clips that have evidence on it, or of all clips if none has."""
    calibrated = [link for link in links if link.cameras.focal_source not in ("prior", "network")]
    return float(np.median([link.cameras.intrinsics[0, 0] for link in calibrated or links]))
