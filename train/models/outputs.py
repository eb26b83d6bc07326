"""From the decoder's output at the latent frames to the labels of a clip at every frame.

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
from . import pose, tracking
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
    """The decoder's output at the latent frames, in the world frame of the first camera."""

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
        """The depth, with the sky behind every surface, because no loss decides its depth."""
        farthest = self.depth.masked_fill(self.sky, 0).max()
        return torch.where(self.sky, farthest, self.depth).clamp_min(MIN_DEPTH)

    def key_flow(self) -> Float[Tensor, "Q H W 2"]:
        """Optical flow from each latent frame to the next. No loss decides the depth of the sky, so it is put far away."""
        centers = self.world_from_cam[:, None, None, :3, 3]
        moved = torch.where(self.sky[..., None], SKY_DISTANCE * (self.points - centers), self.points + self.scene_flow)
        return flow_to_next(moved, self.world_from_cam, self.intrinsics)


def at_latent_frames(predicted: Predicted, *, gate: bool = False) -> LatentLabels:
    """The labels of a prediction (a batch of one). `gate` sets scene flow to 0 where the mask is static, as in training labels."""
    predicted = Predicted(**{name: value.cpu().double() for name, value in predicted.tensors().items()})
    world_from_cam, intrinsics = pose.decode(predicted.camera[0], *predicted.depth.shape[2:])
    first_from_world = camera.invert(world_from_cam[0])  # the first camera is the world, wherever it was predicted
    world_from_cam = first_from_world @ world_from_cam
    dynamic = predicted.dynamic_logit[0] > 0
    scene_flow = predicted.scene_flow[0] @ first_from_world[:3, :3].transpose(0, 1)
    points = camera.pointmap(predicted.depth[0], world_from_cam, intrinsics)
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
    """The clip with depth, cameras, flow, key flow and motion at every frame. Nothing is metric."""
    clip = with_scene(clip, keys, geometry, min_flow_diagonals)
    dynamic = _propagate_masks(keys.dynamic, clip.flow)
    return with_motion(clip, dynamic, keys.scene_flow, keys.key_flow())


def with_scene(
    clip: Clip, keys: LatentLabels, geometry: Float[Tensor, "T H W 3"] | None, min_flow_diagonals: float
) -> AnnotatedClip:
    """The clip with depth and cameras, and with optical flow if there is a geometry video."""
    frames = len(clip.rgb)
    stride = (frames - 1) // (len(keys.depth) - 1)
    cameras = _cameras(keys.world_from_cam, keys.intrinsics, frames, stride)
    z = torch.zeros(clip.shape)
    z[::stride] = keys.depth_with_far_sky()
    flow = None
    if geometry is not None:
        geometry = geometry.cpu().float()
        _fill_depth(z, keys, cameras, geometry[..., 0], stride)
        flow = _both_ways(_flow(geometry, keys.key_flow().float(), min_flow_diagonals), z, 1)
    depth = Depth(z=z.numpy(), valid=z.numpy() > 0, metric=False, source=SOURCE)
    return AnnotatedClip.of(clip, depth=depth, cameras=cameras, flow=flow, scores=keys.scores)


def with_motion(
    clip: AnnotatedClip,
    dynamic: Bool[Tensor, "T H W"],
    scene_flow: Float[Tensor, "K H W 3"],
    key_flow: Float[Tensor, "Q H W 2"],
) -> AnnotatedClip:
    """The clip with these masks, and flows over `KEY_STRIDE` frames. A quarter of the scene flow is that of a single step."""
    assert clip.depth is not None
    steps, valid = _propagate_scene_flow(scene_flow.float() / KEY_STRIDE, dynamic, clip.flow)
    motion = Motion(
        dynamic=dynamic.numpy(),
        scene_flow=steps.numpy(),
        scene_flow_valid=valid.numpy(),
        key_scene_flow=scene_flow[:-1].float().numpy(),
        key_scene_flow_valid=valid[::KEY_STRIDE].numpy().copy(),
        source=SOURCE,
    )
    return clip.with_(key_flow=_both_ways(key_flow.float(), torch.from_numpy(clip.depth.z), KEY_STRIDE), motion=motion)


def with_sky(clip: AnnotatedClip, sky_logit: Float[Tensor, "K H W"]) -> AnnotatedClip:
    """The clip with the sky that the decoder found in its latent frames. The sky has no valid depth, and does not move."""
    assert clip.depth is not None
    assert clip.motion is not None
    keys = sky_logit.cpu() > 0
    if not keys.any():
        return clip.with_(motion=replace(clip.motion, sky=np.zeros(clip.shape, bool)))
    sky = _propagate_masks(keys, clip.flow).numpy()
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
    """Values of every frame: linear in time between latent frames, exact at them."""
    place = torch.arange(frames, dtype=keys.dtype, device=keys.device) / stride
    before = place.floor().long().clamp_max(len(keys) - 1)
    after = (before + 1).clamp_max(len(keys) - 1)
    share = (place - before).reshape(-1, *[1] * (keys.ndim - 1))
    return keys[before] * (1 - share) + keys[after] * share


def scene_flow_leak(scene_flow: Float[Tensor, "Q H W 3"], dynamic: Bool[Tensor, "Q H W"], unit: float = 1.0) -> float:
    """Mean |F3d| of static pixels over that of moving ones, at most 1.

    Pixels that the mask calls static should not move. A high value means that camera motion was taken for scene motion, or that the
    edges of moving objects are blurred. The divisor is at least `MIN_SPEED` units, so that an almost static world has no leak.
    """
    speed = scene_flow.norm(dim=-1)
    static_speed = float(speed[~dynamic].mean()) if (~dynamic).any() else 0.0
    dynamic_speed = float(speed[dynamic].mean()) if dynamic.any() else 0.0
    return min(1.0, static_speed / max(dynamic_speed, MIN_SPEED * unit))


def _cameras(
    world_from_key: Float[Tensor, "K 4 4"], intrinsics: Float[Tensor, "K 4"], frames: int, stride: int
) -> Cameras:
    """The cameras of every frame: positions and intrinsics are interpolated linearly, rotations along the shorter arc."""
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
    """Fills in the frames between the latent frames of `z`. `video` is the depth channel of the geometry video."""
    video_depth = VideoDepth.fit(video[::stride][~keys.sky], z[::stride][~keys.sky])
    poses = torch.from_numpy(cameras.world_from_cam).float()
    intrinsics = torch.from_numpy(cameras.intrinsics).float()
    points = camera.pointmap(z[::stride], poses[::stride], intrinsics[::stride])
    scene_flow = keys.scene_flow.float() * keys.dynamic[..., None]
    for t in range(len(z)):
        k, past = divmod(t, stride)
        if past == 0:
            continue
        share = past / stride
        view = poses[t], intrinsics[t]
        objects = _render_log_depth(points[k] + share * scene_flow[k], keys.dynamic[k], *view)
        earlier, later = (_render_log_depth(points[key], ~keys.dynamic[key], *view) for key in (k, k + 1))
        agree = (earlier - later).abs() < SAME_SURFACE_LOG_Z
        static = torch.where(agree, torch.lerp(earlier, later, share), torch.minimum(earlier, later))
        seen = torch.minimum(static, objects).exp()
        z[t] = torch.where(seen.isfinite(), seen, torch.maximum(z[t - past], z[t - past + stride]))
        if video_depth is not None:
            z[t] = video_depth.correct(z[t], video[t])


def _render_log_depth(
    p_world: Float32[Tensor, "H W 3"],
    mask: Bool[Tensor, "H W"],
    world_from_cam: Float32[Tensor, "4 4"],
    intrinsics: Float32[Tensor, " 4"],
) -> Float32[Tensor, "H W"]:
    """The log depth at which a camera sees the masked part of a pointmap; infinite where it sees none of it."""
    with torch.autocast("cpu", enabled=False):
        p_cam = camera.transform(camera.invert(world_from_cam), p_world)
    grid = camera.pixel_centers(*mask.shape, like=p_cam)
    flow = camera.project(p_cam, intrinsics, near=MIN_DEPTH) - grid
    z = p_cam[..., 2]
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
    """Pixel coordinates and depth of points in each camera. The coordinates of points nearer than `min_z` mean nothing."""
    with torch.autocast(p_world.device.type, enabled=False):  # in half precision they would be a pixel off
        p_cam = (p_world - world_from_cam[:, :, None, :3, 3]) @ world_from_cam[..., :3, :3]
    return camera.project(p_cam, intrinsics[:, :, None], near=min_z), p_cam[..., 2]


def flow_to_next(
    p_world_next: Float[Tensor, "K H W 3"],
    world_from_key: Float[Tensor, "K 4 4"],
    intrinsics: Float[Tensor, "K 4"],
) -> Float[Tensor, "Q H W 2"]:
    """Flow to the next of these frames, where the points moved by their scene flow are projected; 0 for those behind the camera."""
    height, width = p_world_next.shape[1:3]
    points = p_world_next[None, :-1].flatten(2, 3)
    uv, z = project(points, world_from_key[None, 1:], intrinsics[None, 1:], MIN_DEPTH)
    flow = uv[0].unflatten(1, (height, width)) - camera.pixel_centers(height, width, like=uv)
    return torch.where(z[0].view(-1, height, width, 1) > MIN_DEPTH, flow, 0.0)


def _flow(
    geometry: Float[Tensor, "T H W 3"], key_flow: Float[Tensor, "Q H W 2"], min_flow_diagonals: float
) -> Float[Tensor, "P H W 2"]:
    """The geometry video's flow in pixels. Its unknown scale is fitted to the key flow, and at least the floor of the encoding."""
    normalized = geometry[:-1, ..., 1:]
    intervals = normalized.unflatten(0, (len(key_flow), -1))
    floor = min_flow_diagonals * math.hypot(*key_flow.shape[1:3])
    moves = intervals[:, 0].norm(dim=-1) > MIN_VIDEO_FLOW
    if not moves.any():
        return normalized * floor
    grid = camera.pixel_centers(*moves.shape[1:], like=normalized)
    starts = [grid[mask] for mask in moves]

    def fit(displacements: Float[Tensor, "N 2"]) -> float:
        length = displacements.norm(dim=-1).clamp_min(1e-9)
        along = (key_flow[moves] * displacements).sum(-1) / length
        return max(align.lad_scale(length, along), floor)

    # Key flow follows a point, whose trajectory depends on the scale. The first fit assumes a constant velocity.
    scale = fit(intervals[:, 0][moves] * intervals.shape[1])
    for _ in range(NUM_SCALE_FITS):
        moved = [tracking.follow(steps * scale, uv) - uv for steps, uv in zip(intervals, starts)]
        scale = fit(torch.cat(moved) / scale)
    return normalized * scale


def _both_ways(flow: Float32[Tensor, "P H W 2"], z: Float32[Tensor, "T H W"], stride: int) -> Flow:
    backward = torch.stack([tracking.invert(step, depth)[0] for step, depth in zip(flow, z[::stride])])
    return Flow(forward=flow.numpy(), backward=backward.numpy(), stride=stride, source=SOURCE)


def _track(flow: Flow, start: int, end: int) -> tuple[Float32[Tensor, "H W 2"], Bool[Tensor, "H W"]]:
    """Where the pixels of frame `start` are in frame `end`, and whether they are visible until then."""
    steps = slice(min(start, end), max(start, end))
    forward = torch.from_numpy(flow.forward[steps])
    backward = torch.from_numpy(flow.backward[steps])
    return tracking.track(forward, backward) if start < end else tracking.track(backward.flip(0), forward.flip(0))


def _propagate_masks(masks: Bool[Tensor, "K H W"], flow: Flow | None) -> Bool[Tensor, "T H W"]:
    """The mask of every frame: a weighted vote of the two latent frames around it, to which its pixels are tracked."""
    frames = range((len(masks) - 1) * KEY_STRIDE + 1)
    result = torch.stack([masks[(t + KEY_STRIDE // 2) // KEY_STRIDE] for t in frames])
    for t in frames:
        before, past = divmod(t, KEY_STRIDE)
        if past == 0 or flow is None:
            continue
        votes = torch.zeros(masks.shape[1:])
        for key, weight in (before, KEY_STRIDE - past), (before + 1, past):
            uv, is_visible = _track(flow, t, key * KEY_STRIDE)
            vote = warp.sample(masks[key, ..., None].float(), uv)[..., 0] - 0.5
            votes += weight * torch.where(is_visible, 1.0, HIDDEN_WEIGHT) * vote
        result[t] = votes > 0
    return result


def _propagate_scene_flow(
    key_steps: Float32[Tensor, "K H W 3"], dynamic: Bool[Tensor, "T H W"], flow: Flow | None
) -> tuple[Float32[Tensor, "P H W 3"], Bool[Tensor, "P H W"]]:
    """The scene flow of every frame, and where it is valid. A point keeps its velocity until the next latent frame.

    It is not valid for a dynamic pixel that the latent frame before does not show as one.
    """
    steps = torch.zeros(*dynamic[1:].shape, 3)
    valid = torch.zeros_like(dynamic[1:])
    steps[::KEY_STRIDE] = key_steps[:-1]
    valid[::KEY_STRIDE] = True
    for t in range(len(steps)):
        before, past = divmod(t, KEY_STRIDE)
        if past == 0 or flow is None:
            continue
        uv, is_visible = _track(flow, t, t - past)
        was_dynamic = warp.sample(dynamic[t - past, ..., None].float(), uv, mode="nearest")[..., 0] > 0
        moves = dynamic[t] & was_dynamic & is_visible
        steps[t][moves] = warp.sample(key_steps[before], uv[moves], mode="nearest")
        valid[t] = moves | ~dynamic[t]
    return steps, valid
