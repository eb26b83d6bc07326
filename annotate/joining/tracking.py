"""Chooses a shot's keyframes, and follows a grid of points between them along the stored optical flow.

Clips are added one at a time, and only their keyframes are kept. All coordinates are in pixels of the working size.
"""

from collections import deque
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, UInt8
from torch import Tensor

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ...shared.geometry import stacks
from ..cameras.geometry.keyframes import point_grid
from ..cameras.inputs.views import LONG_SIDE_PX, MOVABLE_WEIGHT, SMEAR_PX
from ..flow.dis import Dis
from ..flow.grid import resized_flow
from ..flow.pairs import PairFlows
from ..flow.workspace import Workspace
from .seams import sample_nearest, static_with_depth

GRID_POINTS = 24
"""The number of grid points along the long side of a frame."""
EDGE_SPANS = (1, 2, 4)
"""Each keyframe is connected with those that are this many keyframes away."""
MAX_KEYFRAME_GAP = 12
MIN_CONFIDENT_SHARE = 0.45
"""The share of the grid that must be tracked with confidence from one keyframe to the next."""
MAX_MEDIAN_FLOW = 0.06
"""The largest median flow from one keyframe to the next, as a share of the long side."""


class Edge(NamedTuple):
    """The correspondences of a keyframe's grid points in another frame. Frame numbers run through all clips."""

    source_frame: int
    target_frame: int
    uv: Float[Tensor, "N 2"]
    weight: Float[Tensor, " N"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Keyframe:
    """A downscaled keyframe for bundle adjustment across clips, with the weight and depth of its grid points."""

    frame: int
    video_frame: int
    """The frame's number in its video, for messages."""
    gray: UInt8[np.ndarray, "H W"]
    is_static: Bool[np.ndarray, "H W"]
    """False on and near moving objects and overlays."""
    weight: Float[Tensor, " N"]
    """How much each grid point counts, which is little unless it is static."""
    stored_depth: Float[Tensor, " N"]
    """The depth of the static grid points in the clip's own unit; 0 where it is unknown."""


@dataclass(frozen=True, kw_only=True, eq=False)
class ClipTracks:
    """A clip's keyframes and the points tracked from them, as input for bundle adjustment across clips.

    The clip's first and last frames are always keyframes.
    """

    keyframes: list[Keyframe]
    keyframe_edges: list[Edge]
    """The edges in both directions between each keyframe and earlier ones, including those of earlier clips."""
    frame_edges: list[Edge]
    """The edges to each other frame from the two keyframes around it."""


@dataclass(frozen=True)
class _Interval:
    """The optical flow between two consecutive keyframes. `first` and `last` are their frame indices in `flows`."""

    keyframe: Keyframe
    flows: PairFlows
    first: int
    last: int


class GridTracker:
    """Chooses keyframes in consecutive clips, and tracks grid points between them for a joint bundle adjustment."""

    def __init__(self) -> None:
        self.num_keyframes = 0
        self._intervals: deque[_Interval] = deque(maxlen=max(EDGE_SPANS))
        self._forward_edges: deque[Edge] = deque(maxlen=max(EDGE_SPANS))
        self._previous: tuple[Keyframe, np.ndarray] | None = None
        """The last keyframe of the previous clip, and its stored image."""

    def add(self, clip: AnnotatedClip, seam_flow: Flow | None) -> ClipTracks:
        """Takes the next clip of a shot, and returns its keyframes and point correspondences for bundle adjustment.

        A grid of points in each keyframe is tracked by optical flow, into nearby keyframes and the frames between them.
        `seam_flow` is the flow from the previous clip's last frame to this clip's first, if there is a previous clip.
        """
        flows = _at_working_size(clip.rgb, clip.flow, clip.key_flow)
        _, points = point_grid(flows.size, GRID_POINTS)
        offset = 0 if self._previous is None else self._previous[0].frame + 1
        keyframes = {t: _make_keyframe(clip, flows, points, t, offset) for t in _choose_keyframes(flows, points)}

        keyframe_edges = []
        if self._previous is not None:
            last_keyframe, last_rgb = self._previous
            seam = _at_working_size(np.stack((last_rgb, clip.rgb[0])), seam_flow)
            keyframe_edges += self._advance(_Interval(last_keyframe, seam, 0, 1), keyframes[0], points)

        frame_pairs = []
        for first, last in pairwise(keyframes):
            keyframe_edges += self._advance(_Interval(keyframes[first], flows, first, last), keyframes[last], points)
            frame_pairs += [(key, t) for t in range(first + 1, last) for key in (first, last)]

        frame_edges = []
        displacements, confidences, *_ = flows.at_points(np.array(frame_pairs, np.int64).reshape(-1, 2), points)
        for (key, t), displacement, confidence in zip(frame_pairs, displacements, confidences):
            weight = confidence * keyframes[key].weight
            frame_edges.append(Edge(offset + key, offset + t, points + displacement, weight))

        self._previous = keyframes[len(clip.rgb) - 1], clip.rgb[-1].copy()
        self.num_keyframes += len(keyframes)
        return ClipTracks(keyframes=list(keyframes.values()), keyframe_edges=keyframe_edges, frame_edges=frame_edges)

    def _advance(self, interval: _Interval, keyframe: Keyframe, points: Float[Tensor, "N 2"]) -> list[Edge]:
        """Extends the point tracks to a new keyframe, and returns the graph edges between it and recent keyframes.

        `interval` holds the flow from the previous keyframe to the new one.
        """
        previous = interval.keyframe
        self._intervals.appendleft(interval)
        self._forward_edges.appendleft(Edge(previous.frame, previous.frame, points, previous.weight))

        edges = []
        backward = Edge(keyframe.frame, keyframe.frame, points, keyframe.weight)
        for index, earlier in enumerate(self._intervals):
            forward = _extend(self._forward_edges[index], interval.flows, interval.first, interval.last)
            self._forward_edges[index] = forward
            backward = _extend(backward, earlier.flows, earlier.last, earlier.first)
            if index + 1 in EDGE_SPANS:
                edges += [forward, backward]
        return edges


def _extend(edge: Edge, flows: PairFlows, start: int, end: int) -> Edge:
    """Follows an edge's points further, from the frame `start` of `flows` to its frame `end`."""
    (displacement,), (confidence,), *_ = flows.at_points(np.array([(start, end)]), edge.uv)
    return Edge(edge.source_frame, edge.target_frame + end - start, edge.uv + displacement, edge.weight * confidence)


def _at_working_size(rgb: UInt8[np.ndarray, "T H W 3"], *stored_flows: Flow | None) -> PairFlows:
    """Returns the flow between any of these frames at the working size. What is not stored is computed on demand."""
    scale = min(1.0, LONG_SIDE_PX / max(rgb.shape[1:3]))
    size = round(scale * rgb.shape[1]), round(scale * rgb.shape[2])
    flows = Workspace(stacks.resized(rgb, size), Dis().load()).pairs
    flows.remember(*(resized_flow(flow, size) for flow in stored_flows if flow is not None))
    return flows


def _choose_keyframes(flows: PairFlows, points: Float[Tensor, "N 2"]) -> list[int]:
    """Chooses a clip's keyframes, as far apart as flow tracks `points` reliably, but at most `MAX_KEYFRAME_GAP`.

    Multiples of `KEY_STRIDE` are preferred. The first and the last frame are always keyframes.
    """
    last_frame = len(flows.rgb) - 1
    keys = [0]
    while keys[-1] < last_frame:
        key = keys[-1]
        furthest = key + 1
        while furthest < min(key + MAX_KEYFRAME_GAP, last_frame) and _is_near(flows, points, key, furthest + 1):
            furthest += 1

        # The flow between latent frames is stored directly, so it drifts less than a chain of single steps.
        latent_frame = furthest - furthest % KEY_STRIDE
        keys.append(latent_frame if latent_frame > key and furthest < last_frame else furthest)
    return keys


def _is_near(flows: PairFlows, points: Float[Tensor, "N 2"], key: int, t: int) -> bool:
    (displacement,), (confidence,), *_ = flows.at_points(np.array([(key, t)]), points)
    distances = displacement[confidence > 0.5].norm(dim=-1)
    if len(distances) < MIN_CONFIDENT_SHARE * len(points):
        return False
    return float(distances.median()) <= MAX_MEDIAN_FLOW * max(flows.size)


def _make_keyframe(
    clip: AnnotatedClip, flows: PairFlows, points: Float[Tensor, "N 2"], t: int, offset: int
) -> Keyframe:
    """Prepares frame `t` of a clip as a keyframe for bundle adjustment across clips.

    The grid `points` get weights, and the static ones also depths. The weight is lower on moving objects, and 0 on
    overlays such as logos. `offset` is the number of frames in the earlier clips.
    """
    weight = np.ones(flows.size, np.float32)
    margin = np.ones((2 * SMEAR_PX + 1,) * 2, np.uint8)
    dynamic = None if clip.motion is None else clip.motion.dynamic
    for masks, masked_weight in ((dynamic, MOVABLE_WEIGHT), (clip.overlay, 0.0)):
        if masks is not None:
            (mask,) = stacks.resized_mask(masks[t : t + 1], flows.size)
            weight[cv2.dilate(mask.astype(np.uint8), margin) > 0] = masked_weight

    assert clip.depth is not None
    stored_uv = points.numpy() * clip.shape[:0:-1] / flows.size[::-1]
    depth = sample_nearest(clip.depth.z[t] * static_with_depth(clip, t), stored_uv)
    return Keyframe(
        frame=offset + t,
        video_frame=int(clip.frames[t]),
        gray=cv2.cvtColor(flows.rgb[t], cv2.COLOR_RGB2GRAY),
        is_static=weight == 1,
        weight=torch.from_numpy(sample_nearest(weight, points.numpy())),
        stored_depth=torch.from_numpy(depth),
    )
