"""Recognizes screen recordings, slides and drawings, which have no depth because no camera has filmed them."""

from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import UInt8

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
"""The least number of ruled lines on a screen, and their least length as a share of the image's longer side.

A label on a filmed image has two such lines, and so have black bars.
"""

Gray = UInt8[np.ndarray, "h w"]


def is_graphic(rgb: UInt8[np.ndarray, "T H W 3"]) -> bool:
    """Returns whether a clip is a screen recording, a slide or a drawing, which no camera has filmed."""
    scale = min(1, LONG_SIDE_PX / max(rgb.shape[1:3]))
    grays = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb)
    frames = [cv2.resize(gray, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA) for gray in grays]
    middle = frames[len(frames) // 2]

    # A program's window may be filled with a photograph or a map. Neither of its two signs is enough alone: a tripod
    # holds an image too, and a game's display or a level building has ruled lines.
    return _is_drawn(middle) or (_is_often_held(frames) and _has_ruled_lines(middle))


def _is_drawn(gray: Gray) -> bool:
    """Returns whether an image looks like a drawing or a slide: plain areas and sharp edges, with little shading."""
    shares = np.bincount(gray.ravel(), minlength=256) / gray.size
    usual = np.median(np.lib.stride_tricks.sliding_window_view(np.pad(shares, 10, "reflect"), 21), axis=1)
    filled = (shares - 2 * usual).clip(min=0).sum()  # a flat color is a spike of the histogram

    contrast = cv2.morphologyEx(gray, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    sharp = contrast > 40
    gradual = (contrast > 2) & (cv2.dilate(sharp.view(np.uint8), np.ones((5, 5), np.uint8)) == 0)
    has_flat_colors = filled > MIN_FILLED and sharp.sum() > gradual.sum()

    # Compression breaks a color gradient into faint steps, so more of the image may look shaded.
    smooth = (contrast <= 2) & (gray > DARK)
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
    return _count_ruled_lines(above_captions, length_px) + _count_ruled_lines(gray.T, length_px) >= MIN_RULED_LINES


def _count_ruled_lines(gray: Gray, length_px: int) -> int:
    """Counts the edges that follow one row of pixels for `length_px`, with a constant gray level on one side."""
    rows = cv2.blur(gray, (9, 1))  # averages out the noise of compression
    line = np.ones((1, length_px), np.uint8)
    is_constant = cv2.morphologyEx(rows, cv2.MORPH_GRADIENT, line) <= 2
    least_step = cv2.erode(cv2.absdiff(rows[2:], rows[:-2]), line, borderValue=(0,))
    is_on_line = (least_step > 12) & (is_constant[2:] | is_constant[:-2])
    has_line = np.any(is_on_line[2:-2], axis=1)  # cropping may leave a thin black border
    return int(np.count_nonzero(np.diff(has_line.astype(int), prepend=0) == 1))  # an edge spans several rows
