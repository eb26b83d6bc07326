"""Converts the decoder's output at the latent frames into the labels of a clip at every frame.

At latent frames the labels are the decoder's output. Between them, cameras are interpolated, depth is that of the
latent frames' points, moved by their scene flow, and masks and scene flow follow the decoded flow. Without a geometry
video, depth and scene flow are valid at latent frames only. `stride` is the number of frames between latent frames.
"""

import math
from dataclasses import dataclass, replace

import numpy as np
import torch
from jaxtyping import Bool, Float, Float32
from torch import Tensor

from ...shared import camera
from ...shared.clip import KEY_STRIDE, AnnotatedClip, Cameras, Clip, Depth, Flow, Motion
from ...shared.geometry import align, warp
from ..data.sample import Predicted
from ..encoding.geometry import SKY_DISTANCE
from ..models import pose
from . import tracking
from .video_depth import VideoDepth

SOURCE = "worldreel"
MIN_DEPTH = 1e-4
"""The least depth, in units of the scene: depth at a valid pixel must be above zero."""
MIN_SPEED = 0.005
"""Displacement between latent frames, in units of the scene, below which a point is static."""
SAME_SURFACE_LOG_Z = 0.2
"""Log depths that differ by less than this belong to one surface."""
MIN_VIDEO_FLOW = 0.1
"""Flow of the geometry video that is shorter than this share of its range may be noise."""
NUM_SCALE_FITS = 3
HIDDEN_WEIGHT = 0.01
"""The weight of a latent frame's mask for a pixel that is hidden in that frame."""


@dataclass(frozen=True, kw_only=True, eq=False)
class LatentLabels:
    """The predicted cameras, depth and motion of a clip at its latent frames, in the first camera's world frame."""

    world_from_cam: Float[Tensor, "K 4 4"]
    intrinsics: Float[Tensor, "K 4"]
    depth: Float[Tensor, "K H W"]
    points: Float[Tensor, "K H W 3"]
    """The pointmap: the depth unprojected by the cameras."""
    dynamic: Bool[Tensor, "K H W"]
    scene_flow: Float[Tensor, "K H W 3"]
    sky: Bool[Tensor, "K H W"]
    scores: dict[str, float]

    def depth_with_far_sky(self) -> Float[Tensor, "K H W"]:
        """Returns the depth with the sky placed at the farthest surface, because no loss supervises the sky's depth."""
        farthest = self.depth.masked_fill(self.sky, 0).max()
        return torch.where(self.sky, farthest, self.depth).clamp_min(MIN_DEPTH)

    def key_flow(self) -> Float[Tensor, "Q H W 2"]:
        """Computes the optical flow from each latent frame to the next, treating the sky as far away."""
        centers = self.world_from_cam[:, None, None, :3, 3]
        moved = torch.where(self.sky[..., None], SKY_DISTANCE * (self.points - centers), self.points + self.scene_flow)
        return flow_to_next(moved, self.world_from_cam, self.intrinsics)


def at_latent_frames(predicted: Predicted, *, gate: bool = False) -> LatentLabels:
    """Converts the decoder's raw prediction for one clip into cameras, depth, pointmaps, masks and scene flow.

    The results are relative to the first camera. With `gate`, scene flow is set to 0 outside the motion mask, as it is
    in the training labels.
    """
    predicted = Predicted(**{name: value.cpu().double() for name, value in predicted.tensors().items()})
    world_from_cam, intrinsics = pose.decode(predicted.camera[0], *predicted.depth.shape[2:])
    first_from_world = camera.invert(world_from_cam[0])  # the first camera is the world, wherever it was predicted
    world_from_cam = first_from_world @ world_from_cam

    dynamic = predicted.dynamic_logit[0] > 0
    scene_flow = predicted.scene_flow[0] @ first_from_world[:3, :3].transpose(0, 1)
    points = camera.pointmap(predicted.depth[0], world_from_cam, intrinsics)

    # Measure how far the pointmap head disagrees with the unprojected depth.
    points_gap = (camera.transform(first_from_world, predicted.points[0]) - points).norm(dim=-1)
    points_gap = (points_gap / points.norm(dim=-1).clamp_min(1e-6)).median()
    return LatentLabels(
        world_from_cam=world_from_cam,
        intrinsics=intrinsics,
        depth=predicted.depth[0],
        points=points,
        dynamic=dynamic,
        sky=predicted.sky_logit[0] > 0,
        scene_flow=torch.where(dynamic[..., None], scene_flow, 0) if gate else scene_flow,
        scores={"points_gap": float(points_gap), "scene_flow_leak": scene_flow_leak(scene_flow[:-1], dynamic[:-1])},
    )


def annotate(
    clip: Clip, keys: LatentLabels, geometry: Float[Tensor, "T H W 3"] | None, min_flow_diagonals: float
) -> AnnotatedClip:
    """Adds depth, cameras, flow and motion to a generated clip, from the predictions `keys` at its latent frames.

    The scale is not metric. Without `geometry`, the generated video of depth and flow, the frames in between get only
    cameras and motion masks.
    """
    clip = with_scene(clip, keys, geometry, min_flow_diagonals)
    dynamic = _propagate_masks(keys.dynamic, clip.flow)
    return with_motion(clip, dynamic, keys.scene_flow, keys.key_flow())


def with_scene(
    clip: Clip, keys: LatentLabels, geometry: Float[Tensor, "T H W 3"] | None, min_flow_diagonals: float
) -> AnnotatedClip:
    """Adds per-frame depth, cameras and optical flow to a generated clip.

    Args:
        keys: The geometry decoder's predictions, which cover only one frame per VAE latent.
        geometry: The generated video of normalized depth and flow. Without it, the clip gets no flow, and depth only in
            the frames of `keys`.
        min_flow_diagonals: The smallest divisor with which flow is normalized, as a fraction of the image diagonal.
    """
    frames = len(clip.rgb)
    stride = (frames - 1) // (len(keys.depth) - 1)
    cameras = _interpolate_cameras(keys.world_from_cam, keys.intrinsics, frames, stride)

    z = torch.zeros(clip.shape)
    z[::stride] = keys.depth_with_far_sky()
    flow = None
    if geometry is not None:
        geometry = geometry.cpu().float()
        _fill_depth(z, keys, cameras, geometry[..., 0], stride)
        flow = _with_backward_flow(_denormalize_flow(geometry, keys.key_flow().float(), min_flow_diagonals), z, 1)

    depth = Depth(z=z.numpy(), valid=z.numpy() > 0, metric=False, source=SOURCE)
    return AnnotatedClip.of(clip, depth=depth, cameras=cameras, flow=flow, scores=keys.scores)


def with_motion(
    clip: AnnotatedClip,
    dynamic: Bool[Tensor, "T H W"],
    scene_flow: Float[Tensor, "K H W 3"],
    key_flow: Float[Tensor, "Q H W 2"],
) -> AnnotatedClip:
    """Adds motion masks, scene flow and the optical flow between latent frames to a generated clip.

    `scene_flow` and `key_flow` span `KEY_STRIDE` frames. The scene flow between consecutive frames is derived by
    assuming a constant velocity.
    """
    assert clip.depth is not None
    frame_scene_flow, valid = _propagate_scene_flow(scene_flow.float() / KEY_STRIDE, dynamic, clip.flow)
    motion = Motion(
        dynamic=dynamic.numpy(),
        scene_flow=frame_scene_flow.numpy(),
        scene_flow_valid=valid.numpy(),
        key_scene_flow=scene_flow[:-1].float().numpy(),
        key_scene_flow_valid=valid[::KEY_STRIDE].numpy().copy(),
        source=SOURCE,
    )
    return clip.with_(
        key_flow=_with_backward_flow(key_flow.float(), torch.from_numpy(clip.depth.z), KEY_STRIDE), motion=motion
    )


def with_sky(clip: AnnotatedClip, sky_logit: Float[Tensor, "K H W"]) -> AnnotatedClip:
    """Adds a sky mask to a generated clip, and clears the depth and the motion of sky pixels.

    The mask is propagated to all frames from `sky_logit`, the prediction at the latent frames.
    """
    assert clip.depth is not None
    assert clip.motion is not None
    latent_sky = sky_logit.cpu() > 0
    if not latent_sky.any():
        return clip.with_(motion=replace(clip.motion, sky=np.zeros(clip.shape, bool)))

    sky = _propagate_masks(latent_sky, clip.flow).numpy()
    key_scene_flow = clip.motion.key_scene_flow
    motion = replace(
        clip.motion,
        sky=sky,
        dynamic=clip.motion.dynamic & ~sky,
        scene_flow=clip.motion.scene_flow * ~sky[:-1, ..., None],
        key_scene_flow=None if key_scene_flow is None else key_scene_flow * ~sky[:-1:KEY_STRIDE, ..., None],
    )
    return clip.with_(depth=replace(clip.depth, z=clip.depth.z * ~sky, valid=clip.depth.valid & ~sky), motion=motion)


def between(keys: Float[Tensor, "B K *map"], stride: int = KEY_STRIDE) -> Float[Tensor, "B T *map"]:
    """Interpolates a batch of values at latent frames linearly in time, to every frame."""
    return interpolate(keys.transpose(0, 1), (keys.shape[1] - 1) * stride + 1, stride).transpose(0, 1)


def interpolate(keys: Float[Tensor, " K *map"], frames: int, stride: int = KEY_STRIDE) -> Float[Tensor, " T *map"]:
    """Interpolates values that are given at every `stride`-th frame linearly to all frames."""
    position = torch.arange(frames, dtype=keys.dtype, device=keys.device) / stride
    before = position.floor().long().clamp_max(len(keys) - 1)
    after = (before + 1).clamp_max(len(keys) - 1)
    share = (position - before).reshape(-1, *[1] * (keys.ndim - 1))
    return keys[before] * (1 - share) + keys[after] * share


def scene_flow_leak(scene_flow: Float[Tensor, "Q H W 3"], dynamic: Bool[Tensor, "Q H W"], unit: float = 1.0) -> float:
    """Returns the mean scene flow magnitude of static pixels divided by that of dynamic pixels, capped at 1.

    Static pixels should not move. A high value means that camera motion was taken for scene motion, or that the edges
    of moving objects are blurred. The divisor is at least `MIN_SPEED * unit`, so that a static scene scores low.
    """
    speed = scene_flow.norm(dim=-1)
    static_speed = float(speed[~dynamic].mean()) if (~dynamic).any() else 0.0
    dynamic_speed = float(speed[dynamic].mean()) if dynamic.any() else 0.0
    return min(1.0, static_speed / max(dynamic_speed, MIN_SPEED * unit))


def _interpolate_cameras(
    world_from_key: Float[Tensor, "K 4 4"], intrinsics: Float[Tensor, "K 4"], frames: int, stride: int
) -> Cameras:
    """Interpolates the cameras of every `stride`-th frame to all frames.

    Positions and intrinsics are interpolated linearly, and rotations along the shorter arc.
    """
    quaternion = pose.quaternion_of(world_from_key[:, :3, :3])
    for k in range(1, len(quaternion)):
        if quaternion[k] @ quaternion[k - 1] < 0:
            quaternion[k] = -quaternion[k]

    world_from_cam = torch.eye(4, dtype=torch.float64).repeat(frames, 1, 1)
    world_from_cam[:, :3, :3] = pose.rotation_of(interpolate(quaternion, frames, stride))
    world_from_cam[:, :3, 3] = interpolate(world_from_key[:, :3, 3], frames, stride)
    world_from_cam[0] = torch.eye(4, dtype=torch.float64)
    return Cameras(
        world_from_cam=world_from_cam.numpy(),
        intrinsics=interpolate(intrinsics, frames, stride).numpy(),
        metric=False,
        source=SOURCE,
        focal_source="network",
    )


def _fill_depth(
    z: Float32[Tensor, "T H W"], keys: LatentLabels, cameras: Cameras, video: Float32[Tensor, "T H W"], stride: int
) -> None:
    """Interpolates the depth maps `z` from every `stride`-th frame to all frames, in place.

    Each missing map is rendered from the 3-D points of the known frames before and after it. It is then corrected with
    `video`, the generated normalized depth of all frames, to the extent that this is reliable.
    """
    video_depth = VideoDepth.fit(video[::stride][~keys.sky], z[::stride][~keys.sky])
    poses = torch.from_numpy(cameras.world_from_cam).float()
    intrinsics = torch.from_numpy(cameras.intrinsics).float()
    points = camera.pointmap(z[::stride], poses[::stride], intrinsics[::stride])
    scene_flow = keys.scene_flow.float() * keys.dynamic[..., None]

    for t in range(len(z)):
        k, offset = divmod(t, stride)
        if offset == 0:
            continue
        share = offset / stride
        target_camera = poses[t], intrinsics[t]

        # Objects move along their scene flow. The static scene is rendered from both latent frames.
        objects = _render_log_depth(points[k] + share * scene_flow[k], keys.dynamic[k], *target_camera)
        earlier, later = (_render_log_depth(points[key], ~keys.dynamic[key], *target_camera) for key in (k, k + 1))
        agree = (earlier - later).abs() < SAME_SURFACE_LOG_Z
        static = torch.where(agree, torch.lerp(earlier, later, share), torch.minimum(earlier, later))
        rendered_z = torch.minimum(static, objects).exp()

        # A hole gets the farther depth of the two latent frames.
        z[t] = torch.where(rendered_z.isfinite(), rendered_z, torch.maximum(z[t - offset], z[t - offset + stride]))
        if video_depth is not None:
            z[t] = video_depth.correct(z[t], video[t])


def _render_log_depth(
    p_world: Float32[Tensor, "H W 3"],
    mask: Bool[Tensor, "H W"],
    world_from_cam: Float32[Tensor, "4 4"],
    intrinsics: Float32[Tensor, " 4"],
) -> Float32[Tensor, "H W"]:
    """Renders the masked points of a pointmap into a camera as a log depth map, which is infinite in holes."""
    with torch.autocast("cpu", enabled=False):
        p_cam = camera.transform(camera.invert(world_from_cam), p_world)
    grid = camera.pixel_centers(*mask.shape, like=p_cam)
    flow = camera.project(p_cam, intrinsics, near=MIN_DEPTH) - grid
    z = p_cam[..., 2]

    # Find the source pixel that is visible at each target pixel, and sample its depth.
    backward, is_seen = tracking.invert(flow, torch.where(mask & (z > MIN_DEPTH), z, torch.inf))
    source = grid + backward
    is_seen &= warp.sample(mask[..., None].float(), source, mode="nearest")[..., 0] > 0
    log_z = tracking.sample_surface(z.clamp_min(MIN_DEPTH).log()[..., None], source, SAME_SURFACE_LOG_Z)[..., 0]
    return torch.where(is_seen, log_z, torch.inf)


def project(
    p_world: Float[Tensor, " B #T N 3"],
    world_from_cam: Float[Tensor, "B T 4 4"],
    intrinsics: Float[Tensor, "B T 4"],
    min_z: float,
) -> tuple[Float[Tensor, "B T N 2"], Float[Tensor, "B T N"]]:
    """Projects world points into each camera, and returns their pixel coordinates and their depth.

    The coordinates of points nearer than `min_z` are meaningless.
    """
    with torch.autocast(p_world.device.type, enabled=False):  # in half precision they would be a pixel off
        p_cam = (p_world - world_from_cam[:, :, None, :3, 3]) @ world_from_cam[..., :3, :3]
    return camera.project(p_cam, intrinsics[:, :, None], near=min_z), p_cam[..., 2]


def flow_to_next(
    p_world_next: Float[Tensor, "K H W 3"],
    world_from_key: Float[Tensor, "K 4 4"],
    intrinsics: Float[Tensor, "K 4"],
) -> Float[Tensor, "Q H W 2"]:
    """Computes the optical flow from each frame to the next, by projecting 3-D points into the next camera.

    `p_world_next` is each frame's pointmap moved by its scene flow. Points behind the camera get a flow of 0.
    """
    height, width = p_world_next.shape[1:3]
    points = p_world_next[None, :-1].flatten(2, 3)
    uv, z = project(points, world_from_key[None, 1:], intrinsics[None, 1:], MIN_DEPTH)
    flow = uv[0].unflatten(1, (height, width)) - camera.pixel_centers(height, width, like=uv)
    return torch.where(z[0].view(-1, height, width, 1) > MIN_DEPTH, flow, 0.0)


def _denormalize_flow(
    geometry: Float[Tensor, "T H W 3"], key_flow: Float[Tensor, "Q H W 2"], min_flow_diagonals: float
) -> Float[Tensor, "P H W 2"]:
    """Converts generated optical flow from normalized units to pixels, by estimating the unknown scale factor.

    `key_flow` gives the flow in pixels from each latent frame to the next. The factor is fitted so that the per-frame
    flow in `geometry` adds up to it. As in the normalization, the factor is at least `min_flow_diagonals` times the
    image diagonal.
    """
    normalized = geometry[:-1, ..., 1:]
    intervals = normalized.unflatten(0, (len(key_flow), -1))
    min_scale = min_flow_diagonals * math.hypot(*key_flow.shape[1:3])
    is_moving = intervals[:, 0].norm(dim=-1) > MIN_VIDEO_FLOW
    if not is_moving.any():
        return normalized * min_scale

    grid = camera.pixel_centers(*is_moving.shape[1:], like=normalized)
    starts = [grid[mask] for mask in is_moving]

    def fit_scale(displacements: Float[Tensor, "N 2"]) -> float:
        length = displacements.norm(dim=-1).clamp_min(1e-9)
        along = (key_flow[is_moving] * displacements).sum(-1) / length
        return max(align.lad_scale(length, along), min_scale)

    # Chained flow depends on the scale, so the fit is iterated. The first fit assumes a constant velocity.
    scale = fit_scale(intervals[:, 0][is_moving] * intervals.shape[1])
    for _ in range(NUM_SCALE_FITS):
        moved = [tracking.follow(steps * scale, uv) - uv for steps, uv in zip(intervals, starts)]
        scale = fit_scale(torch.cat(moved) / scale)
    return normalized * scale


def _with_backward_flow(flow: Float32[Tensor, "P H W 2"], z: Float32[Tensor, "T H W"], stride: int) -> Flow:
    backward = torch.stack([tracking.invert(step, depth)[0] for step, depth in zip(flow, z[::stride])])
    return Flow(forward=flow.numpy(), backward=backward.numpy(), stride=stride, source=SOURCE)


def _track(flow: Flow, start: int, end: int) -> tuple[Float32[Tensor, "H W 2"], Bool[Tensor, "H W"]]:
    """Tracks the pixels of frame `start` to frame `end`. Returns their positions, and whether they stay visible."""
    steps = slice(min(start, end), max(start, end))
    forward = torch.from_numpy(flow.forward[steps])
    backward = torch.from_numpy(flow.backward[steps])
    return tracking.track(forward, backward) if start < end else tracking.track(backward.flip(0), forward.flip(0))


def _propagate_masks(masks: Bool[Tensor, "K H W"], flow: Flow | None) -> Bool[Tensor, "T H W"]:
    """Propagates masks from the latent frames (every fourth frame) to all frames along the optical flow.

    Each pixel is tracked to the two latent frames around it, which vote with weights for their nearness in time and for
    visibility. Without flow, a frame gets the mask of the nearest latent frame.
    """
    frames = range((len(masks) - 1) * KEY_STRIDE + 1)
    frame_masks = torch.stack([masks[(t + KEY_STRIDE // 2) // KEY_STRIDE] for t in frames])
    for t in frames:
        before, offset = divmod(t, KEY_STRIDE)
        if offset == 0 or flow is None:
            continue

        votes = torch.zeros(masks.shape[1:])
        for latent_frame, weight in (before, KEY_STRIDE - offset), (before + 1, offset):
            uv, is_visible = _track(flow, t, latent_frame * KEY_STRIDE)
            vote = warp.sample(masks[latent_frame, ..., None].float(), uv)[..., 0] - 0.5
            votes += weight * torch.where(is_visible, 1.0, HIDDEN_WEIGHT) * vote
        frame_masks[t] = votes > 0
    return frame_masks


def _propagate_scene_flow(
    key_velocities: Float32[Tensor, "K H W 3"], dynamic: Bool[Tensor, "T H W"], flow: Flow | None
) -> tuple[Float32[Tensor, "P H W 3"], Bool[Tensor, "P H W"]]:
    """Propagates scene flow from the latent frames to all frames, assuming that each point keeps its velocity.

    Returns the scene flow and its validity mask. A dynamic pixel is valid only if it can be tracked back to a dynamic
    pixel of the previous latent frame. Without optical flow, only the latent frames are valid.
    """
    scene_flow = torch.zeros(*dynamic[1:].shape, 3)
    valid = torch.zeros_like(dynamic[1:])
    scene_flow[::KEY_STRIDE] = key_velocities[:-1]
    valid[::KEY_STRIDE] = True

    for t in range(len(scene_flow)):
        before, offset = divmod(t, KEY_STRIDE)
        if offset == 0 or flow is None:
            continue
        uv, is_visible = _track(flow, t, t - offset)
        was_dynamic = warp.sample(dynamic[t - offset, ..., None].float(), uv, mode="nearest")[..., 0] > 0
        is_tracked = dynamic[t] & was_dynamic & is_visible
        scene_flow[t][is_tracked] = warp.sample(key_velocities[before], uv[is_tracked], mode="nearest")
        valid[t] = is_tracked | ~dynamic[t]
    return scene_flow, valid
