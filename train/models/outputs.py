"""From the decoder's output at the latent frames to the labels of a clip at every frame.

At latent frames the labels are the decoder's output. Between them, cameras are interpolated, masks follow the decoded flow, and
depth is that of the decoded geometry video, whose unknown range is fitted to the decoder's depth at the latent frames. Without a
geometry video, depth is valid at latent frames only. `stride` is the number of frames from one latent frame to the next.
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
from . import pose

SOURCE = "worldreel"
MIN_DEPTH = 1e-4
"""The least depth, in units of the scene: depth at a valid pixel must be above zero."""
MIN_SPEED = 0.005
"""Displacement between latent frames, in units of the scene, below which a point is static."""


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

    def key_flow(self) -> Float[Tensor, "Q H W 2"]:
        """Optical flow from each latent frame to the next. No loss decides the depth of the sky, so it is put far away."""
        centers = self.world_from_cam[:, None, None, :3, 3]
        moved = torch.where(self.sky[..., None], SKY_DISTANCE * (self.points - centers), self.points + self.scene_flow)
        return flow_to_next(moved, self.world_from_cam, self.intrinsics)


def at_latent_frames(predicted: Predicted, *, gate: bool = False) -> LatentLabels:
    """The labels of a prediction (a batch of one). `gate` sets scene flow to 0 where the mask is static, as in training labels."""
    predicted = Predicted(**{name: value.cpu().double() for name, value in vars(predicted).items()})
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
    dynamic = torch.stack([_mask_at(t, keys.dynamic, clip.flow) for t in range(len(clip.rgb))])
    return with_motion(clip, dynamic, keys.scene_flow, keys.key_flow())


def with_scene(
    clip: Clip, keys: LatentLabels, geometry: Float[Tensor, "T H W 3"] | None, min_flow_diagonals: float
) -> AnnotatedClip:
    """The clip with depth and cameras, and with optical flow if there is a geometry video."""
    frames = len(clip.rgb)
    stride = (frames - 1) // (len(keys.depth) - 1)
    flow = None if geometry is None else _flow(geometry.cpu().double(), keys.key_flow(), min_flow_diagonals)
    return AnnotatedClip.of(
        clip,
        depth=_depth(keys.depth, keys.sky, geometry, frames, stride),
        cameras=_cameras(keys.world_from_cam, keys.intrinsics, frames, stride),
        flow=None if flow is None else _both_ways(flow, 1),
        scores=keys.scores,
    )


def with_motion(
    clip: AnnotatedClip,
    dynamic: Bool[Tensor, "T H W"],
    scene_flow: Float[Tensor, "K H W 3"],
    key_flow: Float[Tensor, "Q H W 2"],
) -> AnnotatedClip:
    """The clip with these masks, and flows over `KEY_STRIDE` frames. A quarter of the scene flow is that of a single step."""
    steps = torch.zeros(*dynamic[1:].shape, 3)
    valid = np.zeros(dynamic[1:].shape, bool)
    steps[::KEY_STRIDE] = scene_flow[:-1].float() / KEY_STRIDE
    valid[::KEY_STRIDE] = True
    motion = Motion(
        dynamic=dynamic.numpy(),
        scene_flow=steps.numpy(),
        scene_flow_valid=valid,
        key_scene_flow=scene_flow[:-1].float().numpy(),
        key_scene_flow_valid=valid[::KEY_STRIDE].copy(),
        source=SOURCE,
    )
    return clip.with_(key_flow=_both_ways(key_flow, KEY_STRIDE), motion=motion)


def with_sky(clip: AnnotatedClip, sky_logit: Float[Tensor, "K H W"]) -> AnnotatedClip:
    """The clip with the sky that the decoder found in its latent frames. The sky has no valid depth, and does not move."""
    assert clip.depth is not None
    assert clip.motion is not None
    keys = sky_logit.cpu() > 0
    if not keys.any():
        return clip.with_(motion=replace(clip.motion, sky=np.zeros(clip.shape, bool)))
    sky = torch.stack([_mask_at(t, keys, clip.flow) for t in range(len(clip.rgb))]).numpy()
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


def invert_flow(flow: Float[Tensor, "P H W 2"], num_rounds: int = 5) -> Float[Tensor, "P H W 2"]:
    """The backward flow B(q) = -F(u) with u + F(u) = q, by fixed-point iteration. Hidden pixels get their neighbor's."""
    back = -flow
    for _ in range(num_rounds):
        back = -warp.sample(flow, warp.targets(back))
    return back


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


def _depth(
    keys: Float[Tensor, "K H W"],
    sky: Bool[Tensor, "K H W"],
    geometry: Float[Tensor, "T H W 3"] | None,
    frames: int,
    stride: int,
) -> Depth:
    valid = torch.ones((frames, *keys.shape[1:]), dtype=torch.bool)
    if geometry is None:
        z = interpolate(keys, frames, stride)
        valid[:] = (torch.arange(frames) % stride == 0)[:, None, None]
    else:
        z = _depth_of_video(keys, sky, geometry[..., 0].cpu().double(), stride)
        z[::stride] = keys
    z = torch.where(valid, z.clamp_min(MIN_DEPTH), 0)
    return Depth(z=z.float().numpy(), valid=valid.numpy(), metric=False, source=SOURCE)


def _depth_of_video(
    keys: Float[Tensor, "K H W"], sky: Bool[Tensor, "K H W"], video: Float[Tensor, "T H W"], stride: int
) -> Float[Tensor, "T H W"]:
    """Depth of every frame from the geometry video.

    Scale and shift are fitted to the decoder's depth at the latent frames. The ratio that remains there is interpolated in time.
    No loss decides the decoder's depth of the sky, so it is not used.
    """
    at_keys = video[::stride]
    inside = ((at_keys.abs() < 0.98) & ~sky).flatten()  # beyond it the video is clipped, or shows the sky
    every = max(1, inside.numel() // 20_000)
    normalized, depth = (values.flatten()[inside][::every] for values in (at_keys, keys))
    scale = 0.0
    shift = float(keys.median())
    if len(normalized) > 100 and normalized.std() > 1e-3:
        scale, shift = align.lad_scale_shift(normalized, depth)
    fitted = (scale * video + shift).clamp_min(MIN_DEPTH)
    ratio = (keys / fitted[::stride]).clamp(1e-2, 1e2).log().masked_fill(sky, 0)
    return fitted * interpolate(ratio, len(video), stride).exp()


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
    steps = normalized.unflatten(0, (len(key_flow), -1)).sum(1)
    length = steps.norm(dim=-1)
    along = (key_flow * steps).sum(-1) / length.clamp_min(1e-9)
    every = max(1, length.numel() // 20_000)
    floor = min_flow_diagonals * math.hypot(*key_flow.shape[1:3])
    moving = length.flatten()[::every] > 1e-3
    if not moving.any():
        return normalized * floor
    scale = align.lad_scale(length.flatten()[::every][moving], along.flatten()[::every][moving])
    return normalized * max(scale, floor)


def _both_ways(flow: Float[Tensor, "P H W 2"], stride: int) -> Flow:
    forward = flow.float().numpy()
    backward = invert_flow(flow).float().numpy()
    return Flow(forward=forward, backward=backward, stride=stride, source=SOURCE)


def _mask_at(t: int, masks: Bool[Tensor, "K H W"], flow: Flow | None) -> Bool[Tensor, "H W"]:
    """The mask of frame t: the weighted mean of both neighboring latent frames' masks, warped to it along the flow."""
    before, past = divmod(t, KEY_STRIDE)
    if past == 0 or flow is None:
        return masks[(t + KEY_STRIDE // 2) // KEY_STRIDE]
    earlier = _warp_mask(masks[before], flow.backward[KEY_STRIDE * before : t][::-1])
    later = _warp_mask(masks[before + 1], flow.forward[t : KEY_STRIDE * (before + 1)])
    return earlier * (KEY_STRIDE - past) + later * past > KEY_STRIDE / 2


def _warp_mask(mask: Bool[Tensor, "H W"], steps: Float32[np.ndarray, "S H W 2"]) -> Float32[Tensor, "H W"]:
    """The mask where each pixel is after following the flow of all steps."""
    uv = warp.targets(torch.zeros(1, *mask.shape, 2))
    for step in torch.from_numpy(steps.copy()):
        uv = uv + warp.sample(step[None], uv)
    return warp.sample(mask[None, ..., None].float(), uv)[0, ..., 0]
