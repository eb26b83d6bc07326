"""Chooses the keyframes of bundle adjustment, and the edges between them.

The thresholds on flow are shares of the image's long side.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch
from jaxtyping import Float, Int64, UInt8
from torch import Tensor

from ....shared import camera
from ....shared.geometry import warp
from ...annotator import FlowModel
from ...flow.pairs import Pair, PairFlows, certainty
from ...flow.workspace import Workspace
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
"""The thresholds within which a frame counts as near a keyframe.

They are the least share of confident flow, and the largest median and 80th percentile of the flow's length, as shares
of the image's long side.
"""


def point_grid(size: tuple[int, int], long_side_points: int) -> tuple[tuple[int, int], Float[Tensor, "N 2"]]:
    """Lays a regular grid of sample points over an image, with `long_side_points` of them along its long side.

    Returns the grid's (rows, columns), and the pixel coordinates (u, v) of the cell centers in row-major order.
    """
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
    """Returns the cache of optical flow between a clip's frames, after choosing its keyframes if it has none yet.

    The frames are reduced to a long side of at most `long_side` pixels.
    """
    pairs = Workspace.of(rgb, flow).at_most(long_side)

    # Flow between consecutive keyframes is refined, not only chained. Choosing them before any other use of the cache
    # keeps its results independent of which stage asks first.
    if not pairs.keyframes:
        assign(pairs, choose(pairs))
    return pairs


def assign(pairs: PairFlows, keys: list[int], bridges: Sequence[Pair] = ()) -> None:
    """Makes these frames the keyframes of a flow cache, and chooses the edges between them.

    `bridges` are pairs of these frames that get an edge however far apart they are.
    """
    pairs.keyframes = keys
    pairs.add_direct_pairs(pair for a, b in pairwise(keys) for pair in ((a, b), (b, a)))
    pairs.keyframe_edges = _choose_edges(pairs, keys, bridges)


def choose(pairs: PairFlows) -> list[int]:
    """Chooses the keyframes for bundle adjustment, and returns their frame numbers, including the first and the last.

    A keyframe is added whenever the flow from the previous one would become too large or too unreliable. Too many
    keyframes are thinned out, and too few are replaced by evenly spaced ones.
    """
    num_frames = len(pairs.rgb)
    long_side = max(pairs.size)
    _, points = point_grid(pairs.size, 40)

    keys = [0]
    t = 1
    while t < num_frames:
        flow, confidence, *_ = pairs.at_points(np.array([[keys[-1], t]]), points)
        flow_lengths = flow[0].norm(dim=-1)[confidence[0] > 0.5] / long_side
        is_confident = len(flow_lengths) >= NEAR_CONFIDENT * len(points)
        is_near = is_confident and flow_lengths.median() <= NEAR_MEDIAN and flow_lengths.quantile(0.8) <= NEAR_FAST
        if is_near or t == keys[-1] + 1:
            t += 1
        if not is_near:
            keys.append(t - 1)

    # The last frame is a keyframe, and replaces one directly before it.
    if len(keys) > 1 and keys[-1] == num_frames - 2:
        keys.pop()
    if keys[-1] != num_frames - 1:
        keys.append(num_frames - 1)

    if len(keys) < MIN_KEYFRAMES:
        return pick_evenly(list(range(num_frames)), MIN_KEYFRAMES)
    max_keyframes = int(np.clip(MAX_KEYFRAME_SHARE * num_frames, *KEYFRAME_LIMITS))
    return pick_evenly(keys, max_keyframes)


def find_neighbors(keys: list[int], t: int) -> list[int]:
    """Chooses up to four keyframes to match frame `t` against, and returns their indices into `keys`.

    A frame between keyframes gets the two nearest on each side. A keyframe gets the others within `MAX_GAP` keyframes,
    or only the nearest and the farthest on each side if those are more than four.
    """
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
    """Builds a bundle adjustment problem by sampling the flow between keyframes on a grid, weighted by its confidence.

    Args:
        pairs: The clip's flow.
        keys: The frame numbers of the keyframes.
        edges: The pairs of keyframes to use, as indices into `keys`.
        long_side_points: The number of grid points along the image's long side.
        intrinsics: The known intrinsics of the clip or of each frame. The flow is then converted to a camera with
            their median focal length and a centered principal point.
    """
    grid, points = point_grid(pairs.size, long_side_points)
    frames = np.array(keys)[edges]
    if intrinsics is None:
        flow, confidence, _, uncertainty = pairs.at_points(frames, points)
        target = points + flow
    else:
        target, confidence, uncertainty = _sample_for_centered_camera(pairs, frames, points, intrinsics)
    return Problem(
        points=points,
        grid=grid,
        edges=torch.from_numpy(edges),
        target=target,
        weight=confidence,
        certainty=certainty(uncertainty),
        size=pairs.size,
    )


def _sample_for_centered_camera(
    pairs: PairFlows, frames: Int64[np.ndarray, "E 2"], points: Float[Tensor, "N 2"], intrinsics: np.ndarray
) -> tuple[Float[Tensor, "E N 2"], Float[Tensor, "E N"], Float[Tensor, "E N"]]:
    """Samples optical flow at `points`, as if the video had a centered principal point and a constant focal length.

    `intrinsics` are those of the real camera. Returns each point's position in the second frame of each pair, and the
    flow's confidence and uncertainty.
    """
    real = points.new_tensor(np.broadcast_to(intrinsics, (len(pairs.rgb), 4)).copy())
    focal_px = float(np.median(intrinsics[..., 0]))
    height, width = pairs.size
    centered = points.new_tensor((focal_px, focal_px, width / 2, height / 2))

    target = points.new_empty(len(frames), *points.shape)
    confidence = points.new_empty(len(frames), len(points))
    uncertainty = torch.empty_like(confidence)
    for source_frame in np.unique(frames[:, 0]):
        rows = frames[:, 0] == source_frame
        uv = camera.project(camera.rays(points, centered), real[source_frame])
        flow, flow_confidence, _, uncertainty[rows] = pairs.at_points(frames[rows], uv)
        target[rows] = camera.project(camera.rays(uv + flow, real[frames[rows, 1], None]), centered)
        confidence[rows] = flow_confidence * warp.in_bounds(uv, height, width)
    return target, confidence, uncertainty


def _choose_edges(pairs: PairFlows, keys: list[int], bridges: Sequence[Pair]) -> Int64[np.ndarray, "E 2"]:
    """Builds the keyframe graph, with edges in both directions between keyframes that are 1, 2 and `MAX_GAP` apart.

    Edges of length 2 add little to most clips, but without them a moving object in a telephoto shot bends the
    trajectory's end.
    """
    count = len(keys)
    forward = [(a, a + gap) for gap in (1, 2, MAX_GAP) for a in range(count - gap)]
    bridging = {(keys.index(first), keys.index(last)) for first, last in bridges}
    forward += sorted(bridging.difference(forward))
    edges = np.array(forward, np.int64).reshape(-1, 2)
    edges = np.concatenate((edges, edges[:, ::-1]))

    # An edge that skips keyframes is kept only if it is a bridge, or enough of its flow is confident.
    _, points = point_grid(pairs.size, 20)
    confidence = pairs.at_points(np.array(keys)[edges], points).confidence
    share = (confidence > 0.5).double().mean(1).numpy()
    apart = np.abs(edges[:, 0] - edges[:, 1])
    is_bridge = np.array([edge in bridging for edge in forward] * 2, bool)
    return edges[(apart == 1) | is_bridge | (share > 0.25)]
