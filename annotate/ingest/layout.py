"""Detects a video's layout, which is the part of its frames that shows the scene.

The layout is found from a few frames, before the video is cut. A split screen may affect only some shots, so
`split_screens` applies `find_seams` to each shot.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float32, Float64, Int16, UInt8

from ...shared.config import Config
from ...shared.source_map import Box, Size
from ..flow.dis import GrayscaleDis

Frames = Sequence[UInt8[np.ndarray, "h w"]]
"""The luma of some frames, which may have been shrunk."""
Lumas = Int16[np.ndarray, "N h w"]
Seam = tuple[str, float]
"""The direction of an edge that crosses the whole frame, and its position as a share of the frame."""

_BLACK, _FLAT = 32, 4
"""The largest luma of a black bar, and the largest change that encoding makes to a flat color."""
_MIN_BAR, _MAX_BAR = 0.015, 0.42
"""The thinnest and widest bar, as shares of a side.

Thinner ones are not worth a crop; portrait video in landscape has 0.34.
"""
_RINGING_PX = 8
"""The distance from an edge, in pixels, within which encoding disturbs a flat color."""
_SOFT_EDGE_PX = 4
"""The distance, in pixels, by which a blurred edge may spread to each side."""
_SEAM_RATIO = 1.6
"""The ratio of the luma step at a seam between two images to the steps within them."""
_SPLITS = (1 / 2, 1 / 3, 2 / 3)
_STEREO_WIDTH = 128
_WIDEST_FRAME = 1.9
"""A stereo frame that is no wider than this, relative to its height, has eyes that are squeezed to half their size."""
_EXPECTED = "expected one ordinary view (cut.layout.screen_unsupported)"
SPLIT_SCREEN = f"split screen: several videos in one frame, {_EXPECTED}"


class LayoutOptions(Config):
    """How to handle black bars, overlays, repeated frames and other changes that were made to a video after it was
    recorded."""

    crop: bool = True
    """Whether to crop black bars and blurred padding, and to keep only the first view of a stereo video."""
    drop_repeats: bool = True
    """Whether to drop frames that repeat the previous frame, as when 24 fps footage is stored at 30 fps."""
    mask_overlays: bool = True
    """Whether to mask logos, subtitles, tickers, inset videos and the corners around a round image. Masked pixels get
    no depth or motion labels."""
    undistort: bool = True
    """Whether to detect and remove the strong distortion of wide-angle lenses in videos whose intrinsics are
    unknown."""
    screen_unsupported: bool = True
    """Whether to skip 360° video, 180° video and split screens, which a single pinhole camera cannot describe."""


@dataclass(frozen=True, kw_only=True)
class Layout:
    """Says how to crop a video's frames to remove bars or a second stereo view, or why the video cannot be used."""

    crop: Box | None = None
    """The part of the frame that shows the scene; None for all of it."""
    stretch: float = 1.0
    """The factor on the pixel aspect ratio that restores a stereo view that was squeezed to half its size."""
    reason: str = ""
    """Why the video cannot be used; empty if it can."""


def find(
    frames: Frames,
    size: Size,
    pixel_aspect: float,
    options: LayoutOptions,
    *,
    splits: bool = False,
    confirm: bool = True,
    soft_bars: bool = True,
) -> Layout:
    """Detects black bars, blurred padding, stereo views and panoramas in a video from some of its frames.

    Args:
        frames: The luma of the frames.
        size: The height and width of the video.
        pixel_aspect: The width of a pixel divided by its height.
        options: Which layouts to crop and to refuse.
        splits: Whether a split screen in these frames makes the whole video unusable.
        confirm: Whether a bar on only one side must pass a second test, which tells it from dark scenery.
        soft_bars: Whether two black bars of the same width may have blurred edges.
    """
    nonblank_frames = _drop_blank_frames(frames)
    if not nonblank_frames or not (options.crop or options.screen_unsupported):
        return Layout()

    lumas = np.stack(nonblank_frames).astype(np.int16)
    _, height, width = lumas.shape
    left, top, right, bottom = scene_box(lumas, confirm=confirm, soft_bars=soft_bars)
    scene = lumas[:, top:bottom, left:right]

    # Of a stereo video, only the left or upper view is kept.
    stretch = 1.0
    reason = ""
    aspect = size[1] * pixel_aspect / size[0]
    if _is_stereo(scene.swapaxes(1, 2), side_by_side=True):
        right = (left + right) // 2
        stretch = 2.0 if aspect < _WIDEST_FRAME else 1.0
        if math.isclose(aspect, 2, rel_tol=0.01):
            reason = f"180° video: two square eyes side by side, {_EXPECTED}"
    elif _is_stereo(scene, side_by_side=False):
        bottom = (top + bottom) // 2
        stretch = 0.5 if aspect > 1.2 else 1.0
    elif splits and any(find_seams(nonblank_frames, confirm=False).values()):
        reason = SPLIT_SCREEN
    if _is_equirectangular(lumas[:, top:bottom, left:right]):
        reason = f"360° video: its left and right borders meet, {_EXPECTED}"

    if reason and options.screen_unsupported:
        return Layout(reason=reason)
    if not options.crop or (left, top, right, bottom) == (0, 0, width, height):
        return Layout()

    # The frames may have been shrunk, so convert the crop to pixels of the video.
    scale_x, scale_y = size[1] / width, size[0] / height
    crop = (
        math.ceil(left * scale_x),
        math.ceil(top * scale_y),
        math.floor(right * scale_x + 1e-6),
        math.floor(bottom * scale_y + 1e-6),
    )
    return Layout(crop=crop, stretch=stretch)


def find_seams(frames: Frames, *, confirm: bool) -> dict[Seam, bool]:
    """Finds lines that may divide a split screen: fixed, straight edges at a half or a third of the width or height.

    Returns for each line whether unrelated scenes move on its two sides. If not, it may be just a horizon or a door
    frame. With `confirm`, edges that are compression artifacts are ignored.
    """
    nonblank_frames = _drop_blank_frames(frames)
    if not nonblank_frames:
        return {}
    scene = _crop_padding(nonblank_frames)
    if min(scene.shape[1:]) < 96:
        return {}

    seams: dict[Seam, bool] = {}
    for direction, lumas in (("horizontal", scene), ("vertical", scene.swapaxes(1, 2))):
        for share in _SPLITS:
            row = round(share * lumas.shape[1])
            if _has_seam(lumas, row) and not (confirm and _is_block_edge(lumas, row)):
                seams[direction, share] = _separates_scenes(lumas, row)
    return seams


def _is_block_edge(lumas: Lumas, row: int) -> bool:
    """Checks whether the edge near `row` is a compression artifact: similar edges lie just above and below it."""
    steps = np.abs(np.diff(lumas[:, row - 20 : row + 20], axis=1)).mean((0, 2))
    above, at_row, below = (part.max() for part in np.split(steps, [16, 23]))
    return bool(at_row < _SEAM_RATIO * min(above, below))


def is_cut_in_one_pane(across_cut: Frames, seam: Seam) -> bool:
    """Checks whether a cut replaces the scene on only one side of a dividing line, which reveals a split screen.

    `across_cut` holds a frame before the cut and a frame after it, and `seam` is the dividing line.
    """
    direction, share = seam
    scene = _crop_padding(across_cut).astype(np.float32)
    scene = scene if direction == "horizontal" else scene.swapaxes(1, 2)
    scene -= scene.mean(2, keepdims=True)  # two plain skies above a horizon are not the same scene

    panes = np.split(scene, [round(share * scene.shape[1])], axis=1)
    replaced, continued = sorted(_correlation(*pane) for pane in panes)
    return replaced < 0.3 and continued > 0.8 and all(pane.std() > 2 * _FLAT for pane in panes)


def _crop_padding(frames: Frames) -> Int16[np.ndarray, "N rows columns"]:
    lumas = np.stack(frames).astype(np.int16)
    left, top, right, bottom = scene_box(lumas)
    return lumas[:, top:bottom, left:right]


def _drop_blank_frames(frames: Frames) -> Frames:
    """Drops fades and blank frames, which say nothing about a layout."""
    return [luma for luma in frames if np.ptp(luma[::4, ::4]) > 4 * _FLAT]


def scene_box(lumas: Lumas, *, confirm: bool = False, soft_bars: bool = False) -> Box:
    """Finds the box (left, top, right, bottom) that remains when letterbox bars and blurred padding are cropped.

    With `confirm`, a bar on only one side counts only if the scene does not reach into it. With `soft_bars`, two black
    bars of the same width need no sharp edges.
    """
    top, bottom = _find_scene_rows(lumas, confirm, soft_bars)
    left, right = _find_scene_rows(lumas[:, top:bottom].swapaxes(1, 2), confirm, soft_bars)

    scene = lumas[:, top:bottom, left:right]
    rows, columns = max(scene.shape[1] // 16, 1), max(scene.shape[2] // 16, 1)
    corners = (scene[:, ::y, ::x][:, :rows, :columns] for y in (1, -1) for x in (1, -1))
    if all(np.abs(corner - lumas[0, 0, 0]).mean() <= _FLAT for corner in corners):
        return 0, 0, lumas.shape[2], lumas.shape[1]  # an object before a plain background
    return left, top, right, bottom


def _find_scene_rows(lumas: Lumas, confirm: bool, soft_bars: bool) -> tuple[int, int]:
    """Detects letterbox bars or blurred padding at the top and bottom, and returns the row range between them.

    The range is `(first, end)`, with `end` excluded. With `confirm`, a bar on only one side counts only if the scene
    does not reach into it. With `soft_bars`, two black bars of the same width need no sharp edges.
    """
    height = lumas.shape[1]
    lumas = np.ascontiguousarray(lumas[:, :, :: max(lumas.shape[2] // 96, 1)])
    steps = np.abs(np.diff(lumas, axis=1)).mean((0, 2), dtype=np.float32)
    top, top_is_clean = _find_top_bar(lumas, steps)
    bottom, bottom_is_clean = _find_top_bar(lumas[:, ::-1], steps[::-1])

    if soft_bars and not (top and bottom):
        scene_rows = _find_rows_between_soft_bars(lumas, steps)
        if scene_rows:
            return scene_rows
    if not top and not bottom:
        blurred = _find_blurred_padding(lumas, steps)
        return blurred, height - blurred

    levels = np.median(lumas[:, 0]), np.median(lumas[:, -1])
    is_pair = top and bottom and abs(levels[0] - levels[1]) <= _FLAT
    if not (is_pair and (levels[0] <= _BLACK or abs(top - bottom) <= 2)):
        # By itself, a bar with text is a strip that covers the scene, and a bright one may be the sky or a table.
        top = top if top_is_clean and levels[0] <= _BLACK else 0
        bottom = bottom if bottom_is_clean and levels[1] <= _BLACK else 0
        if confirm and _scene_reaches_into(lumas[:, :top]):
            top = 0
        if confirm and _scene_reaches_into(lumas[:, ::-1][:, :bottom]):
            bottom = 0
    return top, height - bottom


def _find_rows_between_soft_bars(lumas: Lumas, steps: Float32[np.ndarray, " S"]) -> tuple[int, int] | None:
    """Detects two equally thick black bars at the top and bottom, even if their edges are blurred.

    Returns the row range `(first, end)` between them, or None if there are no such bars. Dark scenery is rarely
    symmetric, so it is enough that one of the bars ends at a straight edge.
    """
    height = lumas.shape[1]
    level = np.int16(np.median(lumas[:, 0]))
    if level > _BLACK or height < 8 * _RINGING_PX:
        return None
    is_black = np.abs(lumas - level) <= _FLAT
    black_share = np.quantile(is_black.mean(2), 0.2, axis=0, method="lower")  # a title may fill the frame
    max_rows = int(_MAX_BAR * height)
    top = _count_flat_rows(black_share[:max_rows])
    bottom = _count_flat_rows(black_share[::-1][:max_rows])
    if min(top, bottom) < max(_MIN_BAR * height, 3) or abs(top - bottom) > _RINGING_PX:
        return None

    top_edge = _find_soft_edge(black_share, steps, top)
    bottom_edge = _find_soft_edge(black_share[::-1], steps[::-1], bottom)
    if not (top_edge or bottom_edge):
        return None
    return top_edge or bottom_edge, height - (bottom_edge or top_edge)


def _find_soft_edge(black_share: Float64[np.ndarray, " h"], steps: Float32[np.ndarray, " S"], bar_rows: int) -> int:
    """Finds where a black bar at the top of the frame ends, even if its edge is blurred.

    Returns the first row of the scene, or 0 if there is no straight edge near row `bar_rows`. `black_share` is the
    share of black pixels in each row, and `steps` the mean luma difference between adjacent rows.
    """
    steepest = bar_rows - 1 + int(steps[bar_rows - 1 : bar_rows + _RINGING_PX].argmax())
    scene_row = steepest + _SOFT_EDGE_PX
    scene_step = np.median(steps[scene_row : scene_row + _RINGING_PX])

    # A vignette brightens gradually, and the outline of a round image crosses only a part of each row.
    if steps[steepest] < 1.5 * scene_step + _FLAT or black_share[scene_row] > 0.4:
        return 0
    is_in_edge = steps[steepest:scene_row] > scene_step + 0.2 * (steps[steepest] - scene_step)
    return steepest + int(is_in_edge.sum())


def _count_flat_rows(flat_share: Float64[np.ndarray, " h"]) -> int:
    """Counts the rows at the top that may be a bar, given the share of each row that has the bar's color."""
    # Text on a bar ends flat rows too, so the edge follows the last flat row that has mostly flat rows before it.
    is_bar = (flat_share > 0.9) & (flat_share.cumsum() > 0.8 * np.arange(1, len(flat_share) + 1))
    return int(np.flatnonzero(is_bar).max(initial=0)) + 1


def _scene_reaches_into(bar: Lumas) -> bool:
    """Checks whether a bar at the top has an uneven edge, as a dark ceiling or the night sky has."""
    if bar.shape[1] < 3:
        return False
    row_before_edge = bar[:, -3]  # resizing may have mixed the last two rows with the scene
    is_scene = np.abs(row_before_edge - np.median(bar)) > 4 * _FLAT
    return bool(np.median(is_scene.mean(1)) > 0.05)


def _find_top_bar(lumas: Lumas, steps: Float32[np.ndarray, " S"]) -> tuple[int, bool]:
    """Detects a letterbox bar at the top of the frames: rows of one flat color that end at a straight edge.

    Returns the bar's height (0 if there is none), and whether it is free of text. `steps` is the mean luma difference
    between adjacent rows.
    """
    height = lumas.shape[1]
    max_rows = int(_MAX_BAR * height)
    level = np.int16(np.median(lumas[:, 0]))
    if height < 24 or (np.abs(lumas[:, 0] - level) <= _FLAT).mean() < 0.6:
        return 0, False

    # The bar ends at the strongest edge near its last flat row.
    deviation = np.abs(lumas[:, : max_rows + _RINGING_PX + 4] - level)
    flat_share = np.quantile((deviation <= _FLAT).mean(2), 0.2, axis=0, method="lower")  # a title may fill the frame
    last_flat_row = _count_flat_rows(flat_share[:max_rows]) - 1
    end = last_flat_row + 1 + int(steps[last_flat_row : last_flat_row + _RINGING_PX + 1].argmax())

    before = deviation[:, max(end - 2, 0)]
    after = deviation[:, end + 1]
    is_straight = flat_share[end + 1 :][:3].max() < 0.6 and before.mean() < 0.3 * after.mean() < steps[end - 1]
    if not is_straight or np.median(before) > _FLAT or end < max(_MIN_BAR * height, 3):
        return 0, False
    return _skip_blended_row(steps, end), bool(flat_share[: max(end - _RINGING_PX, 1)].min() > 0.95)


def _skip_blended_row(steps: Float32[np.ndarray, " S"], row: int) -> int:
    """Returns `row`, the first after an edge, or the next row if resizing has blended `row` with the padding."""
    return row + int(steps[row] > 1.5 * steps[row + 1 : row + 4].mean() + 0.15 * steps[row - 1])


def _find_blurred_padding(lumas: Lumas, steps: Float32[np.ndarray, " S"]) -> int:
    """Returns the height of the equal blurred bands that pad a video at the top and bottom, or 0 if it has none.

    `steps` is the mean luma difference between adjacent rows.
    """
    height = lumas.shape[1]
    first, last = max(round(0.05 * height), 6), int(_MAX_BAR * height)
    if last <= first:
        return 0

    # Find the strongest pair of edges at the same distance from the top and the bottom.
    widened = np.maximum(steps, np.roll(steps, 1))  # the two sides may differ by a row
    row = first + 1 + int(np.minimum(steps, widened[::-1])[first:last].argmax())
    if not (_has_seam(lumas, row) or _has_seam(lumas, height - row)):
        return 0

    # Both bands must have much less detail than the scene, and end abruptly.
    detail = np.abs(np.diff(lumas, 2, axis=1)).mean((0, 2))
    for side_detail, side_steps in ((detail, steps), (detail[::-1], steps[::-1])):
        outside = np.quantile(side_detail[: row - 4], 0.9)
        inside = side_detail[row + 2 : height // 2].mean()
        around = np.median(np.r_[side_steps[row - 6 : row - 2], side_steps[row + 1 : row + 5]])
        if outside > min(0.5 * inside, 1.5) or side_steps[row - 2 : row + 1].max() < _SEAM_RATIO * around + 3:
            return 0
    return max(_skip_blended_row(steps, row), _skip_blended_row(steps[::-1], row))


def _has_seam(lumas: Lumas, row: int) -> bool:
    """Checks whether a sharp horizontal edge near `row` crosses most of the frame, as where two images are joined."""
    if not 8 <= row <= lumas.shape[1] - 8:
        return False
    steps = np.abs(np.diff(lumas[:, row - 8 : row + 8], axis=1)).mean(0)
    steps_by_strip = np.stack([strip.mean(1) for strip in np.array_split(steps, 8, axis=1)])
    is_step = steps_by_strip[:, 4:11] > _SEAM_RATIO * np.median(steps_by_strip, axis=1, keepdims=True) + 1
    return bool(is_step.mean(0).max() > 0.6)


def _is_stereo(lumas: Lumas, *, side_by_side: bool) -> bool:
    """Checks whether the upper and lower halves of the frames are the two views of a stereo video.

    To test for views that lie side by side, pass transposed frames and set `side_by_side`.
    """
    import cv2

    half = lumas.shape[1] // 2
    if not _has_seam(lumas, half):
        return False

    # Stereo views match once one of them is warped by the horizontal flow alone.
    search = GrayscaleDis(finest_scale=0, patch_stride=4, descents=12, refinements=0)
    similarities = []
    for luma in lumas[:: max(len(lumas) // 3, 1)].astype(np.uint8):
        eyes = (eye.T if side_by_side else eye for eye in (luma[:half], luma[-half:]))
        first, second = (cv2.resize(eye, (_STEREO_WIDTH, 96), interpolation=cv2.INTER_AREA) for eye in eyes)
        y, x = np.indices(first.shape, np.float32)
        warped = cv2.remap(second, x + search(first, second)[..., 0], y, cv2.INTER_LINEAR, None, cv2.BORDER_REPLICATE)
        details = (image - cv2.blur(image.astype(np.float32), (7, 7)) for image in (first, warped))
        similarities.append(_correlation(*details))
    return bool(np.median(similarities) > 0.7)


def _separates_scenes(lumas: Lumas, row: int) -> bool:
    """Checks whether unrelated scenes move above and below the horizontal edge at `row`, as in a split screen."""
    if len(lumas) < 3:
        return False

    splits = [round(share * lumas.shape[1]) for share in _SPLITS]
    steps = np.abs(np.diff(lumas, axis=1)).mean((0, 2))
    steps -= np.median(steps)
    elsewhere = np.abs(np.arange(len(steps))[:, None] - splits).min(1) > 4
    if steps[elsewhere].max() > 0.5 * steps[row - 4 : row + 3].max():  # one of many edges, as on a tiled wall
        return False

    # Changes over time must correlate less across the edge than within each side.
    rows = lumas[:, [row - 10, row - 4, row + 2, row + 8]].astype(np.float32)
    rows -= rows.mean(0)
    rows -= rows.mean(2, keepdims=True)  # a change of exposure is no motion
    far_above, above, below, far_below = rows.swapaxes(0, 1)
    within = min(_correlation(far_above, above), _correlation(below, far_below))
    return bool(min(above.std(), below.std()) > _FLAT and _correlation(above, below) < min(0.25, 0.75 * within))


def _is_equirectangular(lumas: Lumas) -> bool:
    """Detects 360° video, whose left and right borders meet and whose first and last rows are stretched poles."""
    _, height, width = lumas.shape
    if width < 1.5 * height or height < 16:
        return False
    left, second, right, inner = (lumas[:, :, column] for column in (0, 1, -1, width // 8))
    across = np.abs(left - right).mean()
    if across > 2 * np.abs(left - second).mean() + 1 or across > 0.3 * np.abs(left - inner).mean():
        return False

    # Two plain borders match too, so the scene must change beside each, and not symmetrically as in a vignette.
    offset = width // 16
    near_left = lumas[:, :, offset]
    near_right = lumas[:, :, -1 - offset]
    changes = np.abs((near_left - left, near_right - right, near_left - near_right)).mean((1, 2))
    if changes.min() < 1.5 * across + 1 or left.std(1).mean() < _FLAT:
        return False

    top, bottom, middle = (
        np.abs(rows[..., 4:] - rows[..., :-4]).mean() for rows in (lumas[:, 0], lumas[:, -1], lumas[:, 4:-4:8])
    )
    return bool(max(top, bottom) < 0.5 * middle)


def _correlation(a: np.ndarray, b: np.ndarray) -> float:
    """Computes the correlation coefficient of two zero-mean arrays."""
    return float((a * b).sum() / (np.sqrt((a * a).sum() * (b * b).sum()) + 1e-6))
