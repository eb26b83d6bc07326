"""Optical flow from a dataset. Missing flow is derived from the available labels, then all of it is stored in the clip."""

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
from ..dataset import Field

UNKNOWN_FLOW_PX = 8.0
"""The uncertainty assigned where the dataset has no flow, so that stages that need reliable flow skip those pixels."""
MAX_RIGID_FLOW_PX = 500.0
SMOOTH_PX = 0.5
"""If flow differs by less than this between a pixel and its eight neighbors, they are on one surface and can be interpolated."""

Fields = list[Field | None]


@dataclass(frozen=True)
class Flows:
    """Flow and scene flow between the frames of a clip. An entry is None if the dataset has none for that pair of frames."""

    forward: Fields = field(default_factory=list)
    backward: Fields = field(default_factory=list)
    key_forward: Fields = field(default_factory=list)
    """Flow from each latent frame (every fourth frame) to the next."""
    key_backward: Fields = field(default_factory=list)
    scene_flow: Fields = field(default_factory=list)
    """Scene flow from each frame to the next, and from the last frame to the one before."""
    key_scene_flow: Fields = field(default_factory=list)

    def complete(self, clip: AnnotatedClip, *, static: bool) -> "Flows":
        """Derives missing flow.

        In a static scene it follows from depth and cameras. Otherwise, flow between latent frames is chained from the
        frames between them, and backward flow is the inverse of forward flow.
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
        ahead = [flow for flow in self.forward if flow is not None]
        back = [flow for flow in self.backward if flow is not None]
        if len(ahead) == len(self.forward) and not all(key_forward):
            chains = _chain(ahead, self.backward)
            key_forward = [own or chained for own, chained in zip(key_forward, chains)]
        if len(back) == len(ahead) == len(self.forward) and not all(key_backward):
            end = len(key_backward) * KEY_STRIDE  # frames after the last latent frame are not needed
            chains = _chain(back[:end][::-1], ahead[:end][::-1])[::-1]
            key_backward = [own or chained for own, chained in zip(key_backward, chains)]
        return replace(
            self,
            backward=_fill_with_reversed(clip, self.backward, self.forward, 1),
            key_forward=key_forward,
            key_backward=_fill_with_reversed(clip, key_backward, key_forward, KEY_STRIDE),
        )

    def store(self, clip: AnnotatedClip, source: str) -> AnnotatedClip:
        """Adds `flow` and `key_flow` to the clip, each only if all its pairs have flow. The fields here become views of
        them."""
        flow = _to_clip_flow(clip, self.forward, self.backward, 1, source)
        key_flow = _to_clip_flow(clip, self.key_forward, self.key_backward, KEY_STRIDE, source)
        return clip.with_(flow=flow or clip.flow, key_flow=key_flow or clip.key_flow)


def _fill_with_rigid(clip: AnnotatedClip, flows: Fields, stride: int, *, ahead: bool) -> Fields:
    """Fills missing pairs with rigid flow, one at a time, because a whole clip in float64 takes gigabytes."""
    return [flow or _rigid_pair(clip, p, stride, ahead=ahead) for p, flow in enumerate(flows)]


def _fill_with_reversed(clip: AnnotatedClip, flows: Fields, opposite: Fields, stride: int) -> Fields:
    z = clip.depth.z if clip.depth is not None else np.ones(clip.shape, np.float32)
    return [
        flow or (reverse(other, z[p * stride]) if other is not None else None)
        for p, (flow, other) in enumerate(zip(flows, opposite))
    ]


def _to_clip_flow(clip: AnnotatedClip, forward: Fields, backward: Fields, stride: int, source: str) -> Flow | None:
    """Stacks the flow of a clip; None if a pair has none. Pixels without flow get rigid flow and a large uncertainty."""
    if not forward or not all(forward) or not all(backward):
        return None
    uncertain = np.stack([~flow.visible for flow in forward if flow is not None])
    return Flow(
        forward=_stack(clip, forward, stride, ahead=True),
        backward=_stack(clip, backward, stride, ahead=False),
        stride=stride,
        uncertainty=uncertain.astype(np.float32) * np.float32(UNKNOWN_FLOW_PX) if uncertain.any() else None,
        source=source,
    )


def _stack(clip: AnnotatedClip, flows: Fields, stride: int, *, ahead: bool) -> Float32[np.ndarray, "P H W 2"]:
    """Stacks the flow into one array. The fields become views of it, so that no flow is in memory twice."""
    stacked = np.zeros((len(flows), *clip.shape[1:], 2), np.float32)
    for p, flow in enumerate(flows):
        assert flow is not None
        stacked[p] = limit_length(flow.values)
        if not flow.valid.all():
            rigid = _rigid_pair(clip, p, stride, ahead=ahead)
            stacked[p] = np.where(flow.valid[..., None], stacked[p], rigid.values)
        flows[p] = replace(flow, values=stacked[p])
    return stacked


def limit_length(flow: Float32[np.ndarray, "H W 2"]) -> Float32[np.ndarray, "H W 2"]:
    """Clamps flow to the length of the image diagonal. It still leaves the image; near the camera it would be unbounded."""
    longest = np.hypot(*flow.shape[:2])
    length = np.linalg.norm(flow, axis=-1, keepdims=True)
    return flow * np.minimum(1, np.float32(longest) / np.maximum(length, np.float32(1)))


def _rigid_pair(clip: AnnotatedClip, p: int, stride: int, *, ahead: bool) -> Field:
    first = p * stride
    second = (p + 1) * stride
    return rigid_flow(clip, first, second) if ahead else rigid_flow(clip, second, first)


def rigid_flow(clip: AnnotatedClip, start: int, end: int) -> Field:
    """Returns the flow that camera motion alone induces between two frames. It is invalid without depth and cameras."""
    if clip.depth is None or clip.cameras is None:
        return Field(values=np.zeros((*clip.shape[1:], 2), np.float32), valid=np.zeros(clip.shape[1:], bool))
    z = torch.from_numpy(clip.depth.z[[start]]).double()
    valid = torch.from_numpy(clip.depth.valid[[start]])
    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam)
    intrinsics = torch.from_numpy(clip.cameras.intrinsics)
    end_from_start = camera.invert(world_from_cam[[end]]) @ world_from_cam[[start]]
    flow, z_end = camera.rigid_flow(torch.where(valid, z, 1.0), end_from_start, intrinsics[[start]], intrinsics[[end]])
    valid &= z_end > 0.05 * z
    flow = torch.where(valid[..., None], flow, 0.0)
    valid &= flow.abs().amax(-1) < MAX_RIGID_FLOW_PX
    flow = flow.clamp(-MAX_RIGID_FLOW_PX, MAX_RIGID_FLOW_PX).float()
    return Field(values=flow[0].numpy(), valid=valid[0].numpy())


def reverse(flow: Field, z: Float32[np.ndarray, "H W"]) -> Field:
    """Inverts flow by splatting. Where several pixels land on the same target, the nearest surface wins."""
    starts, ends = follow(flow, z)
    values = np.zeros_like(flow.values)
    valid = np.zeros_like(flow.valid)
    values[ends] = -flow.values[starts]
    valid[ends] = True
    return Field(values=values, valid=valid)


Pixels = tuple[Int64[np.ndarray, " N"], Int64[np.ndarray, " N"]]
"""Rows and columns."""


def follow(flow: Field, z: Float32[np.ndarray, "H W"]) -> tuple[Pixels, Pixels]:
    """Returns source pixels and their flow targets, without the pixels that become occluded or leave the image.

    They are sorted from far to near, so that near pixels overwrite far ones with the same target.
    """
    height, width = z.shape
    row, column = np.nonzero(flow.visible)
    far_first = np.argsort(-z[row, column], kind="stable")
    row, column = row[far_first], column[far_first]
    vector = flow.values[row, column]
    to_column = np.floor(column + 0.5 + vector[:, 0])
    to_row = np.floor(row + 0.5 + vector[:, 1])
    inside = (to_column >= 0) & (to_column < width) & (to_row >= 0) & (to_row < height)
    ends = to_row[inside].astype(np.int64), to_column[inside].astype(np.int64)
    return (row[inside], column[inside]), ends


def _chain(steps: Sequence[Field], returns: Sequence[Field | None]) -> list[Field]:
    """Chains flow from each latent frame to the next. `returns` holds the reverse flow of each of the `steps`."""
    step_images = [_with_smoothness(flow) for flow in steps]
    return_images = [None if flow is None else _with_smoothness(flow) for flow in returns]
    starts = range(0, len(steps) - KEY_STRIDE + 1, KEY_STRIDE)
    return [_chain_steps(steps[s], step_images[s : s + KEY_STRIDE], return_images[s : s + KEY_STRIDE]) for s in starts]


def _chain_steps(
    first: Field, steps: Sequence[Float32[Tensor, "H W 3"]], returns: Sequence[Float32[Tensor, "H W 3"] | None]
) -> Field:
    """Sums several flow steps, sampling each at the position that the previous step reached.

    The result is valid if, at every step, the neighbors are on one surface, the point is visible, and the forward-backward
    check passes (where there is backward flow).
    """
    centers = camera.pixel_centers(*first.valid.shape).float()
    uv = centers
    valid = torch.from_numpy(first.visible)
    for number, (step_image, return_image) in enumerate(zip(steps, returns)):
        step, smooth = _sample(step_image, uv) if number else (torch.from_numpy(first.values), valid)
        ends = uv + step
        valid = valid & smooth & warp.in_bounds(ends, *valid.shape)
        if return_image is not None:
            back, known = _sample(return_image, ends)
            lengths = step.square().sum(-1) + back.square().sum(-1)
            valid &= ~known | ((step + back).square().sum(-1) < 0.01 * lengths + 0.5)  # as in `warp.cycle`
        uv = torch.where(valid[..., None], ends, centers)
    values = torch.where(valid[..., None], uv - centers, 0.0)
    return Field(values=values.numpy(), valid=valid.numpy())


def _with_smoothness(flow: Field) -> Float32[Tensor, "H W 3"]:
    """u, v, and 1 where the pixel is visible and its eight neighbors are on the same surface."""
    box = np.ones((3, 3), np.uint8)
    spread = [cv2.dilate(part, box) - cv2.erode(part, box) for part in cv2.split(flow.values)]
    smooth = (cv2.erode(flow.visible.astype(np.uint8), box) > 0) & (np.maximum(*spread) < SMOOTH_PX)
    return torch.from_numpy(np.concatenate((flow.values, smooth[..., None].astype(np.float32)), axis=-1))


def _sample(
    image: Float32[Tensor, "H W 3"], uv: Float32[Tensor, "H W 2"]
) -> tuple[Float32[Tensor, "H W 2"], Bool[Tensor, "H W"]]:
    """Samples flow bilinearly, and returns whether all pixels that contribute are smooth."""
    values = warp.sample(image, uv)
    return values[..., :2], values[..., 2] > 0.999
