"""Dense bundle adjustment of poses, focal lengths and inverse depths on optical flow, by the Schur complement.

Every keyframe carries the same grid of N points. For an edge i -> j and a ray x of i, with d its inverse depth,

    Y = R_ij x + t_ij d,   p = (Y1, Y2) / Y3,   residual r = target - (f_j p + center).

The unknowns of a keyframe are (v, w, s), applied as R <- e^w R, t <- e^w t + v, f <- e^s f; the zoom s is free only on
request. One ln f that all keyframes share comes last. Poses are `cam_from_world` here, because the update acts on that.
Points have single precision; the cameras and their reduced system have double.
"""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Bool, Float, Int
from torch import Tensor

from ....shared import camera
from ....shared.geometry.solver import cauchy_weight

MAX_INVERSE_DEPTH = 100.0
"""The largest inverse depth, as a multiple of the median. Rocks in front of a mountainside come close to it."""
NEAR_Z = 0.05
"""The near plane of projection, as a share of a point's depth in its source camera. Smaller depths are clamped."""
MIN_DEPTH_RATIO = 0.1
"""A point counts as behind the target camera if its depth there is less than this share of that in the source."""
BEHIND_COST = 9.0
"""The robust cost that a point behind the camera counts with, in place of that of its residual."""
PRIOR_OUTLIER = 0.5
"""The scale of the prior's Cauchy kernel, in ln of depth."""
MIN_SIGMA_PX, MAX_SIGMA_PX = 0.15, 4.0
"""The range of the scale of the robust kernel."""
SIGMA_PER_MEDIAN = 1.2
"""The scale of the robust kernel in median residuals."""
MAX_POSE_STEP, MAX_LOG_FOCAL_STEP = 0.3, 0.15
"""The largest change in one iteration of a pose parameter, and of ln f."""
CONFIDENT = 0.3
"""The weight above which the flow at a point counts as confident."""
PARAMS_PER_KEYFRAME = 7
"""The number of unknowns of one keyframe: translation, rotation and zoom."""
ZOOM_SIGMA = 1e-3
"""The standard deviation of the change of a zoom's speed from one frame to the next, in ln f a frame."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Problem:
    """The measurements of dense bundle adjustment: where optical flow takes each keyframe's grid points, with weights.

    An edge is a pair of a source keyframe and a target keyframe.
    """

    points: Float[Tensor, "N 2"]
    grid: tuple[int, int]
    edges: Int[Tensor, "E 2"]
    target: Float[Tensor, "E N 2"]
    weight: Float[Tensor, "E N"]
    size: tuple[int, int]
    """Height and width in pixels."""
    prior: Float[Tensor, "K N"] | None = None
    """A network's inverse depth, each keyframe in a unit of its own; 0 where it is not known."""
    certainty: Float[Tensor, "E N"] | None = None
    """A further factor of the weights, from the flow model's uncertainty. It enters only through `solver_weight`."""

    @property
    def solver_weight(self) -> Float[Tensor, "E N"]:
        return self.weight if self.certainty is None else self.weight * self.certainty

    def intrinsics(self, focal: Float[Tensor, " E"]) -> Float[Tensor, "E 1 4"]:
        """Builds intrinsics for these focal lengths, with square pixels and a centered principal point."""
        return torch.stack((focal, focal, *(torch.full_like(focal, side / 2) for side in self.size[::-1])), -1)[:, None]

    def to(self, device: str) -> "Problem":
        """Moves the problem to a device. States that start from it are on that device too."""
        return replace(
            self, **{name: value.to(device) for name, value in vars(self).items() if isinstance(value, Tensor)}
        )

    def only(self, keep: Bool[Tensor, " E"] | Int[Tensor, " kept"]) -> "Problem":
        """Returns the problem with only the edges that `keep` selects, as a mask or as indices."""
        certainty = None if self.certainty is None else self.certainty[keep]
        return replace(
            self, edges=self.edges[keep], target=self.target[keep], weight=self.weight[keep], certainty=certainty
        )

    def sum_by_source(self, values: Float[Tensor, "E N"], num_keyframes: int) -> Float[Tensor, "K N"]:
        """Sums each grid point's values over the edges that start in its keyframe."""
        return values.new_zeros(num_keyframes, len(self.points)).index_add(0, self.edges[:, 0], values)

    def find_confident(self, num_keyframes: int) -> Float[Tensor, "K N"]:
        """Marks with 1 the grid points that have confident flow to another keyframe."""
        return self.sum_by_source((self.weight > CONFIDENT).float(), num_keyframes).clamp(max=1)

    def to_maps(self, values: Float[Tensor, "*keyframes N"]) -> Float[np.ndarray, "K rows columns"]:
        return values.cpu().numpy().reshape(-1, *self.grid)

    @property
    def prior_maps(self) -> Float[np.ndarray, "K rows columns"] | None:
        """The network's inverse depth on each keyframe's grid, if there is any."""
        return None if self.prior is None else self.to_maps(self.prior)

    def subsample(self) -> "Problem":
        """Returns a cheaper bundle adjustment problem, with about a quarter of the points and no depth prior."""
        kept = torch.arange(len(self.points), device=self.points.device).view(self.grid)[::2, ::2]
        grid = (kept.shape[0], kept.shape[1])
        kept = kept.flatten()
        return replace(
            self,
            grid=grid,
            points=self.points[kept],
            target=self.target[:, kept],
            weight=self.weight[:, kept],
            certainty=None if self.certainty is None else self.certainty[:, kept],
            prior=None,
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class State:
    """The unknowns of bundle adjustment: poses, focal lengths and inverse depths."""

    rotation: Float[Tensor, "K 3 3"]
    translation: Float[Tensor, "K 3"]
    inverse_depth: Float[Tensor, "K N"]
    log_focal: Float[Tensor, " K"]

    @classmethod
    def start(cls, problem: Problem, num_keyframes: int, focal: float, inverse_depth: float = 1.0) -> "State":
        """Creates an initial state for bundle adjustment, with identity poses and the same inverse depth everywhere."""
        num_points = len(problem.points)
        rotation = torch.eye(3, dtype=torch.float64, device=problem.points.device).repeat(num_keyframes, 1, 1)
        return cls(
            rotation=rotation,
            translation=rotation.new_zeros(num_keyframes, 3),
            inverse_depth=problem.points.new_full((num_keyframes, num_points), inverse_depth),
            log_focal=rotation.new_full((num_keyframes,), math.log(focal)),
        )

    @property
    def focal(self) -> float:
        """The focal length in pixels; for a zoom, the geometric mean over keyframes."""
        return float(self.log_focal.mean().exp())

    @property
    def zoom(self) -> float:
        """The longest focal length over the shortest."""
        return float((self.log_focal.max() - self.log_focal.min()).exp())

    @property
    def centers(self) -> Float[Tensor, "K 3"]:
        """The positions of the cameras in the world."""
        return -(self.rotation.mT @ self.translation[..., None])[..., 0]

    def cam_from_world(self) -> Float[Tensor, "K 4 4"]:
        pose = torch.eye(4).to(self.rotation).repeat(len(self.rotation), 1, 1)
        pose[:, :3, :3] = self.rotation
        pose[:, :3, 3] = self.translation
        return pose


@dataclass(frozen=True, kw_only=True, eq=False)
class PosePrior:
    """Poses from another source, which decide whatever the flow leaves open. Their unit and origin do not matter."""

    world_from_cam: Float[Tensor, "K 4 4"]
    sigma: float
    """Their standard deviation, in radians and in median depths, as if they were measured once for each grid point."""

    def only(self, frames: list[int]) -> "PosePrior":
        return replace(self, world_from_cam=self.world_from_cam[frames])

    def residuals(self, state: State) -> Float[Tensor, "K 6"]:
        """Returns the updates (v, w) that would move each camera to its prior, after scaling that to the state."""
        centers = state.centers - state.centers.mean(0)
        wanted = self.world_from_cam[:, :3, 3] - self.world_from_cam[:, :3, 3].mean(0)
        scale = (centers * wanted).sum().clamp(min=0) / wanted.square().sum().clamp(min=1e-30)
        shifts = (state.rotation @ (centers - scale * wanted)[..., None])[..., 0]
        turns = logarithm((state.rotation @ self.world_from_cam[:, :3, :3]).mT)
        return torch.cat((shifts, turns), 1)


@dataclass(frozen=True, kw_only=True)
class SolverSettings:
    """The settings of one bundle adjustment: which unknowns are optimized, with which priors, and for how long."""

    iterations: int
    free: Bool[Tensor, " K"] | None = None
    """True for the keyframes whose poses are optimized. With None, these are all but the first."""
    translations: bool = True
    """Whether translations are optimized. False gives the rotation model, in which depth has no effect."""
    depths: bool = True
    focal_prior: tuple[float, float] | None = None
    """The mean and standard deviation of the prior on ln f; None: the focal length is fixed."""
    zoom_frames: list[int] | None = None
    """The keyframes' frame numbers. If set, each free keyframe gets its own focal length, smoothed over time."""
    prior_sigma: float | None = None
    """Relative standard deviation of the problem's prior on inverse depth; None: it is not used."""
    pose_prior: PosePrior | None = None
    damping: float = 1e-6
    """Levenberg damping, relative to the diagonal of the cameras' Hessian.

    It is tiny because the Schur complement has a smaller diagonal: 1e-4 freezes ln f.
    """
    smoothing: float = 1e-4
    """The pull of inverse depth towards its neighbors. More biases the focal length: by 5 % at 0.002."""
    tolerance: float = 1e-4


@dataclass(frozen=True, kw_only=True)
class Fit:
    """The quality of a solution: the noise scale, and the standard deviation of ln f (0 if it was not free)."""

    sigma_px: float
    focal_std: float = 0.0


@dataclass(frozen=True, kw_only=True, eq=False)
class Linearization:
    """The reprojection residuals and Jacobians of every keyframe pair, scaled by the square roots of their weights.

    `columns` is the Jacobian with respect to the target keyframe's translation, rotation and zoom, and the shared log
    focal length. Multiplying it by `adjoint` gives the Jacobian for the source keyframe. `depth` is the Jacobian with
    respect to each point's inverse depth.
    """

    residual: Float[Tensor, "E 2 N"]
    columns: Float[Tensor, "E C 2 N"]
    depth: Float[Tensor, "E 2 N"]
    adjoint: Float[Tensor, "E 8 7"]


def cross_matrix(v: Float[Tensor, "*batch 3"]) -> Float[Tensor, "*batch 3 3"]:
    """Returns the skew-symmetric matrix [v]x, for which [v]x w = v x w."""
    x, y, z = v.unbind(-1)
    zero = torch.zeros_like(x)
    return torch.stack((zero, -z, y, z, zero, -x, -y, x, zero), -1).unflatten(-1, (3, 3))


def rotate(w: Float[Tensor, "*batch 3"]) -> Float[Tensor, "*batch 3 3"]:
    """Converts rotation vectors to rotation matrices (the exponential map of SO(3))."""
    return torch.linalg.matrix_exp(cross_matrix(w))


def logarithm(rotation: Float[Tensor, "K 3 3"]) -> Float[Tensor, "K 3"]:
    """Converts matrices of rotations by less than 180° to rotation vectors (the logarithm in SO(3))."""
    skew = (rotation - rotation.mT) / 2
    vector = torch.stack((skew[:, 2, 1], skew[:, 0, 2], skew[:, 1, 0]), -1)
    sine = vector.norm(dim=-1, keepdim=True)
    angle = torch.atan2(sine[:, 0], (rotation.diagonal(dim1=1, dim2=2).sum(1) - 1) / 2)[:, None]
    return torch.where(sine > 1e-9, vector * angle / sine.clamp(min=1e-9), vector)


def rays(problem: Problem, state: State) -> Float[Tensor, "E 3 N"]:
    """Returns the viewing rays of the grid points in each edge's source keyframe, with z = 1."""
    intrinsics = problem.intrinsics(state.log_focal.exp().to(problem.points))
    return camera.rays(problem.points, intrinsics).mT.contiguous().index_select(0, problem.edges[:, 0])


def relative_poses(state: State, edges: Int[Tensor, "E 2"]) -> tuple[Float[Tensor, "E 3 3"], Float[Tensor, "E 3"]]:
    """Returns the rotation and the translation from each edge's source camera to its target camera."""
    i, j = edges.T
    rotation = state.rotation[j] @ state.rotation[i].transpose(-1, -2)
    translation = state.translation[j] - (rotation @ state.translation[i][..., None])[..., 0]
    return rotation, translation


class Reprojection(NamedTuple):
    """The grid points of each source keyframe as seen from a target keyframe, and their reprojection residuals."""

    residual: Float[Tensor, "E 2 N"]
    points: Float[Tensor, "E 3 N"]
    """The points in the target camera, in units of their depth in the source camera."""

    def squared_error(self) -> Float[Tensor, "E N"]:
        return dot(self.residual, self.residual)


def predict(problem: Problem, state: State) -> Reprojection:
    """Reprojects each keyframe's grid points into its paired keyframes, and compares them with the flow."""
    rotation, translation = (part.to(problem.points) for part in relative_poses(state, problem.edges))
    focal = state.log_focal.exp().to(problem.points)[problem.edges[:, 1]]
    d = state.inverse_depth[problem.edges[:, 0]]
    y = torch.addcmul(rotation @ rays(problem, state), translation[..., None], d[:, None])
    return Reprojection(
        residual=(-camera.project(y.mT, problem.intrinsics(focal), NEAR_Z) + problem.target).mT, points=y
    )


def in_front(predicted: Reprojection) -> Bool[Tensor, "E N"]:
    """Returns a mask of the reprojected points that lie in front of the target camera."""
    return predicted.points[:, 2] >= MIN_DEPTH_RATIO


def linearize(problem: Problem, state: State, predicted: Reprojection, weight: Float[Tensor, "E N"]) -> Linearization:
    """Computes the weighted reprojection residuals and their Jacobians, for a Gauss-Newton step of bundle adjustment.

    The Jacobians are with respect to the camera poses, the focal lengths and the inverse depths.
    """
    residual, y = predicted
    rotation, translation = relative_poses(state, problem.edges)
    adjoint = _adjoint(rotation, translation)
    rotation = rotation.to(weight)
    translation = translation.to(weight)
    focal = state.log_focal.exp().to(weight)[problem.edges[:, 1]]

    # Each Jacobian is that of the projection times the derivative of the point Y in the target camera: d v + w x Y for
    # the target's pose, t for the inverse depth d, and -R (x1, x2, 0) for ln f, which also scales the image.
    root = weight.sqrt()
    x = rays(problem, state)
    root_focal = root * focal[:, None]
    z = y[:, 2].clamp(min=NEAR_Z)
    p = y[:, :2] / z[:, None]
    scale = root_focal / z
    scaled_p = scale[:, None] * p

    def to_pixel_motion(motion: Float[Tensor, "E 3 #N"]) -> Float[Tensor, "E 2 N"]:
        return camera.projected_motion(y.mT, motion.mT, problem.intrinsics(focal), NEAR_Z).mT * root[:, None]

    # Columns 0 to 2 are the translation, 3 to 5 the rotation, 6 the target's zoom, and 7 the shared ln f.
    scaled_d = scale * state.inverse_depth[problem.edges[:, 0]]
    scaled_y = scale[:, None] * y
    columns = x.new_zeros(len(y), PARAMS_PER_KEYFRAME + 1, 2, y.shape[2])
    columns[:, 0, 0] = columns[:, 1, 1] = scaled_d
    columns[:, 2] = -scaled_d[:, None] * p
    columns[:, 3] = -scaled_p * y[:, 1:2]
    columns[:, 3, 1] -= scaled_y[:, 2]
    columns[:, 4] = scaled_p * y[:, :1]
    columns[:, 4, 0] += scaled_y[:, 2]
    columns[:, 5, 0] = -scaled_y[:, 1]
    columns[:, 5, 1] = scaled_y[:, 0]
    columns[:, 6] = root_focal[:, None] * p
    columns[:, 7] = columns[:, 6] - to_pixel_motion(rotation[:, :, :2] @ x[:, :2])
    return Linearization(
        residual=root[:, None] * residual,
        columns=columns,
        depth=to_pixel_motion(translation[..., None]),
        adjoint=adjoint,
    )


def _adjoint(rotation: Float[Tensor, "E 3 3"], translation: Float[Tensor, "E 3"]) -> Float[Tensor, "E 8 7"]:
    """Returns, for each camera pair, the matrix that turns the target camera's Jacobian into the source camera's.

    It expresses a small update of the source camera i as the update of the target camera j that has the same effect on
    the reprojection. `rotation` and `translation` are the pair's relative pose (R, t).
    """
    # For translation v, rotation w and zoom s: w_j = -R w_i, v_j = -R v_i - t x R w_i, s_j = -s_i, and ln f = s_i.
    adjoint = rotation.new_zeros(len(rotation), PARAMS_PER_KEYFRAME + 1, PARAMS_PER_KEYFRAME)
    adjoint[:, :3, :3] = adjoint[:, 3:6, 3:6] = -rotation
    adjoint[:, :3, 3:6] = -cross_matrix(translation) @ rotation
    adjoint[:, 6, 6] = -1
    adjoint[:, 7, 6] = 1
    return adjoint


def dot(a: Float[Tensor, "*_ 2 N"], b: Float[Tensor, "*_ 2 N"]) -> Float[Tensor, "*_ N"]:
    """Computes dot products of 2-D vectors. A sum over their dimension of two would take three times as long."""
    return torch.addcmul(a[..., 0, :] * b[..., 0, :], a[..., 1, :], b[..., 1, :])


def _estimate_noise(problem: Problem, predicted: Reprojection) -> float:
    return noise_px(predicted.squared_error(), problem.weight, MIN_SIGMA_PX)


def noise_px(squared: Tensor, weight: Tensor, least: float) -> float:
    """Estimates the robust kernel's scale in pixels from the median residual of confident flow, at least `least`."""
    confident = squared[weight > CONFIDENT]
    samples = confident if len(confident) else squared
    return float((SIGMA_PER_MEDIAN * samples.median().sqrt()).clamp(least, MAX_SIGMA_PX))


def cost(problem: Problem, predicted: Reprojection, sigma_px: float) -> float:
    """Returns the weighted mean of the Cauchy cost ln(1 + |r|²/σ²) of the reprojection residuals."""
    point_costs = torch.where(in_front(predicted), torch.log1p(predicted.squared_error() / sigma_px**2), BEHIND_COST)
    weight = problem.solver_weight
    return float((weight * point_costs).sum() / weight.sum().clamp(min=1e-9))


@dataclass(frozen=True, kw_only=True, eq=False)
class SchurSparsity:
    """The sparsity pattern of the Schur complement: the camera parameters that each keyframe's depths interact with.

    These are the keyframe's own pose, the shared focal length, and the poses of the keyframes that it has flow to. With
    29 keyframes they are a sixth of all parameters, so eliminating the depths is that much cheaper.
    """

    columns: Int[Tensor, "K W"]
    """The column indices of each keyframe.

    Keyframes with fewer edges are padded with M, an index beyond the last column.
    """
    rank: Int[Tensor, " E"]
    """The index of each edge among those from the same keyframe."""

    @classmethod
    def of(cls, edges: Int[Tensor, "E 2"], num_keys: int) -> "SchurSparsity":
        """Builds the sparsity pattern of the Schur complement from the edges of the keyframe graph.

        Each keyframe gets 8 + 7 n columns, where n is the largest number of edges that leave any keyframe.
        """
        i, j = edges.T
        rank = ((i[:, None] == i).tril(-1)).sum(1)
        pose_columns = torch.arange(PARAMS_PER_KEYFRAME * num_keys, device=i.device).view(-1, PARAMS_PER_KEYFRAME)
        size = PARAMS_PER_KEYFRAME * num_keys + 1
        target_columns = i.new_full((num_keys, int(rank.max()) + 1, PARAMS_PER_KEYFRAME), size)
        target_columns[i, rank] = pose_columns[j]
        return cls(
            columns=torch.cat((pose_columns, pose_columns[:, :1] * 0 + size - 1, target_columns.flatten(1)), 1),
            rank=rank,
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class DepthBlocks:
    """The blocks of the normal equations that involve inverse depths."""

    sparsity: SchurSparsity
    mixed: Float[Tensor, "K W N"]
    """The block Eᵀ, which couples the inverse depths with the unknowns that `sparsity` names."""
    diagonal: Float[Tensor, "K N"]
    gradient: Float[Tensor, "K N"]


@dataclass(frozen=True, kw_only=True, eq=False)
class NormalEquations:
    """The normal equations of bundle adjustment, split into camera and depth blocks for the Schur complement.

    With the camera update x and the depth update d, they are B x + Eᵀ d = g and E x + C d = g_d.
    """

    hessian: Float[Tensor, "M M"]
    gradient: Float[Tensor, " M"]
    depths: DepthBlocks | None
    """The blocks of the inverse depths; None if those are fixed."""


def normal_equations(
    problem: Problem,
    state: State,
    sigma_px: float,
    sparsity: SchurSparsity | None,
    predicted: Reprojection | None = None,
) -> NormalEquations:
    """Builds the robustly weighted normal equations for one Gauss-Newton step of bundle adjustment.

    The camera block has 7 columns per keyframe, and a last one for the shared log focal length. Without `sparsity`, the
    depths are held fixed.
    """
    predicted = predicted or predict(problem, state)
    weight = (
        problem.solver_weight * in_front(predicted) * cauchy_weight(predicted.squared_error(), sigma_px) / sigma_px**2
    )
    linear = linearize(problem, state, predicted, weight)

    # Each edge adds a block for its source camera, its target camera and the shared focal length.
    i, j = problem.edges.T
    size = PARAMS_PER_KEYFRAME * len(state.rotation) + 1
    pose_columns = torch.arange(size - 1, device=i.device).view(-1, PARAMS_PER_KEYFRAME)
    edge_columns = torch.cat((pose_columns[i], pose_columns[j], i[:, None] * 0 + size - 1), 1)
    to_both_cameras = torch.cat(
        (linear.adjoint, torch.eye(PARAMS_PER_KEYFRAME + 1).to(linear.adjoint).expand(len(i), -1, -1)), 2
    )
    columns = linear.columns.flatten(2)
    blocks = to_both_cameras.mT @ (columns @ columns.mT).to(to_both_cameras) @ to_both_cameras
    gradients = (linear.residual.flatten(1)[:, None] @ columns.mT).to(to_both_cameras) @ to_both_cameras

    zeros = to_both_cameras.new_zeros
    flat_index = edge_columns[:, :, None] * size + edge_columns[:, None, :]
    return NormalEquations(
        hessian=zeros(size * size).index_add_(0, flat_index.flatten(), blocks.flatten()).view(size, size),
        gradient=zeros(size).index_add_(0, edge_columns.flatten(), gradients.flatten()),
        depths=None if sparsity is None else _build_depth_blocks(linear, i, sparsity),
    )


def _build_depth_blocks(linear: Linearization, i: Int[Tensor, " E"], sparsity: SchurSparsity) -> DepthBlocks:
    """Builds the blocks of the normal equations that involve inverse depths. `i` is each edge's source keyframe."""
    num_keys, width = sparsity.columns.shape
    num_points = linear.depth.shape[2]
    zeros = linear.depth.new_zeros
    products = dot(linear.columns, linear.depth[:, None])
    mixed = zeros(num_keys, width, num_points)

    # The first rows couple a keyframe's depths with its own pose and with ln f.
    source_rows = PARAMS_PER_KEYFRAME + 1
    source_from_target = F.pad(linear.adjoint, (0, 1)).mT.to(products)
    source_from_target[:, PARAMS_PER_KEYFRAME, PARAMS_PER_KEYFRAME] = 1
    mixed[:, :source_rows] = zeros(num_keys, source_rows, num_points).index_add_(0, i, source_from_target @ products)

    # The other rows couple them with the poses of its target keyframes.
    target_blocks = mixed[:, source_rows:].unflatten(1, (-1, PARAMS_PER_KEYFRAME))
    target_blocks[i, sparsity.rank] = products[:, :PARAMS_PER_KEYFRAME]
    return DepthBlocks(
        sparsity=sparsity,
        mixed=mixed,
        diagonal=zeros(num_keys, num_points).index_add_(0, i, dot(linear.depth, linear.depth)),
        gradient=zeros(num_keys, num_points).index_add_(0, i, dot(linear.depth, linear.residual)),
    )


def solve_step(
    normal: NormalEquations, columns: Int[Tensor, " F"], damping: float
) -> tuple[Float[Tensor, " M"], Float[Tensor, "K N"] | None, Float[Tensor, "F F"]]:
    """Solves the damped normal equations by the Schur complement. `columns` indexes the free camera parameters.

    Returns the camera update, the inverse depth update (None if depths are fixed), and the reduced camera matrix.
    """
    depths = normal.depths
    hessian, gradient = normal.hessian, normal.gradient
    if depths is not None:
        hessian, gradient = _eliminate_depths(normal, depths)

    damping_terms = damping * normal.hessian.diagonal()[columns].clamp(min=1e-3) + 1e-6
    system = hessian.index_select(0, columns).index_select(1, columns) + torch.diag(damping_terms)
    step = torch.zeros_like(normal.gradient)
    step[columns] = torch.linalg.solve_ex(system, gradient[columns])[0].nan_to_num()
    if depths is None:
        return step, None, system

    # Substitute the camera update back to get that of the depths.
    coupled_steps = F.pad(step, (0, 1))[depths.sparsity.columns].to(depths.mixed)
    camera_effect = (coupled_steps[:, None] @ depths.mixed)[:, 0]
    return step, (depths.gradient - camera_effect) / depths.diagonal, system


def _eliminate_depths(normal: NormalEquations, depths: DepthBlocks) -> tuple[Float[Tensor, "M M"], Float[Tensor, " M"]]:
    """Eliminates the depths by the Schur complement, and returns the reduced Hessian and gradient of the cameras."""
    columns = depths.sparsity.columns
    scaled = depths.mixed * (-1 / depths.diagonal[:, None])

    # An extra row and column absorb the padding of `SchurSparsity`.
    hessian = F.pad(normal.hessian, (0, 1, 0, 1))
    gradient = F.pad(normal.gradient, (0, 1))
    flat_index = (columns[:, :, None] * len(hessian) + columns[:, None]).flatten()
    hessian.view(-1).index_add_(0, flat_index, (scaled @ depths.mixed.mT).to(hessian).flatten())
    gradient.index_add_(0, columns.flatten(), (depths.gradient[:, None] @ scaled.mT).to(hessian).flatten())
    return hessian[:-1, :-1], gradient[:-1]


def neighbor_mean(d: Float[Tensor, "K N"], grid: tuple[int, int]) -> Float[Tensor, "K N"]:
    """Averages each grid point's 3x3 neighborhood. At the border, it averages the neighbors that exist."""
    image = d.view(-1, 1, *grid)
    return torch.nn.functional.avg_pool2d(image, 3, 1, 1, count_include_pad=False).view_as(d)


def solve(problem: Problem, state: State, settings: SolverSettings) -> tuple[State, Fit]:
    """Runs bundle adjustment by iteratively reweighted Gauss-Newton, until it converges or runs out of iterations.

    Returns the optimized cameras and depths, and the quality of their fit.
    """
    columns = _free_columns(len(state.rotation), settings).to(problem.edges.device)
    sparsity = SchurSparsity.of(problem.edges, len(state.rotation)) if settings.depths else None
    predicted = predict(problem, state)
    sigma = _estimate_noise(problem, predicted)
    previous_cost = cost(problem, predicted, sigma)
    system = None

    for iteration in range(settings.iterations):
        if iteration and iteration % 3 == 0:
            new_sigma = _estimate_noise(problem, predicted)
            if new_sigma != sigma:
                previous_cost = cost(problem, predicted, new_sigma)
            sigma = new_sigma

        normal = _regularize(normal_equations(problem, state, sigma, sparsity, predicted), problem, state, settings)
        step, depth_step, system = solve_step(normal, columns, settings.damping)
        state = _apply_step(state, step, depth_step)
        predicted = predict(problem, state)
        current_cost = cost(problem, predicted, sigma)
        if abs(previous_cost - current_cost) < settings.tolerance * previous_cost:
            break
        previous_cost = current_cost

    focal_std = _last_std(system) if settings.focal_prior and system is not None else 0.0
    return state, Fit(sigma_px=_estimate_noise(problem, predicted), focal_std=focal_std)


def _last_std(system: Float[Tensor, "F F"]) -> float:
    """Returns the standard deviation of the last unknown (ln f) of a Hessian, or infinity if it is unconstrained."""
    last = torch.zeros_like(system[0])
    last[-1] = 1
    variance = float(torch.linalg.solve_ex(system, last)[0][-1])
    return math.sqrt(variance) if 0 <= variance < math.inf else math.inf


def _free_columns(num_keys: int, settings: SolverSettings) -> Int[Tensor, " F"]:
    """Returns the indices of the camera parameters that the settings allow to change."""
    free = settings.free if settings.free is not None else torch.arange(num_keys) > 0
    pose = free[:, None].repeat(1, PARAMS_PER_KEYFRAME)
    pose[:, :3] &= settings.translations
    pose[:, 6] &= settings.zoom_frames is not None
    return torch.cat((pose.flatten(), torch.tensor([settings.focal_prior is not None]))).nonzero()[:, 0]


def _regularize(normal: NormalEquations, problem: Problem, state: State, settings: SolverSettings) -> NormalEquations:
    """Adds the regularizers to the normal equations: the priors, and the smoothness of zoom and depth."""
    hessian = normal.hessian.clone()
    gradient = normal.gradient.clone()
    depths = normal.depths
    zooms = slice(PARAMS_PER_KEYFRAME - 1, None, PARAMS_PER_KEYFRAME)

    if settings.focal_prior is not None:
        mean, std = settings.focal_prior
        mean_jacobian = torch.zeros_like(gradient)
        mean_jacobian[zooms] = 1 / len(state.log_focal)
        mean_jacobian[-1] = 1
        hessian += mean_jacobian[:, None] * mean_jacobian / std**2
        gradient += mean_jacobian * (mean - state.log_focal.mean()) / std**2

    if settings.pose_prior is not None:
        weight = len(problem.points) / settings.pose_prior.sigma**2
        hessian.diagonal()[:-1].view(-1, PARAMS_PER_KEYFRAME)[:, :6] += weight
        gradient[:-1].view(-1, PARAMS_PER_KEYFRAME)[:, :6] += weight * settings.pose_prior.residuals(state)

    if settings.zoom_frames is not None:
        bending = _bending(hessian.new_tensor(settings.zoom_frames)) / ZOOM_SIGMA**2
        hessian[zooms, zooms] += bending
        gradient[zooms] -= bending @ state.log_focal

    if depths is not None:
        smooth = settings.smoothing * depths.diagonal.median()
        to_neighbors = neighbor_mean(state.inverse_depth, problem.grid) - state.inverse_depth
        if problem.prior is not None and settings.prior_sigma is not None:
            depths = _add_depth_prior(depths, problem.prior, state.inverse_depth, settings.prior_sigma)
        depths = replace(
            depths, diagonal=depths.diagonal + smooth + 1e-6, gradient=depths.gradient + smooth * to_neighbors
        )
    return NormalEquations(hessian=hessian, gradient=gradient, depths=depths)


def _bending(times: Float[Tensor, " K"]) -> Float[Tensor, "K K"]:
    """Builds a smoothness penalty: the matrix Q for which vᵀ Q v integrates the squared second derivative of v.

    The values v are given at `times`, which need not be sorted.
    """
    times, order = times.sort()
    speed = torch.eye(len(times)).to(times)[order].diff(dim=0) / times.diff()[:, None]
    change = speed.diff(dim=0)
    return change.mT @ (change / ((times[2:] - times[:-2]) / 2)[:, None])


def _add_depth_prior(
    depths: DepthBlocks, prior: Float[Tensor, "K N"], d: Float[Tensor, "K N"], sigma: float
) -> DepthBlocks:
    """Adds a robust term to the normal equations that pulls the inverse depths `d` towards a network's prediction.

    The prediction is first scaled to each keyframe. The flow's weight grows with the square of the parallax and this
    term's does not, so the prior fades where it is not needed.
    """
    has_prior = prior > 0
    log_ratio = (d / prior.clamp(min=1e-6)).log()

    # Fit the prior's scale in each keyframe, mainly to the points whose depth the flow constrains.
    measured = has_prior * (1 - cauchy_weight(depths.diagonal * d**2, 1 / sigma)) + 1e-9
    log_scale = torch.where(has_prior, log_ratio, torch.nan).nanmedian(1, keepdim=True).values.nan_to_num()
    weight = measured * cauchy_weight((log_ratio - log_scale) ** 2, PRIOR_OUTLIER)
    log_scale = (weight * log_ratio * has_prior).sum(1, keepdim=True) / weight.sum(1, keepdim=True)

    expected = (prior * log_scale.exp()).clamp(min=1e-3)
    weight = (
        has_prior * cauchy_weight((log_ratio - log_scale) ** 2, PRIOR_OUTLIER) / (sigma * expected.clamp(min=0.5)) ** 2
    )
    return replace(depths, diagonal=depths.diagonal + weight, gradient=depths.gradient + weight * (expected - d))


def _apply_step(state: State, step: Float[Tensor, " M"], depth_step: Float[Tensor, "K N"] | None) -> State:
    """Applies a clamped Gauss-Newton update to the poses, focal lengths and inverse depths."""
    pose = step[:-1].view(-1, PARAMS_PER_KEYFRAME)
    pose = pose * (MAX_POSE_STEP / pose.abs().max().clamp(min=MAX_POSE_STEP))
    update = rotate(pose[:, 3:6])
    rotation = update @ state.rotation
    translation = (update @ state.translation[..., None])[..., 0] + pose[:, :3]
    log_focal = state.log_focal + pose[:, 6] + step[-1].clamp(-MAX_LOG_FOCAL_STEP, MAX_LOG_FOCAL_STEP)
    if depth_step is None:
        return replace(state, rotation=rotation, translation=translation, log_focal=log_focal)

    max_step = 0.5 * state.inverse_depth.clamp(min=1)
    d = (state.inverse_depth + depth_step.clamp(-max_step, max_step)).clamp(1e-3, MAX_INVERSE_DEPTH)

    # The world's scale is free, so keep the median inverse depth at 1.
    scale = d.median()
    return State(rotation=rotation, translation=translation * scale, inverse_depth=d / scale, log_focal=log_focal)
