"""Labels from the trajectories of rigid instances: every pixel of an instance moves with the whole."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import reduce

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int64

from shared import camera
from shared.clip import AnnotatedClip, Depth, Flow


@dataclass(frozen=True, kw_only=True, eq=False)
class Pixels:
    """An instance in one frame of the clip."""

    index: Int64[np.ndarray, " N"]
    """In the flattened frame."""
    p_cam: Float32[np.ndarray, "N 3"]
    inlier: Bool[np.ndarray, " N"]
    """The pixel moves with the instance."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Step:
    """An instance from one frame to a later one."""

    source: Pixels
    target: Pixels | None
    motion: Float64[np.ndarray, "4 4"]
    """Of its points, in the world frame."""
    reliable: bool
    """False: too inaccurate for scene flow, though flow is no better."""
    flow_failed: bool
    """The clip's flow has lost the instance."""

    def followed_by(self, later: "Step") -> "Step":
        return Step(
            source=self.source,
            target=later.target,
            motion=later.motion @ self.motion,
            reliable=self.reliable and later.reliable,
            flow_failed=self.flow_failed or later.flow_failed,
        )


Trajectory = Mapping[int, Step]
"""Steps between adjacent frames, by the frame at which they start."""


def write_scene_flow(
    clip: AnnotatedClip,
    trajectories: list[Trajectory],
    stride: int,
    vectors: Float32[np.ndarray, "P H W 3"],
    valid: Bool[np.ndarray, "P H W"],
) -> None:
    """Replaces, in place, the scene flow of these instances from each of the frames 0, `stride`, ... to the next."""
    assert clip.cameras is not None
    assert clip.motion is not None
    for t, step in _steps(trajectories, stride):
        source, dynamic = step.source, clip.motion.dynamic[t].ravel()[step.source.index]
        displacement = ((step.motion - np.eye(4)) @ clip.cameras.world_from_cam[t]).astype(np.float32)
        index, kept = source.index[dynamic], source.inlier[dynamic] & step.reliable
        valid[t // stride].reshape(-1)[index] = kept
        moved = camera.transform(displacement, source.p_cam.compress(dynamic, 0))
        moved[~kept] = 0
        vectors[t // stride].reshape(-1, 3)[index] = moved


def repair_flow(clip: AnnotatedClip, trajectories: list[Trajectory], flow: Flow) -> Flow:
    """This flow of the clip, with the projected motion of each instance where the flow had lost it."""
    failed = [(t, step) for t, step in _steps(trajectories, flow.stride) if step.flow_failed]
    if not failed:
        return flow
    forward, backward = flow.forward.copy(), flow.backward.copy()
    for t, step in failed:
        pair, later = t // flow.stride, t + flow.stride
        _write_flow(clip, forward[pair], step.source, step.motion, t, later)
        if step.target is not None:
            _write_flow(clip, backward[pair], step.target, camera.invert(step.motion), later, t)
    return replace(flow, forward=forward, backward=backward)


def repair_depth(clip: AnnotatedClip, trajectories: list[Trajectory]) -> Depth:
    """The clip's depth with the distance and the shape that each rigid instance was fitted with.

    Its scene flow is read from the same fit, so it ends on the instance in the next frame.
    """
    assert clip.depth is not None
    assert clip.motion is not None
    z = clip.depth.z.copy()
    for trajectory in trajectories:
        reliable = {t: step for t, step in trajectory.items() if step.reliable}
        targets = {t + 1: step.target for t, step in reliable.items() if step.target}
        for t, pixels in (targets | {t: step.source for t, step in reliable.items()}).items():
            dynamic = clip.motion.dynamic[t].ravel()[pixels.index]
            z[t].reshape(-1)[pixels.index[dynamic]] = pixels.p_cam[dynamic, 2]
    return replace(clip.depth, z=z)


def _steps(trajectories: list[Trajectory], stride: int) -> Iterator[tuple[int, Step]]:
    """From each of the frames 0, `stride`, ... to the next, where a trajectory has all steps between them."""
    for trajectory in trajectories:
        for t in trajectory:
            if t % stride == 0 and all(frame in trajectory for frame in range(t, t + stride)):
                yield t, reduce(Step.followed_by, (trajectory[frame] for frame in range(t, t + stride)))


def _write_flow(
    clip: AnnotatedClip,
    flow: Float32[np.ndarray, "H W 2"],
    pixels: Pixels,
    motion: Float64[np.ndarray, "4 4"],
    source: int,
    target: int,
) -> None:
    """Writes the flow of these pixels under this motion, unless it takes them behind the camera."""
    assert clip.cameras is not None
    poses, intrinsics = clip.cameras.world_from_cam, clip.cameras.intrinsics.astype(np.float32)
    moved = camera.transform((camera.invert(poses[target]) @ motion @ poses[source]).astype(np.float32), pixels.p_cam)
    if moved[:, 2].min() > 0:
        ends = camera.project(moved, intrinsics[target])
        flow.reshape(-1, 2)[pixels.index] = ends - camera.project(pixels.p_cam, intrinsics[source])
