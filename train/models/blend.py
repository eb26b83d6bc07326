"""Joins the predictions of the DPT and of the motion branch. Axes: B batch, Q steps between latent frames."""

from contextlib import nullcontext

import torch
from jaxtyping import Float
from torch import Tensor, nn

from ...shared import camera
from ..data.sample import Predicted
from . import pose
from .motion import small_head


class Blend(nn.Module):
    """Mixes the predictions of the DPT and of the branch, with shares that it learns from how far the two disagree on a clip.

    The DPT is sharper on clips like those that it was trained on. On others it recalls a motion that the flow contradicts.
    """

    def __init__(self) -> None:
        super().__init__()
        self.shares = nn.Sequential(nn.Linear(5, 32), nn.SiLU(), small_head(32, 3))

    def forward(self, dpt: Predicted, branch: Predicted) -> Predicted:
        with nullcontext() if dpt.depth.is_meta else torch.autocast(dpt.depth.device.type, enabled=False):
            of_scene, of_camera, of_objects = (4 * self.shares(_disagreement(dpt, branch))).sigmoid().unbind(-1)

        def mix(name: str, share: Float[Tensor, " B"]) -> Tensor:
            sharp = getattr(dpt, name)
            return torch.lerp(getattr(branch, name), sharp, share.reshape(-1, *[1] * (sharp.ndim - 1)))

        return Predicted(
            depth=mix("depth", of_scene),
            points=mix("points", of_scene),
            camera=mix("camera", of_camera),
            dynamic_logit=mix("dynamic_logit", of_objects),
            sky_logit=mix("sky_logit", of_scene),
            scene_flow=mix("scene_flow", of_objects),
            key_flow=branch.key_flow,
        )


@torch.no_grad()
def _disagreement(dpt: Predicted, branch: Predicted) -> Float[Tensor, "B 5"]:
    """Logarithms of the differences in depth, in the camera's flow, in the mask and in scene flow, and of that flow's length."""

    def mean(values: Tensor) -> Float[Tensor, " B"]:
        return values.abs().flatten(1).mean(1)

    def relative(one: Tensor, other: Tensor, floor: float) -> Float[Tensor, " B"]:
        return mean(one - other) / (mean(one) + mean(other) + floor)

    dpt_flow = _camera_flow(dpt)
    branch_flow = _camera_flow(branch)
    differences = (
        relative(dpt.depth, branch.depth, 1e-3),
        relative(dpt_flow, branch_flow, 1e-2),
        relative(dpt.dynamic_logit.sigmoid(), branch.dynamic_logit.sigmoid(), 1e-3),
        relative(dpt.scene_flow[:, :-1], branch.scene_flow[:, :-1], 1e-4),
        mean(branch_flow),
    )
    return (torch.stack(differences, dim=-1) + 1e-2).log() + 2


def _camera_flow(predicted: Predicted) -> Float[Tensor, "B Q y x 2"]:
    """The flow of a static scene at some pixels, as a share of the image's width."""
    z = predicted.depth[:, :-1, 2::4, 2::4]
    world_from_cam, intrinsics = pose.decode(predicted.camera, *z.shape[2:])
    next_from_cam = camera.invert(world_from_cam[:, 1:]) @ world_from_cam[:, :-1]
    intrinsics = intrinsics[:, :-1].flatten(0, 1)
    flow, _ = camera.rigid_flow(z.flatten(0, 1), next_from_cam.flatten(0, 1), intrinsics, intrinsics)
    return (flow / z.shape[-1]).nan_to_num().clamp(-1, 1).unflatten(0, z.shape[:2])
