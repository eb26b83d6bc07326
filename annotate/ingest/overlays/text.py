"""Detects overlaid text that changes during a clip: subtitles, captions, and the digits of a clock."""

from collections.abc import Iterator

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

from ...fixed.masks import Mask, Slices, apply_morphology, expand_box, fill_holes, find_components, has_corners

Gray = UInt8[np.ndarray, "H W"]

_WINDOW_SECONDS = 0.4
"""The length in seconds of the windows in which text must stay unchanged. Text that stays twice as long fills one."""
_CONTRAST, _ENCODING_NOISE = 64, 16
"""The least luma contrast of a letter with its surroundings, and the largest change that encoding makes to a letter."""
_MIN_SHOWN_SHARE = 0.7
"""A frame shows a text if it has this share of its strokes."""
_LINE = (21, 7)
"""Width and height in pixels over which the density of letters is measured."""
_NEIGHBORS = np.ones((3, 3), np.uint8)


def find(gray: UInt8[np.ndarray, "T H W"], fps: float, fixed_overlay: Mask) -> Bool[np.ndarray, "T H W"]:
    """Returns a mask of the subtitles and other temporary text in each frame.

    Text consists of high-contrast strokes that stay unchanged for a moment, and appear or vanish abruptly. Edges inside
    `fixed_overlay` are ignored, because that region is masked already.
    """
    masks = np.zeros(gray.shape, bool)
    window = min(max(round(_WINDOW_SECONDS * fps), 2), len(gray) - 1)
    starts = sorted({*range(0, len(gray) - window, window), len(gray) - 1 - window})
    steady = [_find_unchanged_pixels(gray[start], gray[start + window // 2], gray[start + window]) for start in starts]

    for index, start in enumerate(starts):
        contrast = cv2.morphologyEx(gray[start], cv2.MORPH_GRADIENT, _NEIGHBORS)
        edges = (contrast > _CONTRAST) & ~fixed_overlay & ~masks[start]
        steady_edges = edges & steady[index]
        lines = list(_find_text_lines(steady_edges, gray[start])) if steady[index].mean() < 0.9 else []
        lines_over_motion = [line for line in lines if _scene_moves(edges, steady_edges, line[0], lines)]

        # With a static camera, everything is steady. Text is then what differs from another steady moment.
        switched = np.zeros_like(steady_edges)
        for other in (index - 4, index - 2, index + 2, index + 4):
            if 0 <= other < len(starts):
                switched |= steady[other] & (cv2.absdiff(gray[start], gray[starts[other]]) > _CONTRAST)

        for candidates, is_static in (
            (lines_over_motion, False),
            (_find_text_lines(steady_edges & switched, gray[start]), True),
        ):
            for box, region, letters in candidates:
                visibility = _measure_visibility(gray, start, box, letters)
                if not _starts_and_ends_abruptly(visibility, start):
                    continue
                if not is_static or _switches_like_subtitle(gray, box, visibility):
                    masks[(visibility > _MIN_SHOWN_SHARE, *box)] |= region
    return masks


def _find_unchanged_pixels(first: Gray, *others: Gray) -> Mask:
    return np.logical_and.reduce([cv2.absdiff(first, other) < _ENCODING_NOISE for other in others])


def _find_text_lines(letters: Mask, gray: Gray) -> Iterator[tuple[Slices, Mask, Mask]]:
    """Finds lines of text in the edge mask `letters`: wide, dense groups of strokes that run in several directions.

    Yields each line's bounding box and two masks within that box: the area of the line, and its strokes.
    """
    if np.count_nonzero(letters) < 40:
        return

    dense = cv2.boxFilter(letters.view(np.uint8), cv2.CV_16U, _LINE, normalize=False) > 0.15 * _LINE[0] * _LINE[1]
    for box, region in find_components(apply_morphology(dense, cv2.MORPH_CLOSE, 1, 15), 120):
        height, width = region.shape
        if width < 2.5 * height or not 6 <= height <= 0.25 * len(gray) or region.mean() < 0.5:
            continue

        strokes = letters[box] & region
        patch = gray[box]
        gradients = (cv2.Sobel(patch, cv2.CV_16S, dx, 1 - dx)[strokes] for dx in (1, 0))
        if strokes.any() and np.ptp(np.quantile(patch[region], (0.05, 0.95))) > 100 and has_corners(*gradients):
            line_mask = np.zeros(gray.shape, bool)
            line_mask[box] = fill_holes(region)
            padded_box = expand_box(box, 4)  # ascenders and punctuation are not dense
            yield (
                padded_box,
                apply_morphology(line_mask[padded_box], cv2.MORPH_DILATE, 5, 9),
                (letters & line_mask)[padded_box],
            )


def _scene_moves(edges: Mask, steady_edges: Mask, box: Slices, lines: list[tuple[Slices, Mask, Mask]]) -> bool:
    """Checks whether the scene moves behind stationary text, which suggests an overlay such as a subtitle.

    The scene moves if few of its `edges` stay in place (`steady_edges`), both in the whole frame and around the text's
    `box`. The edges within the text `lines` do not count.
    """
    scene = edges.copy()
    for line_box, _, _ in lines:
        scene[line_box] = False

    near = expand_box(box, 24)
    num_steady = np.count_nonzero(scene & steady_edges)
    num_edges = np.count_nonzero(scene)
    is_still_nearby = np.count_nonzero((scene & steady_edges)[near]) > 0.3 * np.count_nonzero(scene[near]) + 30
    return bool(num_steady < 0.25 * num_edges + 20 and not is_still_nearby)


def _measure_visibility(gray: UInt8[np.ndarray, "T H W"], start: int, box: Slices, letters: Mask) -> np.ndarray:
    """Returns, for each frame, the share of the letter pixels of frame `start` that it shows too."""
    pixels = gray[(slice(None), *box)][:, letters].astype(np.int16)
    return (np.abs(pixels - pixels[start]) < 2 * _ENCODING_NOISE).mean(1)


def _starts_and_ends_abruptly(visibility: np.ndarray, start: int) -> bool:
    """Checks that suspected text appears and disappears abruptly, as subtitles do.

    Distant scenery that resembles text drifts away gradually instead. The text was detected in frame `start`, and
    `visibility` is the fraction of its pixels that each frame shows.
    """
    for away in (visibility[start:], visibility[start::-1]):
        end = int(np.argmax(away <= _MIN_SHOWN_SHARE))
        if end and away[end - 1] - away[end] < 0.3:
            return False
    return bool(np.median(visibility[visibility > _MIN_SHOWN_SHARE]) > 0.85)


def _switches_like_subtitle(gray: UInt8[np.ndarray, "T H W"], box: Slices, visibility: np.ndarray) -> bool:
    """Checks whether the text in `box` appears or vanishes within one frame while its surroundings stay the same.

    This tells a subtitle from writing that a hand uncovers. `visibility` is the share of the text in each frame.
    """
    changes = np.abs(np.diff(visibility))
    step = int(changes.argmax())
    changed = cv2.absdiff(gray[step], gray[step + 1]) > 2 * _ENCODING_NOISE
    rows, columns = box
    beside = np.concatenate((changed[max(rows.start - 6, 0) : rows.start, columns], changed[rows.stop :, columns][:6]))
    return bool(changes[step] > 0.55 and np.sort(changes)[-3] < 0.25 and beside.mean() < 0.12)
