"""Estimates the relative camera pose and the relative scale across a seam, the boundary between two clips.

PnP on the seam's matches gives the pose, and the ratio of the two depths at the matches gives the scale.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Float, Float64
from scipy.ndimage import map_coordinates
from scipy.optimize import least_squares

from ...shared import camera
from ...shared.clip import AnnotatedClip, Cameras, Flow
from ...shared.errors import InputError
from . import seams
from .seams import SeamMatches

MIN_MATCHED_SHARE = 0.05
"""The least share of a frame's pixels that must match. Across a cut, fewer pass the flow's forward-backward check."""
INLIER_PX = 1.0
MIN_INLIER_SHARE = 0.6
MAX_DEPTH_SPREAD = 0.15
"""The largest median deviation of the log depth ratio. Above it, no single scale aligns the two depth maps."""
MAX_FOCAL_RATIO = 1.25
"""The largest ratio of the two clips' focal lengths at their seam. Above it, one clip's geometry is distorted."""
STILL_PX = 0.35
"""The median flow across a seam below which a fixed camera has not been moved."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Join:
    """The relative pose and scale between two consecutive clips."""

    last_from_first: Float64[np.ndarray, "4 4"]
    """The pose of the later clip's first camera in the earlier clip's last camera, in the unit of the earlier clip."""
    scale: float
    """The length of the later clip's unit, in the unit of the earlier clip."""
    inlier_share: float = 1.0
    is_from_file: bool = False
    """Whether the units are those of imported cameras. Otherwise they are those of the clips' depth."""
    contradicts_file: bool = False
    """Whether the step of imported cameras had to be corrected, although the user asked for no refinement."""
    depth_ratio: float | None = None
    """The earlier clip's depth over the later clip's, after `scale` from a file was applied; None if it is unknown."""


def estimate_join(earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow, matches: SeamMatches) -> Join:
    """Estimates the relative pose of two consecutive clips by PnP, and their relative scale from their depth.

    Args:
        earlier: A clip with cameras and depth.
        later: The clip that follows it.
        flow: The optical flow between the earlier clip's last frame and the later clip's first.
        matches: The matches of that flow that have depth.

    Raises:
        InputError: If the clips' focal lengths or depths disagree, or if too few points match or fit the pose.
    """
    assert earlier.cameras and earlier.depth and later.cameras and later.depth  # noqa: PT018
    if not focal_lengths_agree(earlier.cameras, later.cameras):
        raise InputError(
            f"the two clips' focal lengths are {earlier.cameras.intrinsics[-1, 0]:.0f} and "
            f"{later.cameras.intrinsics[0, 0]:.0f} px, expected a ratio of at most {MAX_FOCAL_RATIO}"
        )

    # A camera on a tripod needs no depth to be joined.
    translates = has_translation(earlier.cameras) or has_translation(later.cameras)
    has_depth = translates or matches.share >= MIN_MATCHED_SHARE
    if not has_depth:
        matches = seams.find_matches(earlier, later, flow, with_depth=False)
    if matches.share < MIN_MATCHED_SHARE:
        raise InputError(
            f"{matches.share:.1%} of the pixels in one clip's last frame match a static point "
            f"{'with depth ' if has_depth else ''}in the next clip, expected at least {MIN_MATCHED_SHARE:.0%}"
        )

    p_last = camera.unproject(matches.last_uv, matches.last_depth, earlier.cameras.intrinsics[-1])
    solver = _StepSolver(p_last, matches.first_uv, _intrinsics_after_seam(earlier.cameras, later.cameras))
    is_still = np.median(np.linalg.norm(matches.first_uv - matches.last_uv, axis=1)) < STILL_PX
    if not (is_still and is_fixed(earlier.cameras) and is_fixed(later.cameras)):
        solver.fit_flow(translates=translates)
    is_measured = earlier.depth.scale_source == later.depth.scale_source == "measured"
    if is_measured and translates:
        solver.fit_flow_and_depth(later.depth.z[0])

    p_first = camera.transform(solver.first_from_last, p_last)
    is_inlier = (solver.errors_px() < INLIER_PX) & (p_first[:, 2] > 0)
    inlier_share = float(is_inlier.mean())
    if inlier_share < MIN_INLIER_SHARE:
        raise InputError(
            f"the estimated camera motion explains {inlier_share:.0%} of the point matches between the two clips, "
            f"expected at least {MIN_INLIER_SHARE:.0%}"
        )

    scale = _fit_scale(p_first[is_inlier, 2], matches.first_depth[is_inlier]) if has_depth else 1.0
    return Join(
        last_from_first=camera.invert(solver.first_from_last),
        scale=1.0 if is_measured else scale,
        inlier_share=inlier_share,
    )


def has_translation(cameras: Cameras) -> bool:
    return bool(np.ptp(cameras.world_from_cam[:, :3, 3], axis=0).max() > 1e-9)


def is_fixed(cameras: Cameras) -> bool:
    return bool(np.ptp(cameras.world_from_cam, axis=0).max() < 1e-9)


def focal_lengths_agree(earlier: Cameras, later: Cameras) -> bool:
    ratio = later.intrinsics[0, 0] / earlier.intrinsics[-1, 0]
    return bool(max(ratio, 1 / ratio) <= MAX_FOCAL_RATIO)


def _intrinsics_after_seam(earlier: Cameras, later: Cameras) -> Float64[np.ndarray, " 4"]:
    """Chooses the intrinsics with which PnP estimates the camera's motion across the boundary of two clips.

    Known intrinsics of the later clip are used as they are. Otherwise, those of the earlier clip are extrapolated by
    one frame, because PnP would mistake a mismatch of two estimated focal lengths for motion along the optical axis.
    """
    if later.focal_source == "given":
        return later.intrinsics[0]
    recent = earlier.intrinsics[-2:]
    return 2 * recent[-1] - recent[0]


def _fit_scale(depth: Float[np.ndarray, " N"], later_depth: Float[np.ndarray, " N"]) -> float:
    """Fits the scale from `later_depth` to `depth` as their median ratio. Raises InputError if the ratios scatter."""
    log_ratio = np.log(depth / later_depth)
    spread = float(np.median(np.abs(log_ratio - np.median(log_ratio))))
    if spread > MAX_DEPTH_SPREAD:
        raise InputError(
            f"the two clips' depth differs by {spread:.0%} after scaling, expected at most {MAX_DEPTH_SPREAD:.0%}"
        )
    return float(np.exp(np.median(log_ratio)))


class _StepSolver:
    """Estimates the camera's motion from one clip's last frame to the next clip's first frame, by robust PnP.

    The optimization starts from zero motion.
    """

    def __init__(
        self, p_last: Float64[np.ndarray, "N 3"], uv: Float64[np.ndarray, "N 2"], intrinsics: Float64[np.ndarray, " 4"]
    ) -> None:
        """Sets up PnP between the 3-D points `p_last` and the pixels `uv` at which the next frame shows them."""
        self._p_last = p_last
        self._uv = uv
        self._intrinsics = intrinsics
        self._unit = float(np.median(p_last[:, 2]))
        self._step = np.zeros(6)
        """The rotation vector, followed by the translation in median depths unless the camera only rotates."""

    @property
    def first_from_last(self) -> Float64[np.ndarray, "4 4"]:
        return self._pose(self._step)

    def errors_px(self) -> Float64[np.ndarray, " N"]:
        return np.linalg.norm(self._flow_residuals(self._step).reshape(-1, 2), axis=1)

    def fit_flow(self, *, translates: bool) -> None:
        self._step = np.zeros(6 if translates else 3)
        for loss in ("soft_l1", "cauchy"):  # the convex kernel finds the basin, and the other one ignores the outliers
            self._step = least_squares(self._flow_residuals, self._step, loss=loss, f_scale=INLIER_PX / 2).x

    def fit_flow_and_depth(self, first_depth: Float[np.ndarray, "H W"]) -> None:
        """Refines the relative pose on both the reprojection errors and the target frame's measured depth map.

        Each term is weighted by its estimated precision, so exact depth dominates.
        """
        inverse_depth = np.divide(1.0, first_depth, out=np.zeros(first_depth.shape), where=first_depth > 0)

        def depth_residuals(step: np.ndarray) -> np.ndarray:
            uv, depth = self._project(step)
            return depth * map_coordinates(inverse_depth, (uv - camera.CENTER).T[::-1], order=1, mode="nearest") - 1

        def residuals(step: np.ndarray, flow_noise: float, depth_noise: float) -> np.ndarray:
            return np.append(self._flow_residuals(step) / flow_noise, depth_residuals(step) / depth_noise)

        for _ in range(4):
            flow_noise = 2 * float(np.median(np.abs(self._flow_residuals(self._step)))) + 0.01
            depth_noise = 2 * float(np.median(np.abs(depth_residuals(self._step)))) + 1e-6
            self._step = least_squares(
                residuals, self._step, loss="cauchy", args=(flow_noise, depth_noise), max_nfev=15
            ).x

    def _pose(self, step: np.ndarray) -> Float64[np.ndarray, "4 4"]:
        pose = np.eye(4)
        pose[:3, :3] = cv2.Rodrigues(step[:3])[0]
        if len(step) > 3:
            pose[:3, 3] = self._unit * step[3:]
        return pose

    def _project(self, step: np.ndarray) -> tuple[Float64[np.ndarray, "N 2"], Float64[np.ndarray, " N"]]:
        p_first = camera.transform(self._pose(step), self._p_last)
        return camera.project(p_first, self._intrinsics, near=1e-3 * self._unit), p_first[:, 2]

    def _flow_residuals(self, step: np.ndarray) -> np.ndarray:
        uv, _ = self._project(step)
        return (uv - self._uv).ravel()
