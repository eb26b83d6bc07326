"""A clip's sketch: each of its frames as a tiny gray image.

With it, `curate` looks for shared footage without decoding videos.
"""

import base64
from typing import Any

import numpy as np
from jaxtyping import UInt8

from ..clip import Clip

HEIGHT = 6
WIDTH = 8
CELLS = HEIGHT * WIDTH

Sketch = UInt8[np.ndarray, "_ 48"]


def columns(clip: Clip) -> dict[str, Any]:
    """Computes a clip's index columns for the duplicate search: tiny gray thumbnails, and the source's resolution.

    The thumbnails of the frames find duplicates without decoding videos, and the resolution ranks the duplicates.
    """
    import cv2

    gray = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in clip.rgb)
    thumbnails = np.stack([cv2.resize(frame, (WIDTH, HEIGHT), interpolation=cv2.INTER_AREA) for frame in gray])
    left, top, right, bottom = clip.source_map.crop if clip.source_map else (0, 0, clip.shape[2], clip.shape[1])
    return {
        "sketch": base64.b64encode(thumbnails.tobytes()).decode(),
        "source_pixels": int((right - left) * (bottom - top)),
    }


def parse(text: str | None, num_frames: int) -> Sketch | None:
    """Decodes a clip's thumbnails from the index. Returns None unless there are exactly `num_frames` of them.

    The number differs if only a frame range of the clip was published.
    """
    try:
        return np.frombuffer(base64.b64decode(text or ""), np.uint8).reshape(num_frames, CELLS)
    except ValueError:
        return None


def count_frames(text: str | None) -> int:
    return len(base64.b64decode(text or "")) // CELLS
