"""Joins clips with imported cameras by the poses of their label file, after testing those against the frames."""

import math
from dataclasses import dataclass, replace

import cv2
import numpy as np
from jaxtyping import Float, Float64
from scipy.optimize import least_squares

from ...shared import camera
from ...shared.clip import REFINED, AnnotatedClip, Flow
from ...shared.origin import Origin
from ...shared.scale import stored_per_imported_length
from ..cameras import flags
from . import seams
from .seam_pose import INLIER_PX, MAX_DEPTH_SPREAD, MIN_INLIER_SHARE, MIN_MATCHED_SHARE, Join
from .seams import SeamMatches

MAX_ERROR_RATIO = 2.0
"""A step is clearly worse than another if its median error is this many times as large."""
MAX_JOLT_RATIO = 6.0
"""Unrefined cameras keep their step unless its error is this many times that of the steps beside it.

A correction moves all later poses away from those of the file. Even poses from motion capture reach a ratio of 4.
"""
MAX_FIT_ERROR_PX = 3.0
"""The largest median error of a step between frames that mostly match. A rolling shutter can cause half of it."""
FLOW_NOISE_PX = 0.1
"""Optical flow cannot tell apart two steps whose errors are below this."""
COMPARED_STEPS = 8
"""The number of steps beside a seam that show how well a clip's own cameras and depth fit the flow."""

Pose = Float64[np.ndarray, "4 4"]


def has_estimated_depth(clip: AnnotatedClip) -> bool:
    """Returns whether the clip's cameras were imported without depth, so that a stage has estimated it."""
    return clip.origins.cameras is Origin.IMPORTED and clip.origins.raw_depth is Origin.ESTIMATED


def has_unscaled_depth(clip: AnnotatedClip) -> bool:
    """Returns whether imported cameras gave too little parallax to fit the scale of the estimated depth to them."""
    assert clip.cameras is not None
    return has_estimated_depth(clip) and not {*flags.WITHOUT_PARALLAX, "low_parallax"}.isdisjoint(clip.cameras.flags)


def join_by_file(earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow, matches: SeamMatches) -> Join | None:
    """Takes the relative pose and scale of two consecutive clips from the label file that they share.

    If the seam's `flow` clearly contradicts the file's step, that is corrected. Returns None if the clips are not known
    to share a world, as at a cut or between two files. Their seam must then be measured.
    """
    assert earlier.cameras and later.cameras  # noqa: PT018
    earlier_import, later_import = (clip.provenance.get("import") for clip in (earlier, later))
    if earlier_import is None or later_import is None:
        return None
    files = {earlier_import.get("file"), later_import.get("file")}  # earlier releases recorded none
    if len(files - {None}) > 1:
        return None

    earlier_unit, later_unit = (stored_per_imported_length(clip.provenance) for clip in (earlier, later))
    start_from_first = np.linalg.inv(earlier_import["first_pose"]) @ np.array(later_import["first_pose"])
    start_from_first[:3, 3] *= earlier_unit
    start_from_first[3] = 0, 0, 0, 1
    file_step = camera.invert(earlier.cameras.world_from_cam[-1]) @ start_from_first
    file_join = Join(last_from_first=file_step, scale=earlier_unit / later_unit, is_from_file=True)
    join = _check_step(earlier, later, flow, file_join)
    if join is None:
        return None
    join = replace(join, depth_ratio=_measure_depth_ratio(earlier, later, matches, join))

    # A jolt of the camera or a jump of imported depth may mean that another world begins. Within one file, each of
    # them alone is only an error of the tool.
    is_corrected = not np.array_equal(join.last_from_first, file_step)
    join = replace(join, contradicts_file=is_corrected and REFINED not in later.scores)
    depth_jumps = not has_estimated_depth(later) and abs(math.log(join.depth_ratio or 1)) > MAX_DEPTH_SPREAD
    is_other_world = (is_corrected or depth_jumps) if None in files else (is_corrected and depth_jumps)
    return None if is_other_world else join


def _check_step(earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow, join: Join) -> Join | None:
    """Returns the join with a step that fits the seam's flow, if possible its own. Returns None if no step fits."""
    # The points come from a clip whose depth has the unit of its cameras, if there is one.
    backward = _has_scaled_depth(later, 0) and not _has_scaled_depth(earlier, -1)
    pair = _FramePair.match(earlier, later, flow, backward=backward, later_unit=join.scale)
    if pair is None:
        return None

    # Poor depth or shaky poses cause errors at every step, and are no reason to change this one.
    step = join.last_from_first
    error_px = pair.median_error_px(step)
    usual_px = max(_measure_usual_error(earlier, at_start=False), _measure_usual_error(later, at_start=True))
    max_ratio = MAX_ERROR_RATIO if REFINED in later.scores else MAX_JOLT_RATIO
    is_usual = error_px <= max_ratio * max(usual_px, FLOW_NOISE_PX)
    if is_usual and replace(pair, depth=None).is_explained_by(step):
        return replace(join, inlier_share=pair.inlier_share(step))

    fitted_step = pair.fit(step)
    if not pair.is_explained_by(fitted_step):
        return None
    if not is_usual and error_px > MAX_ERROR_RATIO * pair.median_error_px(fitted_step):
        step = fitted_step
    return replace(join, last_from_first=step, inlier_share=pair.inlier_share(step))


def _has_scaled_depth(clip: AnnotatedClip, t: int) -> bool:
    return not has_unscaled_depth(clip) and bool(seams.static_with_depth(clip, t).mean() >= MIN_MATCHED_SHARE)


def _measure_usual_error(clip: AnnotatedClip, *, at_start: bool) -> float:
    """Returns the error in pixels that most of the steps at the start or at the end of a clip stay below."""
    assert clip.cameras is not None
    if clip.flow is None:
        return 0.0

    poses = clip.cameras.world_from_cam
    steps = range(len(poses) - 1)
    errors_px = []
    for t in steps[:COMPARED_STEPS] if at_start else steps[-COMPARED_STEPS:]:
        flow = clip.cut(t, t + 1).flow
        if flow and (pair := _FramePair.match(clip.cut(t, t), clip.cut(t + 1, t + 1), flow)):
            errors_px.append(pair.median_error_px(camera.invert(poses[t]) @ poses[t + 1]))
    return float(np.quantile(errors_px or [0.0], 0.75))


def _measure_depth_ratio(
    earlier: AnnotatedClip, later: AnnotatedClip, matches: SeamMatches, join: Join
) -> float | None:
    """Returns `Join.depth_ratio`, or None if too few matches have depth."""
    assert earlier.cameras and later.cameras  # noqa: PT018
    if matches.share < MIN_MATCHED_SHARE:
        return None

    # The camera's step can only be applied to depth that has its unit.
    last_depth = matches.last_depth
    first_depth = join.scale * matches.first_depth
    step = join.last_from_first.copy()
    if has_unscaled_depth(earlier):
        step[:3, 3] *= not has_unscaled_depth(later)
        p_first = camera.unproject(matches.first_uv, first_depth, later.cameras.intrinsics[0])
        first_depth = camera.transform(step, p_first)[:, 2]
    else:
        p_last = camera.unproject(matches.last_uv, last_depth, earlier.cameras.intrinsics[-1])
        last_depth = camera.transform(camera.invert(step), p_last)[:, 2]
    ratio = float(np.median(last_depth / first_depth))
    return ratio if ratio > 0 else None


@dataclass(frozen=True, kw_only=True, eq=False)
class _FramePair:
    """The static points of one frame and their pixels in an adjacent frame, with which the camera's step is tested.

    A step is the pose of the later camera in the earlier one.
    """

    rays: Float[np.ndarray, "N 3"]
    depth: Float[np.ndarray, " N"] | None
    """If it is None, each point may have the depth that fits a step best."""
    target_uv: Float[np.ndarray, "N 2"]
    target_intrinsics: Float[np.ndarray, " 4"]
    mostly_matches: bool
    """Whether most pixels have a match, which does not happen by chance at a cut."""
    has_parallax: bool
    """Without parallax and depth, all points count as infinitely far away."""
    backward: bool
    """Whether the points belong to the later frame."""

    @classmethod
    def match(
        cls, earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow, *, backward: bool = False, later_unit: float = 1
    ) -> "_FramePair | None":
        """Matches one clip's last frame with another's first. Returns None if too few pixels match, as at a cut."""
        assert earlier.cameras and later.cameras  # noqa: PT018
        matches = seams.find_matches(earlier, later, flow, with_depth=False)
        if matches.share < MIN_MATCHED_SHARE:
            return None

        views = [(matches.last_uv, earlier.cameras.intrinsics[-1]), (matches.first_uv, later.cameras.intrinsics[0])]
        (uv, intrinsics), (target_uv, target_intrinsics) = views[::-1] if backward else views
        clip, t, unit = (later, 0, later_unit) if backward else (earlier, -1, 1)
        assert clip.depth is not None

        depth = None
        has_depth = seams.sample_nearest(clip.depth.valid[t], uv)
        if not has_unscaled_depth(clip) and matches.share * has_depth.mean() >= MIN_MATCHED_SHARE:
            uv, target_uv = uv[has_depth], target_uv[has_depth]
            depth = unit * seams.sample_nearest(clip.depth.z[t], uv).astype(np.float64)
        rays = camera.rays(uv, intrinsics)
        has_parallax = any(flags.WITHOUT_PARALLAX.isdisjoint(side.flags) for side in (earlier.cameras, later.cameras))
        return cls(
            mostly_matches=matches.share > 0.5,
            has_parallax=has_parallax,
            rays=rays,
            depth=depth,
            target_uv=target_uv,
            target_intrinsics=target_intrinsics,
            backward=backward,
        )

    def errors_px(self, step: Pose) -> Float[np.ndarray, " N"]:
        return np.linalg.norm(self._residuals(step), axis=1)

    def median_error_px(self, step: Pose) -> float:
        return float(np.median(self.errors_px(step)))

    def inlier_share(self, step: Pose) -> float:
        return float(np.mean(self.errors_px(step) < INLIER_PX))

    def is_explained_by(self, step: Pose) -> bool:
        if self.mostly_matches:
            return self.median_error_px(step) <= MAX_FIT_ERROR_PX
        return self.inlier_share(step) >= MIN_INLIER_SHARE

    def fit(self, step: Pose) -> Pose:
        """Fits a step to the matches, starting from this one. Without depth, its translation stays."""

        def corrected(change: np.ndarray) -> Pose:
            correction = np.eye(4)
            correction[:3, :3] = cv2.Rodrigues(change[:3])[0]
            if self.depth is not None:
                correction[:3, 3] = np.median(self.depth) * change[3:]
            return step @ correction

        def residuals(change: np.ndarray) -> np.ndarray:
            return self._residuals(corrected(change)).ravel()

        change = np.zeros(3 if self.depth is None else 6)
        for loss in ("soft_l1", "cauchy"):  # the convex kernel finds the basin, and the other one ignores the outliers
            change = least_squares(residuals, change, loss=loss, f_scale=INLIER_PX / 2).x
        return corrected(change)

    def _residuals(self, step: Pose) -> Float[np.ndarray, "N 2"]:
        target_from_source = step if self.backward else camera.invert(step)
        at_infinity = self.rays @ target_from_source[:3, :3].T
        translation = target_from_source[:3, 3]
        if self.depth is not None:
            inverse_depth = 1 / self.depth
        elif self.has_parallax:
            # Each match gives two linear equations in its inverse depth.
            observed = camera.rays(self.target_uv, self.target_intrinsics)[:, :2]
            slope = translation[:2] - observed * translation[2]
            offset = observed * at_infinity[:, 2:] - at_infinity[:, :2]
            inverse_depth = ((slope * offset).sum(1) / ((slope**2).sum(1) + 1e-18)).clip(min=0)
        else:
            inverse_depth = np.zeros(len(self.rays))
        p_target = at_infinity + inverse_depth[:, None] * translation
        return camera.project(p_target, self.target_intrinsics, near=1e-3) - self.target_uv
