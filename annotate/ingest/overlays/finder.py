"""Finds the pixels of a clip that do not show the scene: what stays fixed to the frame while the scene around it moves.

If the camera stands still, the background is fixed too, and a logo does no harm. Then only padding and changing text
are masked.
"""

import numpy as np
from jaxtyping import Bool, UInt8

_MIN_FRAMES = 5
_MIN_SIDE_PX = 48
_MARGIN_PX = 2
"""The margin that is added around an overlay, in pixels, because encoding and resizing mix it with the scene there."""


def find(
    rgb: UInt8[np.ndarray, "T H W 3"], fps: float, *, webcams: bool = True, confirm: bool = True
) -> Bool[np.ndarray, "T H W"] | None:
    """Returns a mask of the logos, subtitles, inset videos, padding and a round image's border in each frame.

    Returns None if the clip has none, or is too short or too small to tell. `webcams` also looks for inset videos that
    hardly change. With `confirm`, a single black bar must pass a second test, which tells it from dark scenery.
    """
    import cv2

    from ...fixed import regions
    from ...fixed.edges import EdgeStatistics, to_small_gray
    from ...fixed.masks import drop_marks
    from .. import layout
    from . import graphics, round_border, text

    num_frames, height, width, _ = rgb.shape
    if num_frames < _MIN_FRAMES or min(height, width) < _MIN_SIDE_PX:
        return None

    gray = to_small_gray(rgb)

    # Bars that only some shots of a video have were not cropped.
    sampled_frames = gray[:: max((num_frames - 1) // 3, 1)].astype(np.int16)
    left, top, right, bottom = layout.scene_box(sampled_frames, confirm=confirm)
    scene = np.ascontiguousarray(gray[:, top:bottom, left:right])
    edges = EdgeStatistics(scene)
    fixed = regions.find(edges)
    fixed_overlay = graphics.find(edges, fixed, webcams=webcams)
    text_masks = np.stack([drop_marks(mask, fixed.objects) for mask in text.find(scene, fps, fixed_overlay)])
    masks = np.ones(gray.shape, bool)
    masks[:, top:bottom, left:right] = text_masks | fixed_overlay
    masks |= round_border.find(gray)
    if not masks.any():
        return None

    margin = np.ones((2 * _MARGIN_PX + 1,) * 2, np.uint8)
    widened = (cv2.dilate(mask.view(np.uint8), margin) for mask in masks)
    return np.stack([cv2.resize(mask, (width, height), interpolation=cv2.INTER_NEAREST_EXACT) for mask in widened]) > 0
