"""Whether scene flow leads where optical flow leads, and is zero where nothing moves."""

from typing import TYPE_CHECKING, ClassVar

from curate.check import FAST_PX, SCENE_FLOW, Check, Thresholds

if TYPE_CHECKING:
    from curate.label_grid import View


class SceneFlow(Check):
    """The motion of objects in 3-D agrees with their motion in the image."""

    complaint: ClassVar[str] = "scene flow does not agree with optical flow"
    doubts: ClassVar = SCENE_FLOW
    notices: ClassVar = {"sf_reproj_px": ("wrong_scene_flow",), "sf_static": ("leaking_scene_flow",)}
    sf_reproj_px: Thresholds | None = Thresholds(flag_above=1.2, fail_above=2.5)
    """Median |π(X + SF) - (u + F)| of valid dynamic pixels, in px at 720 wide. For motion n > 1 times as fast as 20 px a frame it
    is divided by n."""
    sf_static: Thresholds | None = Thresholds(fail_above=0)
    """The largest scene flow of static pixels, over median depth. It must be exactly 0."""
    sf_kept: Thresholds | None = Thresholds(flag_below=0.3)
    """Share of the dynamic pixels with a depth that have valid scene flow, if those are more than 1 % of all pixels."""
    sf_speed: Thresholds | None = Thresholds(flag_above=0.3)
    """99th percentile of valid scene flow over median depth, per frame."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        from curate.label_grid import quantile

        motion = view.clip.motion
        if motion is None or view.median_depth is None:
            return {}
        moving = view.grid(motion.dynamic[:-1])
        valid = view.grid(motion.scene_flow_valid)
        length = view.grid(motion.scene_flow).double().norm(dim=-1) / view.median_depth
        static = length[~moving]
        with_depth = moving if view.z is None else moving & (view.z[:-1] > 0)
        return {
            "sf_static": float(static.max()) if static.numel() else None,
            "sf_kept": float((valid & with_depth).sum() / with_depth.sum())
            if with_depth.double().mean() > 0.01
            else None,
            "sf_speed": quantile(length[valid & moving], 0.99),
            "sf_reproj_px": _reprojection_px(view),
        }


def _reprojection_px(view: "View") -> float | None:
    from curate.label_grid import median
    from shared import camera

    motion, cycle = view.clip.motion, view.cycle.get(1)
    if motion is None or cycle is None or view.z is None or view.world_from_cam is None or view.intrinsics is None:
        return None
    p_cam = camera.unproject(view.uv, view.z[:-1], view.intrinsics[:-1, None])
    p_world = camera.transform(view.world_from_cam[:-1, None], p_cam)
    next_from_world = camera.invert(view.world_from_cam[1:])[:, None]
    p_static = camera.transform(next_from_world, p_world)
    p_moved = camera.transform(next_from_world, p_world + view.grid(motion.scene_flow).double())
    usable = view.grid(motion.dynamic[:-1]) & view.grid(motion.scene_flow_valid) & (view.z[:-1] > 0)
    usable &= (p_static[..., 2] > 0) & (p_moved[..., 2] > 0)
    static, moved = (camera.project(p, view.intrinsics[1:, None]) for p in (p_static, p_moved))
    end = view.uv + cycle.forward
    error_px, motion_px = (view.to_reference * (uv - end)[usable].norm(dim=-1) for uv in (moved, static))
    return median(error_px / (motion_px / FAST_PX).clamp(min=1))
