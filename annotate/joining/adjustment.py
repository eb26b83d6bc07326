"""Runs bundle adjustment on a whole shot, and decides whether it beats simply chaining the clips' cameras."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from ...shared.clip import Cameras
from ..cameras.geometry import bundle, epipolar
from ..cameras.geometry.bundle import Problem
from . import chain, held_out, seam_pose, sparse_bundle
from .chain import ChainLink
from .features import FeatureMatcher
from .graph import MIN_DEPTH_POINTS, KeyframeGraph, ShotEstimate, build_graph, chained_estimate
from .lens import MAX_DISTORTION
from .loops import Loop, LoopFinder
from .result import Placement
from .sparse_bundle import FreeUnknowns
from .tracking import ClipTracks

MAX_FOCAL_SIGMA = 0.04
"""The relative uncertainty of the focal length above which the camera's motion does not reveal the lens.

Such a camera mostly moves straight ahead, where small errors of the flow add up to a drift of the scale.
"""
HELD_OUT_MARGIN = 0.02
"""The relative difference below which two held-out errors count as equal."""
MIN_DISTORTION, MIN_DISTORTION_GAIN = 0.016, 0.02
"""A distortion below `MIN_DISTORTION` is accepted only if it lowers the error by the share `MIN_DISTORTION_GAIN`.

Errors of the flow can mimic such a weak distortion.
"""
MAX_LOOP_ERROR_PX = 2.0
"""The largest median error of a loop's edges once it is closed."""
MAX_LOOP_STRAIN = 1.4
"""The factor by which closing the loops may raise the error of the flow. False loops bend the path against it."""
MAX_SETTLED_RESCALING = 2.0
"""If closing loops rescales one part of a shot against another by more than this, the solver started far off.

The search for loops is then repeated, because it overlooks places whose depths differ by this factor.
"""
MAX_LOOP_SEARCHES = 4


@dataclass(frozen=True, kw_only=True, eq=False)
class Adjustment:
    """The cameras from one bundle adjustment over several consecutive clips, with measures of their quality.

    These measures decide whether the result replaces the baseline, which simply chains the clips' separately estimated
    camera paths end to end.
    """

    chained: Sequence[Placement]
    graph: KeyframeGraph
    estimate: ShotEstimate
    free: FreeUnknowns
    static: Float[Tensor, "K N"]
    """How well each grid point fits the static scene, from 0 to 1."""
    seam_inlier_shares: Sequence[float]
    num_loops: int
    """The edges of the loops are the last ones of `graph`, two for each."""
    reveals_lens: bool
    """Whether the camera turns enough to determine its focal length."""
    held_out_errors_px: Sequence[float] | None
    """The errors of the chain and of the estimate; None if the frames have too few features."""

    def find_objection(self, links: Sequence[ChainLink]) -> str:
        """Returns why this multi-clip bundle adjustment should be discarded, or "" if it should be used.

        It is compared, on held-out feature tracks, with simply chaining the clips' own camera paths end to end.
        """
        if self.held_out_errors_px is None:
            return "the frames have too few features to test a joint solution"
        if not self.reveals_lens and not _has_conflicting_clips(links):
            return "the camera turns too little to constrain a joint solution"

        # Closing a loop or bridging a seam is a gain that tracks between nearby keyframes cannot show.
        is_chain_whole = all(link.join is not None for link in links[1:])
        has_other_gain = self.reveals_lens and (self.num_loops > 0 or not is_chain_whole)
        max_ratio = 1 + HELD_OUT_MARGIN if has_other_gain else 1 - HELD_OUT_MARGIN
        chain_px, adjusted_px = self.held_out_errors_px
        return "" if adjusted_px < max_ratio * chain_px else self.describe_evidence()

    def has_loop_with_depth_across(self, video_frame: int) -> bool:
        """Returns whether a loop ties the scale before this frame of the video to the scale from there on."""
        edges = self.graph.problem.edges
        has_depth = self.graph.has_depth.sum(1) >= MIN_DEPTH_POINTS
        frames = [keyframe.video_frame for keyframe in self.graph.keyframes]
        return any(
            frames[source] < video_frame <= frames[target] and has_depth[source] and has_depth[target]
            for source, target in edges[len(edges) - 2 * self.num_loops :].tolist()
        )

    def describe_evidence(self) -> str:
        assert self.held_out_errors_px is not None
        chain_px, adjusted_px = self.held_out_errors_px
        return (
            f"held-out features are off by {adjusted_px:.2f} px in a joint solution, "
            f"and by {chain_px:.2f} px in the chain"
        )


def _has_conflicting_clips(links: Sequence[ChainLink]) -> bool:
    """Returns whether any two consecutive clips that failed to align have contradictory camera estimates.

    Either their focal lengths differ too much, or the camera translates in only one of them. One whole clip is then
    probably wrong, so a better relative pose would not help.
    """
    for earlier, later in pairwise(links):
        if later.join is not None:
            continue
        if not seam_pose.focal_lengths_agree(earlier.cameras, later.cameras):
            return True
        if seam_pose.has_translation(earlier.cameras) != seam_pose.has_translation(later.cameras):
            return True
    return False


def adjust_clips(links: Sequence[ChainLink], tracks: Sequence[ClipTracks], *, is_undistorted: bool) -> Adjustment:
    """Runs one bundle adjustment over the keyframes of consecutive clips, with shared intrinsics and loop closure.

    Args:
        links: Each clip's own cameras, and its pose relative to the previous clip. They initialize the solver.
        tracks: Each clip's keyframes, and the points tracked between them.
        is_undistorted: Whether the frames were already undistorted, so that no distortion is estimated.
    """
    chained = chain.chain_clips(links)
    unweighted_graph = build_graph(links, tracks, chained)
    start = chained_estimate(unweighted_graph, chained, links[0])
    free = FreeUnknowns(
        translations=any(seam_pose.has_translation(link.cameras) for link in links),
        focal=not all(_has_precise_lens(link.cameras) for link in links),
    )

    # The lens stays fixed until the guessed seams have settled.
    estimate = start.with_focal(unweighted_graph.focal_prior_px)
    estimate = sparse_bundle.adjust(unweighted_graph, estimate, replace(free, focal=False), iterations=4)
    estimate = sparse_bundle.adjust(unweighted_graph, estimate, free, iterations=4)
    static = _static_weights(unweighted_graph, estimate)
    graph = replace(unweighted_graph, problem=epipolar.reweight(unweighted_graph.problem, static))
    estimate = sparse_bundle.adjust(graph, estimate, free, iterations=5)

    matcher = FeatureMatcher(graph.keyframes)
    feature_tracks = held_out.find_tracks(graph, matcher)
    estimate, free = _try_shutter(graph, estimate, free, feature_tracks)
    graph, estimate, num_loops = _close_loops(graph, estimate, free, matcher, feature_tracks)

    reveals_lens = sparse_bundle.focal_uncertainty(graph, estimate, free) <= MAX_FOCAL_SIGMA
    if free.focal and reveals_lens and not is_undistorted:
        estimate = _try_distortion(graph, estimate, free, feature_tracks)

    return Adjustment(
        chained=chained,
        graph=graph,
        estimate=estimate,
        free=free,
        static=static,
        seam_inlier_shares=_seam_inlier_shares(unweighted_graph, estimate, tracks),
        num_loops=num_loops,
        reveals_lens=reveals_lens,
        held_out_errors_px=held_out.mean_errors(feature_tracks, start, estimate),
    )


def _has_precise_lens(cameras: Cameras) -> bool:
    """Returns whether the user or the file states the focal length more precisely than a shot could reveal it."""
    is_precise = cameras.focal_rel_ci is not None and cameras.focal_rel_ci <= MAX_FOCAL_SIGMA
    return cameras.focal_source == "given" or (cameras.focal_source == "metadata" and is_precise)


def _static_weights(graph: KeyframeGraph, estimate: ShotEstimate) -> Float[Tensor, "K N"]:
    """Scores from 0 to 1 how well each grid point fits a static scene, to catch motion that the masks missed."""
    noise_px = bundle.noise_px(estimate.errors_px(graph.problem) ** 2, graph.problem.weight, bundle.MIN_SIGMA_PX)
    return epipolar.static_by_residual(estimate.undistort(graph.problem), estimate.state, noise_px)


def _close_loops(
    graph: KeyframeGraph,
    estimate: ShotEstimate,
    free: FreeUnknowns,
    matcher: FeatureMatcher,
    feature_tracks: Sequence[Problem],
) -> tuple[KeyframeGraph, ShotEstimate, int]:
    """Adds the loop closures that agree with each other and with the flow, and runs bundle adjustment with them.

    Returns the new graph, the new estimate, and the number of loops that were accepted.
    """
    closed = estimate
    loops: list[Loop] = []
    for _ in range(MAX_LOOP_SEARCHES):
        start = closed
        found = LoopFinder(graph, start, matcher).find()
        closed, loops = _adjust_with_loops(graph, start, free, found, iterations=10)
        if np.ptp((closed.log_scale - start.log_scale).numpy()) < math.log(MAX_SETTLED_RESCALING):
            break
    closed, loops = _adjust_with_loops(graph, closed, free, loops, iterations=3)
    if not loops:
        return graph, estimate, 0

    # With little parallax, a wrong path can fit the flow better than the true one, so features have the last word.
    flow_error = max(_mean_error(graph, estimate), bundle.MIN_SIGMA_PX)
    if _mean_error(graph, closed) > MAX_LOOP_STRAIN * flow_error:
        errors = held_out.mean_errors(feature_tracks, estimate, closed)
        if errors is None or errors[1] > (1 + HELD_OUT_MARGIN) * errors[0]:
            return graph, estimate, 0
    return graph.with_edges([edge for loop in loops for edge in loop]), closed, len(loops)


def _adjust_with_loops(
    graph: KeyframeGraph, estimate: ShotEstimate, free: FreeUnknowns, loops: Sequence[Loop], iterations: int
) -> tuple[ShotEstimate, list[Loop]]:
    """Runs bundle adjustment with these loops, and returns its result and the loops that fit it."""
    if not loops:
        return estimate, []
    looped = graph.with_edges([edge for loop in loops for edge in loop])
    closed = sparse_bundle.adjust(looped, estimate, free, iterations)
    loop_errors = _edge_errors(looped, closed)[len(graph.problem.edges) :].view(-1, 2).amax(1)
    return closed, [loop for loop, error in zip(loops, loop_errors) if error < MAX_LOOP_ERROR_PX]


def _try_shutter(
    graph: KeyframeGraph, estimate: ShotEstimate, free: FreeUnknowns, feature_tracks: Sequence[Problem]
) -> tuple[ShotEstimate, FreeUnknowns]:
    """Repeats bundle adjustment with a rolling shutter, and keeps it only if held-out feature tracks fit better.

    Returns the chosen estimate, and the unknowns with which to continue.
    """
    with_readout = replace(free, readout=True)
    rolling = sparse_bundle.adjust(graph, estimate, with_readout, iterations=4)
    errors = held_out.mean_errors(feature_tracks, estimate, rolling)
    if errors is None or errors[1] >= (1 - HELD_OUT_MARGIN) * errors[0]:
        return estimate, free
    return rolling, with_readout


def _try_distortion(
    graph: KeyframeGraph, pinhole: ShotEstimate, free: FreeUnknowns, feature_tracks: Sequence[Problem]
) -> ShotEstimate:
    """Repeats bundle adjustment with radial lens distortion, and returns the result if it is convincing.

    The distortion must be significant but below `MAX_DISTORTION`, and held-out feature tracks must fit about as well as
    before. Otherwise `pinhole` is returned.
    """
    distorted = sparse_bundle.adjust(graph, pinhole, replace(free, distortion=True), iterations=6)
    strength = abs(distorted.lens.distortion)
    pinhole_px, distorted_px = (_mean_error(graph, estimate) for estimate in (pinhole, distorted))
    gain = (pinhole_px - distorted_px) / max(pinhole_px, bundle.MIN_SIGMA_PX)
    if strength >= MAX_DISTORTION or (strength < MIN_DISTORTION and gain < MIN_DISTORTION_GAIN):
        return pinhole

    errors = held_out.mean_errors(feature_tracks, pinhole, distorted)
    return distorted if errors and errors[1] < (1 + HELD_OUT_MARGIN / 2) * errors[0] else pinhole


def _mean_error(graph: KeyframeGraph, estimate: ShotEstimate) -> float:
    return float(_edge_errors(graph, estimate).nanmean())


def _edge_errors(graph: KeyframeGraph, estimate: ShotEstimate) -> Float[Tensor, " E"]:
    return sparse_bundle.median_errors(estimate.errors_px(graph.problem), graph.problem.weight)


def _seam_inlier_shares(graph: KeyframeGraph, estimate: ShotEstimate, tracks: Sequence[ClipTracks]) -> list[float]:
    """Returns, for each boundary between two clips, the share of the confident flow across it that fits the cameras.

    The share is 0 if hardly any of that flow is confident, as at a scene cut.
    """
    ends = graph.problem.edges.sort(dim=1).values
    shares = []
    for first in np.cumsum([len(clip_tracks.keyframes) for clip_tracks in tracks[:-1]]).tolist():
        seam = graph.problem.only((ends == torch.tensor([first - 1, first])).all(1))
        is_confident = seam.weight > bundle.CONFIDENT
        is_inlier = estimate.errors_px(seam)[is_confident] < seam_pose.INLIER_PX
        has_matches = is_confident.float().mean() >= 2 * seam_pose.MIN_MATCHED_SHARE
        shares.append(float(is_inlier.float().mean()) if has_matches else 0.0)
    return shares
