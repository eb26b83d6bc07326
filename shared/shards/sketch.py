"""A clip's sketch: each of its frames as a tiny gray thumbnail, and its motion signature.

With it, `curate` looks for shared footage without decoding videos. The index has both in Base64, with a dot between
them. Releases before 0.5.0 stored only the thumbnails.
"""

import base64
from typing import Any, NamedTuple

import numpy as np
from jaxtyping import UInt8

from ..clip import Clip
from . import motion_signature
from .motion_signature import Signature

HEIGHT = 6
WIDTH = 8
CELLS = HEIGHT * WIDTH

Thumbnails = UInt8[np.ndarray, "_ 48"]


class Sketch(NamedTuple):
    """The thumbnails show the place, and the signature what happens in it."""

    thumbnails: Thumbnails
    signature: Signature | None


def columns(clip: Clip) -> dict[str, Any]:
    """Computes a clip's index columns for the duplicate search: its sketch, and the source's resolution.

    The sketch finds duplicates without decoding videos, and the resolution ranks the duplicates.
    """
    import cv2

    gray = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in clip.rgb]
    thumbnails, small = (
        np.stack([cv2.resize(frame, size, interpolation=cv2.INTER_AREA) for frame in gray])
        for size in ((WIDTH, HEIGHT), motion_signature.SIZE)
    )
    parts = thumbnails.tobytes(), motion_signature.to_bytes(motion_signature.compute(small))
    left, top, right, bottom = clip.source_map.crop if clip.source_map else (0, 0, clip.shape[2], clip.shape[1])
    return {
        "sketch": ".".join(base64.b64encode(part).decode() for part in parts),
        "source_pixels": int((right - left) * (bottom - top)),
    }


def to_bytes(text: str | None, num_frames: int) -> bytes:
    """Decodes a clip's sketch from the index. The result is empty unless it has exactly `num_frames` frames.

    The number differs if only a frame range of the clip was published.
    """
    try:
        parts = [base64.b64decode(part) for part in (text or "").split(".")]
    except ValueError:
        return b""
    sizes = [num_frames * CELLS, motion_signature.count_bytes(num_frames)]
    return b"".join(parts) if list(map(len, parts)) in (sizes, sizes[:1]) else b""


def from_bytes(content: bytes, num_frames: int) -> Sketch:
    thumbnails = np.frombuffer(content, np.uint8, num_frames * CELLS).reshape(num_frames, CELLS)
    signature = content[thumbnails.size :]
    return Sketch(thumbnails, motion_signature.from_bytes(signature) if signature else None)


def has_signature(text: str | None) -> bool:
    return "." in (text or "")


def count_frames(text: str | None) -> int:
    return len(base64.b64decode((text or "").partition(".")[0])) // CELLS
