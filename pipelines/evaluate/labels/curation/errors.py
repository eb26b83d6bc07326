"""Computes the per-pixel errors of a clip's labels, so that each can be paired with its training weight."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Bool, Float, Int

from .....shared import camera
from .....shared.clip import KEY_STRIDE, AnnotatedClip
from .....shared.geometry import metrics
from .....shared.labels.weights import LabelWeights
from ...ground_truth.truth import GroundTruth, stack
from ..tracks import GroundTruthTracks, find_static_scale

MAX_PIXELS = 200_000
"""Dense ground truth with more pixels in one clip is compared at a random sample of this size."""

Pixels = Int[np.ndarray, "3 N"]
"""The frame, the row and the column of some pixels of a clip."""


class MeasuredLabel(NamedTuple):
    """The settings for evaluating one kind of label, such as depth, pixel by pixel against ground truth."""

    title: str
    unit: str
    max_error: float
    """Errors are capped at this value, so that a few pixels cannot decide a mean."""
    weigh: Callable[[LabelWeights], np.ndarray]
    """Returns the trainer's weight of every pixel."""


def _weigh_rotation(weights: LabelWeights) -> np.ndarray:
    return np.broadcast_to(weights.cameras().rotation, weights.clip.shape)


LABELS = {
    "depth": MeasuredLabel("depth", "AbsRel", 2.0, LabelWeights.depth),
    "masks": MeasuredLabel("motion masks", "1 - IoU", 1.0, LabelWeights.dynamic),
    "scene_flow_across": MeasuredLabel("scene flow across the ray", "relative", 2.0, lambda of: of.scene_flow().across),
    "scene_flow_along": MeasuredLabel("scene flow along the ray", "relative", 2.0, lambda of: of.scene_flow().along),
    "rotation": MeasuredLabel("camera rotation", "degrees", 10.0, _weigh_rotation),
    "flow": MeasuredLabel("optical flow", "pixels", 20.0, LabelWeights.flow),
}


class PixelErrors(NamedTuple):
    """The errors of one label of one clip. The error of a camera is placed at the first pixel of its frame."""

    pixels: Pixels
    errors: Float[np.ndarray, " N"]


class _TrueSteps(NamedTuple):
    """The true positions of moving points and their displacements to the next frame, in camera coordinates."""

    pixels: Pixels
    points: Float[np.ndarray, "N 3"]
    steps: Float[np.ndarray, "N 3"]


def measure_errors(clip: AnnotatedClip, ground_truth: GroundTruth) -> dict[str, PixelErrors]:
    """Computes the per-pixel errors of each label that has ground truth, capped at the label's `max_error`."""
    true = ground_truth.for_clip(clip)
    measured = {
        "depth": _measure_depth(clip, true),
        "masks": _measure_masks(clip, true),
        **_measure_scene_flow(clip, true),
        "rotation": _measure_rotation(clip, true),
        "flow": _measure_flow(clip, true),
    }

    capped = {}
    for name, pixel_errors in measured.items():
        if pixel_errors is None:
            continue
        is_finite = np.isfinite(pixel_errors.errors)
        if is_finite.any():
            errors = pixel_errors.errors[is_finite].astype(np.float64).clip(max=LABELS[name].max_error)
            capped[name] = PixelErrors(pixel_errors.pixels[:, is_finite], errors)
    return capped


def _sample_pixels(mask: Bool[np.ndarray, "K H W"], times: list[int]) -> tuple[tuple[np.ndarray, ...], Pixels]:
    """Chooses the pixels of a mask at which to measure errors: all of them, or a random `MAX_PIXELS` if it has more.

    `times` are the clip's frame numbers of the mask's frames. Returns (frame, row, column) indices into the mask, and
    the same pixels as indices into the clip.
    """
    chosen = np.flatnonzero(mask)
    if len(chosen) > MAX_PIXELS:
        chosen = np.sort(np.random.default_rng(0).choice(chosen, MAX_PIXELS, replace=False))
    frame, row, column = np.unravel_index(chosen, mask.shape)
    return (frame, row, column), np.stack((np.take(times, frame), row, column))


def _measure_depth(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    """Computes the relative depth error at sampled valid pixels, after aligning the clip by one median scale."""
    if clip.depth is None or not (times := list(true.depth)):
        return None
    true_z = stack(true.depth)
    indices, pixels = _sample_pixels(clip.depth.valid[times] & (true_z > 0), times)
    ratio = clip.depth.z[*pixels] / true_z[indices]
    return PixelErrors(pixels, np.abs(ratio / np.median(ratio) - 1)) if len(ratio) else None


def _measure_masks(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    """Marks where predicted and true motion masks differ, at sampled pixels of their union. The mean is 1 - IoU."""
    if clip.motion is None or not (times := list(true.dynamic)):
        return None
    true_masks = stack(true.dynamic)
    indices, pixels = _sample_pixels(clip.motion.dynamic[times] | true_masks, times)
    return PixelErrors(pixels, clip.motion.dynamic[*pixels] != true_masks[indices])


def _measure_flow(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    if clip.flow is None or not (times := list(true.flow)):
        return None
    true_flow = stack(true.flow)
    indices, pixels = _sample_pixels(np.ones(true_flow.shape[:3], bool), times)
    return PixelErrors(pixels, np.linalg.norm(clip.flow.forward[*pixels] - true_flow[indices], axis=-1))


def _measure_rotation(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    """Computes the error, in degrees, of the camera's relative rotation between frames that are four apart.

    Between adjacent frames, the noise of real ground truth would dominate.
    """
    starts = [t for t in true.world_from_cam if t + KEY_STRIDE in true.world_from_cam]
    if clip.cameras is None or not starts:
        return None
    rotations, true_rotations = (
        torch.tensor(np.stack([poses[t][:3, :3].T @ poses[t + KEY_STRIDE][:3, :3] for t in starts]))
        for poses in (clip.cameras.world_from_cam, true.world_from_cam)
    )
    return PixelErrors(np.outer((1, 0, 0), starts), metrics.angle_deg(true_rotations.mT @ rotations).numpy())


def _measure_scene_flow(clip: AnnotatedClip, true: GroundTruth) -> dict[str, PixelErrors]:
    """Computes the scene flow error at moving points, split into its components across and along the viewing ray.

    Only valid scene flow is scored. The errors are divided by the mean length of the true displacements.
    """
    true_motion = _sample_dense_motion(true) or _collect_track_motion(true)
    if true_motion is None or clip.motion is None or clip.depth is None or clip.cameras is None:
        return {}

    is_valid = clip.motion.scene_flow_valid[*true_motion.pixels] & clip.depth.valid[*true_motion.pixels]
    pixels = true_motion.pixels[:, is_valid]
    points = true_motion.points[is_valid]
    true_steps = true_motion.steps[is_valid]
    if not true_steps.any():
        return {}

    scale = find_static_scale(clip, true) or np.median(points[:, 2] / clip.depth.z[*pixels])
    steps = scale * _rotate_into(clip.cameras.world_from_cam[pixels[0]], clip.motion.scene_flow[*pixels])
    difference = (steps - true_steps) / np.linalg.norm(true_steps, axis=1).mean()
    rays = points / np.linalg.norm(points, axis=1, keepdims=True)
    return {
        "scene_flow_across": PixelErrors(pixels, np.linalg.norm(np.cross(difference, rays), axis=1)),
        "scene_flow_along": PixelErrors(pixels, np.abs((difference * rays).sum(1))),
    }


def _sample_dense_motion(true: GroundTruth) -> _TrueSteps | None:
    """Samples moving pixels from dense ground truth, with their 3-D position and scene flow in camera coordinates."""
    needed = (true.dynamic, true.depth, true.world_from_cam, true.intrinsics)
    if not (times := [t for t in true.scene_flow if all(t in label for label in needed)]):
        return None

    z = stack(true.depth, times)
    scene_flow = stack(true.scene_flow, times)
    is_known = stack(true.dynamic, times) & (z > 0) & np.isfinite(scene_flow).all(-1)
    if true.scene_flow_valid:
        is_known &= stack(true.scene_flow_valid, times)

    indices, pixels = _sample_pixels(is_known, times)
    frame, row, column = indices
    rays = camera.rays(np.column_stack((column, row)) + camera.CENTER, stack(true.intrinsics, times)[frame])
    steps = _rotate_into(stack(true.world_from_cam, times)[frame], scene_flow[indices])
    return _TrueSteps(pixels, rays * z[indices][:, None], steps)


def _collect_track_motion(true: GroundTruth) -> _TrueSteps | None:
    """Collects the 3-D positions and frame-to-frame displacements of visible tracked points, in camera coordinates.

    Returns None if the ground truth has no tracks. Without poses, the camera is taken to be fixed.
    """
    if (tracks := GroundTruthTracks.from_ground_truth(true)) is None:
        return None
    steps = np.diff(tracks.p_world, axis=0)
    frame, point = np.nonzero(tracks.is_seen[:-1] & np.isfinite(steps).all(-1))
    column, row = tracks.uv[frame, point].astype(int).T
    poses = np.stack([true.world_from_cam.get(t, np.eye(4)) for t in true.frames])[frame]
    points = _rotate_into(poses, tracks.p_world[frame, point] - poses[:, :3, 3])
    return _TrueSteps(np.stack((frame, row, column)), points, _rotate_into(poses, steps[frame, point]))


def _rotate_into(world_from_cam: Float[np.ndarray, "N 4 4"], vectors: Float[np.ndarray, "N 3"]) -> np.ndarray:
    """Expresses each vector of the world frame in the axes of its camera."""
    return np.einsum("nji,nj->ni", world_from_cam[:, :3, :3], vectors)
