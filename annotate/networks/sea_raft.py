"""SEA-RAFT (arXiv 2405.14793): optical flow as a mixture of Laplace distributions, with the official keys and outputs.

Axes: B pairs, C channels, H W pixels, h w cells of 8x8 pixels, Q = h·w query cells.
Inside the network flow is in cells, that is, in units of 8 pixels; the results are in pixels.
"""

import math
from collections import deque
from collections.abc import Iterator

import torch
import torch.nn.functional as F
from jaxtyping import Float, Num
from torch import Tensor, nn

from ...shared.errors import InputError
from .loading import Weights, load_strictly, read_state_dict

Cells = tuple[Tensor, Tensor, Tensor]
"""A prediction at 1/8 resolution: the hidden state, the flow, and the parameters of its uncertainty."""
BLOCKS: dict[str, tuple[int, int, int]] = {"S": (2, 2, 2), "M": (3, 4, 6), "L": (3, 4, 6)}
ITERATIONS: dict[str, int] = {"S": 4, "M": 4, "L": 12}
LEVELS = 4
"""The number of levels of the correlation pyramid. Each has half the resolution of the one before."""
RADIUS = 4
"""The lookup radius of the correlation around the flow target, in cells."""
SMALLEST_SIDE = 121
"""The minimum image side in pixels. Below it the coarsest correlation is one cell, on which the official code fails."""
LN_EPS = 1e-6


class SeaRAFT(nn.Module):
    """SEA-RAFT's network.

    S has 2 blocks in each stage; M and L have 3, 4 and 6. S and M run 4 iterations, and L runs 12.
    """

    def __init__(self, variant: str, *, scale: int = 0, max_volume_mib: int = 4096) -> None:
        """Builds the variant S, M or L, which resizes images by 2^`scale` first (the Spring settings use -1).

        A correlation volume larger than `max_volume_mib` is not stored, but recomputed in chunks at each lookup.
        """
        super().__init__()
        if variant not in BLOCKS:
            raise InputError(f"SEA-RAFT has no variant {variant!r}, expected S, M or L")
        self.variant = variant
        self.iterations = ITERATIONS[variant]
        self.scale = scale
        self.max_volume_mib = max_volume_mib

        self.cnet = Encoder(6, BLOCKS[variant])
        self.fnet = Encoder(3, BLOCKS[variant])
        self.init_conv = nn.Conv2d(256, 256, 3, padding=1)
        self.upsample_weight = _two_convolutions(9 * 64, last_kernel=1)
        self.flow_head = _two_convolutions(6, last_kernel=3)
        self.update_block = UpdateBlock()
        self.eval()

    def load_checkpoint(self, weights: Weights) -> "SeaRAFT":
        """Loads official SEA-RAFT weights from a `.pth` file, a safetensors file or a state dict.

        Raises InputError if keys are missing or unexpected, or if the weights belong to another variant.
        """
        state, name = read_state_dict(weights)
        is_deep = any(key.startswith("cnet.layer1.2.") for key in state)
        if is_deep != (self.variant != "S") and any(key.startswith("cnet.") for key in state):
            stored_variant = "M or L" if is_deep else "S"
            raise InputError(f"{name}: holds SEA-RAFT {stored_variant}, expected weights of {self.variant}")
        return load_strictly(self, _add_key_aliases(state), name)

    def forward(
        self, image1: Num[Tensor, "B 3 H W"], image2: Num[Tensor, "B 3 H W"], *, scale: int | None = None
    ) -> tuple[Float[Tensor, "B 2 H W"], Float[Tensor, "B 4 H W"]]:
        """Estimates the optical flow from `image1` to `image2`, which are RGB in 0..255.

        Returns the flow in pixels, and its uncertainty as a Laplace mixture (2 logits and 2 raw log-scales).
        """
        size = (image1.shape[-2], image1.shape[-1])
        scale = self.scale if scale is None else scale
        image1 = self.prepare(image1, scale)
        image2 = self.prepare(image2, scale)

        features1, features2 = self.fnet(torch.cat((image1, image2))).chunk(2)
        correlation = Correlation(features1, features2, self.max_volume_mib)
        predictions = self.refinements(self.cnet(torch.cat((image1, image2), dim=1)), correlation)
        return self.finish(*self.upsample(*last(predictions)), size, scale)  # only the last one is worth up-sampling

    def prepare(self, image: Num[Tensor, "B 3 H W"], scale: int) -> Float[Tensor, "B 3 H8 W8"]:
        """Resizes images by 2^`scale`, normalizes them to -1..1, and pads their sides to multiples of 8."""
        if image.is_floating_point() and not torch.isfinite(image).all():  # this check waits for the GPU
            raise InputError("SEA-RAFT was given an image with values that are not finite, expected 0..255")
        image = image.to(self.init_conv.weight.dtype)
        if scale:
            image = F.interpolate(image, scale_factor=2.0**scale, mode="bilinear", align_corners=False)

        height, width = image.shape[-2:]
        if min(height, width) < SMALLEST_SIDE:
            raise InputError(
                f"SEA-RAFT was given {height}×{width} pixels (after scaling by 2^{scale}), expected at least "
                f"{SMALLEST_SIDE} per side. Raise flow.scale."
            )
        return F.pad(2 * (image / 255) - 1, _padding(height, width), mode="replicate")

    def refinements(self, encoded: Float[Tensor, "B 256 h w"], correlation: "Correlation") -> Iterator[Cells]:
        """Refines the flow iteratively at 1/8 resolution, and yields the initial estimate and each refinement.

        Each item holds the hidden state, the flow, and the parameters of its uncertainty.
        """
        hidden, context = self.init_conv(encoded).split(128, dim=1)
        flow, info = self._head(hidden)
        yield hidden, flow, info

        for _ in range(self.iterations):
            flow = flow.detach()
            taps = correlation(flow).to(hidden.dtype)
            hidden = self.update_block(hidden, context, taps, flow.to(hidden.dtype))
            step, info = self._head(hidden)
            flow = flow + step
            yield hidden, flow, info

    def _head(self, hidden: Tensor) -> tuple[Float[Tensor, "B 2 h w"], Float[Tensor, "B 4 h w"]]:
        out = self.flow_head(hidden).float()
        return out[:, :2], out[:, 2:]

    def upsample(
        self, hidden: Tensor, flow: Float[Tensor, "B 2 h w"], info: Float[Tensor, "B 4 h w"]
    ) -> tuple[Float[Tensor, "B 2 H8 W8"], Float[Tensor, "B 4 H8 W8"]]:
        """Upsamples the flow and its uncertainty `info` eightfold, with RAFT's learned convex upsampling.

        Each pixel is a convex combination of the 3x3 coarse cells around it. The returned flow is in pixels.
        """
        weights = 0.25 * self.upsample_weight(hidden).float()
        batch, _, height, width = weights.shape
        weights = weights.view(batch, 1, 9, 64, height * width).softmax(dim=2)
        neighbors = F.unfold(torch.cat((8 * flow, info), dim=1), 3, padding=1)
        neighbors = neighbors.view(batch, 6, 9, 1, height * width)

        upsampled = weights[:, :, 0] * neighbors[:, :, 0]
        for neighbor in range(1, 9):
            upsampled.addcmul_(weights[:, :, neighbor], neighbors[:, :, neighbor])
        upsampled = upsampled.reshape(batch, 6 * 64, height, width)
        upsampled = F.pixel_shuffle(upsampled, 8)
        return upsampled[:, :2], upsampled[:, 2:]

    @staticmethod
    def finish(
        flow: Float[Tensor, "B 2 H8 W8"], info: Float[Tensor, "B 4 H8 W8"], size: tuple[int, int], scale: int
    ) -> tuple[Float[Tensor, "B 2 H W"], Float[Tensor, "B 4 H W"]]:
        """Restores the flow and its uncertainty `info` to the original image size, undoing padding and resizing.

        Unlike the official code, this loses no row or column of an odd size.
        """
        height, width = (math.floor(side * 2.0**scale) for side in size)
        left, _, top, _ = _padding(height, width)
        flow = flow[..., top : top + height, left : left + width]
        info = info[..., top : top + height, left : left + width]
        if not scale:
            return flow, info
        flow = F.interpolate(flow, size=size, mode="bilinear", align_corners=False) * 2.0**-scale
        return flow, F.interpolate(info, size=size, mode="area")


def last(predictions: Iterator[Cells]) -> Cells:
    """Returns the last iteration's prediction, without keeping the others in memory."""
    return deque(predictions, maxlen=1).pop()


def uncertainty(info: Float[Tensor, "B 4 H W"]) -> Float[Tensor, "B H W"]:
    """Computes the flow's uncertainty as the expected log-scale of the Laplace mixture; 0 means certain.

    The log-scale of the second component is 0 by construction.
    """
    return info[:, :2].softmax(dim=1)[:, 0] * info[:, 2].clamp(0, 10)


def smallest_scale(height: int, width: int) -> int:
    """Returns the smallest exponent s >= -3 for which an image resized by 2^s is large enough for the network."""
    scale = -3
    while min(math.floor(height * 2.0**scale), math.floor(width * 2.0**scale)) < SMALLEST_SIDE:
        scale += 1
    return scale


def volume_mib(height: int, width: int, scale: int) -> float:
    """Computes the memory, in MiB, of the correlation pyramid of one image pair that is resized by 2^scale."""
    cells = math.ceil(height * 2.0**scale / 8) * math.ceil(width * 2.0**scale / 8)
    return cells**2 * 4 * sum(0.25**level for level in range(LEVELS)) / 2**20


class Correlation:
    """RAFT's all-pairs correlation pyramid between two feature maps, in float32.

    If it does not fit into `max_volume_mib`, each lookup recomputes it in chunks, with the same result.
    """

    def __init__(
        self,
        features1: Float[Tensor, "B C h w"],
        features2: Float[Tensor, "B C h w"],
        max_volume_mib: int,
        finest: Float[Tensor, "B Q Q"] | None = None,
        *,
        radius: int = RADIUS,
    ) -> None:
        """Pools `features2` into a pyramid, and computes the correlation volumes if they fit into `max_volume_mib`.

        `finest` can supply the full-resolution volume, which is the transpose of that of the reversed image pair.
        """
        batch, channels, self.height, self.width = features1.shape
        self.radius = radius
        cells = self.height * self.width
        self.queries = features1.float().flatten(2).mT / math.sqrt(channels)
        self.targets = [features2.float()]
        for _ in range(LEVELS - 1):
            self.targets.append(F.avg_pool2d(self.targets[-1], 2))

        row_bytes = 4 * batch * sum(target[0, 0].numel() for target in self.targets)
        self.rows = max(1, min(cells, max_volume_mib * 2**20 // row_bytes))
        self.kept = self._volumes(slice(None), finest) if self.rows == cells else None

    @property
    def finest(self) -> Float[Tensor, "B Q Q"] | None:
        """All products at full resolution, if they are kept."""
        return self.kept[0].flatten(2) if self.kept else None

    def __call__(self, flow: Float[Tensor, "B 2 h w"]) -> Float[Tensor, "B N h w"]:
        """Looks up the correlation in a window around each cell's flow target, at every level of the pyramid.

        The samples are returned as channels, level by level. Within a window, x is the slow axis.
        """
        x = flow[:, 0] + torch.arange(self.width, device=flow.device, dtype=flow.dtype)
        y = flow[:, 1] + torch.arange(self.height, device=flow.device, dtype=flow.dtype)[:, None]
        x, y = x.flatten(1), y.flatten(1)

        chunks = []
        for start in range(0, x.shape[1], self.rows):
            rows = slice(start, start + self.rows)
            volumes = self.kept or self._volumes(rows)
            levels = [
                _sample_window(volume, x[:, rows] / 2**level, y[:, rows] / 2**level, self.radius)
                for level, volume in enumerate(volumes)
            ]
            chunks.append(torch.cat(levels, dim=2))
        taps = torch.cat(chunks, dim=1) if len(chunks) > 1 else chunks[0]
        return taps.mT.unflatten(2, (self.height, self.width)).contiguous()

    def _volumes(self, rows: slice, finest: Tensor | None = None) -> list[Float[Tensor, "B R _ _"]]:
        with torch.autocast(self.queries.device.type, enabled=False):
            queries = self.queries[:, rows]
            volumes = [queries @ target.flatten(2) for target in self.targets[finest is not None :]]
        if finest is not None:
            volumes.insert(0, finest)
        return [volume.unflatten(2, t.shape[2:]) for volume, t in zip(volumes, self.targets)]


def _sample_window(
    volume: Tensor, x: Float[Tensor, "B R"], y: Float[Tensor, "B R"], radius: int
) -> Float[Tensor, "B R N"]:
    """Bilinearly samples a correlation volume in a window of `radius` around each (x, y), with zeros outside.

    All samples of a window have the same fractional offset, so each cell is fetched once and interpolated along x, then
    along y.
    """
    height, width = volume.shape[2:]
    offsets = torch.arange(-radius, radius + 2, device=x.device)

    # Beyond these bounds all cells are outside. Clamping keeps extreme flow from overflowing the integers.
    left = x.floor().clamp(-2 * radius, width + 2 * radius)
    top = y.floor().clamp(-2 * radius, height + 2 * radius)
    columns, rows = left.long()[..., None, None] + offsets[:, None], top.long()[..., None, None] + offsets
    inside = (((columns >= 0) & (columns < width)) & ((rows >= 0) & (rows < height))).flatten(2)
    index = columns.clamp(0, width - 1) + width * rows.clamp(0, height - 1)
    cells = volume.flatten(2).gather(2, index.flatten(2)) * inside
    cells = cells.unflatten(2, (len(offsets), len(offsets)))

    along_x = (x - left).clamp(0, 1)[..., None, None]
    along_y = (y - top).clamp(0, 1)[..., None, None]
    cells = torch.lerp(cells[:, :, :-1], cells[:, :, 1:], along_x)
    return torch.lerp(cells[..., :-1], cells[..., 1:], along_y).flatten(2)


class Encoder(nn.Module):
    """A ResNet that gives 256 features for each cell of 8x8 pixels."""

    def __init__(self, in_channels: int, blocks: tuple[int, int, int]) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(in_channels, 64, 7, stride=2, padding=3)
        self.bn1 = nn.BatchNorm2d(64)
        self.layer1 = _stage(64, 64, blocks[0], stride=1)
        self.layer2 = _stage(64, 128, blocks[1], stride=2)
        self.layer3 = _stage(128, 256, blocks[2], stride=2)
        self.final_conv = nn.Conv2d(256, 256, 1)

    def forward(self, image: Tensor) -> Tensor:
        stem = F.relu(self.bn1(self.conv1(image)), inplace=True)
        return self.final_conv(self.layer3(self.layer2(self.layer1(stem))))


class ResidualBlock(nn.Module):
    """A ResNet basic block with an extra ReLU before the sum. `bn3` and `downsample.1` are the same module."""

    def __init__(self, in_channels: int, channels: int, stride: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(in_channels, channels, 3, stride=stride, padding=1)
        self.bn1 = nn.BatchNorm2d(channels)
        self.conv2 = nn.Conv2d(channels, channels, 3, padding=1)
        self.bn2 = nn.BatchNorm2d(channels)
        self.downsample: nn.Module = nn.Identity()
        if stride != 1 or in_channels != channels:
            self.bn3 = nn.BatchNorm2d(channels)
            self.downsample = nn.Sequential(nn.Conv2d(in_channels, channels, 1, stride=stride), self.bn3)

    def forward(self, x: Tensor) -> Tensor:
        y = F.relu(self.bn1(self.conv1(x)), inplace=True)
        y = F.relu(self.bn2(self.conv2(y)), inplace=True)
        return F.relu(self.downsample(x) + y)


class UpdateBlock(nn.Module):
    """SEA-RAFT's recurrent update, in which two ConvNeXt blocks take the place of RAFT's GRU.

    It updates the hidden state from the context features, the correlation samples (`taps`) and the current flow.
    """

    def __init__(self) -> None:
        super().__init__()
        self.encoder = MotionEncoder()
        self.refine = nn.ModuleList([ConvNeXtBlock(128), ConvNeXtBlock(128)])

    def forward(self, hidden: Tensor, context: Tensor, taps: Tensor, flow: Tensor) -> Tensor:
        motion = self.encoder(taps, flow)
        for refine in self.refine:
            hidden = refine(torch.cat((hidden, context, motion), dim=1))
        return hidden


class MotionEncoder(nn.Module):
    """Encodes the correlation samples (`taps`) and the current flow into motion features, as in RAFT."""

    def __init__(self) -> None:
        super().__init__()
        self.convc1 = nn.Conv2d(LEVELS * (2 * RADIUS + 1) ** 2, 256, 1)
        self.convc2 = nn.Conv2d(256, 192, 3, padding=1)
        self.convf1 = nn.Conv2d(2, 128, 7, padding=3)
        self.convf2 = nn.Conv2d(128, 64, 3, padding=1)
        self.conv = nn.Conv2d(256, 126, 3, padding=1)

    def forward(self, taps: Tensor, flow: Tensor) -> Tensor:
        from_taps = F.relu(self.convc2(F.relu(self.convc1(taps))))
        from_flow = F.relu(self.convf2(F.relu(self.convf1(flow))))
        return torch.cat((F.relu(self.conv(torch.cat((from_taps, from_flow), dim=1))), flow), dim=1)


class ConvNeXtBlock(nn.Module):
    """A ConvNeXt block on `3 * channels` inputs, followed by a projection to `channels`."""

    def __init__(self, channels: int, hidden: int = 512) -> None:
        super().__init__()
        wide = 3 * channels
        self.dwconv = nn.Conv2d(wide, wide, 7, padding=3, groups=wide)
        self.norm = nn.LayerNorm(wide, eps=LN_EPS)
        self.pwconv1 = nn.Linear(wide, hidden)
        self.pwconv2 = nn.Linear(hidden, wide)
        self.gamma = nn.Parameter(torch.full((wide,), 1e-6))
        self.final = nn.Conv2d(wide, channels, 1)

    def forward(self, x: Tensor) -> Tensor:
        y = self.norm(self.dwconv(x).permute(0, 2, 3, 1))
        y = self.gamma * self.pwconv2(F.gelu(self.pwconv1(y)))
        return self.final(x + y.permute(0, 3, 1, 2))


def _stage(in_channels: int, channels: int, blocks: int, stride: int) -> nn.Sequential:
    rest = [ResidualBlock(channels, channels, 1) for _ in range(blocks - 1)]
    return nn.Sequential(ResidualBlock(in_channels, channels, stride), *rest)


def _two_convolutions(out_channels: int, last_kernel: int) -> nn.Sequential:
    last = nn.Conv2d(256, out_channels, last_kernel, padding=last_kernel // 2)
    return nn.Sequential(nn.Conv2d(128, 256, 3, padding=1), nn.ReLU(), last)


def _padding(height: int, width: int) -> tuple[int, int, int, int]:
    """Returns the left, right, top and bottom padding that makes both sides multiples of 8."""
    rows, columns = -height % 8, -width % 8
    return columns // 2, columns - columns // 2, rows // 2, rows - rows // 2


def _add_key_aliases(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Returns a state dict with both names of each shared BatchNorm, because safetensors files store only one."""
    full = dict(state)
    for key, tensor in state.items():
        full.setdefault(key.replace(".bn3.", ".downsample.1."), tensor)
        full.setdefault(key.replace(".downsample.1.", ".bn3."), tensor)
    return full
