"""The inputs of the motion network: how far the flow and the frames around a frame are from those of a static scene.

No single depth is reliable: flow is led astray by repeated texture, and a plain object fits at some depth. So three are tried:
that of the flow, the one at which the frames agree best, and that of the surroundings. Whoever changes a cue must train the network
again. Everything is on a small grid, on the network's device, and batched as in `neighbors`.
"""

from collections.abc import Sequence

import cv2
import numpy as np
import torch
from jaxtyping import Float32, Int8, UInt8
from torch import Tensor

from ...shared.clip import Cameras, Flow
from ..flow import warping
from . import filters
from .neighbors import Coordinates, Maps, Neighbors, Tracks, inside, length

GAPS = (1, 3, 8)
"""The distances in frames to the earlier and later frames with which a frame is compared."""
FRAME_CHANNELS, SIDE_CHANNELS = 9, 2 + 6 * len(GAPS)
"""The number of cues of the frame itself (its colors first), and of each side in time. They are stacked in that order."""
NUM_CHANNELS = FRAME_CHANNELS + 2 * SIDE_CHANNELS
INT8_SCALE = 32
"""The int8 value that stands for a cue of 1."""
NUM_PLANES = 20
"""The number of depths of the plane sweep."""
WINDOW, SURROUNDINGS = 5, 41
"""The window sides, in pixels, of the photometric cost and of the median filter that gives the surrounding depth."""
MAX_DIFFERENCE = 40
"""Color differences are clipped at this many gray levels, so that an occlusion does not decide a window."""
UNSEEN = -1.0

Colors = Float32[Tensor, "B #S #G h w 4"]
"""RGB, and a fourth channel of zeros: such pixels are sampled twice as fast."""
OfNeighbors = Float32[Tensor, "B S G h w"]


class Cues:
    """Computes the cues of a clip of two frames or more, on the grid of its flow."""

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], cameras: Cameras, flow: Flow, device: str = "cpu") -> None:
        frames = warping.resized(rgb, flow.forward.shape[1:3])
        smooth = np.zeros((*frames.shape[:3], 4), np.float32)
        smooth[..., :3] = frames
        for t in range(len(smooth)):
            smooth[t] = cv2.GaussianBlur(smooth[t], (0, 0), 0.6)
        self._frames = torch.tensor(frames, device=device)
        self._smooth = torch.from_numpy(smooth).to(device)
        self._tracks = Tracks(flow, cameras, rgb.shape[1:3], device)
        self._num_planes = NUM_PLANES if np.ptp(cameras.world_from_cam[:, :3, 3], axis=0).any() else 1

    def of(self, frames: Sequence[int]) -> Int8[Tensor, "B C h w"]:
        others = self._tracks.neighbors(frames, GAPS)
        here = self._smooth[list(frames)]
        comparison = _Comparison(self._smooth, here, others)
        by_flow = others[:-1].triangulated()
        most, nearly_all = (by_flow[:, ::3, ::3].flatten(1).quantile(share, 1) for share in (0.7, 0.97))
        near = torch.minimum(2.5 * most, 1.2 * nearly_all).clamp(min=1e-9)[:, None, None]
        parallax = length(others[1:2].project(near) - others[1:2].project(0 * near)).mean((1, 2))
        by_color, least, least_of_sides = _plane_sweep(comparison, near, self._num_planes)
        levels = (by_flow / near).clamp(0, 1).mul(255).round().to(torch.uint8)
        around = filters.median(levels, SURROUNDINGS) * near / 255
        edges = _gray(filters.spread(here))
        of_frame = [*(self._frames[list(frames)] / 64 - 2).unbind(-1), _log(edges, 4.0), _log(parallax, 1.0)]
        of_frame += [2 * by_flow / near, 4 * (by_flow - around) / near, 2 * by_color / near, _log(least, 3.0)]
        of_sides = [_log(least_of_sides, 1.5), _log(self._tracks.cycle_error(frames, others), 0.1)]
        of_neighbors = _unexplained(comparison, by_flow.clamp(min=0), by_color, around)
        sides = torch.cat((_bytes(of_sides), _bytes(of_neighbors).flatten(2, 3)), 2)
        return torch.cat((_bytes(of_frame), sides.flatten(1, 2)), 1)


class _Comparison:
    """A batch of frames with their neighbors, whose exposure is matched to theirs."""

    def __init__(self, images: Float32[Tensor, "T h w 4"], here: Float32[Tensor, "B h w 4"], others: Neighbors) -> None:
        self.here = here[:, None, None]
        self.others = others
        seen = filters.sample(images, others.frames, others.ends[..., ::6, ::6])
        gain = ((self.here[..., ::6, ::6, :3] + 1) / (seen[..., :3] + 1)).flatten(3).median(-1).values
        self._images = images[torch.from_numpy(others.frames.ravel())].mul_(gain.view(-1, 1, 1, 1))
        self._which = np.arange(others.frames.size).reshape(others.frames.shape)

    def colors(self, uv: Coordinates) -> Colors:
        return filters.sample(self._images, self._which, uv)

    def difference(self, uv: Coordinates) -> OfNeighbors:
        """The absolute color difference of each pixel from these coordinates of the neighbors, in gray levels."""
        return _gray(self.colors(uv).sub_(self.here).abs_())

    def cost(self, d: Float32[Tensor, "B 1 1"]) -> Float32[Tensor, "B S h w"]:
        """The photometric cost at each pixel for a plane at inverse depth d, without the adjacent frames (too little parallax)."""
        far, by_depth = self.others.homographies[:, :, 1:].unbind(3)
        colors = filters.warped(self._images, self._which[:, :, 1:], far + d[:, None, None] * by_depth)
        return filters.mean(_gray(colors.sub_(self.here).abs_()).clamp_(max=MAX_DIFFERENCE).mean(2), WINDOW)


def _plane_sweep(
    comparison: _Comparison, near: Float32[Tensor, "B 1 1"], num_planes: int
) -> tuple[Maps, Maps, Float32[Tensor, "B S h w"]]:
    """Sweeps inverse depths from 0 to `near`. Returns each pixel's best one, its cost in gray levels, and each side's least
    cost."""
    planes = [near * share for share in np.linspace(0, 1, num_planes).tolist()]
    of_sides = torch.stack([comparison.cost(d) for d in planes])
    both = of_sides.sum(2)
    least = both.amin(0)
    # the first plane with the least cost; `argmin` takes five times as long
    by_color = near - ((least - both).sign_().add_(1) * (near - torch.stack(planes))).amax(0)
    return by_color, least, of_sides.amin(0)


def _unexplained(comparison: _Comparison, by_flow: Maps, by_color: Maps, around: Maps) -> list[OfNeighbors]:
    """The residual cues: the flow's distance from rigid flow, and the photometric errors along the flow and at each depth.

    At the surrounding depth, brightness and hue are separate cues, because a shadow changes only the brightness.
    """
    others = comparison.others
    static = others.project(by_flow)
    behind = others.project(around)
    by_ends = inside(others.ends)
    found = [_log(length(others.ends - static), 0.15).where(by_ends, UNSEEN)]
    found += [_log(comparison.difference(others.ends), 2.0).where(by_ends, UNSEEN)]
    for uv in (static, others.project(by_color)):
        found.append(_log(comparison.difference(uv), 2.0).where(inside(uv), UNSEEN))
    ratio = comparison.colors(behind).add_(8).div_(comparison.here + 8).log_()
    brighter = _gray(ratio)
    seen = inside(behind)
    hue = _gray(ratio.sub_(brighter[..., None]).abs_())
    return [*found, _log(brighter.abs(), 0.04).copysign_(brighter).mul_(seen), _log(hue, 0.015).where(seen, UNSEEN)]


def _gray(colors: Float32[Tensor, "*batch 4"]) -> Float32[Tensor, " *batch"]:
    return (colors[..., 0] + colors[..., 1]).add_(colors[..., 2]).div_(3)  # five times as fast as `mean`


def _log(values: Tensor, noise: float) -> Tensor:
    return (values / noise).add_(1).log_()


def _bytes(cues: list[Float32[Tensor, "*batch h w"]]) -> Int8[Tensor, "*batch C h w"]:
    return torch.stack([(one * INT8_SCALE).clamp_(-127, 127).round_().to(torch.int8) for one in cues], -3)
