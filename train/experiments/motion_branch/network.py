"""The motion branch, a small network beside the DPT that predicts cameras and scene flow. It is not in the paper.

A small DPT loses the optical flow before its heads, and memorizes the speeds of its training clips. The branch has the
geometry built in:

1. A few blocks predict depth and flow from each latent frame and the next one.
2. The flow of the geometry video is normalized. Its scale is the one that warps depth edges onto the next frame's.
3. Weighted least squares gives the relative camera pose (the step) that explains the flow.
4. More blocks read the residual flow. They predict the motion mask and the motion in depth, and correct the step.

Axes: B batch, K latent frames, Q steps between them, h w latent cells, a b grid points, D width, S candidate scales.
"""

import math
from contextlib import nullcontext
from typing import NamedTuple

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from ....shared import camera, products
from ....shared.geometry import warp
from ...data.sample import Predicted
from ...models import pose

GRID, FINE_GRID = 2, 4
"""The points along a side of a latent cell: for flow, and for depth and masks."""
FLOW_UNIT = 0.04
"""The flow between latent frames, in image diagonals, that a normalized flow of 1 stands for in a slow clip."""
MIN_SCALE, MAX_SCALE, NUM_SCALES = 0.6, 12.0, 14
"""The candidates for the factor on that unit."""
EDGE_WINDOW = 7
"""An edge is the difference of log depth from its mean in a window of this side, on the fine grid."""
MAX_EDGE = 0.3
"""Stronger edges are clipped, so that the one against the sky does not decide alone."""
STEP_UNIT = 0.05
"""A typical camera motion between two latent frames, in radians and in units of the scene."""
INLIER_FLOW = 0.1
"""A flow vector that the first camera fit misses by this share of the mean flow has half its weight in the second."""
DAMPING = (1e-5, 1e-5, 1e-5, 3e-4, 3e-4, 3e-4)
"""The damping of rotation and translation. It is stronger on translation, which a flat or far scene does not show."""
MIN_Z = 0.2
"""The least depth of a point in the next camera, as a share of its depth. It keeps points in front of the camera."""
RARE_LOGIT = -2.0
"""The logit of the sky and of the motion mask before training."""


class _CameraFit(NamedTuple):
    """The result of fitting frame-to-frame camera motion to optical flow.

    `residual` is the flow that the camera motion does not explain. Each 3-D point is in units of its own depth in the
    earlier frame.
    """

    steps: Float[Tensor, "B Q 6"]
    """The rotation vector and the translation of `next_from_cam`."""
    static: Float[Tensor, "B Q a b 3"]
    """Where each point is in the next camera if it does not move."""
    ends: Float[Tensor, "B Q a b 3"]
    """The ray of the next camera on which its flow ends."""

    @property
    def residual(self) -> Float[Tensor, "B Q a b 2"]:
        return self.ends[..., :2] - self.static[..., :2] / self.static[..., 2:].clamp_min(MIN_Z)


class MotionBranch(nn.Module):
    """A small network that predicts depth and optical flow from latents, and derives cameras and scene flow from them.

    It runs beside the main geometry decoder, a DPT, and predicts everything that the DPT does. It always uses float32.
    """

    def __init__(self, width: int, in_channels: int) -> None:
        super().__init__()
        # A video VAE encodes the first frame alone, and the last latent frame has no next one.
        self.first, self.middle, self.last = (nn.Linear(2 * in_channels + 2, width) for _ in range(3))
        self.reading = nn.ModuleList(Mixer(width) for _ in range(3))
        self.scene_out = small_head(width, 2 * FINE_GRID**2)
        self.flow_out = small_head(width, 4 * GRID**2)
        self.scale_out = small_head(3 * width, NUM_SCALES)
        self.focal_out = small_head(3 * width, 1)
        self.log_sharpness = nn.Parameter(torch.zeros(1))
        self.cues_in = nn.Linear(6 * GRID**2 + 7, width)
        self.explaining = nn.ModuleList(Mixer(width) for _ in range(3))
        self.mask_out = small_head(width, FINE_GRID**2)
        self.object_out = small_head(width, 5 * GRID**2)
        self.step_out = small_head(3 * width, 12)

    def forward(self, latent: Float[Tensor, "B K C h w"], size: tuple[int, int]) -> Predicted:
        with nullcontext() if latent.is_meta else torch.autocast(latent.device.type, enabled=False):
            return self._predict(latent.float(), size)

    def _predict(self, latent: Float[Tensor, "B K C h w"], size: tuple[int, int]) -> Predicted:
        """Predicts depth and flow, fits the camera motion to them, and explains the residual flow by object motion."""
        features = self._embed(latent)
        for block in self.reading:
            features = block(features)
        scene = _to_grid(self.scene_out(features), FINE_GRID)
        log_z = _pool(scene[..., :1].clamp(-5, 5), FINE_GRID // GRID)
        unit_flow, fit_logit, match_logit = _to_grid(self.flow_out(features[:, :-1]), GRID).split((2, 1, 1), dim=-1)
        clip_features = 0.2 * _moments(features).mean(1)

        # Recover the scale of the flow, and fit the camera motion.
        unit_flow = unit_flow * FLOW_UNIT * math.hypot(*log_z.shape[2:4])
        scale = self._estimate_flow_scale(unit_flow, scene[..., :1], match_logit, self.scale_out(clip_features))
        flow = unit_flow * scale[:, None, None, None, None]
        # The latent hardly reveals the focal length, so its error would only add noise to the features.
        focal = self.focal_out(clip_features.detach())[:, 0].clamp(-2, 2).exp() * 0.75 * math.hypot(*log_z.shape[2:4])
        fit = _fit_camera_motion(flow, log_z[:, :-1], focal, fit_logit.sigmoid())

        # Use the residuals to refine the cameras and to predict how objects move.
        with torch.no_grad():
            cues = _with_last_frame(_object_motion_cues(fit, flow, log_z, scale))
        features = features + self.cues_in(cues)
        for block in self.explaining:
            features = block(features)
        gain, offset = (0.2 * self.step_out(_moments(features[:, :-1]))).chunk(2, dim=-1)
        world_from_cam = _chain_poses(fit.steps * (1 + gain) + 0.2 * STEP_UNIT * offset)
        motion = _object_motion(fit, _to_grid(self.object_out(features[:, :-1]), GRID))
        motion = (motion.flatten(2, 3) @ world_from_cam[:, 1:, :3, :3].mT).view(motion.shape)

        # Upsample to the output resolution.
        to_pixels = size[0] / log_z.shape[2]
        intrinsics = _intrinsics(focal * to_pixels, size)[:, None].expand(-1, latent.shape[1], -1)
        depth = _upsample(scene[..., :1], size)[..., 0].clamp(-10, 10).exp()
        points = camera.pointmap(depth.flatten(0, 1), world_from_cam.flatten(0, 1), intrinsics.flatten(0, 1))
        dynamic_logit = _upsample(2 * _to_grid(self.mask_out(features), FINE_GRID) + RARE_LOGIT, size)[..., 0]
        return Predicted(
            depth=depth,
            points=points.unflatten(0, depth.shape[:2]),
            camera=pose.encode(world_from_cam, intrinsics, *size),
            dynamic_logit=dynamic_logit,
            sky_logit=_upsample(2 * scene[..., 1:] + RARE_LOGIT, size)[..., 0],
            scene_flow=(
                _with_last_frame(_upsample(motion, size)) * (depth.detach() * dynamic_logit.sigmoid())[..., None]
            ),
            key_flow=_upsample(flow * to_pixels, size),
        )

    def _embed(self, latent: Float[Tensor, "B K C h w"]) -> Float[Tensor, "B K h w D"]:
        """Embeds each latent cell together with its position and with the same cell of the next latent frame.

        The next latent frame is needed because it encodes three of the four flow fields between the two.
        """
        cells = latent.movedim(2, -1)
        following = torch.cat((cells[:, 1:], cells[:, -2:-1]), dim=1)
        pairs = torch.cat((cells, following, _positions(cells).expand(*cells.shape[:-1], 2)), dim=-1)
        return torch.cat((self.first(pairs[:, :1]), self.middle(pairs[:, 1:-1]), self.last(pairs[:, -1:])), dim=1)

    def _estimate_flow_scale(
        self,
        flow: Float[Tensor, "B Q a b 2"],
        log_z: Float[Tensor, "B K y x 1"],
        match_logit: Float[Tensor, "B Q a b 1"],
        prior_logit: Float[Tensor, "B S"],
    ) -> Float[Tensor, " B"]:
        """Estimates, for each clip, the factor that restores its normalized optical flow to the true magnitude.

        With the right factor, the flow warps each frame's depth edges onto those of the next frame. Candidate factors
        are scored by this match, and combined by a soft argmax. `match_logit` weights the pixels, and `prior_logit` the
        candidates.
        """
        log_scales = torch.linspace(math.log(MIN_SCALE), math.log(MAX_SCALE), NUM_SCALES, device=flow.device)
        with torch.no_grad():
            difference, contrast = _match_edges(flow, log_z, log_scales.exp())

        weight = match_logit.sigmoid()
        mismatch = (weight * difference).mean((1, 2, 3)) / ((weight * contrast).mean((1, 2, 3)) + 1e-4)
        logit = prior_logit - 30 * self.log_sharpness.exp() * mismatch
        return (logit.softmax(-1) @ log_scales).exp()


class Mixer(nn.Module):
    """A residual block that mixes each position's features with its 3x3 neighborhood and with frame-wide averages.

    Its gated MLP can multiply features with each other, as a perspective projection does.
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        self.narrow = nn.Linear(width, width // 4)
        self.neighbors = nn.Conv2d(width // 4, width, 3, padding=1)
        self.frame = nn.Linear(3 * width, width)
        self.gated = nn.Linear(width, 2 * width)
        self.out = nn.Linear(width, width)
        self.out.weight.data.mul_(0.1)

    def forward(self, features: Float[Tensor, "B K h w D"]) -> Float[Tensor, "B K h w D"]:
        normalized = F.layer_norm(features, features.shape[-1:])
        around = self.neighbors(self.narrow(normalized).flatten(0, 1).movedim(-1, 1)).movedim(1, -1)
        mixed = normalized + around.reshape(features.shape) + self.frame(_moments(normalized))[:, :, None, None]
        value, gate = self.gated(mixed).chunk(2, dim=-1)
        return features + self.out(value * F.silu(gate))


def _match_edges(
    flow: Float[Tensor, "B Q a b 2"], log_z: Float[Tensor, "B K y x 1"], scales: Float[Tensor, " S"]
) -> tuple[Float[Tensor, "B Q a b S"], Float[Tensor, "B Q a b S"]]:
    """Compares each frame's depth edges with those of the next frame, warped by the flow at each candidate scale.

    Returns the absolute difference of the two edge maps, and the sum of their magnitudes. Both are weighted by the
    length of the flow, and are 0 where it leaves the image.
    """
    edges = (log_z - _blur(log_z)).clamp(-MAX_EDGE, MAX_EDGE)
    starts = camera.pixel_centers(*flow.shape[2:4], like=flow)
    ends = starts[:, :, None] + flow[..., None, :] * scales[:, None]

    factor = FINE_GRID // GRID
    before = _pool(edges[:, :-1], factor)
    after = warp.sample(edges[:, 1:], factor * ends)[..., 0]
    weight = warp.in_bounds(ends, *flow.shape[2:4]) * flow.norm(dim=-1, keepdim=True)
    return weight * (before - after).abs(), weight * (before.abs() + after.abs())


def _fit_camera_motion(
    flow: Float[Tensor, "B Q a b 2"],
    log_z: Float[Tensor, "B Q a b 1"],
    focal: Float[Tensor, " B"],
    weight: Float[Tensor, "B Q a b 1"],
) -> _CameraFit:
    """Fits the relative camera pose of each pair of frames to its optical flow and depth, by reweighted least squares.

    A point on the ray p, at the inverse depth d, moves to p + ω × p + d t. That is linear in the rotation ω and the
    translation t. `flow` and `focal` are in pixels of the flow's grid.
    """
    intrinsics = _intrinsics(focal, flow.shape[2:4])[:, None, None, None]
    uv = camera.pixel_centers(*flow.shape[2:4], like=flow)
    starts = camera.rays(uv, intrinsics).expand(*flow.shape[:-1], 3)
    ends = camera.rays(uv + flow, intrinsics)
    inverse_depth = (-log_z).exp()
    jacobian = _flow_jacobian(starts, ends, inverse_depth)
    ray_flow = (ends - starts)[..., :2].movedim(-1, 2).flatten(3)
    weight = weight.flatten(2)

    # A first fit finds the outliers, which get less weight in the second.
    with torch.no_grad():
        fitted_flow = _solve_least_squares(jacobian, ray_flow, weight)[:, :, None] @ jacobian.flatten(3)
        squared_error = (fitted_flow.view(ray_flow.shape) - ray_flow).square().sum(2)
        tolerance = INLIER_FLOW * ray_flow.square().sum(2).sqrt().mean(2, keepdim=True) + 1e-3
    steps = _solve_least_squares(jacobian, ray_flow, weight / (1 + squared_error / tolerance.square()))

    rotated = starts.flatten(2, 3) @ _rotation(steps[..., :3]).mT
    static = rotated.view(ends.shape) + inverse_depth * steps[:, :, None, None, 3:]
    return _CameraFit(steps=steps, static=static, ends=ends)


def _flow_jacobian(
    starts: Float[Tensor, "B Q a b 3"], ends: Float[Tensor, "B Q a b 3"], inverse_depth: Float[Tensor, "B Q a b 1"]
) -> Float[Tensor, "B Q 6 2 N"]:
    """Returns the Jacobian of each point's optical flow with respect to the camera's rotation and translation.

    `starts` and `ends` are the rays at both ends of the flow, which is measured in focal lengths.
    """
    x, y, _ = starts.flatten(2, 3).unbind(-1)
    u, v, _ = ends.flatten(2, 3).unbind(-1)
    d = inverse_depth.flatten(2)
    zero = torch.zeros_like(d)

    rotation_terms = (-u * y, -1 - v * y, 1 + u * x, v * x, -y, x)
    translation_terms = (d, zero, zero, d, -u * d, -v * d)
    return torch.stack((*rotation_terms, *translation_terms), dim=2).unflatten(2, (6, 2))


def _solve_least_squares(
    jacobian: Float[Tensor, "B Q 6 2 N"], ray_flow: Float[Tensor, "B Q 2 N"], weight: Float[Tensor, "B Q N"]
) -> Float[Tensor, "B Q 6"]:
    """Solves for the 6-DoF camera motion that best explains the flow, by damped and weighted least squares."""
    weight = weight / (weight.sum(2, keepdim=True) + 1e-6)
    weighted = (jacobian * weight[:, :, None, None]).flatten(3)
    normal = weighted @ jacobian.flatten(3).mT + pose.row(ray_flow, *DAMPING).diag_embed()
    return products.solve(normal, products.multiply(weighted, ray_flow.flatten(2)[..., None]))[..., 0]


def _object_motion_cues(
    fit: _CameraFit, flow: Float[Tensor, "B Q a b 2"], log_z: Float[Tensor, "B K a b 1"], scale: Float[Tensor, " B"]
) -> Float[Tensor, "B Q h w F"]:
    """Builds features that reveal moving objects: the flow and the depth change that camera motion does not explain.

    The depth, the fitted camera motion and the flow's scale are included as context.
    """
    residual = fit.residual / (STEP_UNIT * scale[:, None, None, None, None])
    length = (residual.square().sum(-1, keepdim=True) + 1e-3).log() / 4 + 1

    # Compare the change of log depth along the flow with that of a static point.
    static_growth = fit.static[..., 2:].clamp_min(MIN_Z).log()
    growth = warp.sample(log_z[:, 1:], warp.targets(flow.flatten(0, 1)).view_as(flow)) - log_z[:, :-1]
    point_cues = (
        2 * residual.asinh(),
        length,
        (10 * (growth - static_growth)).tanh(),
        5 * static_growth,
        log_z[:, :-1],
    )
    cells = _to_cells(torch.cat(point_cues, dim=-1), GRID)

    frame_cues = torch.cat(
        ((fit.steps / STEP_UNIT).asinh(), scale.log()[:, None, None].expand(-1, flow.shape[1], 1)), -1
    )
    return torch.cat((cells, frame_cues[:, :, None, None].expand(*cells.shape[:-1], -1)), dim=-1)


def _object_motion(fit: _CameraFit, learned: Float[Tensor, "B Q a b 5"]) -> Float[Tensor, "B Q a b 3"]:
    """Computes the 3-D scene flow of moving objects from the optical flow that camera motion does not explain.

    Optical flow only tells on which viewing ray a point ends up. The network's output `learned` supplies the distance
    along that ray, and small corrections. The result is in the next camera's axes, in units of the point's depth.
    """
    gain, keeps_distance, offset = learned.split((1, 1, 3), dim=-1)
    growth = torch.lerp(fit.static[..., 2:], torch.ones_like(gain), keeps_distance) + STEP_UNIT * offset[..., 2:]
    return (1 + gain) * (growth * fit.ends - fit.static) + 0.2 * STEP_UNIT * F.pad(offset[..., :2], (0, 1))


def _chain_poses(steps: Float[Tensor, "B Q 6"]) -> Float[Tensor, "B K 4 4"]:
    """Accumulates relative camera motions into `world_from_cam` poses, starting from the identity."""
    identity = torch.eye(4, device=steps.device).expand(len(steps), 4, 4)
    top = torch.cat((_rotation(steps[..., :3]), steps[..., 3:, None]), dim=-1)
    poses = [identity]
    for step in top.unbind(1):
        poses.append(poses[-1] @ camera.invert(torch.cat((step, identity[:, 3:]), dim=1)))
    return torch.stack(poses, dim=1)


def _rotation(vector: Float[Tensor, "B Q 3"]) -> Float[Tensor, "B Q 3 3"]:
    """Converts rotation vectors to matrices. The angle is 2 atan(length / 2), which is nearly the length."""
    return pose.rotation_of(F.pad(vector / 2, (0, 1), value=1.0))


def _intrinsics(focal: Float[Tensor, " B"], size: tuple[int, ...]) -> Float[Tensor, "B 4"]:
    center = pose.row(focal, size[1] / 2, size[0] / 2).expand(len(focal), 2)
    return torch.cat((focal[:, None].expand(-1, 2), center), dim=-1)


def _positions(cells: Float[Tensor, "B K h w D"]) -> Float[Tensor, "h w 2"]:
    """Returns each cell's coordinates relative to the image center, scaled so that the diagonal has the length 4."""
    rows, columns = cells.shape[2:4]
    from_center = camera.pixel_centers(rows, columns, like=cells) - pose.row(cells, columns / 2, rows / 2)
    return from_center * 4 / math.hypot(rows, columns)


def _moments(features: Float[Tensor, "B K h w D"]) -> Float[Tensor, "B K M"]:
    """Averages each frame's features with the weights 1, x and y. Camera motion is nearly linear in these moments."""
    basis = F.pad(_positions(features), (1, 0), value=1.0).flatten(0, 1)
    return ((basis.T / len(basis)) @ features.flatten(2, 3)).flatten(2)


def _with_last_frame(steps: Float[Tensor, "B Q a b C"]) -> Float[Tensor, "B K a b C"]:
    """Pads values between consecutive latent frames with zeros for the last one, which has no next frame."""
    return torch.cat((steps, torch.zeros_like(steps[:, :1])), dim=1)


def _to_grid(cells: Float[Tensor, "B K h w F"], side: int) -> Float[Tensor, "B K a b C"]:
    """Spreads the features of each cell over `side` x `side` points."""
    return cells.unflatten(-1, (side, side, -1)).transpose(3, 4).flatten(4, 5).flatten(2, 3)


def _to_cells(grid: Float[Tensor, "B K a b C"], side: int) -> Float[Tensor, "B K h w F"]:
    return grid.unflatten(3, (-1, side)).unflatten(2, (-1, side)).transpose(3, 4).flatten(4)


def _pool(grid: Float[Tensor, "B K y x 1"], side: int) -> Float[Tensor, "B K a b 1"]:
    return F.avg_pool2d(grid[..., 0], side)[..., None]


def _blur(grid: Float[Tensor, "B K a b C"]) -> Float[Tensor, "B K a b C"]:
    def average(identity: Tensor) -> Tensor:
        return F.avg_pool1d(identity, EDGE_WINDOW, stride=1, padding=EDGE_WINDOW // 2, count_include_pad=False)

    rows, columns = (torch.eye(length, device=grid.device) for length in grid.shape[2:4])
    return _filter(grid, average(rows), average(columns))


def _upsample(grid: Float[Tensor, "B K a b C"], size: tuple[int, int]) -> Float[Tensor, "B K H W C"]:
    """Resizes channels-last maps to `size` by bilinear interpolation."""
    if grid.shape[2:4] == size:
        return grid
    rows, columns = (torch.eye(length, device=grid.device)[None] for length in grid.shape[2:4])
    return _filter(
        grid, F.interpolate(rows, size[0], mode="linear")[0], F.interpolate(columns, size[1], mode="linear")[0]
    )


def _filter(
    grid: Float[Tensor, "B K a b C"], rows: Float[Tensor, "a H"], columns: Float[Tensor, "b W"]
) -> Float[Tensor, "B K H W C"]:
    """Applies a separable filter as two matrix products, which on a CPU is several times as fast as torch's filters."""
    return (rows.T @ (grid.movedim(-1, 2) @ columns)).movedim(2, -1)


def small_head(width: int, channels: int) -> nn.Linear:
    """Builds a linear layer whose initial output is nearly 0."""
    layer = nn.Linear(width, channels)
    nn.init.normal_(layer.weight, std=1e-3)
    nn.init.zeros_(layer.bias)
    return layer
