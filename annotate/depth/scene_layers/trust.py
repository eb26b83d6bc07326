"""Measures on one clip, without ground truth, how reliable a depth network is. That decides how much is smoothed.

Depth is ln z, NaN where it is not known.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32

from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry.flow import Coordinates, move_points, nearest_values, read

EDGE_STEP = 0.1
"""The change of ln z between nearby pixels above which they lie across a depth edge."""
HALO_SHARE = 0.012
"""The share of the long side over which the weakest networks smear an edge."""
BLURRED, SHARP = 0.75, 0.85
"""The shares of a depth step within two pixels at which edges count as blurred, and as sharp.

ZoeDepth reaches at most 0.77.
"""
MAX_FLICKER = 0.06
"""The upper bound of the flicker, as a standard deviation of a body's ln z. It is that of the weakest networks."""
MIN_FLICKER = 1e-4
BODY_OVER_SCENE = 5.0
"""The assumed ratio of a network's flicker on moving objects to that on the static scene, if it cannot be measured."""
NUM_POINTS = 500
_HIGH_PASS_FRAMES = 6


@dataclass(frozen=True, kw_only=True)
class Flicker:
    """A depth network's frame-to-frame noise on moving objects, as standard deviations of log depth."""

    distance: float
    """The flicker of a body's ln z as a whole."""
    shape: float
    """The flicker of a body's parts around its distance."""


def estimate_noise_sigma(errors: np.ndarray) -> float:
    """Estimates the standard deviation of noise from the smallest third of `errors`, as the rest may be signal."""
    return max(float(np.quantile(np.abs(errors), 1 / 3)) / 0.43, MIN_FLICKER)


def sample_pixels(mask: Bool[np.ndarray, "h w"]) -> Coordinates:
    """Returns the coordinates (u, v) of up to `NUM_POINTS` evenly spaced pixels of a mask, each of shape (1, N)."""
    index = np.flatnonzero(mask)
    rows, columns = np.divmod(index[None, :: len(index) // NUM_POINTS + 1], mask.shape[1])
    return columns.astype(np.float32) + camera.CENTER, rows.astype(np.float32) + camera.CENTER


def measure_blur(log_z: Float32[np.ndarray, "K H W"], ids: Int32[np.ndarray, "K H W"]) -> float:
    """Measures how blurred the depth edges around the objects `ids` are: 0 for sharp steps, and 1 for ramps."""
    narrow = np.ones((3, 3), np.uint8)
    wide = np.ones((2 * max(round(HALO_SHARE * max(ids.shape[1:])), 2) + 1,) * 2, np.uint8)

    # Find the share of each edge's depth step that occurs within two pixels.
    shares = []
    for depth_map, bodies in zip(log_z, ids > 0):
        steepest, whole = (
            cv2.morphologyEx(np.nan_to_num(depth_map), cv2.MORPH_GRADIENT, kernel) for kernel in (narrow, wide)
        )
        is_edge = (cv2.morphologyEx(bodies.view(np.uint8), cv2.MORPH_GRADIENT, narrow) > 0) & (whole > 2 * EDGE_STEP)
        is_edge &= cv2.erode(np.isfinite(depth_map).view(np.uint8), wide) > 0
        shares.append(cv2.dilate(steepest, wide)[is_edge] / whole[is_edge])

    shares = np.concatenate(shares)
    return float(np.interp(np.median(shares), (BLURRED, SHARP), (1, 0))) if len(shares) else 0.0


def measure_flicker(
    log_z: Float32[np.ndarray, "K H W"],
    frames: Sequence[int],
    ids: Int32[np.ndarray, "T H W"],
    clip: AnnotatedClip,
    scene_flicker: float,
) -> Flicker:
    """Measures a depth network's frame-to-frame noise on moving objects, by tracking their points along the flow.

    `log_z` is the objects' log depth in `frames`. Unless points can be tracked through six consecutive frames, noise
    cannot be told from motion, and the result is derived from the noise on the static scene, `scene_flicker`.
    """
    windows = (slice(k, k + _HIGH_PASS_FRAMES) for k in range(len(frames) - _HIGH_PASS_FRAMES + 1))
    noises = [noise for window in windows for noise in _track_depth_noise(log_z[window], frames[window], ids, clip)]
    if not noises:
        assumed = min(BODY_OVER_SCENE * scene_flicker, MAX_FLICKER)
        return Flicker(distance=assumed, shape=assumed)

    shape = estimate_noise_sigma(np.concatenate([noise - np.median(noise) for noise in noises]))
    return Flicker(
        distance=min(estimate_noise_sigma(np.concatenate(noises)), MAX_FLICKER), shape=min(shape, MAX_FLICKER)
    )


def _track_depth_noise(
    log_z: Float32[np.ndarray, "N H W"], frames: Sequence[int], ids: Int32[np.ndarray, "T H W"], clip: AnnotatedClip
) -> Iterator[np.ndarray]:
    """Yields, for each moving object, the relative depth noise of some of its points over consecutive `frames`.

    The points are tracked by flow, and their position along the line of sight is high-pass filtered to remove true
    motion. Nothing is yielded if `frames` has gaps.
    """
    assert clip.flow is not None
    assert clip.cameras is not None
    if frames[-1] - frames[0] >= len(frames) or np.isnan(log_z[0]).all():
        return

    at = sample_pixels(np.isfinite(log_z[0]))
    point_ids = nearest_values(ids[frames[0]], at)
    points = []
    poses = clip.cameras.world_from_cam
    for t, depth_map in zip(frames, log_z):
        if t != frames[0]:
            at = move_points(clip.flow, t - 1, 1, at)
        z = np.where(nearest_values(ids[t], at) == point_ids, np.exp(read(depth_map, *at)), np.nan)
        rays = camera.rays(np.stack(at, -1).astype(float), clip.cameras.intrinsics[t])
        points.append(camera.transform(poses[t], rays * z[..., None]))

    # The fifth divided difference passes white noise, and little even of a limb that swings in five frames.
    times = clip.frame_times[list(frames)]
    high_pass = 120 / (times[:, None] - times + np.eye(len(times))).prod(1)
    sight = points[0] - poses[frames[0], :3, 3]
    noise = np.sum(np.tensordot(high_pass / np.linalg.norm(high_pass), points, 1) * sight, -1) / np.sum(sight**2, -1)
    for object_id in np.unique(point_ids[np.isfinite(noise)]):
        yield noise[np.isfinite(noise) & (point_ids == object_id)]
