"""Recognizes screen recordings, slides and drawings, which have no depth because no camera has filmed them."""

from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

LONG_SIDE_PX = 368
"""Larger frames are reduced to this size, for which the thresholds below were chosen."""
MIN_FILLED = 0.4
"""The least share of flat colors in a drawing.

Screens and drawings have 0.5 to 0.8; of 78 real videos only a dark one had as much.
"""
MIN_SMOOTH, DARK = 0.65, 32
"""The least share of a drawing that smooth color gradients cover, and the gray level up to which they may be night."""
MIN_OUTLINES = 0.03
"""The least share of such a drawing that sharp edges cover. A bird against the sky has less."""
MIN_HELD_FRAMES, MAX_HELD_CHANGE = 1 / 3, 0.01
"""A screen holds its image: in more than this share of the frames, less than this share of the pixels changes."""
MIN_RULED_LINES, RULED_LENGTH = 3, 0.2
"""The least number of ruled lines on a screen, and their least length as a share of the image's longer side."""
MIN_CROSSING = 0.9
"""One line must cross this share of the image, as the edge of a toolbar does. A scoreboard's lines are shorter."""

Gray = UInt8[np.ndarray, "h w"]
Mask = Bool[np.ndarray, "h w"]


def is_graphic(rgb: UInt8[np.ndarray, "T H W 3"], fixed: Bool[np.ndarray, "H W"] | None = None) -> bool:
    """Returns whether a clip is a screen recording, a slide or a drawing, which no camera has filmed.

    The `fixed` pixels, such as those of a banner, do not count as drawn. Their lines count, because a toolbar is fixed
    in the image too.
    """
    scale = min(1, LONG_SIDE_PX / max(rgb.shape[1:3]))
    grays = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb)
    frames = [cv2.resize(gray, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA) for gray in grays]
    middle = frames[len(frames) // 2]
    is_scene = np.ones(middle.shape, bool)
    if fixed is not None and not fixed.all():
        is_scene = cv2.resize(fixed.astype(np.uint8), middle.shape[::-1]) == 0

    # A program's window may be filled with a photograph or a map. Neither of its two signs is enough alone: a tripod
    # holds an image too, and a game's display or a level building has ruled lines.
    return _is_drawn(middle, is_scene) or (_is_often_held(frames) and _has_ruled_lines(middle))


def _is_drawn(gray: Gray, is_scene: Mask) -> bool:
    """Returns whether an image looks like a drawing or a slide: plain areas and sharp edges, with little shading."""
    shares = np.bincount(gray[is_scene], minlength=256) / is_scene.sum()
    usual = np.median(np.lib.stride_tricks.sliding_window_view(np.pad(shares, 10, "reflect"), 21), axis=1)
    filled = (shares - 2 * usual).clip(min=0).sum()  # a flat color is a spike of the histogram

    contrast = cv2.morphologyEx(gray, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    sharp = contrast > 40
    gradual = (contrast > 2) & (cv2.dilate(sharp.view(np.uint8), np.ones((5, 5), np.uint8)) == 0)
    smooth = (contrast <= 2) & (gray > DARK)
    sharp, gradual, smooth = sharp[is_scene], gradual[is_scene], smooth[is_scene]
    has_flat_colors = filled > MIN_FILLED and sharp.sum() > gradual.sum()

    # Compression breaks a color gradient into faint steps, so more of the image may look shaded.
    has_gradients = smooth.mean() > MIN_SMOOTH and sharp.mean() > max(gradual.mean() / 2, MIN_OUTLINES)
    return bool(has_flat_colors or has_gradients)


def _is_often_held(frames: list[Gray]) -> bool:
    """Returns whether many frames show the image before them again, apart from a detail such as the mouse pointer."""
    is_held = [(cv2.absdiff(before, after) > 8).mean() < MAX_HELD_CHANGE for before, after in pairwise(frames)]
    return is_held.count(True) > MIN_HELD_FRAMES * len(is_held)


def _has_ruled_lines(gray: Gray) -> bool:
    """Returns whether an image has exactly horizontal or vertical lines, as between toolbars and panels."""
    length_px = int(RULED_LENGTH * max(gray.shape))
    above_captions = gray[: 2 * len(gray) // 3]  # television puts its banners in the lower third
    counts, crossings = zip(*(_measure_ruled_lines(part, length_px) for part in (above_captions, gray.T)))
    return sum(counts) >= MIN_RULED_LINES and max(crossings) > MIN_CROSSING


def _measure_ruled_lines(gray: Gray, length_px: int) -> tuple[int, float]:
    """Counts the edges that follow one row of pixels for `length_px`, with a constant gray level on one side.

    Also returns the share of the width along which the longest of them is an edge of any kind.
    """
    rows = cv2.blur(gray, (9, 1))  # averages out the noise of compression
    line = np.ones((1, length_px), np.uint8)
    is_constant = cv2.morphologyEx(rows, cv2.MORPH_GRADIENT, line) <= 2
    is_edge = cv2.absdiff(rows[2:], rows[:-2]) > 12
    is_long_edge = cv2.erode(is_edge.view(np.uint8), line, borderValue=(0,)) > 0
    is_on_line = is_long_edge & (is_constant[2:] | is_constant[:-2])
    has_line = np.any(is_on_line[2:-2], axis=1)  # cropping may leave a thin black border
    count = np.count_nonzero(np.diff(has_line.astype(int), prepend=0) == 1)  # an edge spans several rows
    return int(count), float(is_edge[2:-2][has_line].mean(1).max(initial=0))
