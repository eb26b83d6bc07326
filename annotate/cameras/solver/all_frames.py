"""Turns the final cameras of the keyframes into the cameras of all frames."""

from dataclasses import dataclass, replace

import numpy as np
import torch
from jaxtyping import Float, Float64
from torch import Tensor

from ....shared.camera import world_from_cam
from ..geometry import bundle, epipolar, keyframes
from ..geometry.bundle import PosePrior, SolverSettings, State
from ..inputs.focal import Focal
from ..inputs.views import COARSE, FINE, Views

MIN_SUPPORT = 0.03
"""The least weight of a frame's matches with its keyframes, relative to that of the clip's well tracked frames."""


@dataclass(frozen=True, kw_only=True, eq=False)
class CameraModel:
    """The final cameras of the keyframes, with the decision whether the camera travels and zooms."""

    state: State
    static: Float[Tensor, "K N"]
    """How surely each grid point is static. The grid is the fine one if the camera travels, and else the coarse one."""
    settings: SolverSettings
    """They say which unknowns the model has: translations, and a focal length for each frame."""
    focal: Focal
    may_be_mirrored: bool = False
    """Whether a scene in which near and far are swapped would explain the flow just as well."""

    @property
    def travels(self) -> bool:
        return self.settings.translations


@dataclass(frozen=True, kw_only=True, eq=False)
class CameraEstimate:
    """The estimated camera pose and focal length of every frame of a clip, with the solver's warnings."""

    world_from_cam: Float64[np.ndarray, "T 4 4"]
    focal: Focal
    zoom: Float64[np.ndarray, " T"]
    """Each frame's focal length over `focal`."""
    interpolated_frames: tuple[int, ...] = ()
    """The frames that could not be fitted to their keyframes."""
    lost_between: tuple[int, int] | None = None
    """The last frame before tracking was first lost, and the first frame after it was last lost."""
    flags: tuple[str, ...] = ()
    """The problems that the solver noticed, as in `Cameras.flags`."""


def solve_all_frames(views: Views, model: CameraModel, pose_prior: PosePrior | None = None) -> CameraEstimate:
    """Estimates the cameras of the frames between the keyframes, and returns the cameras of the whole clip.

    Each frame is fitted to up to four nearby keyframes, which stay fixed. `pose_prior` covers all frames.
    """
    state = model.state
    keys = views.keys
    between = sorted(set(range(len(views.pairs.rgb))) - set(keys))
    interpolated_frames = ()
    if between:
        edges = np.array([(k, len(keys) + b) for b, t in enumerate(between) for k in keyframes.find_neighbors(keys, t)])
        problem = views.problem([*keys, *between], edges, FINE if model.travels else COARSE)
        problem = epipolar.reweight(problem, model.static)

        # A frame that shows almost nothing of its keyframes keeps its interpolated pose.
        support = torch.bincount(problem.edges[:, 1].cpu(), problem.weight.sum(1).cpu())
        free = support >= MIN_SUPPORT * support[len(keys) :].quantile(0.9)
        free &= torch.tensor([t in between and t not in views.blocked_frames for t in (*keys, *between)])
        free[len(keys) :] |= pose_prior is not None
        interpolated_frames = tuple(t for t, is_free in zip(between, free[len(keys) :].tolist()) if not is_free)
        resect = SolverSettings(iterations=8, free=free, translations=model.travels, depths=False)
        resect = replace(resect, zoom_frames=model.settings.zoom_frames and [*keys, *between])
        resect = replace(resect, pose_prior=pose_prior and pose_prior.only([*keys, *between]))
        state, _ = bundle.solve(problem, _interpolate_poses(state, keys, between), resect)

    order = np.argsort([*keys, *between])
    poses = world_from_cam(state.cam_from_world().cpu().numpy()[order])
    if not model.travels:
        poses[:, :3, 3] = 0
    return CameraEstimate(
        world_from_cam=poses,
        focal=replace(model.focal, px=state.focal),
        zoom=state.log_focal.exp().cpu().numpy()[order] / state.focal,
        interpolated_frames=interpolated_frames,
    )


def _interpolate_poses(state: State, keys: list[int], between: list[int]) -> State:
    """Interpolates cameras for the frames `between` the keyframes `keys`, and appends them to the solver's state.

    The new frames get placeholder depths, which are not used.
    """
    after = np.searchsorted(keys, between)
    a, b = (torch.from_numpy(k).to(state.rotation.device) for k in (after - 1, after))
    key_times = state.rotation.new_tensor(keys)
    times = state.rotation.new_tensor(between)
    share = ((times - key_times[a]) / (key_times[b] - key_times[a]))[:, None]

    rotation = bundle.rotate(share * bundle.logarithm(state.rotation[b] @ state.rotation[a].mT)) @ state.rotation[a]
    centers = state.centers
    translation = -(rotation @ torch.lerp(centers[a], centers[b], share)[..., None])[..., 0]
    return replace(
        state,
        rotation=torch.cat((state.rotation, rotation)),
        translation=torch.cat((state.translation, translation)),
        log_focal=torch.cat((state.log_focal, torch.lerp(state.log_focal[a], state.log_focal[b], share[:, 0]))),
        inverse_depth=torch.cat((state.inverse_depth, state.inverse_depth[:1].expand(len(between), -1))),
    )
