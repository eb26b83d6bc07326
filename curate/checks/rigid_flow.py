"""Checks that static pixels move as the depth and the cameras predict."""

from typing import TYPE_CHECKING, ClassVar

from ..check import FAST_PX, GEOMETRY, Thresholds, error_above
from ..frame_ranges import reduce_by_frame_range
from ..retired_scores import FormerRigidFlow

if TYPE_CHECKING:
    from jaxtyping import Bool
    from torch import Tensor

    from ..label_grid import View

OFF_PX, OFF_SHARE = 4.0, 0.05
"""The outlier threshold, in px at a longer side of 720 and as a share of the flow. Flow on texture errs by less."""


class RigidFlow(FormerRigidFlow):
    """Checks that depth and cameras predict the observed optical flow of the static scene.

    The reprojection errors are in pixels, with the image scaled to 720 on its longer side. For estimated depth, they
    are scaled down where the flow exceeds 20 pixels per frame.
    """

    complaint: ClassVar[str] = "depth and cameras do not explain the flow of static pixels"
    complaints_by_score: ClassVar = {
        "near_sky_share": "something near is labeled as sky",
        "points_error": "the pointmap disagrees with the depth",
    }
    doubts: ClassVar = GEOMETRY
    notices: ClassVar = {
        "rigid_flow_px": ("rotation_jitter", "flow_noise"),
        "rigid_flow_worst_px": ("rotation_jitter", "center_jitter", "swapped_poses", "flow_noise"),
        "rigid_key_px": ("rotation_jitter", "zoom"),
        "rigid_outliers": ("rotation_jitter",),
        "rigid_patches": ("missed_objects",),
    }
    doubts_by_score: ClassVar = dict.fromkeys(("rigid_patches", "estimated_patches"), ("dynamic", *GEOMETRY))
    is_confidence: ClassVar[bool] = True
    rigid_flow_px: Thresholds | None = error_above(2.0)
    """The median reprojection error of static pixels between consecutive frames, in pixels."""
    rigid_flow_worst_px: Thresholds | None = error_above(3.2)
    """The median reprojection error of static pixels in the worst pair of consecutive frames, in pixels."""
    rigid_key_px: Thresholds | None = error_above(2.2)
    """For ground truth, the median reprojection error over four frames, in pixels. The longer baseline reveals a
    wrong scale or focal length."""
    rigid_outliers: Thresholds | None = error_above(0.1)
    """For ground truth, the fraction of static pixels whose reprojection error over four frames exceeds both 4
    pixels and 5% of their flow."""
    rigid_patches: Thresholds | None = error_above(0.004)
    """For ground truth, the fraction of the image that is covered by solid patches of large reprojection error.
    Such patches are usually moving objects that the mask missed."""
    estimated_key_px: Thresholds | None = error_above(4.0)
    """For estimated depth, the median reprojection error of static pixels over four frames, in pixels."""
    near_sky_share: Thresholds | None = Thresholds(flag_above=0.25)
    """The fraction of the image that is labeled as sky, but does not move like something infinitely far away."""
    points_error: Thresholds | None = error_above(0.1)
    """If a plug-in has stored a pointmap beside the depth, the median relative difference between their depths."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        """Measures the reprojection error of static pixels against the optical flow, over one and four frames."""
        from ..label_grid import frame_medians, median

        error, usable = rigid_flow_error(view, 1)
        scores = {
            "rigid_flow_px": median(error[usable]),
            **reduce_by_frame_range("rigid_flow_worst_px", frame_medians(error, usable)),
            "near_sky_share": _measure_near_sky(view),
        }
        if view.clip.points is not None and view.z is not None:
            scores["points_error"] = median((view.grid(view.clip.points.p_cam[..., 2]) / view.z - 1)[view.z > 0].abs())

        error, usable = rigid_flow_error(view, 4)
        if view.is_depth_estimated:
            return scores | {"estimated_key_px": median(error[usable])}
        if usable.any():
            outliers = usable & is_outlier(view, error)
            scores["rigid_key_px"] = median(error[usable])
            scores["rigid_outliers"] = float(outliers[usable].double().mean())
            scores["rigid_patches"] = float(_find_solid_patches(outliers.unflatten(1, view.grid_shape)).double().mean())
        return scores


def rigid_flow_error(view: "View", stride: int) -> "tuple[Tensor, Tensor]":
    """Compares the optical flow over `stride` frames with the flow that depth and cameras predict for static pixels.

    Errors are in px at a longer side of 720. For estimated depth, they are scaled down where the motion is fast.

    Returns:
        The endpoint error and its validity mask, both of shape (frame pairs, grid points). They are empty if the clip
        lacks this flow, depth or cameras.
    """
    import torch

    reprojected = view.landing(stride, every=stride)
    cycle = view.cycle.get(stride)
    if reprojected is None or cycle is None:
        return torch.zeros(0), torch.zeros(0, dtype=torch.bool)

    error = view.to_reference * (reprojected.uv - view.uv - cycle.forward).norm(dim=-1)

    # In fast motion, the error of estimated labels counts relative to the flow's length.
    if view.is_depth_estimated:
        error /= (view.to_reference * cycle.forward.norm(dim=-1) / stride / FAST_PX).clamp(min=1)
    return error, reprojected.usable & cycle.agrees


def is_outlier(view: "View", error: "Tensor") -> "Tensor":
    """Marks the grid points whose error over four frames exceeds both `OFF_PX` and `OFF_SHARE` of their flow."""
    return error > (OFF_SHARE * view.to_reference * view.cycle[4].forward.norm(dim=-1)).clamp(min=OFF_PX)


def _measure_near_sky(view: "View") -> float | None:
    """Returns the share of the grid that is sky with a consistent flow which the camera's rotation does not explain."""
    from ...shared import camera

    cycle = view.cycle.get(4)
    if cycle is None or not len(cycle.forward) or view.intrinsics is None or view.world_from_cam is None:
        return None
    sky = view.clip.motion and view.clip.motion.sky
    if sky is None:
        return 0.0

    rays = camera.unproject(view.uv, view.uv.new_ones(len(view.uv)), view.intrinsics[:-4:4, None])
    rotations = view.world_from_cam[::4, :3, :3]
    uv = camera.project(rays @ rotations[:-1].mT @ rotations[1:], view.intrinsics[4::4, None])
    error = view.to_reference * (uv - view.uv - cycle.forward).norm(dim=-1)
    return float((view.grid(sky[:-4:4]) & cycle.agrees & is_outlier(view, error)).double().mean())


def _find_solid_patches(outliers: "Bool[Tensor, 'P h w']") -> "Bool[Tensor, 'P h w']":
    """Marks the grid points whose whole 3x3 neighborhood consists of outliers. Border points are never marked."""
    import torch.nn.functional as F

    return F.avg_pool2d(outliers.double(), 3, stride=1, padding=1) == 1
