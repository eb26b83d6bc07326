"""Corrects stored depth by smooth fields of factors, which keep its detail.

One field fits the depth to the cameras of bundle adjustment. Another one removes the jump that remains at a seam.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from jaxtyping import Float
from scipy.ndimage import gaussian_filter

from ...shared import camera
from ...shared.geometry import distortion
from ..cameras.geometry.keyframes import point_grid
from .graph import KeyframeGraph, ShotEstimate
from .result import Placement
from .seams import SeamMatches, sample_nearest
from .tracking import GRID_POINTS

KEYFRAME_BLUR, SEAM_BLUR = 3.0, 1.0
"""The standard deviations of the fields' smoothing, in grid cells."""
OUTLIER_LOG_RATIO = 0.15
FADE_FRAMES = 12
"""The correction of a seam fades out over this many frames to each side."""
MIN_SEAM_MATCHES = 100


def fit_keyframes(graph: KeyframeGraph, estimate: ShotEstimate) -> Float[np.ndarray, "K rows columns"]:
    """Computes corrections that make the keyframes' stored depth agree with the result of bundle adjustment.

    Each correction is a smooth, coarse map of offsets to log depth, so the depth keeps its detail.
    """
    log_scales = -estimate.log_scale.numpy()
    log_ratios = (graph.prior / estimate.state.inverse_depth).log().numpy() - log_scales
    fields = []
    for ratios, has_depth in zip(log_ratios, graph.has_depth.numpy()):
        fields.append(_smooth_field(np.flatnonzero(has_depth), ratios[has_depth], graph.problem.grid, KEYFRAME_BLUR))
    return np.stack(fields) + log_scales[..., None]


def blend_seams(
    placements: Sequence[Placement], seams: Sequence[SeamMatches | None], size: tuple[int, int], k1: float
) -> list[Placement]:
    """Removes the jump in depth at the boundaries between clips, by scaling both sides smoothly to meet halfway.

    `seams` has the point matches across each boundary, and a boundary with too few is skipped. `size` and the radial
    distortion `k1` describe the stored frames.
    """
    grid, _ = point_grid(size, GRID_POINTS)
    blended = list(placements)
    for index, matches in enumerate(seams):
        if matches is None or len(matches.last_uv) < MIN_SEAM_MATCHES:
            continue

        earlier, later = blended[index : index + 2]
        jumps = depth_jumps(earlier, later, matches, size, k1)
        last_field = _smooth_field(_cells(matches.last_uv, grid, size), jumps / 2, grid, SEAM_BLUR)
        first_field = _smooth_field(_cells(matches.first_uv, grid, size), -jumps / 2, grid, SEAM_BLUR)
        blended[index] = _corrected(earlier, _fade_out(earlier)[::-1] * last_field)
        blended[index + 1] = _corrected(later, _fade_out(later) * first_field)
    return blended


def depth_jumps(
    earlier: Placement, later: Placement, matches: SeamMatches, size: tuple[int, int], k1: float
) -> Float[np.ndarray, " N"]:
    """Measures how much the depth of matched points jumps from one clip's last frame to the next clip's first.

    Returns the log ratio of each point's depth in the later clip to its depth as reprojected from the earlier one.
    """
    last_depth = matches.last_depth * sample_nearest(earlier.depth_factor(-1, size), matches.last_uv)
    first_depth = matches.first_depth * sample_nearest(later.depth_factor(0, size), matches.first_uv)
    rays = camera.rays(matches.last_uv, earlier.intrinsics[-1])
    rays[:, :2] = distortion.distort(rays[:, :2], "radial_tangential", (-k1,))  # the inverse, to first order

    first_from_last = camera.invert(later.world_from_cam[0]) @ earlier.world_from_cam[-1]
    predicted_depth = camera.transform(first_from_last, rays * last_depth[:, None])[:, 2]
    return np.log(first_depth / predicted_depth.clip(min=0.01 * last_depth))


def _cells(uv: Float[np.ndarray, "N 2"], grid: tuple[int, int], size: tuple[int, int]) -> np.ndarray:
    """Returns the flat index of the grid cell in which each pixel lies."""
    return sample_nearest(np.arange(grid[0] * grid[1]).reshape(grid), uv * grid[::-1] / size[::-1])


def _smooth_field(
    cells: np.ndarray, values: Float[np.ndarray, " N"], grid: tuple[int, int], blur: float
) -> Float[np.ndarray, "rows columns"]:
    """Robustly fits a smooth 2-D map to scattered values, whose flat grid indices are `cells`.

    The map falls to 0 far from all samples. `blur` is the standard deviation of the smoothing, in grid cells.
    """

    def blurred_sums(terms: np.ndarray) -> np.ndarray:
        sums = np.bincount(cells, terms, grid[0] * grid[1]).astype(np.float64)
        return gaussian_filter(sums.reshape(grid), blur)

    field = np.zeros(grid)
    for _ in range(3):
        weights = 1 / (1 + ((values - field.ravel()[cells]) / OUTLIER_LOG_RATIO) ** 2)
        field = blurred_sums(weights * values) / (blurred_sums(weights) + 0.05)
    return field


def _fade_out(placement: Placement) -> Float[np.ndarray, "T 1 1"]:
    """Returns weights that fall from 1 in the clip's first frame to 0, at the latest in its last."""
    num_frames = len(placement.world_from_cam)
    length = np.clip(num_frames - 1, 1, FADE_FRAMES)
    return (1 - np.arange(num_frames) / length).clip(min=0)[:, None, None]


def _corrected(placement: Placement, log_factors: Float[np.ndarray, "T rows columns"]) -> Placement:
    return replace(placement, depth_factors=placement.depth_factors * np.exp(log_factors).astype(np.float32))
