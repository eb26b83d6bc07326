"""Computes the errors of a clip's labels at single pixels, so that each error can be paired with its training weight."""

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
from ..tracks import TruePoints, find_static_scale

MAX_PIXELS = 200_000
"""A label with more pixels in one clip is measured on a random sample of this size."""

Pixels = Int[np.ndarray, "3 N"]
"""The frame, the row and the column of some pixels of a clip."""


class Label(NamedTuple):
    """A training target whose error can be measured."""

    title: str
    unit: str
    max_error: float
    """Errors are capped at this value, so that a few pixels cannot decide a mean."""
    weigh: Callable[[LabelWeights], np.ndarray]
    """Returns the trainer's weight of every pixel."""


def _weigh_rotation(weights: LabelWeights) -> np.ndarray:
    return np.broadcast_to(weights.cameras().rotation, weights.clip.shape)


LABELS = {
    "depth": Label("depth", "AbsRel", 2.0, LabelWeights.depth),
    "masks": Label("motion masks", "1 - IoU", 1.0, LabelWeights.dynamic),
    "scene_flow_across": Label("scene flow across the ray", "relative", 2.0, lambda of: of.scene_flow().across),
    "scene_flow_along": Label("scene flow along the ray", "relative", 2.0, lambda of: of.scene_flow().along),
    "rotation": Label("camera rotation", "degrees", 10.0, _weigh_rotation),
    "flow": Label("optical flow", "pixels", 20.0, LabelWeights.flow),
}


class PixelErrors(NamedTuple):
    """The errors of one label of one clip. The error of a camera is placed at the first pixel of its frame."""

    pixels: Pixels
    errors: Float[np.ndarray, " N"]


class _TrueSteps(NamedTuple):
    """Moving points, with their position and their step to the next frame in the coordinates of their frame's camera."""

    pixels: Pixels
    points: Float[np.ndarray, "N 3"]
    steps: Float[np.ndarray, "N 3"]


def measure_errors(clip: AnnotatedClip, ground_truth: GroundTruth) -> dict[str, PixelErrors]:
    """Returns the errors of each of `LABELS` that has both valid values and ground truth."""
    true = ground_truth.for_clip(clip)
    measured = {
        "depth": _measure_depth(clip, true),
        "masks": _measure_masks(clip, true),
        **_measure_scene_flow(clip, true),
        "rotation": _measure_rotation(clip, true),
        "flow": _measure_flow(clip, true),
    }
    capped = {}
    for name, found in measured.items():
        if found is not None and (is_known := np.isfinite(found.errors)).any():
            errors = found.errors[is_known].astype(np.float64).clip(max=LABELS[name].max_error)
            capped[name] = PixelErrors(found.pixels[:, is_known], errors)
    return capped


def _sample(mask: Bool[np.ndarray, "K H W"], times: list[int]) -> tuple[tuple[np.ndarray, ...], Pixels]:
    """Samples the true pixels of a mask whose frames are `times`. Returns their indices in the mask and in the clip."""
    chosen = np.flatnonzero(mask)
    if len(chosen) > MAX_PIXELS:
        chosen = np.sort(np.random.default_rng(0).choice(chosen, MAX_PIXELS, replace=False))
    frame, row, column = np.unravel_index(chosen, mask.shape)
    return (frame, row, column), np.stack((np.take(times, frame), row, column))


def _measure_depth(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    """The relative error of valid depth, after one median scale for the whole clip."""
    if clip.depth is None or not (times := list(true.depth)):
        return None
    true_z = stack(true.depth)
    indices, pixels = _sample(clip.depth.valid[times] & (true_z > 0), times)
    ratio = clip.depth.z[*pixels] / true_z[indices]
    return PixelErrors(pixels, np.abs(ratio / np.median(ratio) - 1)) if len(ratio) else None


def _measure_masks(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    """Among the pixels of either mask, the error is 1 where the masks differ. Its mean is therefore 1 - IoU."""
    if clip.motion is None or not (times := list(true.dynamic)):
        return None
    true_masks = stack(true.dynamic)
    indices, pixels = _sample(clip.motion.dynamic[times] | true_masks, times)
    return PixelErrors(pixels, clip.motion.dynamic[*pixels] != true_masks[indices])


def _measure_flow(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    if clip.flow is None or not (times := list(true.flow)):
        return None
    true_flow = stack(true.flow)
    indices, pixels = _sample(np.ones(true_flow.shape[:3], bool), times)
    return PixelErrors(pixels, np.linalg.norm(clip.flow.forward[*pixels] - true_flow[indices], axis=-1))


def _measure_rotation(clip: AnnotatedClip, true: GroundTruth) -> PixelErrors | None:
    """The error of the camera's rotation over four frames. Over one frame, the noise of real ground truth would dominate."""
    starts = [t for t in true.world_from_cam if t + KEY_STRIDE in true.world_from_cam]
    if clip.cameras is None or not starts:
        return None
    turns, true_turns = (
        torch.tensor(np.stack([poses[t][:3, :3].T @ poses[t + KEY_STRIDE][:3, :3] for t in starts]))
        for poses in (clip.cameras.world_from_cam, true.world_from_cam)
    )
    return PixelErrors(np.outer((1, 0, 0), starts), metrics.angle_deg(true_turns.mT @ turns).numpy())


def _measure_scene_flow(clip: AnnotatedClip, true: GroundTruth) -> dict[str, PixelErrors]:
    """The error of valid scene flow at moving points, across and along the viewing ray, over the mean true step."""
    known = _steps_of_maps(true) or _steps_of_tracks(true)
    if known is None or clip.motion is None or clip.depth is None or clip.cameras is None:
        return {}
    is_valid = clip.motion.scene_flow_valid[*known.pixels] & clip.depth.valid[*known.pixels]
    pixels = known.pixels[:, is_valid]
    points = known.points[is_valid]
    true_steps = known.steps[is_valid]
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


def _steps_of_maps(true: GroundTruth) -> _TrueSteps | None:
    """Samples the moving pixels of dense ground truth."""
    needed = (true.dynamic, true.depth, true.world_from_cam, true.intrinsics)
    if not (times := [t for t in true.scene_flow if all(t in label for label in needed)]):
        return None
    z = stack(true.depth, times)
    scene_flow = stack(true.scene_flow, times)
    is_known = stack(true.dynamic, times) & (z > 0) & np.isfinite(scene_flow).all(-1)
    if true.scene_flow_valid:
        is_known &= stack(true.scene_flow_valid, times)
    indices, pixels = _sample(is_known, times)
    frame, row, column = indices
    rays = camera.rays(np.column_stack((column, row)) + camera.CENTER, stack(true.intrinsics, times)[frame])
    steps = _rotate_into(stack(true.world_from_cam, times)[frame], scene_flow[indices])
    return _TrueSteps(pixels, rays * z[indices][:, None], steps)


def _steps_of_tracks(true: GroundTruth) -> _TrueSteps | None:
    """Takes every visible step of the ground truth's point tracks. Without poses, the camera is fixed."""
    if (tracks := TruePoints.of(true)) is None:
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
