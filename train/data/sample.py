"""AnnotatedClip -> Sample -> Batch: torch tensors at training size, in units of the scene.

Units: depth, points, translations and scene flow are divided by `scale`, the mean distance of the latent frames' valid points from
the first camera. Flow is in pixels of the training size. The world frame is the first camera of the window.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, TypeVar

import numpy as np
import torch
from jaxtyping import Bool, Float, Float32, Float64, Int32, UInt8
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow, Motion, num_keys
from ...shared.errors import InputError
from ...shared.geometry import warp
from ...shared.geometry.resize import Resize
from ..config import nearest_size
from . import masking

S = TypeVar("S", bound="_Tensors")
FPS = 8.0
"""The frame rate that a prompt need not name: that of the paper's base model."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Encoded:
    """The VAE's posteriors of both videos of a batch, and the ranges of its geometry video (see `train.encoding.latents.Ranges`).

    They are unscaled and in the VAE's own precision, so that storing them loses nothing.
    """

    rgb_mean: Float[Tensor, "B F C h w"]
    rgb_std: Float[Tensor, "B F C h w"]
    geometry_mean: Float[Tensor, "B F C h w"]
    geometry_std: Float[Tensor, "B F C h w"]
    depth_min: Float32[Tensor, " B"]
    depth_max: Float32[Tensor, " B"]
    flow_max: Float32[Tensor, " B"]
    image: Float[Tensor, "B G C h w"] | None = None
    """The first frame's latent as the transformer is shown it, see `train.bases.base.Base.image_latent`; not in every cache."""

    def tensors(self) -> dict[str, Tensor]:
        return {name: value for name, value in vars(self).items() if value is not None}

    def map_tensors(self, function: Callable[[Tensor], Tensor]) -> "Encoded":
        return Encoded(**{name: function(value) for name, value in self.tensors().items()})

    def split(self) -> list["Encoded"]:
        """Splits the batch into batches of one sample."""
        return [self.map_tensors(lambda value, row=row: value[row : row + 1]) for row in range(len(self.depth_min))]

    @classmethod
    def cat(cls, parts: Sequence["Encoded"]) -> "Encoded":
        if len(parts) == 1:
            return parts[0]
        names = set[str].intersection(*(set(part.tensors()) for part in parts))
        return cls(**{name: torch.cat([getattr(part, name) for part in parts]) for name in names})


@dataclass(frozen=True, kw_only=True, eq=False)
class _Tensors:
    """The tensors of a `Sample` (without the axis B) and of a `Batch`.

    A label that is missing or not trusted is zero, and its `has_` flag is False. If the window's latents come from the cache,
    `rgb`, `depth` and `flow` are not read: they have one frame (T = 1, P = 0), and only its `rgb` is filled in.
    """

    rgb: UInt8[Tensor, "*B T H W 3"]
    """The frames. `unit` converts them to -1..1."""
    depth: Float32[Tensor, "*B T H W"]
    """Depth in the clip's unit, not divided by `scale`: it only feeds the geometry latent, which is invariant to scale."""
    depth_valid: Bool[Tensor, "*B T H W"]
    """True where depth is known; False on the sky."""
    flow: Float32[Tensor, "*B P H W 2"]
    key_flow: Float32[Tensor, "*B Q H W 2"]
    """Optical flow from each latent frame to the next."""
    key_flow_valid: Bool[Tensor, "*B Q H W"]
    """True where forward and backward flow agree."""
    key_depth: Float[Tensor, "*B K H W"]
    key_valid: Bool[Tensor, "*B K H W"]
    points: Float[Tensor, "*B K H W 3"]
    """The pointmap, in the coordinates of the first camera."""
    world_from_cam: Float[Tensor, "*B K 4 4"]
    intrinsics: Float[Tensor, "*B K 4"]
    dynamic: Bool[Tensor, "*B K H W"]
    unknown: Bool[Tensor, "*B K H W"]
    """Pixels that are neither dynamic nor confirmed to be static. No loss may take them for static."""
    scene_flow: Float[Tensor, "*B K H W 3"]
    """Scene flow to the next latent frame, in the coordinates of the first camera."""
    scene_flow_valid: Bool[Tensor, "*B K H W"]
    """True where scene flow is known; False in the last latent frame, which has no next one."""
    instances: Int32[Tensor, "*B K H W"]
    """The instance ID of each pixel, 0 for none. It is read only if a loss names `motion.instances` in its `parts`."""
    overlay: Bool[Tensor, "*B K H W"]
    """Pixels that do not show the scene in some frame of the latent frame. They are gray in `rgb`, and must get no loss."""
    scale: Float32[Tensor, "*B"]
    """The length of the sample's unit in the clip's unit."""
    weight: Float32[Tensor, "*B"]
    """Weight of the sample in every loss; 0 for a placeholder."""
    has_depth: Bool[Tensor, "*B"]
    has_flow: Bool[Tensor, "*B"]
    has_key_flow: Bool[Tensor, "*B"]
    has_cameras: Bool[Tensor, "*B"]
    has_motion: Bool[Tensor, "*B"]
    has_instances: Bool[Tensor, "*B"]

    def map_tensors(self: S, function: Callable[[Tensor], Tensor]) -> S:
        """Applies the function to every tensor. An expanded number stays one number: it has no memory to be pinned or copied."""

        def apply(value: Any) -> Any:
            if isinstance(value, Encoded):
                return value.map_tensors(function)
            if not isinstance(value, Tensor):
                return value
            if value.ndim and value.numel() and not any(value.stride()):
                return function(value[(0,) * value.ndim].clone()).expand(value.shape)
            return function(value)

        return replace(self, **{name: apply(value) for name, value in vars(self).items()})

    def to(self: S, device: torch.device | str) -> S:
        """Copies to a device; from pinned memory the copy is asynchronous."""
        return self.map_tensors(lambda tensor: tensor.to(device, non_blocking=True))


@dataclass(frozen=True, kw_only=True, eq=False)
class Sample(_Tensors):
    id: str
    caption: str


@dataclass(frozen=True, kw_only=True, eq=False)
class Batch(_Tensors):
    """Samples of one size, stacked."""

    ids: tuple[str, ...]
    captions: tuple[str, ...]
    encoded: Encoded | None = None
    """The latents, if they come from the cache."""
    cache_names: tuple[str, ...] = ()
    """For each sample the name under which the cache should store its latents; an empty name: do not store them."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Predicted:
    """The decoder's output for each latent frame, in the units and frames of `Batch`."""

    depth: Float[Tensor, "B K H W"]
    points: Float[Tensor, "B K H W 3"]
    camera: Float[Tensor, "B K 9"]
    """The pose encoding of `train.models.pose`."""
    dynamic_logit: Float[Tensor, "B K H W"]
    scene_flow: Float[Tensor, "B K H W 3"]

    def cpu(self) -> "Predicted":
        """A copy on the CPU in float32, to be compared with labels."""
        return Predicted(**{name: value.float().cpu() for name, value in vars(self).items()})


torch.export.register_dataclass(Predicted)  # FSDP and DDP look for tensors inside the values that modules return


def prompt(caption: str, fps: float) -> str:
    """The text that the model reads, in training and generation: the caption, and the frame rate unless it is `FPS`.

    The rate decides how far objects move between frames. A caption that ends with this rate already is left as it is.
    """
    rate = f"({fps:.0f} frames a second)"
    return caption if abs(fps / FPS - 1) < 0.05 or caption.endswith(rate) else f"{caption} {rate}".lstrip()


def check_size(frames: int, height: int, width: int, side: int = 16, detail: int = 1) -> None:
    """Raises InputError, with the nearest legal size, for a size that the VAE or the transformer would silently pad or crop."""
    legal = nearest_size(frames, height, width, side, detail)
    if legal != (frames, height, width):
        raise InputError(
            f"{frames}x{height}x{width}: the model needs {8 * detail}N + 1 frames, at least {8 * detail + 1}, and sides that "
            f"are multiples of {side * detail}; the nearest is {'x'.join(map(str, legal))}"
        )


def _resize_rgb(rgb: np.ndarray, crop: Resize) -> UInt8[Tensor, "T H W C"]:
    """Resizes and crops frames with antialiasing. Frames that need only the crop are not resampled."""
    if crop.resized == crop.source:
        return torch.from_numpy(crop.nearest_frames(rgb))
    image = torch.tensor(rgb).permute(0, 3, 1, 2)
    image = F.interpolate(image, crop.resized, mode="bilinear", antialias=True, align_corners=False)
    return image[:, :, *crop.window].permute(0, 2, 3, 1).contiguous()


def from_clip(
    clip: AnnotatedClip,
    frames: int,
    height: int,
    width: int,
    *,
    start: int = 0,
    first_frame: UInt8[Tensor, "H W 3"] | None = None,
) -> Sample:
    """The window of `frames` from frame `start` on, resized, center-cropped and scale-normalized.

    `first_frame` is the window's first frame at training size, if its latents come from the cache; the clip's own pixels are not
    used then.

    Raises InputError if the size is not one of the model's, or the clip is too short for the window.
    """
    check_size(frames, height, width)
    if start < 0 or start % KEY_STRIDE or start + frames > len(clip.rgb):
        raise InputError(
            f"{clip.id}: a window of {frames} frames from frame {start} was asked for, of {len(clip.rgb)} frames;"
            f" windows start at multiples of {KEY_STRIDE}"
        )
    clip = masking.without_overlay(clip.cut(start, start + frames - 1))
    crop = Resize.covering(clip.shape[1:], (height, width), exact_ties=False)
    keys = slice(0, frames, KEY_STRIDE)
    key_pairs = slice(0, num_keys(frames) - 1)
    window = slice(0, frames if first_frame is None else 1)
    depth_valid = _depth_valid(clip)
    key_depth = _depth(clip, crop, keys)
    world_from_cam, intrinsics, first_from_world = _cameras(clip, crop, keys)
    points, key_valid = _points(clip, crop, keys, depth_valid, world_from_cam, intrinsics)
    dynamic, scene_flow, scene_flow_valid = _motion(clip.motion, crop, keys, key_pairs, first_from_world)
    scale = _mean_length(points if clip.cameras is not None else key_depth[..., None], key_valid)
    world_from_cam[:, :3, 3] /= scale.double()
    has_cameras = torch.tensor(clip.cameras is not None)
    has_depth = key_valid.any()
    overlay = _overlay(clip, crop)
    key_flow_valid = _flow_valid(clip.key_flow, crop, key_pairs)
    return Sample(
        rgb=_resize_rgb(clip.rgb[window], crop) if first_frame is None else first_frame[None],
        depth=_depth(clip, crop, window),
        depth_valid=torch.from_numpy(crop.nearest_frames(depth_valid[window])),
        flow=_flow(clip.flow, crop, slice(0, window.stop - 1)),
        key_flow=_flow(clip.key_flow, crop, key_pairs),
        key_flow_valid=key_flow_valid if clip.overlay is None else key_flow_valid & ~overlay[:-1],
        key_depth=_divide(key_depth, scale),
        key_valid=key_valid,
        points=_divide(points, scale),
        world_from_cam=world_from_cam.float(),
        intrinsics=intrinsics.float(),
        dynamic=dynamic,
        scene_flow=_divide(scene_flow, scale),
        scene_flow_valid=scene_flow_valid & has_cameras & has_depth,  # without depth, lengths have no unit
        unknown=_latent_maps(clip.motion and clip.motion.unknown, crop, dynamic.shape, torch.bool),
        instances=_latent_maps(clip.motion and clip.motion.instances, crop, dynamic.shape, torch.int32),
        overlay=overlay,
        scale=scale,
        weight=torch.ones(()),
        has_depth=has_depth,
        has_flow=torch.tensor(clip.flow is not None),
        has_key_flow=torch.tensor(clip.key_flow is not None),
        has_cameras=has_cameras,
        has_motion=torch.tensor(clip.motion is not None),
        has_instances=torch.tensor(clip.motion is not None and clip.motion.instances is not None),
        id=clip.id,
        caption=prompt(clip.caption, clip.fps),
    )


def image(rgb: UInt8[np.ndarray, "h w 3"], height: int, width: int) -> Float32[Tensor, "H W 3"]:
    """An image in -1..1, resized and cropped as the frames of a clip are."""
    return unit(_resize_rgb(rgb[None], Resize.covering(rgb.shape[:2], (height, width)))[0])


def unit(rgb: UInt8[Tensor, "*shape"]) -> Float32[Tensor, "*shape"]:
    """8-bit pixels in -1..1, the range that the networks expect."""
    return rgb.float().div_(127.5).sub_(1)


def sent(tensor: Tensor, device: torch.device) -> Tensor:
    """Copies to a device asynchronously. It pins the memory first, or the copy would wait for the GPU's queue."""
    if device.type == "cuda" and tensor.device.type == "cpu":
        tensor = tensor.pin_memory()
    return tensor.to(device, non_blocking=True)


def placeholder(
    frames: int, height: int, width: int, *, id: str, first_frame: UInt8[Tensor, "H W 3"] | None = None
) -> Sample:
    """Replaces a sample that could not be read, so that later samples keep their positions. Finite numbers, weight 0."""
    empty = AnnotatedClip(
        id=id,
        rgb=np.zeros((frames, height, width, 3), np.uint8),
        fps=FPS,
        source="",
        frames=np.arange(frames),
    )
    return replace(from_clip(empty, frames, height, width, first_frame=first_frame), weight=torch.zeros(()))


def collate(samples: Sequence[Sample]) -> Batch:
    """Stacks samples. Raises InputError if their sizes differ."""
    sizes = {tuple(sample.rgb.shape) for sample in samples}
    if len(sizes) != 1:
        raise InputError(f"a batch of {len(samples)} samples holds the sizes {sorted(sizes)}, expected one size")
    columns = {field.name: [getattr(sample, field.name) for sample in samples] for field in fields(_Tensors)}
    stacked: dict[str, Any] = {
        name: torch.stack(column) if len(column) > 1 else column[0][None] for name, column in columns.items()
    }
    return Batch(**stacked, ids=tuple(s.id for s in samples), captions=tuple(s.caption for s in samples))


def _zeros(*shape: int) -> Float32[Tensor, "..."]:
    """Expanded zeros, which cost neither memory nor time on the way from one process to another."""
    return torch.zeros(()).expand(shape)


def _divide(values: Float32[Tensor, "*shape"], scale: Float32[Tensor, ""]) -> Float32[Tensor, "*shape"]:
    return values / scale if any(values.stride()) else values  # expanded zeros stay as they are


def _depth(clip: AnnotatedClip, crop: Resize, frames: slice) -> Float32[Tensor, "N H W"]:
    if clip.depth is None:
        return _zeros(len(clip.rgb[frames]), *crop.size)
    return torch.from_numpy(crop.nearest_frames(clip.depth.z[frames]))


def _depth_valid(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"]:
    """Where depth is valid, without the sky."""
    if clip.depth is None:
        return np.broadcast_to(np.False_, clip.shape)
    sky = None if clip.motion is None else clip.motion.sky
    return clip.depth.valid if sky is None else clip.depth.valid & ~sky


def _overlay(clip: AnnotatedClip, crop: Resize) -> Bool[Tensor, "K H W"]:
    """The union of the overlay over each latent frame's frames. It is resized like the colors, so that no thin line is lost."""
    if (window := clip.overlay) is None:
        return torch.zeros((), dtype=torch.bool).expand(num_keys(len(clip.rgb)), *crop.size)
    groups = np.concatenate((window[:1], window[1:].reshape(-1, KEY_STRIDE, *window.shape[1:]).any(1)))
    return _resize_rgb(groups[..., None] * np.uint8(255), crop)[..., 0] > 0


def _cameras(
    clip: AnnotatedClip, crop: Resize, keys: slice
) -> tuple[Float64[Tensor, "K 4 4"], Float64[Tensor, "K 4"], Float64[Tensor, "4 4"]]:
    """`world_from_cam` (the world is the window's first camera), intrinsics, and `first_from_world` from the clip's world.

    Without cameras: the identity, and a focal length equal to the image's width.
    """
    if clip.cameras is None:
        count = len(clip.rgb[keys])
        height, width = crop.size
        intrinsics = torch.tensor([width, width, width / 2, height / 2], dtype=torch.float64)
        identity = torch.eye(4, dtype=torch.float64)
        return identity.repeat(count, 1, 1), intrinsics.repeat(count, 1), identity
    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam[keys].copy())
    first_from_world = camera.invert(world_from_cam[0])
    intrinsics = torch.from_numpy(crop.intrinsics(clip.cameras.intrinsics[keys]))
    return first_from_world @ world_from_cam, intrinsics, first_from_world


def _points(
    clip: AnnotatedClip,
    crop: Resize,
    keys: slice,
    depth_valid: Bool[np.ndarray, "T h w"],
    world_from_cam: Float64[Tensor, "K 4 4"],
    intrinsics: Float64[Tensor, "K 4"],
) -> tuple[Float32[Tensor, "K H W 3"], Bool[Tensor, "K H W"]]:
    """Stored points if the clip has them, otherwise depth lifted by the cameras; and where they are valid."""
    valid = torch.from_numpy(crop.nearest_frames(depth_valid[keys]))
    if clip.cameras is None or (clip.depth is None and clip.points is None):
        return _zeros(*valid.shape, 3), valid
    if clip.points is not None:
        valid = valid & torch.from_numpy(crop.nearest_frames(clip.points.valid[keys]))
        p_cam = torch.from_numpy(crop.nearest_frames(clip.points.p_cam[keys])).double()
        points = camera.transform(world_from_cam[:, None, None], p_cam).float()
    else:
        points = torch.empty((*valid.shape, 3))
        for k, z in enumerate(_depth(clip, crop, keys)):  # one frame at a time fits the processor's cache
            points[k] = camera.pointmap(z[None].double(), world_from_cam[k, None], intrinsics[k, None])[0]
    return points.masked_fill_(~valid[..., None], 0), valid


def _mean_length(points: Float32[Tensor, "K H W C"], valid: Bool[Tensor, "K H W"]) -> Float32[Tensor, ""]:
    """The mean length of valid points, 1 without any. Summed in float64, and without a copy of the valid points."""
    count = int(valid.count_nonzero())
    if not count:
        return torch.ones(())
    squares = sum((axis * axis for axis in points.unbind(-1)), torch.zeros(()))
    return (squares.sqrt_().masked_fill_(~valid, 0).sum(dtype=torch.float64) / count).float()


def _flow(flow: Flow | None, crop: Resize, pairs: slice) -> Float32[Tensor, "P H W 2"]:
    if flow is None:
        return _zeros(pairs.stop - pairs.start, *crop.size, 2)
    return torch.from_numpy(crop.nearest_flow(flow.forward[pairs]))


def _flow_valid(flow: Flow | None, crop: Resize, pairs: slice) -> Bool[Tensor, "P H W"]:
    if flow is None:
        return torch.zeros((), dtype=torch.bool).expand(pairs.stop - pairs.start, *crop.size)
    agree = warp.cycle_ok(torch.tensor(flow.forward[pairs]), torch.tensor(flow.backward[pairs]))
    return torch.from_numpy(crop.nearest_frames(agree.numpy()))


def _motion(
    motion: Motion | None, crop: Resize, keys: slice, key_pairs: slice, first_from_world: Float64[Tensor, "4 4"]
) -> tuple[Bool[Tensor, "K H W"], Float32[Tensor, "K H W 3"], Bool[Tensor, "K H W"]]:
    """The dynamic mask, scene flow in the frame of the first camera, and where that is valid; the last latent frame has none."""
    dynamic = torch.zeros((key_pairs.stop - key_pairs.start + 1, *crop.size), dtype=torch.bool)
    scene_flow = _zeros(*dynamic.shape, 3)
    valid = torch.zeros_like(dynamic)
    if motion is None:
        return dynamic, scene_flow, valid
    dynamic = torch.from_numpy(crop.nearest_frames(motion.dynamic[keys]))
    if motion.key_scene_flow is not None and motion.key_scene_flow_valid is not None:
        scene_flow = torch.zeros((*dynamic.shape, 3))
        valid[:-1] = torch.from_numpy(crop.nearest_frames(motion.key_scene_flow_valid[key_pairs]))
        rotation = first_from_world[:3, :3].float().transpose(0, 1)
        torch.matmul(
            torch.from_numpy(crop.nearest_frames(motion.key_scene_flow[key_pairs])), rotation, out=scene_flow[:-1]
        )
        scene_flow.masked_fill_(~valid[..., None], 0)
    return dynamic, scene_flow, valid


def _latent_maps(maps: np.ndarray | None, crop: Resize, shape: torch.Size, dtype: torch.dtype) -> Tensor:
    """The masks or IDs of the latent frames at training size; zeros if the clip has none."""
    if maps is None:
        return torch.zeros((), dtype=dtype).expand(shape)
    return torch.from_numpy(crop.nearest_frames(maps[::KEY_STRIDE]))
