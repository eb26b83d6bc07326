"""Measures how well a decoder recovers motion from the geometry latent, compared with a fixed camera and a static
scene."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry import metrics
from ...config import Size
from ...data.sample import Batch, Predicted, collate
from ...data.targets import from_clip
from ...models import pose

MIN_ROTATION_DEG = 0.5
MIN_SHIFT = 0.01
"""A camera that turns and moves less than these, in units of the scene, has no relative error: it would divide by noise."""


@dataclass(frozen=True, kw_only=True)
class MotionErrors:
    """The errors of one clip. Those of cameras are means over the later latent frames of its windows."""

    rotation_deg: float
    true_rotation_deg: float
    shift: float
    true_shift: float
    scene_flow: metrics.SceneFlowError
    """Over all pixels that move in the labels. Where the predicted mask is static, so is the prediction, as in generated clips."""
    static_motion: float
    """The mean predicted motion of static pixels, before the mask sets it to 0."""

    def relative(self) -> dict[str, float]:
        """The errors as shares of the true motion, for the kinds of motion that the clip has."""
        errors = {}
        if self.true_rotation_deg >= MIN_ROTATION_DEG:
            errors["rotation"] = self.rotation_deg / self.true_rotation_deg
        if self.true_shift >= MIN_SHIFT:
            errors["position"] = self.shift / self.true_shift
        if self.scene_flow.length:
            errors["scene_flow"] = self.scene_flow.relative
            errors["static_motion"] = self.static_motion * self.scene_flow.count / self.scene_flow.length
        return errors


def cut_windows(clip: AnnotatedClip, size: Size) -> list[Batch]:
    """Consecutive windows of a clip, each as a batch of one."""
    starts = range(0, len(clip.rgb) - size.frames + 1, size.frames - 1)
    return [collate([from_clip(clip, **size.model_dump(), start=start)]) for start in starts]


def measure_motion(predictions: Iterable[Predicted], windows: Sequence[Batch]) -> MotionErrors:
    """The errors of the predictions for the windows of one clip."""
    poses = []
    static = []
    scene_flow = metrics.SceneFlowError()
    for predicted, batch in zip(predictions, windows, strict=True):
        world_from_cam, _ = pose.decode(predicted.camera[0], *batch.key_depth.shape[2:])
        poses.append(camera.invert(world_from_cam[0]) @ world_from_cam[1:])
        gated = predicted.scene_flow * (predicted.dynamic_logit > 0)[..., None]
        scene_flow += metrics.scene_flow_error(gated[batch.moving], batch.scene_flow[batch.moving])
        static.append(predicted.scene_flow[batch.scene_flow_valid & ~batch.dynamic & ~batch.sky].norm(dim=-1))
    true = torch.cat([batch.world_from_cam[0, 1:] for batch in windows]).double()
    error = camera.invert(torch.cat(poses).double()) @ true
    return MotionErrors(
        rotation_deg=float(metrics.angle_deg(error[:, :3, :3]).mean()),
        true_rotation_deg=float(metrics.angle_deg(true[:, :3, :3]).mean()),
        shift=float(error[:, :3, 3].norm(dim=-1).mean()),
        true_shift=float(true[:, :3, 3].norm(dim=-1).mean()),
        scene_flow=scene_flow,
        static_motion=float(torch.cat(static).mean().nan_to_num()),
    )


def median_errors(clips: Iterable[MotionErrors]) -> dict[str, float]:
    """The median of each relative error over the clips that have it. A fixed camera and a static world have 1."""
    errors: dict[str, list[float]] = {}
    for clip in clips:
        for name, error in clip.relative().items():
            errors.setdefault(name, []).append(error)
    return {name: float(np.median(values)) for name, values in errors.items()}
