"""The standard error metrics of labels against ground truth. Most functions return several values by name.

The caller aligns the prediction first (`shared.geometry.align`), except for `scaled_depth` and the camera metrics.
Fractions are between 0 and 1, lengths are in the unit of the ground truth, and angles are in degrees.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Bool, Float, Float64, UInt8
from torch import Tensor

from . import align

MAX_STILL_PATH = 1e-3
"""A camera whose path is at most this fraction of the scene's depth counts as static. A Sim(3) would fit only noise."""


def psnr(predicted: UInt8[np.ndarray, "T H W 3"], ground_truth: UInt8[np.ndarray, "T H W 3"]) -> float:
    """Returns the mean PSNR over frames in decibels. Identical frames count as an error of a tenth of a gray level."""
    errors = (torch.tensor(predicted).double() - torch.tensor(ground_truth)).square().mean((1, 2, 3))
    return float((10 * (255**2 / errors.clamp_min(1e-2)).log10()).mean())


def depth(predicted: Float[Tensor, " N"], ground_truth: Float[Tensor, " N"]) -> dict[str, float]:
    """Computes the standard depth metrics of valid pixels: AbsRel, SqRel, RMSE, log-RMSE and δ < 1.25, 1.25², 1.25³.

    For log-RMSE, the prediction is clamped to at least 1e-5.
    """
    predicted = predicted.double()
    ground_truth = ground_truth.double()
    error = predicted - ground_truth
    log_error = predicted.clamp(min=1e-5).log() - ground_truth.log()
    ratio = torch.maximum(predicted / ground_truth, ground_truth / predicted)
    ratio = torch.where(predicted > 0, ratio, torch.inf)
    return {
        "abs_rel": _mean(error.abs() / ground_truth),
        "sq_rel": _mean(error.square() / ground_truth),
        "rmse": _mean(error.square()) ** 0.5,
        "log_rmse": _mean(log_error.square()) ** 0.5,
        **{f"delta_{k}": _fraction(ratio < 1.25**k) for k in (1, 2, 3)},
    }


def scaled_depth(predicted: Float[Tensor, " N"], ground_truth: Float[Tensor, " N"]) -> dict[str, float]:
    """Computes the standard depth metrics after aligning the prediction by its median scale."""
    return depth(align.median_scale(predicted, ground_truth) * predicted, ground_truth)


def cameras(
    predicted: Float64[Tensor, "T 4 4"], ground_truth: Float64[Tensor, "T 4 4"], *, scene_depth: float
) -> dict[str, float]:
    """Computes the absolute trajectory error (ATE) and frame-to-frame relative pose errors of camera-to-world poses.

    The prediction is first aligned by a Sim(3). If the true path is at most `MAX_STILL_PATH` times `scene_depth` long,
    an SE(3) is used instead, `near_still` is 1, and `ate_percent` is left out.

    With the estimate P and the reference Q, `rpe_translation` and `rpe_rotation_deg` are the RMS translation and angle
    of (Q_i⁻¹ Q_{i+1})⁻¹ (P_i⁻¹ P_{i+1}).
    """
    centers = ground_truth[:, :3, 3]
    path = path_length(ground_truth)
    still = path <= MAX_STILL_PATH * scene_depth  # `<=`, so that a path of 0 is still even without depth
    fit = align.se3 if still else align.sim3
    aligned = fit(predicted[:, :3, 3], centers).poses(predicted)

    ate = _rms((aligned[:, :3, 3] - centers).norm(dim=-1))
    residual = torch.linalg.inv(_relative_poses(ground_truth)) @ _relative_poses(aligned)
    errors = {
        "ate": ate,
        "rpe_translation": _rms(residual[:, :3, 3].norm(dim=-1)),
        "rpe_rotation_deg": _rms(angle_deg(residual[:, :3, :3])),
        "path": path,
        "rotation_deg": float(angle_deg(_relative_poses(ground_truth)[:, :3, :3]).sum()),
        "near_still": float(still),
    }
    return errors if still else {**errors, "ate_percent": 100 * ate / path}


def trajectory(predicted: Float64[Tensor, "T 4 4"], ground_truth: Float64[Tensor, "T 4 4"]) -> dict[str, float]:
    """Measures the position error and the rotation drift of camera-to-world poses against the ground truth.

    `ate_cm` is the ATE after Sim(3) alignment, if the ground truth is in meters. `ate_of_spread` divides the ATE by the
    RMS distance of the true centers from their mean, so predicting a static camera gives 1.

    `drift_deg` is the largest error of a rotation relative to the first frame. `drift_of_rotation` divides it by the
    largest true rotation, `largest_rotation_deg`.
    """
    centers = predicted[:, :3, 3]
    true_centers = ground_truth[:, :3, 3]
    ate = _rms((align.sim3(centers, true_centers).points(centers) - true_centers).norm(dim=-1))
    spread = _rms((true_centers - true_centers.mean(0)).norm(dim=-1))

    rotations, true_rotations = (poses[0, :3, :3].T @ poses[:, :3, :3] for poses in (predicted, ground_truth))
    drift = float(angle_deg(rotations.mT @ true_rotations).max())
    largest = float(angle_deg(true_rotations).max())
    return {
        "ate_cm": 100 * ate,
        "ate_of_spread": ate / spread if spread else float("nan"),
        "drift_deg": drift,
        "drift_of_rotation": drift / largest if largest else float("nan"),
        "largest_rotation_deg": largest,
    }


def pairwise_auc(
    predicted: Float64[Tensor, "T 4 4"],
    ground_truth: Float64[Tensor, "T 4 4"],
    limit_deg: int = 30,
    *,
    fold: bool = False,
) -> float:
    """Computes the AUC of relative pose accuracy over all camera pairs, for thresholds of 1 to `limit_deg` degrees.

    A pair is accurate if both its rotation and its translation direction (of second_from_first, as in VGGT) are within
    the threshold. With `fold`, opposite directions count as equal, also as in VGGT, so negating all camera positions
    does not change the score.
    """
    first, second = torch.triu_indices(len(ground_truth), len(ground_truth), offset=1)
    estimated, true = (torch.linalg.inv(poses[second]) @ poses[first] for poses in (predicted, ground_truth))
    rotation_error = angle_deg(estimated[:, :3, :3].transpose(1, 2) @ true[:, :3, :3])
    cosine = torch.cosine_similarity(estimated[:, :3, 3], true[:, :3, 3], dim=-1, eps=1e-12)
    direction_error = (cosine.abs() if fold else cosine).clamp(-1, 1).acos().rad2deg()
    worst = torch.maximum(rotation_error, direction_error)
    return sum(_fraction(worst <= tau) for tau in range(1, limit_deg + 1)) / limit_deg


def path_length(world_from_cam: Float64[Tensor, "T 4 4"]) -> float:
    """Sums the distances between consecutive camera centers."""
    return float(world_from_cam[:, :3, 3].diff(dim=0).norm(dim=-1).sum())


def angle_deg(rotation: Float64[Tensor, "*batch 3 3"]) -> Float64[Tensor, "*batch"]:
    """Returns the angles of rotation matrices in degrees. The arctangent keeps them accurate near 0 and 180."""
    skew = rotation - rotation.transpose(-1, -2)
    sine = torch.stack((skew[..., 2, 1], skew[..., 0, 2], skew[..., 1, 0]), -1).norm(dim=-1) / 2
    cosine = (rotation.diagonal(dim1=-2, dim2=-1).sum(-1) - 1) / 2
    return torch.atan2(sine, cosine).rad2deg()


def flow(predicted: Float[Tensor, "N 2"], ground_truth: Float[Tensor, "N 2"]) -> dict[str, float]:
    """Computes optical flow metrics: EPE, the share of errors above 1 px, KITTI's Fl, and Spring's WAUC in percent."""
    error = (predicted - ground_truth).norm(dim=-1).double()
    length = ground_truth.norm(dim=-1).double()

    # WAUC is a weighted mean of the inlier rates at thresholds from 0.05 to 5 px.
    steps = torch.arange(1, 101, dtype=torch.float64)
    weights = 1 - (steps - 1) / 100
    sorted_error = error.sort().values
    within = torch.searchsorted(sorted_error, steps / 20, right=True) / max(len(error), 1)
    return {
        "epe": _mean(error),
        "px1": _fraction(error > 1),
        "fl": _fraction((error > 3) & (error > 0.05 * length)),
        "wauc": float(100 * (weights * within).sum() / weights.sum()),
    }


@dataclass(frozen=True)
class SceneFlowError:
    """Accumulates the end-point error of scene flow. It holds sums over points, so that results can be added."""

    error: float = 0.0
    length: float = 0.0
    """The summed length of the true scene flow, which is the error of predicting no motion."""
    count: int = 0

    def __add__(self, other: "SceneFlowError") -> "SceneFlowError":
        return SceneFlowError(self.error + other.error, self.length + other.length, self.count + other.count)

    @property
    def mean(self) -> float:
        """The end-point error; nan without points."""
        return self.error / self.count if self.count else float("nan")

    @property
    def relative(self) -> float:
        """The error as a share of the true motion, so that predicting none gives 1; nan if nothing moves."""
        return self.error / self.length if self.length else float("nan")


def scene_flow_error(
    predicted: Float[Tensor, "N 3"] | Float[np.ndarray, "N 3"],
    ground_truth: Float[Tensor, "N 3"] | Float[np.ndarray, "N 3"],
) -> SceneFlowError:
    """Sums the end-point error of predicted scene flow, and the length of the true scene flow, over the points.

    Select the points by the ground truth, so that a prediction cannot choose where it is scored.
    """
    true = torch.as_tensor(ground_truth).double()
    error = (torch.as_tensor(predicted).double() - true).norm(dim=-1)
    return SceneFlowError(float(error.sum()), float(true.norm(dim=-1).sum()), len(true))


def scene_flow(predicted: Float[Tensor, "N 3"], ground_truth: Float[Tensor, "N 3"]) -> dict[str, float]:
    """Computes the standard scene flow metrics: EPE3D, strict and relaxed accuracy, outliers and APD.

    Lengths are in meters. `of_length` is EPE3D as a fraction of the mean true length. Pass dynamic points only, because
    static ones have no relative error and would dominate the mean.
    """
    error = (predicted - ground_truth).norm(dim=-1).double()
    length = ground_truth.norm(dim=-1).double()
    relative = error / length.clamp(min=1e-12)
    total = scene_flow_error(predicted, ground_truth)
    return {
        "epe3d": total.mean,
        "of_length": total.relative,
        "acc3d_strict": _fraction((error < 0.05) | (relative < 0.05)),
        "acc3d_relaxed": _fraction((error < 0.1) | (relative < 0.1)),
        "outliers": _fraction((error > 0.3) | (relative > 0.1)),
        "apd": sum(_fraction(error <= threshold) for threshold in (0.03, 0.05, 0.1, 0.3)) / 4,
    }


def mask(predicted: Bool[Tensor, "*any"], ground_truth: Bool[Tensor, "*any"]) -> dict[str, float]:
    """Computes the IoU, precision and recall of a predicted mask. All are 1 if both masks are empty."""
    intersection = int((predicted & ground_truth).sum())
    union = int((predicted | ground_truth).sum())
    num_predicted = int(predicted.sum())
    num_true = int(ground_truth.sum())
    return {
        "iou": intersection / union if union else 1.0,
        "precision": intersection / num_predicted if num_predicted else float(not num_true),
        "recall": intersection / num_true if num_true else 1.0,
    }


def points(predicted: Float[Tensor, "N 3"], ground_truth: Float[Tensor, "N 3"]) -> dict[str, float]:
    """Computes GeometryCrafter's mean relative point error, and the share of points whose error is below 0.25."""
    relative = (predicted - ground_truth).norm(dim=-1).double() / ground_truth.norm(dim=-1).double().clamp(min=0.01)
    return {"rel": _mean(relative), "delta": _fraction(relative < 0.25)}


def prefixed(prefix: str, values: Mapping[str, float]) -> dict[str, float]:
    return {prefix + name: value for name, value in values.items()}


def average(
    clips: Sequence[Mapping[str, float]], weigh: Callable[[Mapping[str, float], str], float] = lambda clip, name: 1.0
) -> dict[str, float]:
    """Averages each metric over the clips that have it. `weigh(clip, name)` gives a clip's weight for a metric."""
    means = {}
    for name in dict.fromkeys(name for clip in clips for name in clip):
        values, weights = zip(*((clip[name], weigh(clip, name)) for clip in clips if name in clip))
        means[name] = float(np.average(values, weights=weights))
    return means


def _relative_poses(world_from_cam: Float64[Tensor, "T 4 4"]) -> Float64[Tensor, "P 4 4"]:
    """Expresses the pose of each camera relative to the previous one."""
    return torch.linalg.inv(world_from_cam[:-1]) @ world_from_cam[1:]


def _mean(values: Tensor) -> float:
    return float(values.mean()) if len(values) else float("nan")


def _rms(values: Tensor) -> float:
    return _mean(values.square()) ** 0.5


def _fraction(mask: Tensor) -> float:
    return _mean(mask.double())
