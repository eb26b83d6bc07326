"""Inverts optical flow and follows it over several frames, with occlusions."""

import torch
from jaxtyping import Bool, Float
from torch import Tensor

from ...shared import camera
from ...shared.geometry import warp
from ...shared.geometry.round_trip import RoundTrip

SAME_SURFACE_PX = 1.0
"""Flow vectors that differ by less than this belong to one surface."""
_CORNERS = (-0.5, -0.5), (-0.5, 0.5), (0.5, -0.5), (0.5, 0.5)


def sample_surface(
    image: Float[Tensor, "H W C"], uv: Float[Tensor, "*points 2"], tolerance: float
) -> Float[Tensor, "*points C"]:
    """Samples an image bilinearly, without blending across discontinuities.

    The nearest pixel is used wherever it differs from the bilinear sample by `tolerance` or more.
    """
    nearest = warp.sample(image, uv, mode="nearest")
    smooth = warp.sample(image, uv)
    return torch.where(_is_short(smooth - nearest, tolerance)[..., None], smooth, nearest)


def invert(flow: Float[Tensor, "H W 2"], z: Float[Tensor, "H W"]) -> tuple[Float[Tensor, "H W 2"], Bool[Tensor, "H W"]]:
    """Inverts forward optical flow by splatting with a z-buffer. Returns the backward flow and where it is known.

    Source pixels with an infinite depth `z` are ignored. Holes are filled with the negated forward flow.
    """
    height, width = z.shape
    grid = camera.pixel_centers(height, width, like=flow)
    (sources,) = torch.where(z.flatten() < torch.inf)
    steps = flow.flatten(0, 1)[sources]

    # Each pixel lands on the four around its target, so that a surface which comes closer gets no gaps.
    targets = (grid.flatten(0, 1)[sources] + steps + flow.new_tensor(_CORNERS)[:, None]).floor() + camera.CENTER
    stays_on_surface = _is_short(warp.sample(flow, targets - steps, mode="nearest") - steps, SAME_SURFACE_PX)
    lands = stays_on_surface & warp.in_bounds(targets, height, width)

    # Of the sources that land on a pixel, the nearest wins.
    column, row = targets.long().unbind(-1)
    index = torch.where(lands, row * width + column, 0).flatten()
    depth = torch.where(lands, z.flatten()[sources], torch.inf).flatten()
    z_buffer = z.new_full((z.numel(),), torch.inf).scatter_reduce_(0, index, depth, "amin")
    (winners,) = torch.where((depth == z_buffer[index]) & lands.flatten())
    source = torch.arange(z.numel())
    source.scatter_reduce_(0, index[winners], sources.repeat(len(_CORNERS))[winners], "amin", include_self=False)

    coarse = flow.flatten(0, 1)[source].view_as(flow)
    return -_flow_at(flow, grid - coarse), z_buffer.view_as(z).isfinite()


def follow(flows: Float[Tensor, "S H W 2"], uv: Float[Tensor, "*points 2"]) -> Float[Tensor, "*points 2"]:
    """Moves the points `uv` through consecutive flow fields, and returns their final positions."""
    for flow in flows:
        uv = uv + _flow_at(flow, uv)
    return uv


def track(
    flows: Float[Tensor, "S H W 2"], inverses: Float[Tensor, "S H W 2"]
) -> tuple[Float[Tensor, "H W 2"], Bool[Tensor, "H W"]]:
    """Tracks every pixel through consecutive flow fields. Returns its final position and whether it stayed visible.

    Occlusion is detected by a forward-backward check with `inverses`. An occluded pixel keeps its last velocity.
    """
    height, width = flows.shape[1:3]
    uv = camera.pixel_centers(height, width, like=flows)
    is_visible = torch.ones(height, width, dtype=torch.bool)

    step = flows[0]
    for flow, inverse in zip(flows, inverses):
        step = torch.where(is_visible[..., None], _flow_at(flow, uv), step)
        uv = uv + step
        is_consistent = RoundTrip(step, _flow_at(inverse, uv)).error_px < SAME_SURFACE_PX
        is_visible &= is_consistent & warp.in_bounds(uv, height, width)
    return uv, is_visible


def _is_short(vectors: Float[Tensor, "*points C"], length: float) -> Bool[Tensor, "*points"]:
    """Returns which vectors are shorter than `length`. `norm` would take twenty times as long on so short an axis."""
    return sum((axis * axis for axis in vectors.unbind(-1)), vectors.new_zeros(())) < length**2


def _flow_at(flow: Float[Tensor, "H W 2"], uv: Float[Tensor, "*points 2"]) -> Float[Tensor, "*points 2"]:
    return sample_surface(flow, uv, SAME_SURFACE_PX / 4)
