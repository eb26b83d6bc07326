"""The similarity between the worlds of two consecutive clips, from the frames at their border and their depth.

Optical flow matches static pixels of the last frame of one clip with the first frame of the next. PnP on these matches gives the
camera's step across the border, and the ratio of the two depths at the matches gives the scale.
"""

from dataclasses import dataclass

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float64

from ...shared import camera
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.geometry import warp
from ..cameras.flags import UNRELIABLE
from ..flow.dis import Dis

PARTS = ("rgb", "overlay", "cameras", "depth", "motion.dynamic")
"""The members of a clip that a join reads."""
MAX_MATCHES = 4000
MIN_MATCHED_SHARE = 0.05
"""The least share of a frame's pixels that must match. Across a cut, fewer pass the forward-backward check of the flow."""
INLIER_PX = 1.0
MIN_INLIER_SHARE = 0.6
MAX_DEPTH_SPREAD = 0.15
"""The largest median deviation of the log depth ratio. Above it, no single scale aligns the two depth maps."""
MAX_FOCAL_RATIO = 1.25
"""The largest ratio of the two clips' focal lengths at their border. Above it, one clip's geometry is distorted."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Join:
    last_from_first: Float64[np.ndarray, "4 4"]
    """The pose of the later clip's first camera in the earlier clip's last camera, in the unit of the earlier clip."""
    scale: float
    """The length of the later clip's unit, in the unit of the earlier clip."""
    focal_ratio: float
    """The later clip's focal length over the earlier clip's."""
    inlier_share: float
    depth_spread: float


def join(earlier: AnnotatedClip, later: AnnotatedClip) -> Join:
    """Estimates the pose and scale of the later clip in the earlier one. Raises InputError with the reason if they are
    uncertain."""
    for clip in (earlier, later):
        if clip.cameras is None or clip.depth is None:
            raise InputError(f"clip {clip.id} has no {'cameras' if clip.cameras is None else 'depth'}")
        if flags := UNRELIABLE.intersection(clip.cameras.flags):
            raise InputError(f"the cameras of clip {clip.id} are unreliable: {', '.join(sorted(flags))}")
    assert earlier.cameras and earlier.depth and later.cameras and later.depth  # noqa: PT018
    if earlier.shape[1:] != later.shape[1:]:
        raise InputError("the two clips' frames differ in size")
    intrinsics = earlier.cameras.intrinsics[-1]
    focal_ratio = float(later.cameras.intrinsics[0, 0] / intrinsics[0])
    if max(focal_ratio, 1 / focal_ratio) > MAX_FOCAL_RATIO:
        found = f"{intrinsics[0]:.0f} and {later.cameras.intrinsics[0, 0]:.0f} px"
        raise InputError(f"the two clips' focal lengths are {found}, expected a ratio of at most {MAX_FOCAL_RATIO}")
    uv, uv_later = _matches(earlier, later)
    p_last = camera.unproject(uv, at(earlier.depth.z[-1], uv).astype(np.float64), intrinsics)
    # With the later clip's intrinsics, PnP would explain the difference between the two estimates by a jump along the optical axis.
    first_from_last = _pnp(p_last, uv_later, intrinsics)
    p_first = camera.transform(first_from_last, p_last)
    error = np.linalg.norm(camera.project(p_first, intrinsics, near=1e-9) - uv_later, axis=1)
    inlier = (error < INLIER_PX) & (p_first[:, 2] > 0)
    if inlier.mean() < MIN_INLIER_SHARE:
        raise InputError(
            f"the estimated camera motion explains {inlier.mean():.0%} of the point matches between the two clips, "
            f"expected at least {MIN_INLIER_SHARE:.0%}"
        )
    log_ratio = np.log(p_first[inlier, 2] / at(later.depth.z[0], uv_later[inlier]))
    spread = float(np.median(np.abs(log_ratio - np.median(log_ratio))))
    if spread > MAX_DEPTH_SPREAD:
        raise InputError(
            f"the two clips' depth differs by {spread:.0%} after scaling, expected at most {MAX_DEPTH_SPREAD:.0%}"
        )
    return Join(
        last_from_first=camera.invert(first_from_last),
        scale=float(np.exp(np.median(log_ratio))),
        focal_ratio=focal_ratio,
        inlier_share=float(inlier.mean()),
        depth_spread=spread,
    )


def static_with_depth(clip: AnnotatedClip, t: int) -> Bool[np.ndarray, "H W"]:
    """The pixels of a frame that show the static scene and have depth."""
    usable = np.zeros(clip.shape[1:], bool) if clip.depth is None else clip.depth.valid[t]
    if clip.motion is not None:
        usable = usable & clip.motion.static(t)
    return usable if clip.overlay is None else usable & ~clip.overlay[t]


def at(image: np.ndarray, uv: Float64[np.ndarray, "N 2"]) -> np.ndarray:
    """Samples a map at pixel coordinates by the nearest pixel, replicating the border."""
    u, v = uv.clip(0, (image.shape[1] - 1, image.shape[0] - 1)).astype(int).T
    return image[v, u]


def _matches(
    earlier: AnnotatedClip, later: AnnotatedClip
) -> tuple[Float64[np.ndarray, "N 2"], Float64[np.ndarray, "N 2"]]:
    """Pixel coordinates in the two frames at the border that show the same static points."""
    flows = Dis().load()(np.stack((earlier.rgb[-1], later.rgb[0])), np.array([(0, 1), (1, 0)]))
    forward, backward = torch.from_numpy(flows.flow).split(1)
    usable = warp.cycle_ok(forward, backward)[0].numpy() & static_with_depth(earlier, -1)
    uv = np.argwhere(usable)[:, ::-1] + camera.CENTER
    uv_later = uv + forward[0].numpy()[usable]
    matched = np.flatnonzero(at(static_with_depth(later, 0), uv_later))
    if (share := len(matched) / usable.size) < MIN_MATCHED_SHARE:
        raise InputError(
            f"{share:.1%} of the pixels in one clip's last frame match a static point with depth in the next clip, "
            f"expected at least {MIN_MATCHED_SHARE:.0%}"
        )
    matched = np.random.default_rng(0).permutation(matched)[:MAX_MATCHES]
    return uv[matched], uv_later[matched]


def _pnp(
    p_last: Float64[np.ndarray, "N 3"], uv: Float64[np.ndarray, "N 2"], intrinsics: Float64[np.ndarray, " 4"]
) -> Float64[np.ndarray, "4 4"]:
    """The pose first_from_last by robust PnP. It starts from the identity, because neighboring frames are close."""
    from scipy.optimize import least_squares

    unit = np.median(p_last[:, 2])

    def pose(step: np.ndarray) -> np.ndarray:
        return np.block([[cv2.Rodrigues(step[:3])[0], unit * step[3:, None]], [np.eye(4)[3:]]])

    def residuals(step: np.ndarray) -> np.ndarray:
        return (camera.project(camera.transform(pose(step), p_last), intrinsics, near=1e-3 * unit) - uv).ravel()

    step = np.zeros(6)
    for loss in ("soft_l1", "cauchy"):  # the convex kernel finds the basin, and the other one ignores the outliers
        step = least_squares(residuals, step, loss=loss, f_scale=INLIER_PX / 2).x
    return pose(step)
