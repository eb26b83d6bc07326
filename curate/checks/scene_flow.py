"""Whether scene flow leads where optical flow leads, is zero where nothing moves, and lets a body keep its size."""

from typing import TYPE_CHECKING, ClassVar

import numpy as np

from curate.check import FAST_PX, SCENE_FLOW, Check, Thresholds
from curate.checks.camera_path import smooth
from curate.checks.motion import MIN_MASK

if TYPE_CHECKING:
    from curate.label_grid import View

MIN_POINTS = 12
"""Grid points of a body in a frame."""
POSE_S = 0.25
"""The time over which a body's change of size is averaged, so that the swing of its limbs cancels out."""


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


class BodySize(Check):
    """A body keeps its size in 3-D. Its distance was estimated without the expansion of its flow, so that is a witness."""

    complaint: ClassVar[str] = "the main object grows or shrinks as it moves"
    doubts: ClassVar = SCENE_FLOW
    body_size_error: Thresholds | None = Thresholds(fail_above=0.9)
    """The motion in depth that would let the largest dynamic body keep its size, as a share of its scene flow. Only estimated
    depth has it."""

    @staticmethod
    def measure(view: "View") -> dict[str, float]:
        from shared import camera

        motion, z = view.clip.motion, view.z
        if motion is None or z is None or not view.is_depth_estimated or view.intrinsics is None:
            return {}
        assert view.world_from_cam is not None
        body = view.grid(motion.dynamic[:-1]) & view.grid(motion.scene_flow_valid) & (z[:-1] > 0)
        if motion.instances is not None and body.any():
            ids = view.grid(motion.instances[:-1])
            body &= ids == ids[body].bincount().argmax()
        if body.double().mean() < MIN_MASK:
            return {}
        p_cam = camera.unproject(view.uv, z[:-1], view.intrinsics[:-1, None])
        steps = view.grid(motion.scene_flow).double() @ view.world_from_cam[:-1, :3, :3]
        in_depth, lengths = [], []
        for t in (body.sum(1) >= MIN_POINTS).nonzero()[:, 0]:
            start, step = p_cam[t, body[t]], steps[t, body[t]]
            # the first third of the points, which is the top of the body, against the last
            before, after = ((one - one.flip(0))[: len(one) // 3].norm(dim=-1) for one in (start, start + step))
            in_depth.append(float((after / before).log().median() * start[:, 2].median()))
            lengths.append(float(step.norm(dim=-1).median()))
        if not sum(lengths):
            return {}
        return {"body_size_error": abs(smooth(np.array(in_depth), POSE_S * view.clip.fps)).sum() / sum(lengths)}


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
