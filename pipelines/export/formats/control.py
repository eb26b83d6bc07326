"""Control videos of depth, optical flow and dynamic pixels, drawn as VACE and Cosmos-Transfer draw their own."""

import math
from contextlib import ExitStack
from pathlib import Path

import cv2
import numpy as np
from jaxtyping import Bool, Float32, UInt8
from scipy import ndimage

from ..sequence import ExportSequence, Format, Frame, MissingLabels
from . import writers

_WHEEL_STEPS = (0, 15, 21, 25, 36, 49, 55)
_WHEEL_COLORS = ((1, 0, 0), (1, 1, 0), (0, 1, 0), (0, 1, 1), (0, 0, 1), (1, 0, 1), (1, 0, 0))
"""The Middlebury color wheel (Baker et al. 2011), which RAFT's visualization uses."""
MISSING_GRAY = 128
"""The value by which VACE knows that a pixel is to be generated."""
MAX_HOLE_WIDTH = 0.04
"""Holes in depth are filled where no square of this width fits into them. It is a share of the frame's shorter side."""


def write(sequence: ExportSequence, root: Path) -> None:
    """Writes the control videos for VACE and Cosmos-Transfer: RGB, masked RGB, depth, flow and the motion mask.

    The caption is written beside them as the prompt.
    """
    folder = root / sequence.name
    far, near = _inverse_depth_range(sequence)
    with ExitStack() as stack:
        add_rgb, add_masked, add_depth, add_flow, add_mask = (
            stack.enter_context(writers.open_video(folder / f"{name}.mp4", sequence))
            for name in ("video", "masked", "depth", "flow", "mask")
        )
        incoming_flow_image = None
        for frame in sequence.frames():
            add_rgb(frame.rgb)
            add_masked(np.where(frame.may_move[..., None], np.uint8(MISSING_GRAY), frame.rgb))
            add_depth(np.rint(255 * ((_fill_inverse_depth(frame) - far) / (near - far)).clip(0, 1)).astype(np.uint8))
            add_mask(frame.may_move * np.uint8(255))

            # As in VACE, a frame shows the flow that arrives at it. A clip's first frame shows the outgoing flow.
            outgoing_flow_image = None if (vectors := frame.flow) is None else flow_colors(vectors)
            flow_image = outgoing_flow_image if incoming_flow_image is None else incoming_flow_image
            add_flow(np.full_like(frame.rgb, 255) if flow_image is None else flow_image)
            incoming_flow_image = outgoing_flow_image

    _write_prompts(sequence.name, sequence.caption, root)


def recaption(name: str, caption: str, export_folder: str, root: Path) -> None:
    """Writes the two files that hold the caption. They need nothing from the existing export."""
    _write_prompts(name, caption, root)


def _write_prompts(name: str, caption: str, root: Path) -> None:
    folder = root / name
    writers.new_file(folder / "prompt.txt").write_text(caption, "utf-8")
    spec = {"name": name, "prompt": caption, "video_path": "video.mp4"}
    writers.write_json(
        folder / "cosmos_transfer.json", spec | {"depth": {"control_path": "depth.mp4", "control_weight": 1.0}}
    )


def _inverse_depth_range(sequence: ExportSequence) -> tuple[float, float]:
    """Returns the far and near inverse depth of a whole sequence, ignoring outliers.

    Normalizing all frames by this one range keeps the depth video from flickering.
    """
    ranges = [
        np.percentile(1 / clip.depth.z[clip.depth.valid], (0.5, 99.5))
        for clip in sequence.clips(("depth",))
        if clip.depth is not None and clip.depth.valid.any()
    ]
    if not ranges:
        raise MissingLabels("no pixel has depth, which a depth video needs; annotate with a depth network")

    far = float(np.min(ranges))
    near = float(np.max(ranges))
    return min(far, 0.9 * near), near


def _fill_inverse_depth(frame: Frame) -> Float32[np.ndarray, "H W"]:
    """Returns a frame's inverse depth with all holes filled, because a control video cannot mark missing values.

    The sky and large holes are infinitely far, because depth networks leave the sky empty. Small holes take the value
    of the nearest pixel outside them. The result has the size of the export.
    """
    depth = frame.clip.depth
    motion = frame.clip.motion
    assert depth is not None
    z = depth.z[frame.t]
    valid = depth.valid[frame.t]

    is_far = _find_large_holes(~valid)
    if motion is not None and motion.sky is not None:
        is_far |= motion.sky[frame.t]

    inverse = np.divide(1, z, out=np.zeros_like(z), where=valid & ~is_far)
    nearest = ndimage.distance_transform_edt(~(valid | is_far), return_distances=False, return_indices=True)
    return frame.view.linear(inverse[tuple(np.asarray(nearest))])


def _find_large_holes(holes: Bool[np.ndarray, "h w"]) -> Bool[np.ndarray, "h w"]:
    side = 2 * math.ceil(MAX_HOLE_WIDTH * min(holes.shape) / 2) + 1
    return cv2.morphologyEx(holes.astype(np.uint8), cv2.MORPH_OPEN, np.ones((side, side), np.uint8)).astype(bool)


def flow_colors(flow: Float32[np.ndarray, "H W 2"]) -> UInt8[np.ndarray, "H W 3"]:
    """Colors optical flow: direction is hue, and saturation is the length relative to the frame's longest vector."""
    u, v = flow[..., 0], flow[..., 1]
    length = np.hypot(u, v)
    position = (np.arctan2(-v, -u) / np.pi + 1) / 2 * (_WHEEL_STEPS[-1] - 1)
    hue = np.stack([np.interp(position, _WHEEL_STEPS, channel) for channel in zip(*_WHEEL_COLORS)], -1)
    return (255 * (1 - (length / (length.max() + 1e-5))[..., None] * (1 - hue))).astype(np.uint8)


FORMAT = Format(write=write, requires=("depth", "flow", "motion"), undistorts=False, recaption=recaption)
