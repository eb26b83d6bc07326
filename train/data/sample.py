"""Samples and batches: torch tensors at training size, in units of the scene. `targets.py` makes them from clips.

Units: depth, points, translations and scene flow are divided by `scale`, the mean distance of the latent frames' valid
points from the first camera. Flow is in pixels of the training size. The world frame is the first camera of the window.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, fields, replace
from functools import reduce
from typing import Any

import numpy as np
import torch
from jaxtyping import Bool, Float, Float32, Int32, UInt8
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ...shared.errors import InputError
from ...shared.geometry.resize import Resize
from ..config import nearest_size
from .window import Window

FPS = 8.0
"""The frame rate that a prompt need not name: that of the paper's base model."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Encoded:
    """A batch's VAE latents, as mean and standard deviation, for the RGB video and the geometry (depth, flow) video.

    The latents are kept as the VAE returns them, without scaling or casting, so that caching loses nothing.
    `depth_min`, `depth_max` and `flow_max` are the ranges by which depth and flow were normalized.
    """

    rgb_mean: Float[Tensor, "B F C h w"]
    rgb_std: Float[Tensor, "B F C h w"]
    geometry_mean: Float[Tensor, "B F C h w"]
    geometry_std: Float[Tensor, "B F C h w"]
    geometry_weight: Float32[Tensor, "B F 1 h w"]
    """The weight of each cell of the geometry latent."""
    depth_min: Float32[Tensor, " B"]
    depth_max: Float32[Tensor, " B"]
    flow_max: Float32[Tensor, " B"]
    image: Float[Tensor, "B G C h w"] | None = None
    """The first frame's latent for image conditioning (see `Base.image_latent`). Not every cache has it."""

    def tensors(self) -> dict[str, Tensor]:
        return {name: value for name, value in vars(self).items() if value is not None}

    def map_tensors(self, function: Callable[[Tensor], Tensor]) -> "Encoded":
        return Encoded(**{name: function(value) for name, value in self.tensors().items()})

    def split(self) -> list["Encoded"]:
        """Splits the batch into batches of one sample."""
        return [self.map_tensors(lambda value, row=row: value[row : row + 1]) for row in range(len(self.depth_min))]

    @classmethod
    def cat(cls, batches: Sequence["Encoded"]) -> "Encoded":
        if len(batches) == 1:
            return batches[0]
        names = set[str].intersection(*(set(batch.tensors()) for batch in batches))
        return cls(**{name: torch.cat([getattr(batch, name) for batch in batches]) for name in names})


@dataclass(frozen=True, kw_only=True, eq=False)
class _Tensors:
    """The frames, training targets and loss weights that both `Sample` and `Batch` hold.

    Axes: B is the batch (a sample has none), T the frames, and K the latent frames (every fourth frame). P = T - 1 and
    Q = K - 1 count adjacent pairs.

    A missing or excluded label has the weight 0 (see `shared.labels.weights`), and its `has_` flag is False. With
    cached latents, the full video is not needed: T is then 1, and of the tensors with that axis only `rgb` is valid.
    """

    rgb: UInt8[Tensor, "*B T H W 3"]
    """The frames. `normalize_rgb` converts them to -1..1."""
    depth: Float32[Tensor, "*B T H W"]
    """Depth with its holes filled. It is not divided by `scale`, because the geometry video is invariant to scale."""
    depth_valid: Bool[Tensor, "*B T H W"]
    """True where `depth` is the clip's own; False in filled holes, on the sky, and on what may be sky."""
    flow: Float32[Tensor, "*B P H W 2"]
    frame_sky: Bool[Tensor, "*B T H W"]
    frame_dynamic: Bool[Tensor, "*B T H W"]
    rigid: Bool[Tensor, "*B P H W"]
    """True where depth and cameras give the flow."""
    next_from_cam: Float[Tensor, "*B P 4 4"]
    """The transform from each frame's camera to the next one, in the unit of `depth`."""
    frame_intrinsics: Float[Tensor, "*B T 4"]
    geometry_weight: Float[Tensor, "*B K H W"]
    """The weight of the geometry video: the mean over the frames of each latent frame."""

    key_flow: Float32[Tensor, "*B Q H W 2"]
    """Optical flow from each latent frame to the next."""
    key_flow_weight: Float[Tensor, "*B Q H W"]
    key_depth: Float[Tensor, "*B K H W"]
    depth_weight: Float[Tensor, "*B K H W"]
    stored_points: Float[Tensor, "*B K H W 3"]
    """The pointmap of a clip that stores one, because its camera is no pinhole. Losses read `points`."""
    points_weight: Float[Tensor, "*B K H W"]
    world_from_cam: Float[Tensor, "*B K 4 4"]
    intrinsics: Float[Tensor, "*B K 4"]
    camera_weight: Float[Tensor, "*B 9"]
    """The weight of each number of a camera; see `train.models.pose`."""
    dynamic: Bool[Tensor, "*B K H W"]
    dynamic_weight: Float[Tensor, "*B K H W"]
    sky: Bool[Tensor, "*B K H W"]
    sky_weight: Float[Tensor, "*B K H W"]
    scene_flow: Float[Tensor, "*B K H W 3"]
    """Scene flow to the next latent frame, in the coordinates of the first camera."""
    across_weight: Float[Tensor, "*B K H W"]
    """The weight of scene flow across the viewing ray; 0 in the last latent frame, which has no next one."""
    along_weight: Float[Tensor, "*B K H W"]
    """The weight of scene flow along the viewing ray. It is at most `across_weight`."""
    instances: Int32[Tensor, "*B K H W"]
    """The instance ID of each pixel, 0 for none. It is read only if a loss names `motion.instances` in its `parts`."""
    overlay: Bool[Tensor, "*B K H W"]
    """Pixels that a logo or the like covers in any frame of the latent frame. They must get no loss."""
    scale: Float32[Tensor, "*B"]
    """The length by which the 3-D targets were divided, in the clip's unit."""
    weight: Float32[Tensor, "*B"]
    """Weight of the sample in every loss; 0 for a placeholder."""
    has_depth: Bool[Tensor, "*B"]
    has_flow: Bool[Tensor, "*B"]
    has_key_flow: Bool[Tensor, "*B"]
    has_cameras: Bool[Tensor, "*B"]
    has_motion: Bool[Tensor, "*B"]
    has_instances: Bool[Tensor, "*B"]
    has_stored_points: Bool[Tensor, "*B"]

    @property
    def points(self) -> Float[Tensor, "*B K H W 3"]:
        """The pointmap in the coordinates of the first camera; 0 without depth. It is computed on the device."""
        z = self.key_depth
        lifted = camera.pointmap(z.flatten(0, -3), self.world_from_cam.flatten(0, -3), self.intrinsics.flatten(0, -2))
        is_lifted = (z > 0) & (self.has_cameras & ~self.has_stored_points)[..., None, None, None]
        return torch.where(is_lifted[..., None], lifted.view(*z.shape, 3), self.stored_points)

    @property
    def moving(self) -> Bool[Tensor, "*B K H W"]:
        """Dynamic pixels whose scene flow has a weight."""
        return self.dynamic & (self.across_weight > 0)

    @property
    def static_weight(self) -> Float[Tensor, "*B K H W"]:
        """The weight with which a loss may take a pixel for static."""
        return self.dynamic_weight * ~self.dynamic

    @property
    def unknown(self) -> Bool[Tensor, "*B K H W"]:
        """Pixels that are neither dynamic nor confirmed to be static."""
        return self.dynamic_weight == 0

    @property
    def key_valid(self) -> Bool[Tensor, "*B K H W"]:
        return self.depth_weight > 0

    @property
    def key_flow_valid(self) -> Bool[Tensor, "*B Q H W"]:
        return self.key_flow_weight > 0

    @property
    def scene_flow_valid(self) -> Bool[Tensor, "*B K H W"]:
        """True where the whole vector of scene flow counts."""
        return self.along_weight > 0

    def has(self, labels: Collection[str]) -> Bool[Tensor, "*B"]:
        """Marks the samples that have all of `labels`, which may be "depth", "flow", "cameras" and "dynamic"."""
        flags = {
            "depth": self.has_depth,
            "flow": self.has_flow,
            "cameras": self.has_cameras,
            "dynamic": self.has_motion,
        }
        return reduce(torch.logical_and, (flags[label] for label in labels), torch.ones_like(self.has_depth))

    def map_tensors[S: _Tensors](self: S, function: Callable[[Tensor], Tensor]) -> S:
        """Returns a copy of the sample or batch with `function` applied to every tensor."""

        def apply(value: Any) -> Any:
            if isinstance(value, Encoded):
                return value.map_tensors(function)
            if not isinstance(value, Tensor):
                return value

            # Convert only the one value of a broadcast scalar, to avoid pinning and copying it at full size.
            if value.ndim and value.numel() and not any(value.stride()):
                return function(value[(0,) * value.ndim].clone()).expand(value.shape)
            return function(value)

        return replace(self, **{name: apply(value) for name, value in vars(self).items()})

    def to[S: _Tensors](self: S, device: torch.device | str) -> S:
        """Copies to a device; from pinned memory the copy is asynchronous."""
        return self.map_tensors(lambda tensor: tensor.to(device, non_blocking=True))


@dataclass(frozen=True, kw_only=True, eq=False)
class Sample(_Tensors):
    """One training sample: its frames, targets and loss weights, with its clip's ID and its prompt."""

    id: str
    caption: str

    @property
    def num_bytes(self) -> int:
        """The size of the sample's tensors in a batch."""
        return sum(value.nbytes for value in vars(self).values() if isinstance(value, Tensor))


@dataclass(frozen=True, kw_only=True, eq=False)
class Batch(_Tensors):
    """A batch of training samples of one size, whose tensors are stacked along a first axis."""

    ids: tuple[str, ...]
    captions: tuple[str, ...]
    encoded: Encoded | None = None
    """The latents, if they come from the cache."""
    cache_names: tuple[str, ...] = ()
    """For each sample the name under which the cache should store its latents; an empty name: do not store them."""
    windows: tuple[Window, ...] = ()
    """The key of each sample if the reader keeps all of them in memory; otherwise empty."""
    unusable_in_step: tuple[frozenset[str], ...] = ()
    """The labels that each sample of the whole step lacks, on all ranks; empty if this batch stands alone."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Predicted:
    """The geometry decoder's predictions for each latent frame, in the same units and coordinates as the targets."""

    depth: Float[Tensor, "B K H W"]
    points: Float[Tensor, "B K H W 3"]
    camera: Float[Tensor, "B K 9"]
    """The pose encoding of `train.models.pose`."""
    dynamic_logit: Float[Tensor, "B K H W"]
    sky_logit: Float[Tensor, "B K H W"]
    scene_flow: Float[Tensor, "B K H W 3"]
    key_flow: Float[Tensor, "B Q H W 2"] | None = None
    """Optical flow to the next latent frame. Only a motion branch predicts it, and only its loss reads it."""

    def tensors(self) -> dict[str, Tensor]:
        """Returns the outputs that every decoder has, by name."""
        return {name: value for name, value in vars(self).items() if name != "key_flow"}

    def cpu(self) -> "Predicted":
        """Returns a copy on the CPU in float32, to be compared with labels."""
        return Predicted(**{name: value.float().cpu() for name, value in self.tensors().items()})


torch.export.register_dataclass(Predicted)  # FSDP and DDP look for tensors inside the values that modules return


def prompt(caption: str, fps: float) -> str:
    """Builds the model's prompt by appending the frame rate to a caption, unless the rate is about the default `FPS`.

    The rate decides how far objects move between frames. A caption that already ends with it is left as it is.
    """
    rate = f"({fps:.0f} frames a second)"
    return caption if abs(fps / FPS - 1) < 0.05 or caption.endswith(rate) else f"{caption} {rate}".lstrip()


def check_size(frames: int, height: int, width: int, side: int = 16, detail: int = 1) -> None:
    """Raises InputError, with the nearest valid size, if the model would have to pad or crop a video of this size.

    It needs 8N + 1 frames, and a height and width that are multiples of `side`. If the output is upsampled by the
    factor `detail`, this applies to the size before upsampling.
    """
    legal = nearest_size(frames, height, width, side, detail)
    if legal != (frames, height, width):
        raise InputError(
            f"{frames}x{height}x{width}: the model needs {8 * detail}N + 1 frames, at least {8 * detail + 1}, "
            f"and sides that are multiples of {side * detail}; the nearest is {'x'.join(map(str, legal))}"
        )


def resize_rgb(rgb: np.ndarray, crop: Resize) -> UInt8[Tensor, "T H W C"]:
    """Resizes and crops frames with antialiasing. Frames that need only the crop are not resampled."""
    if crop.resized == crop.source:
        return torch.from_numpy(crop.nearest_frames(rgb))
    image = torch.tensor(rgb).permute(0, 3, 1, 2)
    image = F.interpolate(image, crop.resized, mode="bilinear", antialias=True, align_corners=False)
    return image[:, :, *crop.window].permute(0, 2, 3, 1).contiguous()


def image(rgb: UInt8[np.ndarray, "h w 3"], height: int, width: int) -> Float32[Tensor, "H W 3"]:
    """Resizes and crops an image like the frames of a training sample, and converts it to -1..1."""
    return normalize_rgb(resize_rgb(rgb[None], Resize.covering(rgb.shape[:2], (height, width)))[0])


def normalize_rgb(rgb: UInt8[Tensor, "*shape"]) -> Float32[Tensor, "*shape"]:
    """Converts 8-bit pixels to -1..1, the range that the networks expect."""
    return rgb.float().div_(127.5).sub_(1)


def copy_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Copies to a device asynchronously. It pins the memory first, or the copy would wait for the GPU's queue."""
    if device.type == "cuda" and tensor.device.type == "cpu":
        tensor = tensor.pin_memory()
    return tensor.to(device, non_blocking=True)


def collate(samples: Sequence[Sample]) -> Batch:
    """Stacks training samples into a batch. Raises InputError if their sizes differ."""
    sizes = {tuple(sample.rgb.shape) for sample in samples}
    if len(sizes) != 1:
        raise InputError(f"a batch of {len(samples)} samples holds the sizes {sorted(sizes)}, expected one size")
    columns = {field.name: [getattr(sample, field.name) for sample in samples] for field in fields(_Tensors)}
    stacked: dict[str, Any] = {
        name: torch.stack(column) if len(column) > 1 else column[0][None] for name, column in columns.items()
    }
    return Batch(
        **stacked, ids=tuple(sample.id for sample in samples), captions=tuple(sample.caption for sample in samples)
    )
