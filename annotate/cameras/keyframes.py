"""Chooses the keyframes of bundle adjustment, and the edges between them.

Thresholds in pixels assume a long side of about 320; the caller works at that size.
"""

from itertools import pairwise

import numpy as np
import torch
from jaxtyping import Float, Int64, UInt8
from torch import Tensor

from ...shared import camera
from ...shared.geometry import warp
from ..annotator import FlowModel
from ..flow.pairs import PairFlows, certainty
from .bundle import Problem

MIN_KEYFRAMES = 8
"""The smallest number of keyframes of a clip, if it has enough frames."""
MAX_KEYFRAME_SHARE = 0.75
"""The share of a clip's frames that may be keyframes. With a fixed number, those of a long clip would not overlap."""
KEYFRAME_LIMITS = (36, 300)
"""The range to which that share is clamped. The solver's time grows with the cube of the number of keyframes."""
MAX_GAP = 4
"""The longest edge, counted in keyframes."""
NEAR_CONFIDENT, NEAR_MEDIAN, NEAR_FAST = 0.55, 0.04, 0.1
"""For a frame near a keyframe: the least share of confident flow, and the largest median and 80th percentile, in long sides."""


def point_grid(size: tuple[int, int], long_side_points: int) -> tuple[tuple[int, int], Float[Tensor, "N 2"]]:
    """A grid of blocks, as square as the size allows, and their centers (u, v) in row order."""
    height, width = size
    block = max(size) / long_side_points
    rows, columns = max(round(height / block), 2), max(round(width / block), 2)
    v, u = torch.meshgrid(
        (torch.arange(rows) + 0.5) * height / rows,
        (torch.arange(columns) + 0.5) * width / columns,
        indexing="ij",
    )
    return (rows, columns), torch.stack((u, v), -1).view(-1, 2)


def with_keyframes(rgb: UInt8[np.ndarray, "T H W 3"], flow: FlowModel, long_side: int) -> PairFlows:
    """The flow of a clip at a working size, with its keyframes and their edges.

    They decide which pairs are computed directly. So they are chosen before any other use, and do not depend on who asks first.
    """
    pairs = PairFlows.of(rgb, flow).at_most(long_side)
    if not pairs.keyframes:
        pairs.keyframes = keys = choose(pairs)
        pairs.compare(both for a, b in pairwise(keys) for both in ((a, b), (b, a)))
        pairs.keyframe_edges = _choose_edges(pairs, keys)
    return pairs


def choose(pairs: PairFlows) -> list[int]:
    """Chooses keyframes: the first and last frame, and others whose median flow to each other is about 0.025 of the long side."""
    num_frames = len(pairs.rgb)
    long_side = max(pairs.size)
    _, points = point_grid(pairs.size, 40)
    keys = [0]
    t = 1
    while t < num_frames:
        flow, confidence, _ = pairs.at_points(np.array([[keys[-1], t]]), points)
        moved = flow[0].norm(dim=-1)[confidence[0] > 0.5] / long_side
        is_confident = len(moved) >= NEAR_CONFIDENT * len(points)
        near = is_confident and moved.median() <= NEAR_MEDIAN and moved.quantile(0.8) <= NEAR_FAST
        if near or t == keys[-1] + 1:
            t += 1
        if not near:
            keys.append(t - 1)
    if len(keys) > 1 and keys[-1] == num_frames - 2:
        keys.pop()
    if keys[-1] != num_frames - 1:
        keys.append(num_frames - 1)
    if len(keys) < MIN_KEYFRAMES:
        return pick_evenly(list(range(num_frames)), MIN_KEYFRAMES)
    max_keyframes = int(np.clip(MAX_KEYFRAME_SHARE * num_frames, *KEYFRAME_LIMITS))
    return pick_evenly(keys, max_keyframes)


def around(keys: list[int], t: int) -> list[int]:
    """Indices of the nearest keyframes, at most two to each side; for a keyframe, its neighbors and those `MAX_GAP` away."""
    after = int(np.searchsorted(keys, t))
    if keys[after] != t:
        outer = [k for k in (after - 2, after + 1) if 0 <= k < len(keys)]
        return [after - 1, after, *sorted(outer, key=lambda k: abs(keys[k] - t))]
    near = [k for k in range(max(after - MAX_GAP, 0), min(after + MAX_GAP + 1, len(keys))) if k != after]
    return near if len(near) <= 4 else sorted({near[0], after - 1, after + 1, near[-1]})


def pick_evenly(values: list[int], count: int) -> list[int]:
    """Picks at most `count` of the values, evenly from the first to the last."""
    indices = np.linspace(0, len(values) - 1, min(count, len(values))).round().astype(int)
    return [values[index] for index in indices]


def make_problem(
    pairs: PairFlows,
    keys: list[int],
    edges: Int64[np.ndarray, "E 2"],
    long_side_points: int,
    intrinsics: Float[np.ndarray, "*frames 4"] | None = None,
) -> Problem:
    """Samples the flows of these edges at the grid points; the weight is their confidence.

    Given `intrinsics`, of the clip or of each frame, the flow is converted to a centered camera with their median focal length.
    """
    grid, points = point_grid(pairs.size, long_side_points)
    frames = np.array(keys)[edges]
    if intrinsics is None:
        flow, confidence, _ = pairs.at_points(frames, points)
        target = points + flow
        uncertainty = pairs.uncertainty_at(frames, points)
    else:
        target, confidence, uncertainty = _seen_by_centered_camera(pairs, frames, points, intrinsics)
    return Problem(
        points=points,
        grid=grid,
        edges=torch.from_numpy(edges),
        target=target,
        weight=confidence,
        certainty=certainty(uncertainty),
        size=pairs.size,
    )


def _seen_by_centered_camera(
    pairs: PairFlows, frames: Int64[np.ndarray, "E 2"], points: Float[Tensor, "N 2"], intrinsics: np.ndarray
) -> tuple[Float[Tensor, "E N 2"], Float[Tensor, "E N"], Float[Tensor, "E N"]]:
    """The flow targets, their confidence and uncertainty at the grid points of a centered camera with the median focal length."""
    real = points.new_tensor(np.broadcast_to(intrinsics, (len(pairs.rgb), 4)).copy())
    focal_px = float(np.median(intrinsics[..., 0]))
    height, width = pairs.size
    centered = points.new_tensor((focal_px, focal_px, width / 2, height / 2))
    target = points.new_empty(len(frames), *points.shape)
    confidence = points.new_empty(len(frames), len(points))
    uncertainty = torch.empty_like(confidence)
    for first in np.unique(frames[:, 0]):
        own = frames[:, 0] == first
        uv = camera.project(camera.rays(points, centered), real[first])
        flow, sure, _ = pairs.at_points(frames[own], uv)
        target[own] = camera.project(camera.rays(uv + flow, real[frames[own, 1], None]), centered)
        confidence[own] = sure * warp.in_bounds(uv, height, width)
        uncertainty[own] = pairs.uncertainty_at(frames[own], uv)
    return target, confidence, uncertainty


def _choose_edges(pairs: PairFlows, keys: list[int]) -> Int64[np.ndarray, "E 2"]:
    """The edges, both ways, between keyframes 1, 2 and `MAX_GAP` apart; long ones only if over 25 % of points are confident.

    Edges of length 2 add little to most clips, but without them a moving object in a telephoto shot bends the trajectory's end.
    """
    count = len(keys)
    edges = np.array([(a, a + gap) for gap in (1, 2, MAX_GAP) for a in range(count - gap)], np.int64).reshape(-1, 2)
    edges = np.concatenate((edges, edges[:, ::-1]))
    _, points = point_grid(pairs.size, 20)
    _, confidence, _ = pairs.at_points(np.array(keys)[edges], points)
    share = (confidence > 0.5).double().mean(1).numpy()
    apart = np.abs(edges[:, 0] - edges[:, 1])
    return edges[(apart == 1) | (share > 0.25)]
