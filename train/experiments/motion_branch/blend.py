"""Joins the predictions of the DPT and of the motion branch. Axes: B batch, Q steps between latent frames."""

from contextlib import nullcontext

import torch
from jaxtyping import Float
from torch import Tensor, nn

from ....shared import camera
from ...data.sample import Predicted
from ...models import pose
from .network import small_head


class PredictionBlend(nn.Module):
    """A learned weighted average of two networks' predictions of depth, cameras and motion.

    The DPT decoder is sharper on clips like its training data, but predicts memorized motion on others. The small
    "motion branch" derives motion from optical flow instead. An MLP chooses the weights from how much they disagree.
    """

    def __init__(self) -> None:
        super().__init__()
        self.shares = nn.Sequential(nn.Linear(5, 32), nn.SiLU(), small_head(32, 3))

    def forward(self, dpt: Predicted, branch: Predicted) -> Predicted:
        """Averages two networks' predictions, with learned per-clip weights for geometry, cameras and object motion."""
        with nullcontext() if dpt.depth.is_meta else torch.autocast(dpt.depth.device.type, enabled=False):
            dpt_shares = (4 * self.shares(_measure_disagreement(dpt, branch))).sigmoid()
            scene_share, camera_share, object_share = dpt_shares.unbind(-1)

        def mix(name: str, share: Float[Tensor, " B"]) -> Tensor:
            dpt_value = getattr(dpt, name)
            return torch.lerp(getattr(branch, name), dpt_value, share.reshape(-1, *[1] * (dpt_value.ndim - 1)))

        return Predicted(
            depth=mix("depth", scene_share),
            points=mix("points", scene_share),
            camera=mix("camera", camera_share),
            dynamic_logit=mix("dynamic_logit", object_share),
            sky_logit=mix("sky_logit", scene_share),
            scene_flow=mix("scene_flow", object_share),
            key_flow=branch.key_flow,
        )


@torch.no_grad()
def _measure_disagreement(dpt: Predicted, branch: Predicted) -> Float[Tensor, "B 5"]:
    """Measures how much two networks' predictions for a clip differ, as input to the MLP that blends them.

    Returns five log-scaled features: the relative differences in depth, camera-induced flow, motion mask and scene
    flow, and the magnitude of the camera-induced flow in `branch`.
    """

    def mean_abs(values: Tensor) -> Float[Tensor, " B"]:
        return values.abs().flatten(1).mean(1)

    def relative_difference(first: Tensor, second: Tensor, floor: float) -> Float[Tensor, " B"]:
        return mean_abs(first - second) / (mean_abs(first) + mean_abs(second) + floor)

    dpt_flow = _camera_flow(dpt)
    branch_flow = _camera_flow(branch)
    differences = (
        relative_difference(dpt.depth, branch.depth, 1e-3),
        relative_difference(dpt_flow, branch_flow, 1e-2),
        relative_difference(dpt.dynamic_logit.sigmoid(), branch.dynamic_logit.sigmoid(), 1e-3),
        relative_difference(dpt.scene_flow[:, :-1], branch.scene_flow[:, :-1], 1e-4),
        mean_abs(branch_flow),
    )
    return (torch.stack(differences, dim=-1) + 1e-2).log() + 2


def _camera_flow(predicted: Predicted) -> Float[Tensor, "B Q y x 2"]:
    """Computes the optical flow that the predicted cameras induce, on a coarse grid and in units of the image width."""
    z = predicted.depth[:, :-1, 2::4, 2::4]
    world_from_cam, intrinsics = pose.decode(predicted.camera, *z.shape[2:])
    next_from_cam = camera.invert(world_from_cam[:, 1:]) @ world_from_cam[:, :-1]
    intrinsics = intrinsics[:, :-1].flatten(0, 1)
    flow, _ = camera.rigid_flow(z.flatten(0, 1), next_from_cam.flatten(0, 1), intrinsics, intrinsics)
    return (flow / z.shape[-1]).nan_to_num().clamp(-1, 1).unflatten(0, z.shape[:2])
