"""Measures how well a decoder recovers camera motion and scene flow from the geometry latent."""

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
"""The least camera translation, in units of the scene, that gets a relative error. Less would divide by noise."""


@dataclass(frozen=True, kw_only=True)
class MotionErrors:
    """The errors of one clip's predicted camera motion and scene flow, with the true magnitudes to normalize them.

    The clip is predicted in short windows. Poses are relative to a window's first frame, and their errors are averaged
    over its other latent frames.
    """

    rotation_deg: float
    true_rotation_deg: float
    shift: float
    true_shift: float
    scene_flow: metrics.SceneFlowError
    """The error over the truly moving pixels. The prediction counts as 0 outside the predicted motion mask."""
    static_motion: float
    """The mean predicted motion of static pixels, before the mask sets it to 0."""

    def relative(self) -> dict[str, float]:
        """Divides each error by the size of the true motion. Kinds of motion that the clip lacks are left out."""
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
    """Cuts a clip into consecutive windows that overlap by one frame, and returns each as a batch of one."""
    starts = range(0, len(clip.rgb) - size.frames + 1, size.frames - 1)
    return [collate([from_clip(clip, **size.model_dump(), start=start)]) for start in starts]


def measure_motion(predictions: Iterable[Predicted], windows: Sequence[Batch]) -> MotionErrors:
    """Compares the predicted camera poses and scene flow with the labels, over all windows of one clip."""
    poses = []
    static_speeds = []
    scene_flow = metrics.SceneFlowError()
    for predicted, batch in zip(predictions, windows, strict=True):
        world_from_cam, _ = pose.decode(predicted.camera[0], *batch.key_depth.shape[2:])
        poses.append(camera.invert(world_from_cam[0]) @ world_from_cam[1:])
        masked_flow = predicted.scene_flow * (predicted.dynamic_logit > 0)[..., None]
        scene_flow += metrics.scene_flow_error(masked_flow[batch.moving], batch.scene_flow[batch.moving])
        static_speeds.append(predicted.scene_flow[batch.scene_flow_valid & ~batch.dynamic & ~batch.sky].norm(dim=-1))

    true_poses = torch.cat([batch.world_from_cam[0, 1:] for batch in windows]).double()
    error = camera.invert(torch.cat(poses).double()) @ true_poses
    return MotionErrors(
        rotation_deg=float(metrics.angle_deg(error[:, :3, :3]).mean()),
        true_rotation_deg=float(metrics.angle_deg(true_poses[:, :3, :3]).mean()),
        shift=float(error[:, :3, 3].norm(dim=-1).mean()),
        true_shift=float(true_poses[:, :3, 3].norm(dim=-1).mean()),
        scene_flow=scene_flow,
        static_motion=float(torch.cat(static_speeds).mean().nan_to_num()),
    )


def median_errors(clips: Iterable[MotionErrors]) -> dict[str, float]:
    """Returns the median of each relative motion error over the clips that have it.

    Predicting no motion scores 1, except in `static_motion`, where it scores 0.
    """
    errors: dict[str, list[float]] = {}
    for clip in clips:
        for name, error in clip.relative().items():
            errors.setdefault(name, []).append(error)
    return {name: float(np.median(values)) for name, values in errors.items()}
