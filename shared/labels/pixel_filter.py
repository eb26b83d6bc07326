"""Finds the unreliable pixels of a clip's labels when the clip is read. Shards are not changed.

Such pixels get the loss weight 0 (`weights.py`), or are marked as invalid for readers that take no weights. `curate`
writes the filter's options into selection.parquet, and every reader of that file applies them. Lengths are in pixels of
an image whose longer side is 720, whatever the size of the labels.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated

import numpy as np
from jaxtyping import Bool, Float32
from pydantic import Field

from ..clip import AnnotatedClip, Cameras, Depth, Flow
from ..config import Config

REFERENCE_SIDE_PX = 720
METADATA = b"worldreel.pixels"
"""Key in the Parquet schema of a selection; the value is the options as JSON."""
STEP_RATIO = 1.15
"""The ratio of neighboring depths above which they form a depth step."""

Positive = Annotated[float, Field(gt=0)]


class PixelFilter(Config):
    """Filters that remove unreliable pixels from the labels. Distances are in pixels at an image size of 720, and
    null switches a filter off."""

    edge_px: Positive | None = None
    """Depth is not used within this many pixels of a depth discontinuity, where neighbors differ by more than 15 %."""
    residual_px: Positive | None = None
    """The depth of a static pixel is not used if its reprojection differs from the optical flow by more than this many
    pixels."""
    cycle_px: Positive | None = None
    """Scene flow is not used where the forward-backward error of the optical flow is larger than this many pixels."""
    uncertainty: Positive | None = None
    """Scene flow is not used where the flow network's uncertainty is above this threshold."""
    min_confidence: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Depth is not used where its stored confidence is below this threshold. Depth without a confidence is always
    used."""
    soft_weights: bool = True
    """Whether training down-weights uncertain depth, flow and focal lengths gradually. If false, each pixel is
    either used fully or ignored."""

    @property
    def parts(self) -> frozenset[str]:
        """The names of the label arrays that must be read from a shard to apply the enabled filters."""
        flow = {"flow.forward", "motion"}
        needed = {
            "edge_px": {"depth.z"},
            "residual_px": {"depth.z", "cameras", *flow},
            "cycle_px": {"flow", "key_flow", "motion"},
            "uncertainty": {"flow.uncertainty", "key_flow.uncertainty", *flow},
            "min_confidence": {"depth.z", "depth.confidence"},
        }
        return frozenset(part for option, parts in needed.items() if getattr(self, option) for part in parts)

    def metadata(self) -> dict[bytes, bytes]:
        """Serializes the options as Parquet metadata for selection.parquet. The default options give no metadata."""
        return {METADATA: json.dumps(self.model_dump()).encode()} if self != PixelFilter() else {}

    @classmethod
    def of(cls, metadata: Mapping[bytes, bytes] | None) -> "PixelFilter":
        """Restores the filter from the Parquet metadata of selection.parquet."""
        options = (metadata or {}).get(METADATA)
        return cls() if options is None else cls.model_validate_json(options)


def apply(clip: AnnotatedClip, options: PixelFilter) -> AnnotatedClip:
    """Marks the depth and scene flow that fail a filter as invalid. A filter is skipped if its labels are missing."""
    return _filter_motion(_filter_depth(clip, options), options) if options.parts else clip


def near_step(z: Float32[np.ndarray, "H W"], valid: Bool[np.ndarray, "H W"], reach: int) -> Bool[np.ndarray, "H W"]:
    """Marks the pixels that lie within `reach` pixels of a depth discontinuity."""
    import cv2

    neighbors = np.ones((3, 3), np.uint8)
    within_reach = np.ones((2 * reach + 1, 2 * reach + 1), np.uint8)
    farthest = cv2.dilate(np.where(valid, z, 0), neighbors)
    nearest = cv2.erode(np.where(valid, z, np.float32(np.inf)), neighbors)
    return cv2.dilate((farthest / STEP_RATIO > nearest).astype(np.uint8), within_reach) > 0


def reliable_depth(clip: AnnotatedClip, options: PixelFilter) -> Bool[np.ndarray, "T H W"]:
    """Marks the pixels whose depth is valid and passes the enabled filters on confidence, edges and reprojection."""
    assert clip.depth is not None
    valid = clip.depth.valid.copy()
    if clip.depth.confidence is not None:
        valid &= clip.depth.confidence >= options.min_confidence

    if options.edge_px is not None:
        reach = max(1, round(options.edge_px / _reference_scale(clip.shape)))
        for frame, z, was_valid in zip(valid, clip.depth.z, clip.depth.valid):
            frame &= ~near_step(z, was_valid, reach)

    if options.residual_px is not None and clip.cameras is not None and clip.flow is not None:
        unexplained = _rigid_flow_errors(clip, clip.depth, clip.cameras, clip.flow) > options.residual_px
        if clip.motion is not None:
            unexplained &= ~clip.motion.dynamic[:-1]
        valid[:-1] &= ~unexplained
    return valid


def _filter_depth(clip: AnnotatedClip, options: PixelFilter) -> AnnotatedClip:
    """Returns the clip with its depth and pointmaps marked as invalid where the depth fails a filter."""
    if clip.depth is None:
        return clip
    valid = reliable_depth(clip, options)
    z = np.where(valid, clip.depth.z, np.float32(0))
    points = clip.points and replace(clip.points, valid=clip.points.valid & (valid | ~clip.depth.valid))
    return clip.with_(depth=replace(clip.depth, z=z, valid=valid), points=points)


def _rigid_flow_errors(clip: AnnotatedClip, depth: Depth, cameras: Cameras, flow: Flow) -> Float32[np.ndarray, "P H W"]:
    """Returns the distance between the optical flow and the flow that depth and camera motion predict, for each pixel.

    It is in pixels at an image size of 720, and is 0 where depth is invalid or the point is behind the next camera.
    """
    import torch  # imported late: recipes need these options, but not torch

    from .. import camera

    poses = torch.tensor(cameras.world_from_cam)
    intrinsics = torch.tensor(cameras.intrinsics)
    errors = np.zeros(flow.forward.shape[:-1], np.float32)

    for t in range(len(errors)):  # one pair at a time: a whole clip in double precision takes gigabytes
        this = slice(t, t + 1)
        after = slice(t + 1, t + 2)
        next_from_this = camera.invert(poses[after]) @ poses[this]
        z = torch.tensor(depth.z[this]).double()
        rigid, z_next = camera.rigid_flow(z, next_from_this, intrinsics[this], intrinsics[after])
        error = (torch.tensor(flow.forward[this]) - rigid).norm(dim=-1) * _reference_scale(clip.shape)
        is_known = torch.tensor(depth.valid[this]) & (z_next > 0)
        errors[t] = torch.where(is_known, error, 0)[0].float().numpy()
    return errors


def _filter_motion(clip: AnnotatedClip, options: PixelFilter) -> AnnotatedClip:
    """Returns the clip with its scene flow marked as invalid where the optical flow is inconsistent or uncertain."""
    if clip.motion is None:
        return clip
    valid = with_reliable_flow(clip.motion.scene_flow_valid, clip.flow, options)
    key_valid = clip.motion.key_scene_flow_valid
    if key_valid is not None:
        key_valid = with_reliable_flow(key_valid, clip.key_flow, options)
    return clip.with_(motion=replace(clip.motion, scene_flow_valid=valid, key_scene_flow_valid=key_valid))


def with_reliable_flow(
    valid: Bool[np.ndarray, "P H W"], flow: Flow | None, options: PixelFilter
) -> Bool[np.ndarray, "P H W"]:
    """Removes from the mask `valid` the pixels whose flow has too large a forward-backward error or uncertainty."""
    if flow is None:
        return valid
    if options.cycle_px is not None:
        import torch

        from ..geometry import warp

        error = warp.round_trip(torch.tensor(flow.forward), torch.tensor(flow.backward)).error_px
        valid = valid & (error * _reference_scale(valid.shape) <= options.cycle_px).numpy()
    if options.uncertainty is not None and flow.uncertainty is not None:
        valid = valid & (flow.uncertainty <= options.uncertainty)
    return valid


def _reference_scale(shape: tuple[int, ...]) -> float:
    """Returns the factor that converts pixels of the labels to pixels at `REFERENCE_SIDE_PX`."""
    return REFERENCE_SIDE_PX / max(shape[1:])
