"""Computes the motion network's inputs ("cues"): how far the flow and the colors are from those of a static scene.

No single depth is reliable: flow is led astray by repeated texture, and a plain object fits at some depth. So three are
tried: that of the flow, the one at which the frames agree best, and that of the surroundings. Whoever changes a cue
must train the network again. Everything is on a small grid, on the network's device, and batched as in `neighbors`.
"""

from collections.abc import Sequence

import cv2
import numpy as np
import torch
from jaxtyping import Float32, Int8, UInt8
from torch import Tensor

from ...shared.clip import Cameras, Flow
from ...shared.geometry import filters, stacks
from .neighbors import Coordinates, FlowTracker, Maps, NeighborFrames, is_in_bounds, length

GAPS = (1, 3, 8)
"""The distances in frames to the earlier and later frames with which a frame is compared."""
FRAME_CHANNELS, SIDE_CHANNELS = 9, 2 + 6 * len(GAPS)
"""The number of cues of the frame itself (its colors first), and of each side in time.

They are stacked in that order.
"""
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


class MotionCues:
    """Computes the input features of the motion segmentation network, at the resolution of the optical flow.

    The clip must have two frames or more.
    """

    def __init__(self, rgb: UInt8[np.ndarray, "T H W 3"], cameras: Cameras, flow: Flow, device: str = "cpu") -> None:
        """Resizes a clip's frames to the flow's resolution, and puts them, a blurred copy and the flow on `device`."""
        frames = stacks.resized(rgb, flow.forward.shape[1:3])
        smooth = np.zeros((*frames.shape[:3], 4), np.float32)
        smooth[..., :3] = frames
        for t in range(len(smooth)):
            smooth[t] = cv2.GaussianBlur(smooth[t], (0, 0), 0.6)

        self._frames = torch.tensor(frames, device=device)
        self._smooth = torch.from_numpy(smooth).to(device)
        self._tracks = FlowTracker(flow, cameras, rgb.shape[1:3], device)
        self._num_planes = NUM_PLANES if np.ptp(cameras.world_from_cam[:, :3, 3], axis=0).any() else 1

    def compute(self, frames: Sequence[int]) -> Int8[Tensor, "B C h w"]:
        """Computes the motion segmentation network's int8 input channels for a batch of frames.

        They hold each frame's colors and estimates of its inverse depth, followed by the flow and color residuals that
        a static scene leaves in the earlier and in the later frames.
        """
        neighbors = self._tracks.neighbors(frames, GAPS)
        colors = self._smooth[list(frames)]
        comparison = _PhotometricComparison(self._smooth, colors, neighbors)

        # Estimate the inverse depth in three ways: from flow, by a plane sweep, and from the surroundings.
        by_flow = neighbors[:-1].triangulate()
        q70, q97 = (by_flow[:, ::3, ::3].flatten(1).quantile(share, 1) for share in (0.7, 0.97))
        near = torch.minimum(2.5 * q70, 1.2 * q97).clamp(min=1e-9)[:, None, None]
        parallax = length(neighbors[1:2].project(near) - neighbors[1:2].project(0 * near)).mean((1, 2))
        by_color, min_cost, min_side_costs = _plane_sweep(comparison, near, self._num_planes)
        levels = (by_flow / near).clamp(0, 1).mul(255).round().to(torch.uint8)
        by_surroundings = filters.median(levels, SURROUNDINGS) * near / 255

        edges = _gray(filters.morphological_gradient(colors))
        frame_cues = [*(self._frames[list(frames)] / 64 - 2).unbind(-1), _log(edges, 4.0), _log(parallax, 1.0)]
        frame_cues += [
            2 * by_flow / near,
            4 * (by_flow - by_surroundings) / near,
            2 * by_color / near,
            _log(min_cost, 3.0),
        ]

        side_cues = [_log(min_side_costs, 1.5), _log(self._tracks.cycle_error(frames, neighbors), 0.1)]
        residual_cues = _compute_residual_cues(comparison, by_flow.clamp(min=0), by_color, by_surroundings)
        sides = torch.cat((_stack_as_int8(side_cues), _stack_as_int8(residual_cues).flatten(2, 3)), 2)
        return torch.cat((_stack_as_int8(frame_cues), sides.flatten(1, 2)), 1)


class _PhotometricComparison:
    """Measures photometric errors between a batch of frames and their temporal neighbors, after matching exposure."""

    def __init__(
        self, images: Float32[Tensor, "T h w 4"], here: Float32[Tensor, "B h w 4"], neighbors: NeighborFrames
    ) -> None:
        """Scales the brightness of each neighboring frame to that of `here`, by their median ratio along the flow."""
        self.here = here[:, None, None]
        self.others = neighbors
        matched_colors = filters.sample(images, neighbors.frames, neighbors.ends[..., ::6, ::6])
        gain = ((self.here[..., ::6, ::6, :3] + 1) / (matched_colors[..., :3] + 1)).flatten(3).median(-1).values
        self._images = images[torch.from_numpy(neighbors.frames.ravel())].mul_(gain.view(-1, 1, 1, 1))
        self._which = np.arange(neighbors.frames.size).reshape(neighbors.frames.shape)

    def colors(self, uv: Coordinates) -> Colors:
        return filters.sample(self._images, self._which, uv)

    def difference(self, uv: Coordinates) -> OfNeighbors:
        """Returns each pixel's absolute color difference to the neighbors at the coordinates `uv`, in gray levels."""
        return _gray(self.colors(uv).sub_(self.here).abs_())

    def cost(self, d: Float32[Tensor, "B 1 1"]) -> Float32[Tensor, "B S h w"]:
        """Returns each pixel's photometric cost for a plane at inverse depth d.

        The adjacent frames are left out, because they have too little parallax.
        """
        far, by_depth = self.others.homographies[:, :, 1:].unbind(3)
        colors = filters.warp_by_homographies(self._images, self._which[:, :, 1:], far + d[:, None, None] * by_depth)
        return filters.mean(_gray(colors.sub_(self.here).abs_()).clamp_(max=MAX_DIFFERENCE).mean(2), WINDOW)


def _plane_sweep(
    comparison: _PhotometricComparison, near: Float32[Tensor, "B 1 1"], num_planes: int
) -> tuple[Maps, Maps, Float32[Tensor, "B S h w"]]:
    """Runs plane-sweep stereo over inverse depths from 0 to `near`.

    Returns each pixel's best inverse depth, its photometric cost in gray levels, and the lowest costs against the
    earlier and the later frames separately.
    """
    planes = [near * share for share in np.linspace(0, 1, num_planes).tolist()]
    side_costs = torch.stack([comparison.cost(d) for d in planes])
    costs = side_costs.sum(2)
    min_cost = costs.amin(0)

    # Take the first plane with the lowest cost. `argmin` takes five times as long.
    best_d = near - ((min_cost - costs).sign_().add_(1) * (near - torch.stack(planes))).amax(0)
    return best_d, min_cost, side_costs.amin(0)


def _compute_residual_cues(
    comparison: _PhotometricComparison, by_flow: Maps, by_color: Maps, by_surroundings: Maps
) -> list[OfNeighbors]:
    """Computes features for motion segmentation: how badly a static scene explains each pixel in neighboring frames.

    `by_flow`, `by_color` and `by_surroundings` are three estimates of inverse depth. The features are the distance
    between optical and camera-induced flow, and the color errors after warping by the optical flow and by each depth.
    """
    neighbors = comparison.others
    static = neighbors.project(by_flow)
    behind = neighbors.project(by_surroundings)

    flow_in_view = is_in_bounds(neighbors.ends)
    cues = [_log(length(neighbors.ends - static), 0.15).where(flow_in_view, UNSEEN)]
    cues += [_log(comparison.difference(neighbors.ends), 2.0).where(flow_in_view, UNSEEN)]
    for uv in (static, neighbors.project(by_color)):
        cues.append(_log(comparison.difference(uv), 2.0).where(is_in_bounds(uv), UNSEEN))

    # Brightness and hue are separate cues here, because a shadow changes only the brightness.
    ratio = comparison.colors(behind).add_(8).div_(comparison.here + 8).log_()
    brighter = _gray(ratio)
    in_view = is_in_bounds(behind)
    hue = _gray(ratio.sub_(brighter[..., None]).abs_())
    return [
        *cues,
        _log(brighter.abs(), 0.04).copysign_(brighter).mul_(in_view),
        _log(hue, 0.015).where(in_view, UNSEEN),
    ]


def _gray(colors: Float32[Tensor, "*batch 4"]) -> Float32[Tensor, " *batch"]:
    return (colors[..., 0] + colors[..., 1]).add_(colors[..., 2]).div_(3)  # five times as fast as `mean`


def _log(values: Tensor, noise: float) -> Tensor:
    return (values / noise).add_(1).log_()


def _stack_as_int8(cues: list[Float32[Tensor, "*batch h w"]]) -> Int8[Tensor, "*batch C h w"]:
    return torch.stack([(cue * INT8_SCALE).clamp_(-127, 127).round_().to(torch.int8) for cue in cues], -3)
