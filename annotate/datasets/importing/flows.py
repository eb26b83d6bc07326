"""Derives the optical flow that a dataset lacks from its other labels, and stores all flow in the clip."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32, Int64
from torch import Tensor

from ....shared import camera
from ....shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ....shared.geometry import warp
from ....shared.geometry.round_trip import RoundTrip
from ..dataset import Field

UNKNOWN_FLOW_PX = 8.0
"""The uncertainty assigned where the dataset has no flow, so that stages that need reliable flow skip those pixels."""
MAX_RIGID_FLOW_PX = 500.0
SMOOTH_PX = 0.5
"""Flow that varies by less than this within 3 x 3 pixels lies on one surface, and can be interpolated."""

Fields = list[Field | None]


@dataclass(frozen=True)
class Flows:
    """The optical flow and scene flow between a clip's frames. An entry is None if the dataset lacks that pair."""

    forward: Fields = field(default_factory=list)
    backward: Fields = field(default_factory=list)
    key_forward: Fields = field(default_factory=list)
    """Flow from each latent frame (every fourth frame) to the next."""
    key_backward: Fields = field(default_factory=list)
    scene_flow: Fields = field(default_factory=list)
    """Scene flow from each frame to the next, and from the last frame to the one before."""
    key_scene_flow: Fields = field(default_factory=list)

    def complete(self, clip: AnnotatedClip, *, static: bool) -> "Flows":
        """Returns a copy in which the optical flow that the dataset lacks is derived from its other labels.

        In a static scene, flow follows from depth and cameras. Otherwise, the flow between latent frames (every fourth)
        is chained from the flow of adjacent frames, and backward flow is the inverse of forward flow.
        """
        if static and clip.depth is not None and clip.cameras is not None:
            return replace(
                self,
                forward=_fill_with_rigid(clip, self.forward, 1, ahead=True),
                backward=_fill_with_rigid(clip, self.backward, 1, ahead=False),
                key_forward=_fill_with_rigid(clip, self.key_forward, KEY_STRIDE, ahead=True),
                key_backward=_fill_with_rigid(clip, self.key_backward, KEY_STRIDE, ahead=False),
            )

        key_forward: Fields = self.key_forward
        key_backward: Fields = self.key_backward
        forward = [flow for flow in self.forward if flow is not None]
        backward = [flow for flow in self.backward if flow is not None]
        if len(forward) == len(self.forward) and not all(key_forward):
            chains = _chain(forward, self.backward)
            key_forward = [provided or chained for provided, chained in zip(key_forward, chains)]
        if len(backward) == len(forward) == len(self.forward) and not all(key_backward):
            end = len(key_backward) * KEY_STRIDE  # frames after the last latent frame are not needed
            chains = _chain(backward[:end][::-1], forward[:end][::-1])[::-1]
            key_backward = [provided or chained for provided, chained in zip(key_backward, chains)]

        return replace(
            self,
            backward=_fill_with_reversed(clip, self.backward, self.forward, 1),
            key_forward=key_forward,
            key_backward=_fill_with_reversed(clip, key_backward, key_forward, KEY_STRIDE),
        )

    def store(self, clip: AnnotatedClip, source: str) -> AnnotatedClip:
        """Returns a copy of the clip with this optical flow attached as its labels `flow` and `key_flow`.

        `flow` links adjacent frames, and `key_flow` every fourth frame. Each is attached only if no frame pair is
        missing. To save memory, this object then shares those arrays with the clip.
        """
        flow = _to_clip_flow(clip, self.forward, self.backward, 1, source)
        key_flow = _to_clip_flow(clip, self.key_forward, self.key_backward, KEY_STRIDE, source)
        return clip.with_(flow=flow or clip.flow, key_flow=key_flow or clip.key_flow)


def _fill_with_rigid(clip: AnnotatedClip, flows: Fields, stride: int, *, ahead: bool) -> Fields:
    """Replaces each missing flow field by the flow that camera motion induces, forward if `ahead` or else backward.

    The pairs are computed one at a time, because a whole clip in float64 takes gigabytes.
    """
    return [flow or _rigid_pair(clip, p, stride, ahead=ahead) for p, flow in enumerate(flows)]


def _fill_with_reversed(clip: AnnotatedClip, flows: Fields, opposite: Fields, stride: int) -> Fields:
    """Fills in missing backward flow by inverting the forward flow `opposite` of the same frame pair."""
    z = clip.depth.z if clip.depth is not None else np.ones(clip.shape, np.float32)
    return [
        flow or (invert_flow(other, z[p * stride], z[(p + 1) * stride]) if other is not None else None)
        for p, (flow, other) in enumerate(zip(flows, opposite))
    ]


def _to_clip_flow(clip: AnnotatedClip, forward: Fields, backward: Fields, stride: int, source: str) -> Flow | None:
    """Builds a clip's optical flow label from the flow of each frame pair. Returns None if a pair has no flow.

    Invalid pixels get the flow that camera motion induces. Invalid and occluded pixels get a large uncertainty.
    """
    if not forward or not all(forward) or not all(backward):
        return None
    uncertain = np.stack([~flow.visible for flow in forward if flow is not None])
    return Flow(
        forward=_stack_flow(clip, forward, stride, ahead=True),
        backward=_stack_flow(clip, backward, stride, ahead=False),
        stride=stride,
        uncertainty=uncertain.astype(np.float32) * np.float32(UNKNOWN_FLOW_PX) if uncertain.any() else None,
        source=source,
    )


def _stack_flow(clip: AnnotatedClip, flows: Fields, stride: int, *, ahead: bool) -> Float32[np.ndarray, "P H W 2"]:
    """Stacks the flow of all frame pairs into one array, and fills invalid pixels with camera-induced flow.

    The entries of `flows` become views of that array, so that no flow is in memory twice.
    """
    stacked = np.zeros((len(flows), *clip.shape[1:], 2), np.float32)
    for pair, flow in enumerate(flows):
        assert flow is not None
        stacked[pair] = limit_length(flow.values)
        if not flow.valid.all():
            rigid = _rigid_pair(clip, pair, stride, ahead=ahead)
            stacked[pair] = np.where(flow.valid[..., None], stacked[pair], rigid.values)
        flows[pair] = replace(flow, values=stacked[pair])
    return stacked


def limit_length(flow: Float32[np.ndarray, "H W 2"]) -> Float32[np.ndarray, "H W 2"]:
    """Clamps flow, which is unbounded near the camera, to the image diagonal. Clamped flow still leaves the image."""
    longest = np.hypot(*flow.shape[:2])
    length = np.linalg.norm(flow, axis=-1, keepdims=True)
    return flow * np.minimum(1, np.float32(longest) / np.maximum(length, np.float32(1)))


def _rigid_pair(clip: AnnotatedClip, p: int, stride: int, *, ahead: bool) -> Field:
    first = p * stride
    second = (p + 1) * stride
    return rigid_flow(clip, first, second) if ahead else rigid_flow(clip, second, first)


def rigid_flow(clip: AnnotatedClip, start: int, end: int) -> Field:
    """Computes the optical flow that camera motion alone induces between two frames.

    If the clip lacks depth or cameras, all pixels are marked invalid.
    """
    if clip.depth is None or clip.cameras is None:
        return Field(values=np.zeros((*clip.shape[1:], 2), np.float32), valid=np.zeros(clip.shape[1:], bool))

    z = torch.from_numpy(clip.depth.z[[start]]).double()
    valid = torch.from_numpy(clip.depth.valid[[start]])
    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam)
    intrinsics = torch.from_numpy(clip.cameras.intrinsics)
    end_from_start = camera.invert(world_from_cam[[end]]) @ world_from_cam[[start]]
    flow, z_end = camera.rigid_flow(torch.where(valid, z, 1.0), end_from_start, intrinsics[[start]], intrinsics[[end]])

    # The flow of a point that comes very close to the camera, or passes it, is meaningless.
    valid &= z_end > 0.05 * z
    flow = torch.where(valid[..., None], flow, 0.0)
    valid &= flow.abs().amax(-1) < MAX_RIGID_FLOW_PX
    flow = flow.clamp(-MAX_RIGID_FLOW_PX, MAX_RIGID_FLOW_PX).float()
    return Field(values=flow[0].numpy(), valid=valid[0].numpy())


def invert_flow(flow: Field, z: Float32[np.ndarray, "H W"], end_z: Float32[np.ndarray, "H W"]) -> Field:
    """Turns forward optical flow into backward flow by splatting.

    Where several pixels land on one target, the nearest wins. `z` and `end_z` are the depth maps of the two frames.
    Targets that no pixel reaches are invalid.
    """
    starts, ends = find_flow_targets(flow, z, end_z)
    values = np.zeros_like(flow.values)
    valid = np.zeros_like(flow.valid)
    values[ends] = -flow.values[starts]
    valid[ends] = True
    return Field(values=values, valid=valid)


Pixels = tuple[Int64[np.ndarray, " N"], Int64[np.ndarray, " N"]]
"""Rows and columns."""


def find_flow_targets(
    flow: Field, z: Float32[np.ndarray, "H W"], end_z: Float32[np.ndarray, "H W"]
) -> tuple[Pixels, Pixels]:
    """Returns the (rows, columns) of source pixels, and the (rows, columns) to which optical flow moves them.

    Pixels that leave the image, or that `flow` marks as invalid or occluded, are left out. The others are sorted from
    far to near, so that near pixels overwrite far ones when they are splatted to the same target. `z` and `end_z` are
    the depth maps of the two frames, with 0 where depth is unknown.
    """
    height, width = z.shape
    row, column = np.nonzero(flow.visible)
    vector = flow.values[row, column]
    to_column = np.floor(column + 0.5 + vector[:, 0])
    to_row = np.floor(row + 0.5 + vector[:, 1])
    inside = (to_column >= 0) & (to_column < width) & (to_row >= 0) & (to_row < height)
    row, column = row[inside], column[inside]
    to_row, to_column = to_row[inside].astype(np.int64), to_column[inside].astype(np.int64)

    # A pixel without depth may be the sky or a near object. It is hidden if its target shows something that has depth.
    start_z = z[row, column]
    is_hidden = (start_z <= 0) & (end_z[to_row, to_column] > 0)
    far_first = np.argsort(-np.where(is_hidden, np.inf, start_z), kind="stable")
    return (row[far_first], column[far_first]), (to_row[far_first], to_column[far_first])


def _chain(steps: Sequence[Field], reverse_steps: Sequence[Field | None]) -> list[Field]:
    """Composes the flow of adjacent frames into the flow from each latent frame (every fourth) to the next.

    `reverse_steps` holds the opposite flow of each of `steps`, for the forward-backward check.
    """
    step_images = [_with_smoothness(flow) for flow in steps]
    reverse_images = [None if flow is None else _with_smoothness(flow) for flow in reverse_steps]
    starts = range(0, len(steps) - KEY_STRIDE + 1, KEY_STRIDE)
    return [_chain_steps(steps[s], step_images[s : s + KEY_STRIDE], reverse_images[s : s + KEY_STRIDE]) for s in starts]


def _chain_steps(
    first: Field, steps: Sequence[Float32[Tensor, "H W 3"]], reverse_steps: Sequence[Float32[Tensor, "H W 3"] | None]
) -> Field:
    """Composes the optical flow of consecutive frame pairs into the flow from the first frame to the last.

    `steps` and `reverse_steps` hold each pair's flow in both directions, with a third channel that marks where it is
    visible and smooth enough to interpolate. A pixel stays valid if it is marked so at every step, stays in view, and
    passes the forward-backward check (where there is reverse flow). The `first` step needs no interpolation.
    """
    centers = camera.pixel_centers(*first.valid.shape).float()
    uv = centers
    valid = torch.from_numpy(first.visible)

    for number, (step_image, reverse_image) in enumerate(zip(steps, reverse_steps)):
        step, smooth = _sample(step_image, uv) if number else (torch.from_numpy(first.values), valid)
        ends = uv + step
        valid = valid & smooth & warp.in_bounds(ends, *valid.shape)
        if reverse_image is not None:
            reverse_step, has_reverse = _sample(reverse_image, ends)
            valid &= ~has_reverse | RoundTrip(step, reverse_step).is_consistent()
        uv = torch.where(valid[..., None], ends, centers)

    values = torch.where(valid[..., None], uv - centers, 0.0)
    return Field(values=values.numpy(), valid=valid.numpy())


def _with_smoothness(flow: Field) -> Float32[Tensor, "H W 3"]:
    """Appends a channel to the flow that is 1 where a pixel and its neighbors are visible and on one surface."""
    box = np.ones((3, 3), np.uint8)
    spread = [cv2.dilate(channel, box) - cv2.erode(channel, box) for channel in cv2.split(flow.values)]
    smooth = (cv2.erode(flow.visible.astype(np.uint8), box) > 0) & (np.maximum(*spread) < SMOOTH_PX)
    return torch.from_numpy(np.concatenate((flow.values, smooth[..., None].astype(np.float32)), axis=-1))


def _sample(
    image: Float32[Tensor, "H W 3"], uv: Float32[Tensor, "H W 2"]
) -> tuple[Float32[Tensor, "H W 2"], Bool[Tensor, "H W"]]:
    """Interpolates optical flow bilinearly at the points `uv`, and returns it with a mask of where it is reliable.

    `image` holds the flow and a third channel that is 0 at occlusions and motion edges, and 1 elsewhere. A point is
    reliable if all the pixels that it blends have a 1.
    """
    values = warp.sample(image, uv)
    return values[..., :2], values[..., 2] > 0.999
