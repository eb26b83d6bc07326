"""Compares each output of the decoder with a trivial baseline, because a useless output can still have a low loss."""

from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from ....shared.geometry import metrics
from ...data.sample import Batch, Predicted
from ...losses import supervised
from ...losses.reduce import weighted_mean
from ...models import pose

TRIVIAL = {
    "depth": "a constant depth",
    "points": "a constant point",
    "cameras": "a fixed camera",
    "mask": "an empty mask",
    "scene_flow": "no motion",
    "sky": "no sky",
}
"""The trivial prediction of each output, by the name of its loss."""
MIN_TRIVIAL_ERROR = 1e-4
"""The error below which no decoder could beat the trivial prediction, such as an empty mask for a static scene."""
MIN_CAMERA_MOTION = 0.01
"""The precision of camera labels: a shift by a hundredth of the scene, or a turn by 0.3°.

An error is divided by at least this much, so that a decoder which moves a fixed camera is reported.
"""
NOT_LEARNED = "no better than a trivial prediction"
"""The words by which a stored line of `describe` is recognized as a warning."""
NO_BETTER = 0.95
"""The share of the trivial prediction's error from which an output counts as not learned."""


def measure(predicted: Predicted, batch: Batch, outputs: Collection[str]) -> dict[str, Tensor]:
    """Computes the per-sample errors of the geometry decoder and of a trivial baseline, such as a constant depth.

    Each of the `outputs` that has a baseline gets two keys, such as `error.depth` for the decoder and `trivial.depth`
    for the baseline.
    """
    with torch.autocast(predicted.depth.device.type, enabled=False):
        errors = {
            "error": _compute_errors(predicted, batch),
            "trivial": _compute_errors(_predict_baseline(predicted, batch), batch),
        }
    return {f"{kind}.{name}": errors[kind][name] for kind in errors for name in TRIVIAL if name in outputs}


def relative_errors(means: Mapping[str, float]) -> dict[str, float]:
    """Divides the mean error of each decoder output by that of a trivial baseline, such as a constant depth.

    A ratio below 1 beats the baseline. Outputs for which the baseline is already exact are left out, except for the
    cameras, whose divisor is at least `MIN_CAMERA_MOTION`.
    """
    errors = {}
    for name in TRIVIAL:
        trivial = means.get(f"trivial.{name}")
        if trivial is not None and name == "cameras":
            trivial = max(trivial, MIN_CAMERA_MOTION)
        if trivial is not None and trivial > MIN_TRIVIAL_ERROR:
            errors[name] = means[f"error.{name}"] / trivial
    return errors


def describe(errors: Mapping[str, float], clips: str) -> list[str]:
    """Formats the decoder's errors relative to trivial baselines, with a warning for outputs that are no better.

    `clips` says where they were measured, such as "held-out".
    """
    if not errors:
        return []
    listed = ", ".join(f"{name} {error:.2f}" for name, error in errors.items())
    lines = [f"decoder errors on {clips} clips, where a trivial prediction has 1: {listed}"]

    not_learned = [f"{name} ({TRIVIAL[name]})" for name, error in errors.items() if error >= NO_BETTER]
    if not_learned:
        lines.append(f"the decoder is {NOT_LEARNED} on {clips} clips: {', '.join(not_learned)}")
    return [line.replace("_", " ") for line in lines]


def _predict_baseline(like: Predicted, batch: Batch) -> Predicted:
    """Builds the trivial baseline: constant depth and points, a fixed camera, empty masks and no motion.

    The constants are each clip's medians, which have the lowest absolute error.
    """

    def median(values: Tensor, weight: Tensor) -> Tensor:
        valid_values = values.masked_fill(weight[..., None] == 0, torch.nan).flatten(1, 3)
        return valid_values.nanmedian(dim=1).values.nan_to_num()[:, None, None, None].expand_as(values)

    return Predicted(
        depth=median(batch.key_depth[..., None], batch.depth_weight)[..., 0],
        points=median(batch.points, batch.points_weight),
        camera=pose.row(like.camera, *pose.REST).expand_as(like.camera),
        dynamic_logit=torch.zeros_like(like.dynamic_logit),
        sky_logit=torch.zeros_like(like.sky_logit),
        scene_flow=torch.zeros_like(like.scene_flow),
    )


def _compute_errors(predicted: Predicted, batch: Batch) -> dict[str, Tensor]:
    """Computes the error of each decoder output for each sample.

    That is the absolute error of depth, points and camera poses, the share of wrong pixels in the masks, and the scene
    flow error of the moving pixels.
    """
    world_from_cam, _ = pose.decode(predicted.camera, *batch.key_depth.shape[2:])
    pose_errors = (world_from_cam - batch.world_from_cam)[:, 1:].abs().sum((2, 3))
    return {
        "depth": supervised.depth(predicted, batch),
        "points": supervised.points(predicted, batch),
        "cameras": pose_errors.mean(1) * batch.camera_weight[:, 0],
        "mask": weighted_mean(((predicted.dynamic_logit > 0) != batch.dynamic).float(), batch.dynamic_weight),
        "scene_flow": _scene_flow_errors(predicted, batch),
        "sky": weighted_mean(((predicted.sky_logit > 0) != batch.sky).float(), batch.sky_weight),
    }


def _scene_flow_errors(predicted: Predicted, batch: Batch) -> Tensor:
    """Returns each sample's mean scene flow error over its moving pixels, or 0 if it has none.

    The components along and across the viewing ray are weighted as in the loss.
    """
    weights = supervised.viewing_rays(batch), batch.across_weight, batch.along_weight
    predicted_flow = supervised.weigh_by_ray(predicted.scene_flow, *weights)
    true_flow = supervised.weigh_by_ray(batch.scene_flow, *weights)

    errors = []
    for sample, moving in enumerate(batch.moving):
        if moving.any():
            errors.append(metrics.scene_flow_error(predicted_flow[sample][moving], true_flow[sample][moving]).mean)
        else:
            errors.append(0.0)
    return true_flow.new_tensor(errors)
