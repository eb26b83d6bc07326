"""Turns a window of a clip into a sample: the value of every target at training size, and its weight.

A value is the best estimate, however uncertain it is. So no pixel filter changes a value, or the unit of length.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from jaxtyping import Bool, Float32, Float64, UInt8
from torch import Tensor

from ...shared import camera
from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow, num_keys
from ...shared.errors import InputError
from ...shared.geometry.resize import Resize
from ...shared.labels.weights import NO_EXCLUSIONS, LabelWeights, WindowExclusions
from ..inputs.augmentation import Variant
from . import holes
from .sample import FPS, Sample, check_size, prompt, resize_rgb

VERSION = 3
"""Increase it when a clip's targets change. That invalidates cached latents."""
GRAY = 128
"""The color that replaces an overlay: the middle of the VAE's range."""
_KEYS = slice(None, None, KEY_STRIDE)


def from_clip(
    clip: AnnotatedClip,
    frames: int,
    height: int,
    width: int,
    *,
    start: int = 0,
    exclusions: WindowExclusions = NO_EXCLUSIONS,
    variants: Iterable[Variant] = (),
    first_frame: UInt8[Tensor, "H W 3"] | None = None,
) -> Sample:
    """Turns a frame range of a labeled clip into a training sample, with a target and a loss weight for each label.

    The clip is augmented, resized and center-cropped, and its lengths are normalized by the scene's scale.

    Args:
        frames: The number of frames to take, from frame `start` on.
        exclusions: The labels and pixels that `curate` excluded.
        variants: The augmentations to apply.
        first_frame: The first frame at training size, if the sample's latents come from the cache. The clip's own
            pixels are then not used.

    Raises:
        InputError: If the model cannot take this size, or the frame range does not fit the clip.
    """
    check_size(frames, height, width)
    if start < 0 or start % KEY_STRIDE or start + frames > len(clip.rgb):
        raise InputError(
            f"{clip.id}: a window of {frames} frames from frame {start} was asked for, "
            f"but the clip has {len(clip.rgb)} frames; windows start at multiples of {KEY_STRIDE}"
        )

    clip = clip.cut(start, start + frames - 1)
    for variant in variants:
        clip = variant.augmentation(clip, variant.number)
    weights = LabelWeights(clip, exclusions)
    clip = weights.clip

    crop = Resize.covering(clip.shape[1:], (height, width))
    is_cached = first_frame is not None
    has_geometry = clip.depth is not None and clip.flow is not None and not is_cached
    scene = _build_scene_targets(weights, crop)
    return Sample(
        rgb=_resize_frames_without_overlay(clip, crop) if first_frame is None else first_frame[None],
        overlay=_pool_overlay(clip, crop),
        **_build_geometry_inputs(weights, crop, 1 if is_cached else frames),
        geometry_weight=(
            _pool_geometry_weight(weights, crop) if has_geometry else _zeros(num_keys(frames), height, width)
        ),
        **scene,
        **_build_motion_targets(weights, crop, scene["scale"]),
        weight=torch.ones(()),
        has_flow=torch.tensor(clip.flow is not None),
        id=clip.id,
        caption=prompt(clip.caption, clip.fps),
    )


def placeholder(
    frames: int, height: int, width: int, *, id: str, first_frame: UInt8[Tensor, "H W 3"] | None = None
) -> Sample:
    """Builds a sample without labels and with the loss weight 0, to stand in for one that could not be read.

    Later samples thus keep their positions. Its video is black or just `first_frame`, and all its numbers are finite.
    """
    empty = AnnotatedClip(
        id=id,
        rgb=np.zeros((frames, height, width, 3), np.uint8),
        fps=FPS,
        source="",
        frames=np.arange(frames),
    )
    return replace(from_clip(empty, frames, height, width, first_frame=first_frame), weight=torch.zeros(()))


def _resize_frames_without_overlay(clip: AnnotatedClip, crop: Resize) -> UInt8[Tensor, "T H W 3"]:
    rgb = clip.rgb if clip.overlay is None else np.where(clip.overlay[..., None], np.uint8(GRAY), clip.rgb)
    return resize_rgb(rgb, crop)


def _pool_overlay(clip: AnnotatedClip, crop: Resize) -> Bool[Tensor, "K H W"]:
    """Marks the pixels of each latent frame that an overlay, such as a logo, covers in any of its video frames."""
    overlay = clip.overlay
    if overlay is None:
        return torch.zeros((), dtype=torch.bool).expand(num_keys(len(clip.rgb)), *crop.size)

    pooled = np.concatenate((overlay[:1], overlay[1:].reshape(-1, KEY_STRIDE, *overlay.shape[1:]).any(1)))
    # The mask is resized like the colors, so that no thin line is lost.
    return resize_rgb(pooled[..., None] * np.uint8(255), crop)[..., 0] > 0


def _build_geometry_inputs(weights: LabelWeights, crop: Resize, num_frames: int) -> dict[str, Any]:
    """Returns a clip's depth, optical flow, masks and cameras at the training size, as fields of `Sample`.

    They are later combined into a video of depth and flow, which the VAE encodes. Only the first `num_frames` frames
    are used.
    """
    clip = weights.clip
    has_depth = crop.nearest_frames(weights.has_depth[:num_frames])
    sky = crop.nearest_frames(weights.is_sky[:num_frames])
    dynamic = crop.nearest_frames(weights.is_dynamic[:num_frames])

    depth = _zeros(*has_depth.shape)
    if clip.depth is not None and num_frames > 1:
        depth = torch.from_numpy(holes.fill(crop.nearest_frames(clip.depth.z[:num_frames]), has_depth, sky, dynamic))

    world_from_cam, intrinsics = _build_camera_targets(clip, crop, slice(num_frames))
    return {
        "depth": depth,
        "depth_valid": torch.from_numpy(crop.nearest_frames(weights.is_surface[:num_frames])),
        "flow": _resize_flow(clip, clip.flow, crop, num_frames - 1),
        "frame_sky": torch.from_numpy(sky),
        "frame_dynamic": torch.from_numpy(dynamic),
        "rigid": _resize(_is_rigid(weights, slice(num_frames - 1)), crop),
        "next_from_cam": (camera.invert(world_from_cam[1:]) @ world_from_cam[:-1]).float(),
        "frame_intrinsics": intrinsics.float(),
    }


def _is_rigid(weights: LabelWeights, frames: slice) -> Bool[np.ndarray, "P H W"]:
    """Marks the pixels whose estimated optical flow the option `rigid_flow` replaces by camera-induced flow.

    These are static pixels that have depth or show the sky, and pixels hidden by an overlay such as a logo. The mask is
    empty if the clip lacks depth or pinhole cameras.
    """
    clip = weights.clip
    if clip.cameras is None or clip.depth is None or clip.points is not None:
        return np.zeros(clip.shape, bool)[frames]
    is_rigid = weights.is_static[frames] & (weights.has_depth[frames] | weights.is_sky[frames])
    return is_rigid if clip.overlay is None else is_rigid | clip.overlay[frames]


def _pool_geometry_weight(weights: LabelWeights, crop: Resize) -> Float32[Tensor, "K H W"]:
    """Averages the loss weights of depth and flow over the video frames of each latent frame."""
    weight = weights.geometry()
    later = weight[1:].reshape(-1, KEY_STRIDE, *weight.shape[1:]).mean(1)
    return _resize(np.concatenate((weight[:1], later)), crop)


class Scene(NamedTuple):
    """The geometry of a window's latent frames at the training size, in the clip's own unit."""

    depth: Tensor
    stored_points: Tensor | None
    world_from_cam: Tensor
    intrinsics: Tensor
    scale: Tensor
    """The trainer's unit of length: the mean distance of the scene's points from the first camera.

    Without cameras, it is the mean depth, and without depth it is 1.
    """
    has_depth: bool


def measure_scene(weights: LabelWeights, crop: Resize) -> Scene:
    """Resizes a window's geometry, and measures its scale. The Python readers normalize their lengths by it too."""
    clip = weights.clip
    counts_for_scale = _resize(weights.has_own_depth[_KEYS], crop)
    depth = _zeros(*counts_for_scale.shape)
    if clip.depth is not None:
        depth = _resize(clip.depth.z[_KEYS] * weights.has_depth[_KEYS], crop)
    if clip.points is not None:
        counts_for_scale = counts_for_scale & _resize(clip.points.valid[_KEYS], crop)
    world_from_cam, intrinsics = _build_camera_targets(clip, crop, _KEYS)
    points = _transform_stored_points(clip, crop, depth, world_from_cam)

    if points is not None:
        distances = points.norm(dim=-1)
    elif clip.cameras is not None:
        distances = map(_measure_distances_from_origin, depth, world_from_cam.float(), intrinsics.float())
    else:
        distances = depth
    scale = _average_valid(distances, counts_for_scale)
    return Scene(depth, points, world_from_cam, intrinsics, scale, has_depth=bool(counts_for_scale.numpy().any()))


def _build_scene_targets(weights: LabelWeights, crop: Resize) -> dict[str, Any]:
    """Builds the targets and loss weights for depth, points, cameras and the sky, as fields of `Sample`.

    Lengths are divided by the field `scale`.
    """
    clip = weights.clip
    depth, points, world_from_cam, intrinsics, scale, has_depth = measure_scene(weights, crop)
    world_from_cam[:, :3, 3] /= scale.double()
    if not has_depth and clip.cameras and {"static_camera", "rotation_only"}.intersection(clip.cameras.flags):
        world_from_cam[:, :3, 3] = 0  # the frames show no translation, and what the solver left of it has no unit

    return {
        "key_depth": _divide(depth, scale),
        "depth_weight": _resize(weights.depth(KEY_STRIDE), crop),
        "stored_points": _zeros(*depth.shape, 3) if points is None else points / scale,
        "points_weight": _resize(weights.points(KEY_STRIDE), crop),
        "world_from_cam": world_from_cam.float(),
        "intrinsics": intrinsics.float(),
        "camera_weight": torch.tensor(weights.cameras()).repeat_interleave(torch.tensor((3, 4, 2))),
        "sky": _resize(weights.is_sky[_KEYS], crop),
        "sky_weight": _resize(weights.sky(KEY_STRIDE), crop),
        "scale": scale,
        "has_depth": torch.tensor(has_depth),
        "has_stored_points": torch.tensor(points is not None),
        "has_cameras": torch.tensor(clip.cameras is not None),
    }


def _build_motion_targets(weights: LabelWeights, crop: Resize, scale: Float32[Tensor, ""]) -> dict[str, Any]:
    """Builds the targets and loss weights for the motion mask, instances, scene flow and optical flow.

    Returns them as fields of `Sample`, for the latent frames.
    """
    clip = weights.clip
    dynamic = _resize(weights.is_dynamic[_KEYS], crop)
    ids = clip.motion and clip.motion.instances
    instances = torch.zeros((), dtype=torch.int32).expand(dynamic.shape)
    if ids is not None:
        instances = _resize(ids[_KEYS] if clip.overlay is None else ids[_KEYS] * ~clip.overlay[_KEYS], crop)

    scene_flow_weights = weights.scene_flow(KEY_STRIDE)
    return {
        "dynamic": dynamic,
        "dynamic_weight": _resize(weights.dynamic(KEY_STRIDE), crop),
        "instances": instances,
        "scene_flow": _build_scene_flow_target(weights, crop, scale),
        "across_weight": _resize(_append_zero_frame(scene_flow_weights.across), crop),
        "along_weight": _resize(_append_zero_frame(scene_flow_weights.along), crop),
        "key_flow": _resize_flow(clip, clip.key_flow, crop, len(dynamic) - 1),
        "key_flow_weight": _resize(weights.key_flow(), crop) if clip.key_flow else _zeros(*dynamic[1:].shape),
        "has_motion": torch.tensor(clip.motion is not None),
        "has_instances": torch.tensor(ids is not None),
        "has_key_flow": torch.tensor(clip.key_flow is not None),
    }


def _build_scene_flow_target(
    weights: LabelWeights, crop: Resize, scale: Float32[Tensor, ""]
) -> Float32[Tensor, "K H W 3"]:
    """Resizes a clip's scene flow, rotates it into the first camera's coordinates, and divides it by `scale`.

    The result is 0 where the scene flow is not valid, as on the sky and in the last latent frame.
    """
    clip = weights.clip
    vectors = clip.motion and clip.motion.key_scene_flow
    valid = clip.motion and clip.motion.key_scene_flow_valid
    if vectors is None or valid is None or clip.cameras is None or not weights.has_object_motion:
        return _zeros(num_keys(len(clip.rgb)), *crop.size, 3)

    world_from_first = (clip.cameras.world_from_cam[0, :3, :3] / float(scale)).astype(np.float32)
    scene_flow = np.zeros((len(vectors) + 1, *crop.size, 3), np.float32)
    for target, frame, is_valid in zip(scene_flow, crop.nearest_frames(vectors), crop.nearest_frames(valid)):
        moving = np.flatnonzero(frame != 0) // 3  # usually few; a pixel appears once for each axis
        moving = moving[is_valid.take(moving)]
        target.reshape(-1, 3)[moving] = frame.reshape(-1, 3).take(moving, axis=0) @ world_from_first
    return torch.from_numpy(scene_flow)


def _resize_flow(clip: AnnotatedClip, flow: Flow | None, crop: Resize, num_pairs: int) -> Float32[Tensor, "P H W 2"]:
    """Resizes forward optical flow to the training size. It is 0 if it is missing, and under overlays such as logos."""
    if flow is None:
        return _zeros(num_pairs, *crop.size, 2)
    forward = flow.forward[:num_pairs]
    if clip.overlay is not None:
        forward = forward * ~clip.overlay[:: flow.stride][:num_pairs, ..., None]
    return torch.from_numpy(crop.nearest_flow(forward))


def _build_camera_targets(
    clip: AnnotatedClip, crop: Resize, frames: slice
) -> tuple[Float64[Tensor, "K 4 4"], Float64[Tensor, "K 4"]]:
    """Returns the camera-to-world poses of `frames` relative to the first of them, and their resized intrinsics.

    A clip without cameras gets identity poses, and a focal length equal to the image's width.
    """
    if clip.cameras is None:
        count = len(clip.rgb[frames])
        height, width = crop.size
        intrinsics = torch.tensor([width, width, width / 2, height / 2], dtype=torch.float64)
        identity = torch.eye(4, dtype=torch.float64)
        return identity.repeat(count, 1, 1), intrinsics.repeat(count, 1)

    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam[frames].copy())
    first_from_world = camera.invert(world_from_cam[0])
    intrinsics = torch.from_numpy(crop.intrinsics(clip.cameras.intrinsics[frames]))
    return first_from_world @ world_from_cam, intrinsics


def _transform_stored_points(
    clip: AnnotatedClip, crop: Resize, depth: Float32[Tensor, "K H W"], world_from_cam: Float64[Tensor, "K 4 4"]
) -> Float32[Tensor, "K H W 3"] | None:
    """Transforms a clip's stored pointmap into the first camera's coordinates, with 0 at pixels without depth.

    Returns None if the clip lacks a stored pointmap, cameras or depth.
    """
    if clip.points is None or clip.cameras is None or clip.depth is None:
        return None
    p_cam = _resize(clip.points.p_cam[_KEYS], crop).double()
    return camera.transform(world_from_cam[:, None, None], p_cam).float().masked_fill_((depth == 0)[..., None], 0)


def _measure_distances_from_origin(
    z: Float32[Tensor, "H W"], world_from_cam: Float32[Tensor, "4 4"], intrinsics: Float32[Tensor, " 4"]
) -> Float32[Tensor, "H W"]:
    """Computes how far each pixel's 3-D point is from the world's origin, much faster than by building a pointmap."""
    height, width = z.shape
    origin = camera.invert(world_from_cam)[:3, 3]
    ray_x = camera.rays(camera.pixel_centers(1, width, like=z), intrinsics)[..., 0]
    ray_y = camera.rays(camera.pixel_centers(height, 1, like=z), intrinsics)[..., 1]

    squares = (z - origin[2]).square_()
    squares += (z * ray_x).sub_(origin[0]).square_()
    squares += (z * ray_y).sub_(origin[1]).square_()
    return squares.sqrt_()


def _average_valid(frames: Iterable[Float32[Tensor, "H W"]], valid: Bool[Tensor, "K H W"]) -> Float32[Tensor, ""]:
    """Averages the valid values, or returns 1 without any. NumPy's sum does not depend on the number of threads."""
    count = np.count_nonzero(valid.numpy())
    if not count:
        return torch.ones(())
    total = sum(float((frame.numpy() * mask).sum()) for frame, mask in zip(frames, valid.numpy()))
    return torch.tensor(total / count, dtype=torch.float32)


def _resize(maps: np.ndarray, crop: Resize) -> Tensor:
    """Resizes maps to the training size by nearest neighbor. Constant maps are broadcast, and take no memory."""
    resized = crop.nearest_frames(maps)
    if resized.size and all((frame == resized.flat[0]).all() for frame in resized):
        return torch.from_numpy(np.array(resized.flat[0])).expand(resized.shape)
    return torch.from_numpy(resized)


def _append_zero_frame(steps: Float32[np.ndarray, "Q H W"]) -> Float32[np.ndarray, "K H W"]:
    return np.concatenate((steps, np.zeros_like(steps[:1])))


def _zeros(*shape: int) -> Float32[Tensor, "..."]:
    """Returns broadcast zeros, which cost neither memory nor time on the way from one process to another."""
    return torch.zeros(()).expand(shape)


def _divide(values: Float32[Tensor, "*shape"], scale: Float32[Tensor, ""]) -> Float32[Tensor, "*shape"]:
    """Divides by `scale`. A tensor that is one broadcast value stays so."""
    return values / scale if any(values.stride()) else (values[(0,) * values.ndim] / scale).expand(values.shape)
