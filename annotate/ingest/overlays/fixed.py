"""Detects overlays that stay for a whole clip: logos, strips and tickers, and picture in picture."""

import itertools
from collections.abc import Iterator

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from . import regions
from .regions import Mask, Slices

Image = Float32[np.ndarray, "H W"]

_FRAMES = 12
_EDGE, _SHARP = 10.0, 24.0
"""The least luma step of an edge, and of a logo's edge."""
_CELL_PX = 8
_MIN_BOX_PX = 24
_MAX_AREA = 0.4
"""The largest share of the frame that an overlay may cover. If more stands still, it is the background."""
_ACTIVITY_GAIN = 40.0
"""The factor on the logarithm of a pixel's change that makes its steps comparable with steps of luma."""
_WEBCAM_EDGES = 0.2
"""The least share of fixed edges in a webcam's image. A plain sky or wall does not change either, but has none."""
_SOLID_JUMP = 4.0
"""The scene beside a solid object changes this many times as much. Around a plain floor, the change grows slowly."""
_CALM, _MIN_SOLID_AREA = 0.5, 0.04
"""A solid object changes by less than `_CALM` of the image's median change, and covers this share of the frame."""


def find(evidence: "EdgeStatistics", solid: Mask, *, webcams: bool) -> Mask:
    """Returns a mask of the overlays that stay for the whole clip: logos, banners and inset videos.

    They are recognized by staying in place while the scene moves. If the scene is static, only scrolling tickers are
    masked. The marks on `solid` objects are no logos. `webcams` also looks for inset videos that hardly change.
    """
    mask = np.zeros_like(solid)
    tickers = mask.copy()
    for box in _find_banners_and_insets(evidence):
        mask[box] |= evidence.moves_around(box)
        tickers[box] |= box[1] == slice(0, evidence.width) and _scrolls(evidence.frames[(slice(None), *box)])
    if webcams:
        for box in _find_webcam_insets(evidence):
            mask[box] |= evidence.moves_around(box)
    if not evidence.scene_moves(mask, at_least=0.45):
        return tickers

    logo_candidates = regions.apply_morphology(evidence.fixed & ~mask, cv2.MORPH_CLOSE, 7, 13)
    for box, region in regions.find_components(regions.drop_marks(logo_candidates, solid), min_area=40):
        if _is_logo(evidence, box, region):
            mask[box] |= regions.fill_holes(region)

    is_plausible = mask.mean() <= _MAX_AREA and evidence.scene_moves(mask, at_least=0.6)
    return mask | tickers if is_plausible else tickers


def find_solid_objects(evidence: "EdgeStatistics") -> Mask:
    """Returns a mask of the objects that reach into the frame and stay there, such as a gripper.

    Their edges are as fixed as a logo's, but they belong to the scene. They are calm, and have a fixed outline that is
    no rectangle, which tells them from a plain sky and from a banner.
    """
    change = evidence.frames.std(0, dtype=np.float32)
    is_calm = regions.apply_morphology(change < _CALM * np.median(change), cv2.MORPH_CLOSE, 5, 5)
    near_fixed_edge = regions.apply_morphology(evidence.mostly_fixed, cv2.MORPH_DILATE, 7, 7)
    solid = np.zeros_like(is_calm)
    for box, region in regions.find_components(is_calm, min_area=round(_MIN_SOLID_AREA * solid.size)):
        body = np.zeros_like(solid)
        body[box] = regions.fill_holes(region)
        outline = body & ~regions.apply_morphology(body, cv2.MORPH_ERODE, 3, 3)
        reaches_in = body[1:-1, 1:-1].sum() < body.sum()
        is_rectangle = body[box].mean() > 0.9
        if not reaches_in or is_rectangle or body.mean() > _MAX_AREA:
            continue
        around = regions.apply_morphology(body, cv2.MORPH_DILATE, _CELL_PX, _CELL_PX) & ~body
        if near_fixed_edge[outline].mean() > 0.5 and np.median(change[around]) > _SOLID_JUMP * np.median(change[body]):
            solid |= body
    return solid


class EdgeStatistics:
    """Measures which edges of a clip stay in place and which regions move, to tell overlays from scenery."""

    def __init__(self, gray: UInt8[np.ndarray, "T H W"]) -> None:
        """Averages the frames' gradients, and marks the edges that stay in place and the textured cells that move."""
        self.frames = frames = gray[np.unique(np.linspace(0, len(gray) - 1, _FRAMES).astype(int))]
        self.height, self.width = frames.shape[1:]
        gx, gy = (np.stack([cv2.Sobel(frame, cv2.CV_32F, dx, 1 - dx, scale=0.25) for frame in frames]) for dx in (1, 0))
        self.gx = gx.mean(0)
        self.gy = gy.mean(0)
        self.early, self.late = (np.stack((gx[part].mean(0), gy[part].mean(0))) for part in (np.s_[:3], np.s_[-3:]))
        self.strength: Image = cv2.magnitude(self.gx, self.gy)

        # The scene shows through a transparent logo, so its gradients only agree with their mean.
        min_agreement = 0.4 * self.strength**2
        agreeing, edges = np.zeros((2, self.height, self.width), np.uint8)
        self.steps_x, self.steps_y = np.zeros((2, self.height, self.width), np.float32)
        """Mean size of the gradients, whatever their sign."""
        for x, y in zip(gx, gy):
            agreeing += x * self.gx + y * self.gy > min_agreement
            x, y = np.abs(x), np.abs(y)
            edges += x + y > 1.25 * _EDGE
            self.steps_x += x / len(frames)
            self.steps_y += y / len(frames)

        self.fixed: Mask = (self.strength > _EDGE) & (agreeing >= 0.9 * len(frames))
        self.mostly_fixed: Mask = (self.strength > _EDGE) & (agreeing >= 0.65 * len(frames))
        """Edges that stay in most frames.

        Not all are required, because the scene beside an overlay is at times as dark as it.
        """
        edge_share = self._average_per_cell(edges) / len(frames)
        self._textured = edge_share > 0.05
        self._moving = self._textured & (self._average_per_cell(self.fixed) < 0.25 * edge_share)

    def _average_per_cell(self, image: np.ndarray) -> Image:
        size = max(self.width // _CELL_PX, 1), max(self.height // _CELL_PX, 1)
        return cv2.resize(image.astype(np.float32), size, interpolation=cv2.INTER_AREA)

    def scene_moves(self, overlay: Mask, at_least: float) -> bool:
        """Whether at least this share of the textured area outside the overlay moves."""
        scene = self._textured & (self._average_per_cell(overlay) == 0)
        return bool(scene.mean() > 0.1 and self._moving[scene].mean() >= at_least)

    def moves_around(self, box: Slices) -> bool:
        """Checks whether the scene around a box moves, judging by the nearest textured regions outside of the box.

        These may be far away, as for a logo on a plain sky.
        """
        inside = np.zeros((self.height, self.width), bool)
        inside[regions.expand_box(box, 1)] = True
        distance = cv2.distanceTransform((self._average_per_cell(inside) == 0).view(np.uint8), cv2.DIST_C, 3)
        outside = self._textured & (distance > 0)
        if outside.sum() < 32:
            return False

        nearest = outside & (distance <= max(np.partition(distance[outside], 31)[31], 3))
        return bool(self._moving[nearest].mean() >= 0.75)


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
        and regions.has_corners(evidence.gx[box][edges], evidence.gy[box][edges])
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
    activity = _ACTIVITY_GAIN * np.log1p(evidence.frames.std(0, dtype=np.float32))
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
    lines = regions.apply_morphology(regions.apply_morphology(is_edge, cv2.MORPH_OPEN, 1, 5), cv2.MORPH_CLOSE, 1, 7)

    lengths = (regions.apply_morphology(lines, cv2.MORPH_OPEN, 1, 17) * steps).sum(1)
    rows: list[int] = []
    for row in np.argsort(-lengths)[:24].tolist():
        if lengths[row] > 0 and 4 <= row < height - 4 and len(rows) < 6 and all(abs(row - other) > 2 for other in rows):
            rows.append(row)
    return [0, *sorted(rows), height], regions.apply_morphology(lines, cv2.MORPH_DILATE, 3, 1)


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
