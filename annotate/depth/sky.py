"""Finds the sky: in the frames that a depth network saw, and from there in the others.

MoGe-2 marks the sky itself. Other networks give it a finite depth, often that of a ceiling. For them the sky is a smooth region at
the top of the frame that is blue and behind the scene, or white and too far away for a ceiling. Snow, sea and concrete have its
colors too, but they are nearer, or reach down to the bottom of the frame.
"""

import cv2
import numpy as np
from jaxtyping import Bool, Float32, UInt8

from annotate.depth import between
from annotate.flow import warping
from annotate.flow.pairs import read
from shared.clip import AnnotatedClip, RawDepth
from shared.geometry.nearest import box_of

MAX_GRADIENT = 14
"""Of the sky: gray levels across three pixels, on the grid of the tracks."""
MIN_BLUE_SHARE = 0.3
"""Of a sky with clouds."""
MAX_OTHER_COLORS = 0.1
"""The share of a cloud that is neither white nor blue."""
OUTDOORS_M = 8.0
AS_FAR = 0.5
"""All of the sky has this share of the depth that it has at the top of the frame. Networks vary it by less."""
MIN_AREA = 0.003
"""As a share of the frame."""
COLOR_BINS = 16

Mask = Bool[np.ndarray, "h w"]


def find_sky(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"] | None:
    """The sky of all frames. None if it came with none, and no depth network has seen the clip."""
    raw, instances = clip.raw_depth, clip.instances
    if instances is not None and instances.sky is not None:
        return instances.sky
    if raw is None or not raw.from_network or clip.flow is None:
        return None
    flow, sky = warping.reduced(clip.flow), np.zeros(clip.shape, bool)
    frames, grid = list(raw.frames or range(len(sky))), flow.forward.shape[1:3]
    # A network's scale can jump from indoors to outdoors in single frames, so the clip's is taken.
    median_z = float(np.quantile(np.median(raw.z[frames, ::8, ::8], (1, 2)), 0.5, method="lower"))
    for t in frames:
        sky[t] = ~raw.valid[t] if raw.marks_sky else _guess_sky(clip.rgb[t], raw, t, grid, median_z)
    if not sky.any():
        return sky
    odds = _color_odds(clip.rgb[frames], sky[frames])
    coarse = warping.resized(sky.view(np.uint8) * np.uint8(255), grid)
    for t, sides in warping.from_both_sides(flow, frames, grid):
        carried = sum(share * read(coarse[seen], *at) for seen, share, at, _ in sides) / 255
        sky[t] = _refine(np.asarray(carried, np.float32), clip.rgb[t], odds)
    return sky if instances is None else sky & (instances.ids == 0)  # a white shirt has the colors of a cloud


def _guess_sky(rgb: UInt8[np.ndarray, "H W 3"], raw: RawDepth, t: int, grid: tuple[int, ...], median_z: float) -> Mask:
    small, z = (cv2.resize(image, grid[::-1], interpolation=cv2.INTER_AREA) for image in (rgb, raw.z[t]))
    is_smooth = cv2.morphologyEx(small, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).max(-1) < MAX_GRADIENT
    red, green, blue = np.moveaxis(small.astype(np.float32), -1, 0)
    is_blue = (blue > 120) & (blue > 1.35 * red) & (blue > green + 5) & (red > 0.2 * blue)
    is_white = (red > 125) & (blue > red - 8) & (green > red - 8) & (green < blue + 8)
    if raw.inverse:
        is_far = z < 0.05 * np.median(z)
        z = between.guess_depth(z)
    else:
        is_far = raw.metric & (z > np.median(z) * max(OUTDOORS_M / max(median_z, 1e-6), 0.8))
    is_behind = z > np.median(z)
    _, regions = cv2.connectedComponents((is_smooth & (is_blue | is_white)).view(np.uint8), connectivity=4)
    sky = np.zeros(grid, bool)
    for number in set(regions[:2].ravel().tolist()) - set(regions[-1].tolist()) - {0}:
        region = regions == number
        is_blue_sky = is_blue[region].mean() > MIN_BLUE_SHARE and is_behind[region].mean() > 0.5
        if region.mean() > MIN_AREA and (is_blue_sky or is_far[region].mean() > 0.5):
            sky |= region
    if not sky.any():
        return np.zeros(rgb.shape[:2], bool)
    is_as_far = z >= AS_FAR * np.quantile(z[:2][sky[:2]], 0.75)
    sky = (sky | _find_clouds(sky, is_blue | is_white)) & is_as_far
    return _refine(sky.astype(np.float32), rgb, _color_odds(small[None], sky[None]))


def _find_clouds(sky: Mask, has_colors: Mask) -> Mask:
    """Clouds have texture: they are the holes of the sky that have its colors. What reaches the bottom is the ground."""
    count, holes = cv2.connectedComponents((~sky).view(np.uint8), connectivity=4)
    other_colors = np.bincount(holes.ravel(), ~has_colors.ravel(), count) / np.bincount(holes.ravel()).clip(1)
    return (other_colors < MAX_OTHER_COLORS)[holes.astype(np.intp)] & (holes != holes[-1, 0])


def _refine(share: Float32[np.ndarray, "h w"], rgb: UInt8[np.ndarray, "H W 3"], odds: np.ndarray) -> Mask:
    """The sky at full size from a coarse estimate of it, 0 to 1. Near its boundary the color decides."""
    near = cv2.resize(cv2.GaussianBlur(share, (0, 0), 2.5), rgb.shape[1::-1])
    likely, box = np.zeros(near.shape, bool), box_of(near > 0)
    likely[box] = near[box] * odds[_color_bins(rgb[box])] > 1 - near[box]
    return cv2.medianBlur(likely.view(np.uint8), 3).view(bool)


def _color_odds(rgb: UInt8[np.ndarray, "K h w 3"], sky: Bool[np.ndarray, "K h w"]) -> Float32[np.ndarray, " B"]:
    """For each bin of colors, how many times more frequent it is in the sky than elsewhere."""
    bins = _color_bins(rgb)
    inside, outside = (np.bincount(bins[mask], minlength=COLOR_BINS**3) / max(mask.sum(), 1) for mask in (sky, ~sky))
    return ((inside + 1e-5) / (outside + 1e-4)).clip(0.02, 20).astype(np.float32)


def _color_bins(rgb: UInt8[np.ndarray, "*batch 3"]) -> np.ndarray:
    red, green, blue = np.moveaxis((rgb // (256 // COLOR_BINS)).astype(np.uint16), -1, 0)
    return (red * COLOR_BINS + green) * COLOR_BINS + blue
