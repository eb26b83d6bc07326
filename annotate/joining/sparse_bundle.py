"""Bundle adjustment of a whole shot, in time and memory that grow linearly with the number of keyframes.

Residuals and Jacobians are those of the camera solver. Here, depths are eliminated for a batch of keyframes at a
time, and the reduced system is sparse. A keyframe has seven unknowns: translation, rotation, and the scale of its
stored depth. That depth is a prior, which carries the scale through frames without parallax. The readout time, ln f
and the distortion come last.
"""

import math
from dataclasses import dataclass, replace

import numpy as np
import torch
from jaxtyping import Float, Int
from scipy import sparse
from scipy.sparse.linalg import SuperLU, splu
from torch import Tensor

from ...shared.geometry.solver import cauchy_weight
from ...shared.process import heartbeat
from ..cameras.geometry import bundle
from ..cameras.geometry.bundle import Problem, State
from ..cameras.inputs.focal import SIGMA_INFLATION
from .graph import KeyframeGraph, ShotEstimate
from .lens import MAX_DISTORTION

POSE_PARAMS, KEYFRAME_PARAMS, LENS_PARAMS = 6, 7, 3
READOUT, FOCAL, DISTORTION = -3, -2, -1
"""The positions of the lens's unknowns."""
BATCH_KEYFRAMES = 32
DEPTH_SIGMA, MISSING_DEPTH_SIGMA = 0.3, 3.0
"""The relative standard deviation of a point's prior, with and without stored depth."""
MAX_SCALE_STEP = 0.3
"""The largest change in one iteration of a rotation in radians, and of the logarithm of a scale."""
CONVERGED_STEP = 1e-3
"""The solver stops once no such change is larger than this."""
RELATIVE_POSE_DAMPING = 100.0
"""Keeps the relative pose of keyframes that no flow connects. It is far below the weight of any measured edge."""
FOCAL_SIGMA = 0.15
"""The standard deviation of the prior on ln f. It only matters where the flow says nothing about the lens."""
READOUT_DAMPING = 100.0
"""Keeps the readout time of a camera that turns too evenly to reveal it."""


@dataclass(frozen=True, kw_only=True)
class FreeUnknowns:
    """Which unknowns are optimized, besides rotations and depths."""

    translations: bool = True
    focal: bool = True
    distortion: bool = False
    readout: bool = False


@dataclass(frozen=True, kw_only=True, eq=False)
class _BatchEquations:
    """The normal equations of bundle adjustment for a batch of B keyframes, after their depths were eliminated.

    Each keyframe has L local unknowns: the relative pose of each outgoing edge, the scale of its depth prior, the
    readout time, the focal length and the distortion.
    """

    keyframes: Int[Tensor, " B"]
    columns: Int[Tensor, "B W"]
    """The unknowns of the shot on which the local ones depend."""
    local_from_shot: Float[Tensor, "B L W"]
    hessian: Float[Tensor, "B L L"]
    gradient: Float[Tensor, "B L 1"]
    depth_step: Float[Tensor, "B N"]
    """The step of the inverse depths if no other unknown changes."""
    depth_response: Float[Tensor, "B L N"]
    """How much that step shrinks for a unit step of each local unknown."""


def adjust(graph: KeyframeGraph, estimate: ShotEstimate, free: FreeUnknowns, iterations: int) -> ShotEstimate:
    """Runs sparse bundle adjustment on a keyframe graph, for at most `iterations` reweighted Gauss-Newton steps."""
    columns = _free_columns(len(graph.keyframes), free)
    for _ in range(iterations):
        batches = _linearize(graph, estimate, free)
        hessian, gradient = _assemble(graph, estimate, batches)
        step = np.zeros_like(gradient)
        step[columns] = _factorize(hessian, columns).solve(gradient[columns])

        rotations_and_scales = step[:-LENS_PARAMS].reshape(-1, KEYFRAME_PARAMS)[:, 3:]
        largest = max(np.abs(rotations_and_scales).max(), np.abs(step[-LENS_PARAMS:]).max())
        if not math.isfinite(largest):
            break
        step *= MAX_SCALE_STEP / max(largest, MAX_SCALE_STEP)
        estimate = _apply_step(graph, estimate, batches, torch.from_numpy(step))
        if largest < CONVERGED_STEP:
            break
    return estimate


def focal_uncertainty(graph: KeyframeGraph, estimate: ShotEstimate, free: FreeUnknowns) -> float:
    """Estimates the relative standard deviation of the focal length from the Hessian of bundle adjustment."""
    columns = _free_columns(len(graph.keyframes), replace(free, focal=True, distortion=False))
    hessian, _ = _assemble(graph, estimate, _linearize(graph, estimate, free))
    unit_vector = np.zeros(len(columns))
    unit_vector[-1] = 1
    variance = _factorize(hessian, columns).solve(unit_vector)[-1]
    return SIGMA_INFLATION * math.sqrt(variance) if variance > 0 else math.inf


def median_errors(errors_px: Float[Tensor, "E N"], weight: Float[Tensor, "E N"]) -> Float[Tensor, " E"]:
    """Returns the median error of each edge's confident points; NaN for an edge that has none."""
    return torch.where(weight > bundle.CONFIDENT, errors_px, torch.nan).nanmedian(1).values


def _free_columns(num_keyframes: int, free: FreeUnknowns) -> Int[np.ndarray, " F"]:
    is_free = np.ones((num_keyframes, KEYFRAME_PARAMS), bool)
    is_free[:, :3] = free.translations
    is_free[0] = False  # the first keyframe defines the world and its unit
    return np.flatnonzero(np.append(is_free, (free.readout, free.focal, free.distortion)))


def _linearize(graph: KeyframeGraph, estimate: ShotEstimate, free: FreeUnknowns) -> list[_BatchEquations]:
    """Builds the normal equations of bundle adjustment in batches of keyframes, with the depths eliminated.

    The keyframes of a batch have the same number of edges, so nothing is padded.
    """
    problem = graph.problem
    sources = problem.edges[:, 0]
    edges_by_source = sources.argsort(stable=True)
    degrees = sources.bincount(minlength=len(graph.keyframes))
    starts = degrees.cumsum(0) - degrees

    # A stride of 7 samples edges of every length, because each keyframe adds six.
    sample = problem.only(torch.arange(len(sources)) % 7 == 0)
    noise_px = bundle.noise_px(estimate.errors_px(sample) ** 2, sample.weight, bundle.MIN_SIGMA_PX)

    batches = []
    for degree in degrees.unique().tolist():
        for keyframes in (degrees == degree).nonzero()[:, 0].split(BATCH_KEYFRAMES):
            heartbeat.report_progress()
            edge_indices = edges_by_source[starts[keyframes, None] + torch.arange(degree)].flatten()
            edges = problem.only(edge_indices)
            linear = _linearize_edges(edges, estimate, free, noise_px)
            batches.append(_eliminate_depths(graph, estimate, linear, keyframes, edges.edges[:, 1].view(-1, degree)))
    return batches


def _linearize_edges(
    problem: Problem, estimate: ShotEstimate, free: FreeUnknowns, noise_px: float
) -> bundle.Linearization:
    """Computes robustly weighted reprojection residuals, and their Jacobians.

    The Jacobian's columns are the target camera's pose, the readout time, the log focal length and the distortion.
    """
    shifts = estimate.shutter.shifts_per_readout(problem, estimate.state.focal).mT if free.readout else 0
    used, edges = problem.edges.unique(return_inverse=True)
    state = State(**{name: values[used] for name, values in vars(estimate.state).items()})
    problem = replace(estimate.undistort(problem), edges=edges)
    predicted = bundle.predict(problem, state)

    # An edge that is off as a whole, such as a new loop, gets a wider kernel. Otherwise it would count as an outlier.
    squared_error = predicted.squared_error()
    edge_error = median_errors(squared_error, problem.weight).sqrt().nan_to_num()
    kernel_px = edge_error.clamp(min=noise_px)[:, None]
    weight = problem.weight * bundle.in_front(predicted) * cauchy_weight(squared_error, kernel_px) / noise_px**2
    linear = bundle.linearize(problem, state, predicted, weight)

    # At each pixel, distortion acts like a zoom, so its Jacobian follows from those of the two cameras' zooms.
    by_target_zoom = linear.columns[:, 6]
    by_focal = linear.columns[:, 7]
    target_zoom = estimate.lens.zoom_per_distortion(problem.target - predicted.residual.mT)[:, None]
    source_zoom = estimate.lens.zoom_per_distortion(problem.points)
    by_distortion = by_target_zoom * target_zoom + (by_focal - by_target_zoom) * source_zoom
    by_readout = (shifts * weight.sqrt()[:, None]).expand_as(by_focal)
    by_lens = torch.stack((by_readout, by_focal, by_distortion), 1)
    return replace(linear, columns=torch.cat((linear.columns[:, :POSE_PARAMS], by_lens), 1))


def _eliminate_depths(
    graph: KeyframeGraph,
    estimate: ShotEstimate,
    linear: bundle.Linearization,
    keyframes: Int[Tensor, " B"],
    targets: Int[Tensor, "B D"],
) -> _BatchEquations:
    """Builds the normal equations of a batch of keyframes, and eliminates their depths by the Schur complement.

    Each keyframe has flow to D others, its row of `targets`. The depth prior and the pose damping are added here.
    """
    count, degree = targets.shape
    scale_index = POSE_PARAMS * degree  # the position of the prior's scale among the local unknowns
    size = scale_index + 1 + LENS_PARAMS

    def by_keyframe(values: Tensor) -> Tensor:
        return values.unflatten(0, (count, degree))

    # Add each edge's equations to those of its source keyframe.
    jacobian = linear.columns.flatten(2)
    edge_hessians = by_keyframe(jacobian @ jacobian.mT)
    edge_gradients = by_keyframe((linear.residual.flatten(1)[:, None] @ jacobian.mT).mT)
    edge_couplings = by_keyframe(bundle.dot(linear.columns, linear.depth[:, None]))
    hessian = torch.zeros(count, size, size, dtype=torch.float64)
    gradient = hessian.new_zeros(count, size, 1)
    coupling = torch.zeros(count, size, linear.depth.shape[-1])
    for edge in range(degree):
        unknowns = torch.tensor([*range(POSE_PARAMS * edge, POSE_PARAMS * (edge + 1)), *range(scale_index + 1, size)])
        hessian[:, unknowns[:, None], unknowns] += edge_hessians[:, edge]
        gradient[:, unknowns] += edge_gradients[:, edge]
        coupling.index_add_(1, unknowns, edge_couplings[:, edge])
    depth_hessian = by_keyframe(bundle.dot(linear.depth, linear.depth)).sum(1)
    depth_gradient = by_keyframe(bundle.dot(linear.depth, linear.residual)).sum(1)

    # Add the prior. Its residual is relative to the scale, so that shrinking the scene gains nothing.
    inverse_depth = estimate.state.inverse_depth[keyframes]
    residual, weight = _depth_prior(graph, estimate, keyframes)
    depth_hessian += weight
    depth_gradient += weight * residual
    coupling[:, scale_index] = -weight * inverse_depth
    hessian[:, scale_index, scale_index] = (weight * inverse_depth**2).sum(1)
    gradient[:, scale_index, 0] = -(weight * inverse_depth * residual).sum(1)

    damping = torch.full((count, POSE_PARAMS), RELATIVE_POSE_DAMPING)
    damping[:, :3] *= (graph.median_prior[keyframes] * estimate.log_scale[keyframes].exp()) ** 2
    hessian[:, :scale_index, :scale_index] += torch.diag_embed(damping.repeat(1, degree))

    response = coupling / depth_hessian[:, None]
    columns, local_from_shot = _local_unknowns(keyframes, targets, linear.adjoint, len(graph.keyframes))
    return _BatchEquations(
        keyframes=keyframes,
        columns=columns,
        local_from_shot=local_from_shot,
        hessian=hessian - response @ coupling.mT,
        gradient=gradient - response @ depth_gradient[..., None],
        depth_step=depth_gradient / depth_hessian,
        depth_response=response,
    )


def _depth_prior(
    graph: KeyframeGraph, estimate: ShotEstimate, keyframes: Int[Tensor, " B"]
) -> tuple[Float[Tensor, "B N"], Float[Tensor, "B N"]]:
    """Returns the residuals and robust weights of the prior that ties the inverse depths to the stored depth maps."""
    scale = estimate.log_scale[keyframes].exp()
    prior = graph.prior[keyframes]
    residual = scale * prior - estimate.state.inverse_depth[keyframes]
    relative_sigma = torch.where(graph.has_depth[keyframes], DEPTH_SIGMA, MISSING_DEPTH_SIGMA)
    sigma = relative_sigma * scale * prior.maximum(graph.median_prior[keyframes] / 2)
    return residual, cauchy_weight(residual**2, sigma) / sigma**2


def _local_unknowns(
    keyframes: Int[Tensor, " B"], targets: Int[Tensor, "B D"], adjoint: Float[Tensor, "E 8 7"], num_keyframes: int
) -> tuple[Int[Tensor, "B W"], Float[Tensor, "B L W"]]:
    """Finds where each keyframe's normal equations belong in the global system of bundle adjustment.

    A keyframe's equations use relative poses, whereas the global system uses absolute ones. Returns the global columns
    that each keyframe touches, and the Jacobian of its own unknowns with respect to those columns.
    """
    count, degree = targets.shape
    source = KEYFRAME_PARAMS * keyframes[:, None] + torch.arange(KEYFRAME_PARAMS)
    target_poses = (KEYFRAME_PARAMS * targets[..., None] + torch.arange(POSE_PARAMS)).flatten(1)
    lens = (KEYFRAME_PARAMS * num_keyframes + torch.arange(LENS_PARAMS)).expand(count, -1)
    columns = torch.cat((target_poses, source[:, POSE_PARAMS:], lens, source[:, :POSE_PARAMS]), 1)

    # The keyframe's own pose changes the relative poses of all its edges. The other unknowns map one to one.
    width = columns.shape[1]
    local_from_shot = torch.eye(width - POSE_PARAMS, width, dtype=torch.float64).repeat(count, 1, 1)
    pose_adjoint = adjoint[:, :POSE_PARAMS, :POSE_PARAMS].reshape(count, -1, POSE_PARAMS)
    local_from_shot[:, : POSE_PARAMS * degree, -POSE_PARAMS:] = pose_adjoint
    return columns, local_from_shot


def _assemble(
    graph: KeyframeGraph, estimate: ShotEstimate, batches: list[_BatchEquations]
) -> tuple[sparse.csc_array, Float[np.ndarray, " M"]]:
    """Sums the batches' normal equations into one sparse Hessian and gradient, and adds the scale and focal priors."""
    size = KEYFRAME_PARAMS * len(graph.keyframes) + LENS_PARAMS
    gradient = np.zeros(size)
    values, rows, columns = [], [], []
    for batch in batches:
        indices = batch.columns.numpy().astype(np.int32)
        np.add.at(gradient, indices, (batch.local_from_shot.mT @ batch.gradient)[..., 0].numpy())
        values.append((batch.local_from_shot.mT @ batch.hessian @ batch.local_from_shot).numpy().ravel())
        rows.append(indices.repeat(indices.shape[1]))
        columns.append(np.tile(indices, indices.shape[1]).ravel())
    hessian = sparse.csc_array((np.concatenate(values), (np.concatenate(rows), np.concatenate(columns))), (size, size))

    # The scale of the stored depth changes slowly.
    scales = sparse.csr_array(sparse.eye_array(size))[POSE_PARAMS::KEYFRAME_PARAMS]
    changes = sparse.diags_array(1 / graph.scale_sigmas) @ (scales[1:] - scales[:-1])
    gradient -= changes.T @ (np.diff(estimate.log_scale[:, 0].numpy()) / graph.scale_sigmas)

    hessian[READOUT, READOUT] += READOUT_DAMPING
    hessian[FOCAL, FOCAL] += 1 / FOCAL_SIGMA**2
    gradient[FOCAL] += math.log(graph.focal_prior_px / estimate.state.focal) / FOCAL_SIGMA**2
    return sparse.csc_array(hessian + changes.T @ changes), gradient


def _factorize(hessian: sparse.csc_array, columns: Int[np.ndarray, " F"]) -> SuperLU:
    """Factorizes the system of the free unknowns. More damping would freeze the slow drift that loops must correct."""
    system = hessian[:, columns][columns]
    system = sparse.csc_array(system + sparse.diags_array(1e-10 * np.abs(system.diagonal()) + 1e-4))
    return splu(system, permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0, options={"SymmetricMode": True})


def _apply_step(
    graph: KeyframeGraph, estimate: ShotEstimate, batches: list[_BatchEquations], step: Float[Tensor, " M"]
) -> ShotEstimate:
    """Applies a Gauss-Newton update to the poses, depth scales and lens, and back-substitutes it for the depths."""
    state = estimate.state
    translation_step, rotation_step, scale_step = step[:-LENS_PARAMS].view(-1, KEYFRAME_PARAMS).split(3, dim=1)
    log_scale = estimate.log_scale + scale_step.float()

    depth_step = torch.zeros_like(state.inverse_depth)
    for batch in batches:
        local_step = (batch.local_from_shot @ step[batch.columns, None]).float()
        depth_step[batch.keyframes] = batch.depth_step - (local_step.mT @ batch.depth_response)[:, 0]
    median = graph.median_prior * log_scale.exp()
    longest_step = state.inverse_depth.maximum(median) / 2
    inverse_depth = state.inverse_depth + depth_step.clamp(-longest_step, longest_step)

    update = bundle.rotate(rotation_step)
    state = State(
        rotation=update @ state.rotation,
        translation=(update @ (state.translation + translation_step)[..., None])[..., 0],
        inverse_depth=inverse_depth.clamp(1e-3 * median, bundle.MAX_INVERSE_DEPTH * median),
        log_focal=state.log_focal + step[FOCAL],
    )
    distortion = float((estimate.lens.distortion + step[DISTORTION]).clamp(-MAX_DISTORTION, MAX_DISTORTION))
    lens = replace(estimate.lens, distortion=distortion)
    shutter = replace(estimate.shutter, readout=float((estimate.shutter.readout + step[READOUT]).clamp(-1, 1)))
    return ShotEstimate(state=state, lens=lens, shutter=shutter, log_scale=log_scale)
