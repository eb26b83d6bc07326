"""Text that comes and goes: subtitles, captions, and the digits of a clock."""

from collections.abc import Iterator

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

from . import regions
from .regions import Mask, Slices

Gray = UInt8[np.ndarray, "H W"]

_WINDOW_SECONDS = 0.4
"""How long text must stay, in seconds. It is certain to be found if it stays twice as long."""
_CONTRAST, _ENCODING_NOISE = 64, 16
"""The least luma contrast of a letter with its surroundings, and the largest change that encoding makes to a letter."""
_MIN_SHOWN_SHARE = 0.7
"""A frame shows a text if it has this share of its strokes."""
_LINE = (21, 7)
"""Width and height in pixels over which the density of letters is measured."""
_NEIGHBORS = np.ones((3, 3), np.uint8)


def find(gray: UInt8[np.ndarray, "T H W"], fps: float, known: Mask) -> Bool[np.ndarray, "T H W"]:
    """The lines of text of each frame. `known` is an overlay that was found already."""
    masks = np.zeros(gray.shape, bool)
    length = min(max(round(_WINDOW_SECONDS * fps), 2), len(gray) - 1)
    starts = sorted({*range(0, len(gray) - length, length), len(gray) - 1 - length})
    steady = [_steady(gray[start], gray[start + length // 2], gray[start + length]) for start in starts]
    for index, start in enumerate(starts):
        edges = (cv2.morphologyEx(gray[start], cv2.MORPH_GRADIENT, _NEIGHBORS) > _CONTRAST) & ~known & ~masks[start]
        held = edges & steady[index]
        lines = list(_lines(held, gray[start])) if steady[index].mean() < 0.9 else []
        found = [line for line in lines if _scene_moves(edges, held, line[0], lines)]
        # Before a static camera everything is steady. There, text is what another steady moment does not show.
        switched = np.zeros_like(held)
        for other in (index - 4, index - 2, index + 2, index + 4):
            if 0 <= other < len(starts):
                switched |= steady[other] & (cv2.absdiff(gray[start], gray[starts[other]]) > _CONTRAST)
        for candidates, is_static in ((found, False), (_lines(held & switched, gray[start]), True)):
            for box, region, letters in candidates:
                shown = _matches(gray, start, box, letters)
                if _ends_at_once(shown, start) and (not is_static or _switches(gray, box, shown)):
                    masks[(shown > _MIN_SHOWN_SHARE, *box)] |= region
    return masks


def _steady(first: Gray, *others: Gray) -> Mask:
    return np.logical_and.reduce([cv2.absdiff(first, other) < _ENCODING_NOISE for other in others])


def _lines(letters: Mask, gray: Gray) -> Iterator[tuple[Slices, Mask, Mask]]:
    """Wide, dense groups of strokes in all directions: the box of each, its region in the box, and its strokes."""
    if np.count_nonzero(letters) < 40:
        return
    dense = cv2.boxFilter(letters.view(np.uint8), cv2.CV_16U, _LINE, normalize=False) > 0.15 * _LINE[0] * _LINE[1]
    for box, region in regions.components(regions.morphed(dense, cv2.MORPH_CLOSE, 1, 15), 120):
        height, width = region.shape
        if width < 2.5 * height or not 6 <= height <= 0.25 * len(gray) or region.mean() < 0.5:
            continue
        strokes = letters[box] & region
        patch = gray[box]
        gradients = (cv2.Sobel(patch, cv2.CV_16S, dx, 1 - dx)[strokes] for dx in (1, 0))
        if strokes.any() and np.ptp(np.quantile(patch[region], (0.05, 0.95))) > 100 and regions.has_corners(*gradients):
            whole = np.zeros(gray.shape, bool)
            whole[box] = regions.filled(region)
            wider = regions.around(box, 4)  # ascenders and punctuation are not dense
            yield wider, regions.morphed(whole[wider], cv2.MORPH_DILATE, 5, 9), (letters & whole)[wider]


def _scene_moves(edges: Mask, held: Mask, box: Slices, lines: list[tuple[Slices, Mask, Mask]]) -> bool:
    """Whether few of the edges outside of the lines stay in place, in the whole frame and near this box."""
    scene = edges.copy()
    for other, _, _ in lines:
        scene[other] = False
    near = regions.around(box, 24)
    num_held = np.count_nonzero(scene & held)
    num_edges = np.count_nonzero(scene)
    is_still_nearby = np.count_nonzero((scene & held)[near]) > 0.3 * np.count_nonzero(scene[near]) + 30
    return bool(num_held < 0.25 * num_edges + 20 and not is_still_nearby)


def _matches(gray: UInt8[np.ndarray, "T H W"], start: int, box: Slices, letters: Mask) -> np.ndarray:
    """For each frame, the share of the letters of frame `start` that it shows too."""
    pixels = gray[(slice(None), *box)][:, letters].astype(np.int16)
    return (np.abs(pixels - pixels[start]) < 2 * _ENCODING_NOISE).mean(1)


def _ends_at_once(shown: np.ndarray, start: int) -> bool:
    """Whether the text appears or vanishes abruptly. A far and slow part of the scene drifts away from frame `start` instead."""
    for away in (shown[start:], shown[start::-1]):
        end = int(np.argmax(away <= _MIN_SHOWN_SHARE))
        if end and away[end - 1] - away[end] < 0.3:
            return False
    return bool(np.median(shown[shown > _MIN_SHOWN_SHARE]) > 0.85)


def _switches(gray: UInt8[np.ndarray, "T H W"], box: Slices, shown: np.ndarray) -> bool:
    """Whether the letters come or go from one frame to the next while little else changes, unlike what a hand uncovers."""
    changes = np.abs(np.diff(shown))
    step = int(changes.argmax())
    changed = cv2.absdiff(gray[step], gray[step + 1]) > 2 * _ENCODING_NOISE
    rows, columns = box
    beside = np.concatenate((changed[max(rows.start - 6, 0) : rows.start, columns], changed[rows.stop :, columns][:6]))
    return bool(changes[step] > 0.55 and np.sort(changes)[-3] < 0.25 and beside.mean() < 0.12)
