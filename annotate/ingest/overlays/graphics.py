"""Detects overlays that stay for a whole clip: logos, strips and tickers, and picture in picture."""

import itertools
from collections.abc import Iterator

import cv2
import numpy as np
from jaxtyping import UInt8

from ...fixed import masks, regions
from ...fixed.edges import EdgeStatistics, Image
from ...fixed.masks import Mask, Slices

_SHARP = 24.0
"""The least luma step of a logo's edge."""
_MIN_BOX_PX = 24
_ACTIVITY_GAIN = 40.0
"""The factor on the logarithm of a pixel's change that makes its steps comparable with steps of luma."""
_WEBCAM_EDGES = 0.2
"""The least share of fixed edges in a webcam's image. A plain sky or wall does not change either, but has none."""


def find(evidence: EdgeStatistics, found: regions.FixedRegions, *, webcams: bool) -> Mask:
    """Returns a mask of the overlays that stay for the whole clip: logos, banners and inset videos.

    They are recognized by staying in place while the scene moves. If the scene is static, only scrolling tickers are
    masked. The graphics that were `found` are included, and the marks on its objects are no logos. `webcams` also
    looks for inset videos that hardly change.
    """
    mask = found.graphics.copy()
    tickers = np.zeros_like(mask)
    for box in _find_banners_and_insets(evidence):
        mask[box] |= evidence.moves_around(box)
        tickers[box] |= box[1] == slice(0, evidence.width) and _scrolls(evidence.frames[(slice(None), *box)])
    if webcams:
        for box in _find_webcam_insets(evidence):
            mask[box] |= evidence.moves_around(box)
    if not evidence.scene_moves(mask, at_least=0.45):
        return tickers

    logo_candidates = masks.apply_morphology(evidence.fixed & ~mask, cv2.MORPH_CLOSE, 7, 13)
    for box, region in masks.find_components(masks.drop_marks(logo_candidates, found.objects), min_area=40):
        if _is_logo(evidence, box, region):
            mask[box] |= masks.fill_holes(region)

    is_plausible = regions.leaves_a_moving_scene(evidence, mask)
    return mask | tickers if is_plausible else tickers


def _is_logo(evidence: EdgeStatistics, box: Slices, region: Mask) -> bool:
    """Checks whether a region is a logo: it has sharp edges and corners that stay in place while the scene moves.

    In the middle of the frame, only regions shaped like a line of text count, because a subject that the camera follows
    stays in place too.
    """
    rows, columns = box
    height, width = region.shape
    edges = evidence.fixed[box] & region
    y, x = (rows.start + rows.stop) / 2 / evidence.height, (columns.start + columns.stop) / 2 / evidence.width
    early, late = (gradients[:, rows, columns][:, edges] for gradients in (evidence.early, evidence.late))
    is_central = 0.25 < y < 0.75 and 0.2 < x < 0.8

    return bool(
        min(height, width) >= 5
        and height < 0.35 * evidence.height
        and (not is_central or width > 3 * height)
        and np.count_nonzero(evidence.strength[box][edges] > _SHARP) >= max(24, 0.1 * region.size)
        and masks.has_corners(evidence.gx[box][edges], evidence.gy[box][edges])
        and np.corrcoef(early.ravel(), late.ravel())[0, 1] > 0.75
        and _measure_drift_px(evidence, box, edges) < 0.3  # what is far away moves slowly, but it moves
        and evidence.moves_around(box)
    )


def _measure_drift_px(evidence: EdgeStatistics, box: Slices, edges: Mask) -> float:
    """Estimates how many pixels these edges move from the first frames to the last, with one Lucas-Kanade step."""
    frames = evidence.frames[(slice(None), *box)][:, edges]
    change = frames[-3:].mean(0) - frames[:3].mean(0)
    # Sobel's gradients span two pixels. The constant absorbs a change of brightness.
    terms = np.stack((evidence.gx[box][edges] / 2, evidence.gy[box][edges] / 2, np.ones(len(change))), 1)
    return float(np.hypot(*np.linalg.lstsq(terms, change)[0][:2]))


def _find_banners_and_insets(evidence: EdgeStatistics) -> Iterator[Slices]:
    """Yields boxes with fixed, straight sides. Their content may move, as a ticker or a second video does."""
    for box in _find_boxes(evidence.steps_x, evidence.steps_y, evidence.frames):
        if box[1] != slice(0, evidence.width) or _is_text_banner(evidence, box):
            yield box


def _find_webcam_insets(evidence: EdgeStatistics) -> Iterator[Slices]:
    """Yields possible webcam insets: boxes that contain fixed edges, and at whose sides the motion changes.

    `_find_banners_and_insets` can miss them, because the edges inside hide their sides.
    """
    activity = _ACTIVITY_GAIN * np.log1p(evidence.change)
    steps_x, steps_y = (np.abs(cv2.Sobel(activity, cv2.CV_32F, dx, 1 - dx, scale=0.25)) for dx in (1, 0))
    for rows, columns in _find_boxes(steps_x, steps_y, None):
        edges = evidence.fixed[rows, columns]
        if len(edges) >= _MIN_BOX_PX and columns != slice(0, evidence.width) and edges.mean() >= _WEBCAM_EDGES:
            yield rows, columns


def _find_boxes(steps_x: Image, steps_y: Image, frames: UInt8[np.ndarray, "N H W"] | None) -> Iterator[Slices]:
    """Yields candidates for rectangular overlays: boxes whose sides are long straight edges or the frame's border.

    `steps_x` and `steps_y` are gradient magnitudes. If `frames` are given, each edge must also stay in place in them.
    """
    height, width = steps_x.shape
    ys, along_rows = _find_horizontal_edges(steps_y)
    xs, along_columns = _find_horizontal_edges(np.ascontiguousarray(steps_x.T))
    transposed = None if frames is None else frames.swapaxes(1, 2)

    for left, right in itertools.combinations(xs, 2):
        rows = [y for y in ys if right - left >= _MIN_BOX_PX and _is_side(frames, along_rows, y, slice(left, right))]
        for top, bottom in itertools.combinations(rows, 2):
            box = slice(top, bottom), slice(left, right)
            if (
                8 <= bottom - top < height
                and (bottom - top) * (right - left) <= 0.3 * height * width
                and all(_is_side(transposed, along_columns, x, box[0]) for x in (left, right))
            ):
                yield box


def _is_side(frames: UInt8[np.ndarray, "N h w"] | None, edge_mask: Mask, row: int, columns: slice) -> bool:
    """Checks whether `row` can be a side of a box over `columns`: it is the frame's border, or a straight edge."""
    if row in (0, len(edge_mask)):
        return True
    is_covered = np.count_nonzero(edge_mask[row, columns]) >= 0.65 * (columns.stop - columns.start)
    return bool(is_covered and (frames is None or _is_fixed_straight_edge(frames[:, :, columns], row)))


def _is_fixed_straight_edge(frames: UInt8[np.ndarray, "N h w"], row: int) -> bool:
    """Checks whether the horizontal edge at `row` keeps its subpixel position across frames and along its length."""
    steps = np.abs(np.diff(frames[:, row - 4 : row + 5].astype(np.float32), axis=1))
    by_frame = steps.mean(2)
    by_part = np.stack([part.mean((0, 2)) for part in np.array_split(steps, 3, axis=2)])
    profiles = np.concatenate((by_frame, by_part))

    # Locate the edge in each frame, and in each third of its length.
    baseline = np.sort(profiles)[:, 2:3]
    is_clear = profiles.max(1) > 1.7 * baseline[:, 0] + 2
    weights = (profiles - baseline).clip(min=0) ** 2
    centers = weights @ np.arange(profiles.shape[1]) / (weights.sum(1) + 1e-6)
    return bool((is_clear & (np.abs(centers - np.median(centers)) < 0.35)).mean() >= 0.85)


def _find_horizontal_edges(steps: Image) -> tuple[list[int], Mask]:
    """Finds long, straight horizontal edges in an image of vertical gradient magnitudes.

    Returns the sorted rows of up to six of the strongest edges, preceded by 0 and followed by the image's height, and a
    mask of the pixels on any straight edge.
    """
    height = len(steps)
    padded = np.pad(steps, ((4, 4), (0, 0)), mode="edge")
    is_edge = steps > 1.4 * np.minimum(padded[:-8], padded[8:]) + 3
    is_edge &= steps >= 0.8 * np.maximum(np.maximum(padded[2:-6], padded[6:-2]), padded[3:-5])
    is_edge &= steps > 1.2 * np.maximum(padded[:-8], padded[8:])
    lines = masks.apply_morphology(masks.apply_morphology(is_edge, cv2.MORPH_OPEN, 1, 5), cv2.MORPH_CLOSE, 1, 7)

    lengths = (masks.apply_morphology(lines, cv2.MORPH_OPEN, 1, 17) * steps).sum(1)
    rows: list[int] = []
    for row in np.argsort(-lengths)[:24].tolist():
        if lengths[row] > 0 and 4 <= row < height - 4 and len(rows) < 6 and all(abs(row - other) > 2 for other in rows):
            rows.append(row)
    return [0, *sorted(rows), height], masks.apply_morphology(lines, cv2.MORPH_DILATE, 3, 1)


def _is_text_banner(evidence: EdgeStatistics, box: Slices) -> bool:
    """Checks whether a band near the top or bottom of the frame is a banner, with text on a plain color.

    This rules out the sky, which has no text, and the ground, which has many colors.
    """
    rows = box[0]
    if rows.stop > 0.2 * evidence.height and rows.start < 0.7 * evidence.height:
        return False

    band = evidence.frames[::3, rows.start + 1 : rows.stop - 1].astype(np.int16)
    deviation = np.abs(band - np.median(band))
    plain = (deviation < 10).mean((0, 2))
    return bool(
        plain.mean() > 0.45 and min(plain[:2].max(), plain[-2:].max()) > 0.6 and (deviation > 60).mean() > 0.005
    )


def _scrolls(band: UInt8[np.ndarray, "N h w"]) -> bool:
    """Checks whether the text changes along most of a banner, as in a news ticker."""
    return bool((np.ptp(band, axis=0).max(0) > 60).mean() > 0.7)
