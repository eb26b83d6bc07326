"""Measures point tracks and scene flow against the true tracks of moving points; see docs/contributing/benchmark.md."""

import math

import numpy as np
from jaxtyping import Bool

from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth, stack
from worldreel.pipelines.evaluate.labels.compare import sample_patch_medians
from worldreel.pipelines.evaluate.labels.tracks import GroundTruthTracks, find_static_scale
from worldreel.shared import camera
from worldreel.shared.clip import SCENE_FLOW_STRIDES, AnnotatedClip
from worldreel.shared.geometry import metrics
from worldreel.shared.labels.tracks.surfaces import find_missing_label
from worldreel.shared.labels.tracks.tracker import track

THRESHOLDS_PX = (1, 2, 4, 8, 16)
"""TAP-Vid's thresholds of a position's error."""
ASTRAY_PX = 8


def compare_tracks(clip: AnnotatedClip, truth: GroundTruth | None) -> dict[str, float]:
    """Scores the clip's point tracks and scene flow against ground truth, and returns the available metrics by name."""
    if truth is None or clip.depth is None or find_missing_label(clip):
        return {}

    truth = truth.for_clip(clip)
    errors = {"dynamic.taught_still": _measure_false_static(clip, truth)}
    if (true := GroundTruthTracks.from_ground_truth(truth)) is not None:
        scale = _find_scale(clip, truth, true)
        errors |= metrics.prefixed("tracks.", _track_and_score(clip, true, scale))
        if truth.tracks:  # `compare` measures the scene flow of a single point
            for name, stride in SCENE_FLOW_STRIDES.items():
                errors[f"tracks.{name}_error"] = _measure_scene_flow_at_tracks(clip, true, scale, stride)
    return {name: value for name, value in errors.items() if math.isfinite(value)}


def _measure_false_static(clip: AnnotatedClip, truth: GroundTruth) -> float:
    """Returns the share of the truly moving pixels that the clip labels as static, with valid scene flow."""
    assert clip.motion is not None
    if not (times := [t for t in truth.dynamic if t < len(clip.motion.scene_flow)]):
        return math.nan
    moves = stack(truth.dynamic, times)
    is_still = ~clip.motion.dynamic[times] & clip.motion.scene_flow_valid[times]
    return float(is_still[moves].mean()) if moves.any() else math.nan


def _find_scale(clip: AnnotatedClip, truth: GroundTruth, true: GroundTruthTracks) -> float:
    """Estimates the factor that scales a clip's geometry to the ground truth's meters, for scoring its point tracks.

    It is fitted to the static scene if possible. Fitting it to the tracked points is only a fallback, because that
    would hide the error of an object that is placed at the wrong distance.
    """
    assert clip.depth is not None
    if scale := find_static_scale(clip, truth):
        return scale
    z = sample_patch_medians(clip.depth.z, _list_locations(true, true.is_seen))
    return float(np.median(true.z[true.is_seen][z > 0] / z[z > 0])) if z.any() else 1.0


def _track_and_score(clip: AnnotatedClip, true: GroundTruthTracks, scale: float) -> dict[str, float]:
    """Tracks each ground-truth point from its first visible frame, and scores the track in the later visible frames.

    Returns TAP-Vid's position accuracy (`near`), the share of supposedly visible positions that are far off (`astray`),
    and the relative error of the 3-D displacement (`moved`).
    """
    assert clip.cameras is not None
    first = true.is_seen.argmax(0)
    at_query = first, np.arange(len(first))
    predicted = track(clip, np.column_stack((first, true.uv[at_query])))
    is_scored = true.is_seen.copy()
    is_scored[at_query] = False

    p_cam = camera.transform(camera.invert(clip.cameras.world_from_cam)[:, None], predicted.p_world)
    uv = camera.project(p_cam, clip.cameras.intrinsics[:, None], near=1e-9)
    error_px = np.where(predicted.valid, np.linalg.norm(uv - true.uv, axis=-1), np.inf)

    # A point that the tracker has lost stays at its last known position.
    last_known = np.maximum.accumulate(predicted.valid * np.arange(len(uv))[:, None])
    moved = predicted.p_world[last_known, at_query[1]] - predicted.p_world[at_query]
    true_moved = true.p_world - true.p_world[at_query]
    is_claimed = is_scored & predicted.visible
    return {
        "near": float(np.mean([error_px[is_scored] < threshold for threshold in THRESHOLDS_PX])),
        "astray": float((error_px[is_claimed] > ASTRAY_PX).sum() / max(is_claimed.sum(), 1)),
        "moved": metrics.scene_flow_error(scale * moved[is_scored], true_moved[is_scored]).relative,
    }


def _measure_scene_flow_at_tracks(clip: AnnotatedClip, true: GroundTruthTracks, scale: float, stride: int) -> float:
    """Returns the scene flow error at the tracked points, relative to their true motion. Invalid flow counts as 0."""
    assert clip.motion is not None
    vectors, valid = clip.motion.steps(stride)
    true_steps = np.diff(true.p_world[::stride], axis=0)
    is_scored = true.is_seen[:-stride:stride] & np.isfinite(true_steps).all(-1)
    if not len(vectors) or not is_scored.any():
        return math.nan
    locations = [(int(step), true.uv[step * stride, point]) for step, point in np.argwhere(is_scored)]
    steps = sample_patch_medians(vectors * valid[..., None], locations)
    return metrics.scene_flow_error(scale * steps.reshape(-1, 3), true_steps[is_scored]).relative


def _list_locations(true: GroundTruthTracks, mask: Bool[np.ndarray, "K N"]) -> list[tuple[int, np.ndarray]]:
    """Lists (frame, pixel coordinates) for each frame and tracked point that `mask` selects."""
    return [(int(t), true.uv[t, point]) for t, point in np.argwhere(mask)]
