"""The temporal DPT decodes a geometry-motion latent into depth, points, camera, motion mask and scene flow of each latent frame.

Patches of 2x2 latent cells are the tokens of a transformer, with one camera token for each frame. Its blocks attend within a frame
and over all frames in turn. The outputs of four blocks (taps) become a feature pyramid, which convolutions fuse from coarse to
fine. Attention over time makes the two coarse levels consistent. All tasks share this backbone; each head is two convolutions in
float32.

Axes: B batch, K latent frames, h w latent cells, p q tokens (h/2, w/2), L tokens, D width, C features.
"""

import math
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from ...shared.clip import num_keys
from ..config import SIZES, DecoderConfig, Size
from ..data.sample import Predicted
from . import pose
from .blend import Blend
from .motion import MotionBranch

OVERVIEW_GRID = 4, 6
"""Rows and columns of the coarse image that the camera's token sees."""
NO_SKY_LOGIT = -2.0
"""The sky's logit before training: a probability of 12 %."""
MAX_HEAD_ELEMENTS = 2**28
"""The size of the largest feature map that the heads compute at once: 1 GiB. CUDA cannot upsample to 2^31 elements."""


class TemporalDPT(nn.Module):
    """Decodes latents into maps of `cell` times their size, all in the first camera's frame and in units of the scene."""

    def __init__(self, config: DecoderConfig | str = "paper", *, in_channels: int = 16, cell: int = 8) -> None:
        """`config` may be the name of a size: tiny, small, medium or paper. `cell` is the side of a latent cell in pixels."""
        super().__init__()
        self.cell = cell
        self.config = SIZES[config] if isinstance(config, str) else config
        self.backbone = Backbone(self.config, in_channels)
        self.heads = Heads(self.config)
        if self.config.motion_branch:
            self.motion_branch = MotionBranch(self.config.motion_branch, in_channels)
            self.motion_blend = Blend()

    def forward(self, latent: Float[Tensor, "B K C h w"], *, only_branch: bool = False) -> Predicted:
        """`only_branch` gives the prediction of the motion branch alone, at its own resolution: half the height and width."""
        size = latent.shape[-2] * self.cell, latent.shape[-1] * self.cell
        if only_branch:
            return self.motion_branch(latent, (size[0] // 2, size[1] // 2))
        fused, camera = self.backbone(latent)
        predicted = self.heads(fused, camera, latent.shape[:2], size)
        if not self.config.motion_branch:
            return predicted
        return self.motion_blend(predicted, self.motion_branch(latent, size))


def example(config: DecoderConfig, size: Size, channels: int, cell: int) -> tuple[TemporalDPT, Tensor]:
    """A decoder and the latent of a sample of this size, by which its cost can be counted."""
    latent = torch.empty(1, num_keys(size.frames), channels, size.height // cell, size.width // cell)
    return TemporalDPT(config, in_channels=channels, cell=cell), latent


class Backbone(nn.Module):
    """The part that all tasks share: tokens, pyramid and fusion."""

    gradient_checkpointing = False
    """Whether each block's activations are recomputed in the backward pass instead of stored."""

    def __init__(self, config: DecoderConfig, in_channels: int) -> None:
        super().__init__()
        self.config = config
        self.embed = nn.Conv2d(in_channels, config.width, config.patch, stride=config.patch)
        self.camera_token = nn.Parameter(torch.randn(2, config.width) * 0.02)
        self.overview = nn.Linear(3 * in_channels * math.prod(OVERVIEW_GRID), 2 * config.width)
        self.blocks = nn.ModuleList(Block(config.width, config.num_heads) for _ in range(config.depth))
        self.pyramid = Pyramid(config)
        self.camera_norm = nn.LayerNorm(config.width)

    def forward(self, latent: Float[Tensor, "B K C h w"]) -> tuple[Float[Tensor, "N D H W"], Float[Tensor, "B K D2"]]:
        """Fused features of every frame (N = B·K) at four times the token grid, and the camera tokens."""
        batch, frames = latent.shape[:2]
        patches = self.embed(latent.flatten(0, 1))
        rows, columns = patches.shape[-2:]
        tokens = patches.flatten(2).transpose(1, 2) + positions(rows, columns, self.config.width, patches)
        to_token, to_head = self.overview(_overview(latent)).chunk(2, dim=-1)
        camera = self._camera_tokens(batch, frames) + to_token.flatten(0, 1)[:, None]
        tokens = torch.cat((camera, tokens), dim=1)
        tokens = tokens.unflatten(0, (batch, frames)) + _sinusoids(frames, self.config.width, patches)[:, None]
        taps = []
        for index, block in enumerate(self.blocks):
            tokens = self._attend(block, tokens, within_frame=index % 2 == 0)
            if index in self.config.taps:
                taps.append(tokens)
        maps = [tap[:, :, 1:].flatten(0, 1).transpose(1, 2).unflatten(2, (rows, columns)) for tap in taps]
        return self.pyramid(maps, batch), self.camera_norm(taps[-1][:, :, 0]) + to_head

    def _camera_tokens(self, batch: int, frames: int) -> Float[Tensor, "N 1 D"]:
        """The camera token of each frame. The first frame has its own, because its camera is the world; all others share one."""
        tokens = torch.cat((self.camera_token[:1], self.camera_token[1:].expand(frames - 1, -1)))
        return tokens.repeat(batch, 1)[:, None]

    def _attend(
        self, block: nn.Module, tokens: Float[Tensor, "B K L D"], *, within_frame: bool
    ) -> Float[Tensor, "B K L D"]:
        flat = tokens.flatten(0, 1) if within_frame else tokens.flatten(1, 2)
        if self.gradient_checkpointing and torch.is_grad_enabled():
            return checkpoint(block, flat, use_reentrant=False).view_as(tokens)
        return block(flat).view_as(tokens)


def _overview(latent: Float[Tensor, "B K C h w"]) -> Float[Tensor, "B K G"]:
    """Coarse versions of each frame's latent, of the first frame's, and of the sum of all frames so far.

    A camera's pose is nearly a linear function of these, because motion adds up to it. They go into the camera token, and also
    directly to the camera head.
    """
    coarse = F.adaptive_avg_pool2d(latent.flatten(0, 1), OVERVIEW_GRID).flatten(1).unflatten(0, latent.shape[:2])
    return torch.cat((coarse, coarse[:, :1].expand_as(coarse), coarse.cumsum(1) / latent.shape[1] ** 0.5), dim=-1)


class Block(nn.Module):
    def __init__(self, width: int, num_heads: int) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width)
        self.norm2 = nn.LayerNorm(width)
        self.attention = Attention(width, num_heads)
        self.perceptron = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, tokens: Float[Tensor, "N L D"]) -> Float[Tensor, "N L D"]:
        tokens = tokens + self.attention(self.norm1(tokens))
        return tokens + self.perceptron(self.norm2(tokens))


class Attention(nn.Module):
    """Self-attention over the second axis."""

    def __init__(self, width: int, num_heads: int) -> None:
        super().__init__()
        self.num_heads = num_heads
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)

    def forward(self, tokens: Float[Tensor, "N L D"]) -> Float[Tensor, "N L D"]:
        query, key, value = (
            part.unflatten(-1, (self.num_heads, -1)).transpose(1, 2) for part in self.qkv(tokens).chunk(3, dim=-1)
        )
        return self.out(F.scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2))


class Pyramid(nn.Module):
    """Resizes four taps to 4x, 2x, 1x and 1/2 of the token grid, and fuses them from coarse to fine into one map."""

    def __init__(self, config: DecoderConfig) -> None:
        super().__init__()
        self.project = nn.ModuleList(nn.Conv2d(config.width, level, 1) for level in config.levels)
        first, second, third, fourth = config.levels
        self.resize = nn.ModuleList(
            (
                nn.ConvTranspose2d(first, first, 4, stride=4),
                nn.ConvTranspose2d(second, second, 2, stride=2),
                nn.Identity(),
                nn.Conv2d(fourth, fourth, 3, stride=2, padding=1),
            )
        )
        self.reduce = nn.ModuleList(
            nn.Conv2d(level, config.features, 3, padding=1, bias=False) for level in config.levels
        )
        self.fuse = nn.ModuleList(Fusion(config.features, merges=level < 3) for level in range(4))
        channels = {"level_3": third, "level_4": fourth, "path_4": config.features, "path_3": config.features}
        self.over_time = nn.ModuleDict(
            {name: OverTime(width, config.temporal_heads) for name, width in channels.items()}
        )

    def forward(self, taps: list[Float[Tensor, "N D p q"]], batch: int) -> Float[Tensor, "N C H W"]:
        first, second, third, fourth = (
            resize(project(tap)) for tap, project, resize in zip(taps, self.project, self.resize)
        )
        third = self.over_time["level_3"](third, batch)
        fourth = self.over_time["level_4"](fourth, batch)
        level1, level2, level3, level4 = (
            reduce(level) for reduce, level in zip(self.reduce, (first, second, third, fourth))
        )
        path = self.over_time["path_4"](self.fuse[3](None, level4, level3.shape[-2:]), batch)
        path = self.over_time["path_3"](self.fuse[2](path, level3, level2.shape[-2:]), batch)
        path = self.fuse[1](path, level2, level1.shape[-2:])
        return self.fuse[0](path, level1, level1.shape[-2:])


class Fusion(nn.Module):
    """Adds a level to the path from the coarser ones (the coarsest level has none), refines it and resizes it to the next level."""

    def __init__(self, features: int, *, merges: bool) -> None:
        super().__init__()
        self.refine_level = Residual(features) if merges else nn.Identity()
        self.refine = Residual(features)
        self.out = nn.Conv2d(features, features, 1)

    def forward(
        self, path: Float[Tensor, "N C a b"] | None, level: Float[Tensor, "N C a b"], size: torch.Size
    ) -> Float[Tensor, "N C H W"]:
        fused = level if path is None else path + self.refine_level(level)
        fused = F.interpolate(self.refine(fused), size, mode="bilinear", align_corners=False)
        return self.out(fused)


class Residual(nn.Module):
    def __init__(self, features: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(features, features, 3, padding=1)
        self.conv2 = nn.Conv2d(features, features, 3, padding=1)

    def forward(self, x: Float[Tensor, "N C H W"]) -> Float[Tensor, "N C H W"]:
        return x + self.conv2(F.relu(self.conv1(F.relu(x))))


class OverTime(nn.Module):
    """Attention over the frames, for each pixel alone. It starts as the identity."""

    def __init__(self, channels: int, num_heads: int) -> None:
        super().__init__()
        self.norm = nn.GroupNorm(math.gcd(32, channels), channels)
        self.into = nn.Linear(channels, channels)
        self.norms = nn.ModuleList(nn.LayerNorm(channels) for _ in range(3))
        self.attentions = nn.ModuleList(Attention(channels, num_heads) for _ in range(2))
        self.gate = nn.Linear(channels, 8 * channels)
        self.down = nn.Linear(4 * channels, channels)
        self.out = nn.Linear(channels, channels)
        nn.init.zeros_(self.out.weight)
        nn.init.zeros_(self.out.bias)

    def forward(self, x: Float[Tensor, "N C H W"], batch: int) -> Float[Tensor, "N C H W"]:
        frames = len(x) // batch
        height, width = x.shape[-2:]
        by_pixel = self.norm(x).unflatten(0, (batch, frames)).permute(0, 3, 4, 1, 2).flatten(0, 2)
        tokens = self.into(by_pixel) + _sinusoids(frames, x.shape[1], x)
        for norm, attention in zip(self.norms, self.attentions):
            tokens = tokens + attention(norm(tokens))
        value, gate = self.gate(self.norms[-1](tokens)).chunk(2, dim=-1)
        tokens = self.out(tokens + self.down(value * F.gelu(gate)))
        return x + tokens.unflatten(0, (batch, height, width)).permute(0, 3, 4, 1, 2).flatten(0, 1)


class Heads(nn.Module):
    """Outputs of the paper's five tasks and of the sky, always in float32. Depth is e^x; points are sign(x) (e^|x| - 1)."""

    gradient_checkpointing = False
    """Whether large feature maps are recomputed in the backward pass instead of stored."""

    def __init__(self, config: DecoderConfig) -> None:
        super().__init__()
        half = config.features // 2
        last = config.head_features
        self.shared = nn.Conv2d(config.features, half, 3, padding=1)
        self.tasks = nn.ModuleDict(
            {
                "depth": DenseHead(half, last, 1),
                "points": DenseHead(half, last, 3),
                "scene_flow": SceneFlowTask(half, last),
                "dynamic": DenseHead(half, last, 1),
            }
        )
        self.camera = nn.Sequential(nn.Linear(config.width, config.width), nn.GELU(), nn.Linear(config.width, 9))
        self.camera_linear = nn.Linear(config.width, 9)
        for last in (self.camera[-1], self.camera_linear):
            nn.init.normal_(last.get_parameter("weight"), std=1e-2)
            nn.init.zeros_(last.get_parameter("bias"))
        self.tasks["sky"] = sky_head(config)

    def forward(
        self,
        fused: Float[Tensor, "N C a b"],
        camera: Float[Tensor, "B K D"],
        frames: torch.Size,
        size: tuple[int, int],
    ) -> Predicted:
        # a decoder without storage, whose operations are only counted, knows no half precision
        with nullcontext() if fused.is_meta else torch.autocast(fused.device.type, enabled=False):
            maps = self._predict_in_groups(fused, size)
            maps = {name: values.unflatten(0, frames) for name, values in maps.items()}
            points = maps["points"].clamp(-10, 10)
            return Predicted(
                depth=maps["depth"][..., 0].clamp(-10, 10).exp(),
                points=points.sign() * points.abs().expm1(),
                camera=self._camera(camera.float()),
                dynamic_logit=maps["dynamic"][..., 0],
                sky_logit=maps["sky"][..., 0],
                scene_flow=maps["scene_flow"],
            )

    def _predict_in_groups(self, fused: Float[Tensor, "N C a b"], size: tuple[int, int]) -> dict[str, Tensor]:
        """Runs the dense heads on a few frames at a time, because their features have the video's full resolution."""
        elements_per_frame = self.shared.out_channels * math.prod(size)
        frames_per_group = max(1, MAX_HEAD_ELEMENTS // elements_per_frame)
        if len(fused) <= frames_per_group:
            return self._predict_maps(fused, size)

        predict: Callable[..., Any] = self._predict_maps
        if self.gradient_checkpointing and torch.is_grad_enabled():
            predict = partial(checkpoint, self._predict_maps, use_reentrant=False)
        group_maps = [predict(group, size) for group in fused.split(frames_per_group)]
        return {name: torch.cat([maps[name] for maps in group_maps]) for name in self.tasks}

    def _predict_maps(self, fused: Float[Tensor, "N C a b"], size: tuple[int, int]) -> dict[str, Tensor]:
        """Upsamples the features of some frames to `size`, and returns the raw output of each dense head."""
        fused = fused.float().contiguous(memory_format=torch.channels_last)
        shared = F.interpolate(self.shared(fused), size, mode="bilinear", align_corners=False)
        return {name: task(shared) for name, task in self.tasks.items()}

    def _camera(self, token: Float[Tensor, "B K D"]) -> Float[Tensor, "B K 9"]:
        """Predicts each camera's pose encoding (`train.models.pose`). Before training it is nearly that of a camera at rest."""
        offset = self.camera(token) + self.camera_linear(token)
        return pose.row(offset, *pose.REST) + offset * pose.row(offset, *pose.SPREAD)


class DenseHead(nn.Sequential):
    """The head of one dense task: two convolutions. Before training their output is nearly 0: depth is 1 and nothing moves."""

    def __init__(self, features: int, hidden: int, channels: int) -> None:
        last = nn.Conv2d(hidden, channels, 1)
        nn.init.normal_(last.weight, std=1e-3)
        nn.init.zeros_(last.get_parameter("bias"))
        super().__init__(nn.Conv2d(features, hidden, 3, padding=1), nn.ReLU(), last)

    def forward(self, input: Float[Tensor, "N C H W"]) -> Float[Tensor, "N H W D"]:
        """Runs the head. Its last convolution is computed as a linear layer, so that no tensor has to change its memory layout."""
        first, _, last = self
        hidden = self._activate(first(input).permute(0, 2, 3, 1))
        return F.linear(hidden, last.get_parameter("weight").flatten(1), last.get_parameter("bias"))

    def _activate(self, hidden: Float[Tensor, "N H W C"]) -> Float[Tensor, "N H W C"]:
        return self[1](hidden)


class SceneFlowTask(DenseHead):
    """The head of the scene flow, which is 0 at most pixels and short at the others.

    With a plain ReLU the head reaches that 0 by switching off all its units, and never learns motion. So the ReLU leaks. The
    output is scaled down, because otherwise the optimizer's steps are longer than the targets. Both numbers are stored with the
    weights, since earlier decoders have others.
    """

    leak: Tensor
    unit: Tensor

    def __init__(self, features: int, hidden: int) -> None:
        super().__init__(features, hidden, 3)
        self.register_buffer("leak", torch.tensor([0.25]))
        self.register_buffer("unit", torch.tensor([0.125]))

    def forward(self, input: Float[Tensor, "N C H W"]) -> Float[Tensor, "N H W D"]:
        return self.unit * super().forward(input)

    def _activate(self, hidden: Float[Tensor, "N H W C"]) -> Float[Tensor, "N H W C"]:
        return F.prelu(hidden, self.leak.to(hidden.dtype))


def sky_head(config: DecoderConfig) -> DenseHead:
    """An untrained head of the sky, which marks no pixel. It has a seed of its own, so it can be added to an earlier model."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        head = DenseHead(config.features // 2, config.head_features, 1)
    nn.init.zeros_(head[-1].get_parameter("weight"))
    nn.init.constant_(head[-1].get_parameter("bias"), NO_SKY_LOGIT)
    return head


def positions(rows: int, columns: int, width: int, like: Tensor) -> Float[Tensor, "L D"]:
    """Position embeddings: sines and cosines of each token's row and column, for grids of any size."""
    half = width // 2
    by_row = _sinusoids(rows, half, like)[:, None].expand(-1, columns, -1)
    by_column = _sinusoids(columns, width - half, like)[None].expand(rows, -1, -1)
    return torch.cat((by_row, by_column), dim=-1).flatten(0, 1)


def _sinusoids(length: int, width: int, like: Tensor) -> Float[Tensor, "L D"]:
    index = torch.arange(length, dtype=torch.float32, device=like.device)[:, None]
    frequency = torch.exp(torch.arange(0, width, 2, device=like.device) * (-math.log(1e3) / width))
    angles = index * frequency
    return torch.stack((angles.sin(), angles.cos()), dim=-1).flatten(1)[:, :width].to(like.dtype)
