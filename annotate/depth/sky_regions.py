"""Outlines the regions at the top of one frame, and judges whether each of them is sky.

No single cue decides, because many depth networks give the sky the shape and the distance of a ceiling. All lengths are
in pixels of the grid of `warping.reduced`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

from ...shared.geometry.nearest import nearest
from ..flow import warping
from ..instances.segmenter import Masks, Prompts
from ..instances.tracking import MIN_PIXELS, MIN_QUALITY
from .scene_layers.static import COLOR_NOISE
from .views import Map

MAX_PROMPTS = 6
"""The most points at which SAM is prompted in a frame. Each takes 0.04 seconds on one core."""
TOP_SHARE = 0.06
"""The height of the band at the top of a frame in which the sky must begin, as a share of the frame's height."""
MAX_GRADIENT = 14
"""The largest difference within three pixels of a plain area, in gray levels."""
CLEAR_DETAIL, CLOUD_DETAIL, SCENERY_DETAIL = 1.0, 2.0, 3.0
"""The median `Frame.detail` that a clear sky and most clouds stay below, and that distant trees and houses exceed."""
NIGHT_CONTRAST = 8.0
"""A lit skyline has at least this many times the detail of the night sky. The walls below a ceiling have less."""
BLACK, MID_GRAY = 32, 128
"""The range of brightness of a certain night sky. A darker one looks like an unlit hall, a brighter one like haze."""
BLUE_RATIO = 1.35
"""The ratio of blue to red from which a region has the color of a clear sky, which few walls have."""
BRIGHT_SHARE, BRIGHTEST_SHARE = 0.7, 0.85
"""The share of the scene that the sky outshines by day: at least, and usually."""
SILHOUETTE_SHARE, BACKLIT_SHARE = 0.9, 0.5
"""The brightness of a skyline, relative to the sky beside it, below which it is distinct, and nearly a silhouette."""
MIN_REACH, FULL_REACH, BEYOND_REACH = 0.7, 0.85, 1.5
"""Ratios of a region's far end to that of the scene.

A network puts a sky at least at the first, and usually beyond the second. From the third, it is behind everything.
"""
MIN_SLOPE = 0.3
"""The size of `Frame.slope` from which a region is overhead or on the ground, and not upright."""
MIN_DEPTH_SHARE, MIN_BRIGHTNESS_SHARE = 0.5, 0.8
"""The least depth and brightness of a pixel that continues the sky, relative to the sky's.

Snow and sea are nearer, hazy hills darker.
"""
MAX_OCCLUDER_PX = 8
"""A sky that is not blue continues behind wires and branches up to this width. Its color is too common for more."""

Mask = Bool[np.ndarray, "h w"]


class Verdict(IntEnum):
    """How likely a region is to be sky."""

    SURFACE = 0
    UNLIKELY = 1
    """It counts as a surface, unless another frame shows that it is sky."""
    UNCERTAIN = 2
    SKY = 3


@dataclass(frozen=True, kw_only=True, eq=False)
class Frame:
    """One frame with its estimated depth, and the per-pixel cues that tell the sky from surfaces."""

    rgb: UInt8[np.ndarray, "h w 3"]
    z: Map
    """The depth, in units of the largest room. Pixels without depth are as far as the farthest others."""
    has_depth: Mask
    is_background: Mask
    """False on objects and overlays."""

    @cached_property
    def brightness(self) -> Map:
        """The blue channel, in which even a deep blue sky outshines sunlit land."""
        return self.rgb[..., 2].astype(np.float32)

    @cached_property
    def is_blue(self) -> Mask:
        return self.brightness > BLUE_RATIO * self.rgb[..., 0].clip(min=2 * BLACK)

    @cached_property
    def is_plain(self) -> Mask:
        return find_plain(self.rgb) & self.is_background

    @cached_property
    def detail(self) -> Map:
        """Each pixel's difference from the mean around it, in gray levels. The soft shading of clouds has little."""
        return np.abs(self.rgb - cv2.blur(self.rgb.astype(np.float32), (3, 3))).max(-1)

    @cached_property
    def slope(self) -> Map:
        """The downward gradient of ln z per frame height: positive overhead, 0 on walls, negative on the ground."""
        return np.gradient(np.log(self.z), axis=0) * len(self.z)


def find_plain(rgb: UInt8[np.ndarray, "h w 3"]) -> Mask:
    return cv2.morphologyEx(rgb, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).max(-1) < MAX_GRADIENT


def outline_regions(frame: Frame, predict: Callable[[Prompts], Masks] | None) -> list[Mask]:
    """Outlines the regions around the plain spots at the top of a frame, the widest and brightest spots first.

    SAM's outlines, from `predict`, include clouds. Without them, a region ends at the first edge.
    """
    size = frame.z.shape
    plain_areas = label_components(frame.is_plain)
    untried = frame.is_plain.copy()
    untried[max(round(TOP_SHARE * size[0]), 1) :] = False

    regions = [] if predict else [_join_bright_areas(frame, untried)]
    for _ in range(MAX_PROMPTS):
        if untried.sum() < MIN_PIXELS:
            break
        priority = cv2.blur(untried * (frame.brightness + BLACK), (15, 7), borderType=cv2.BORDER_CONSTANT) * untried
        row, column = np.unravel_index(priority.argmax(), size)
        region = plain_areas == plain_areas[row, column]
        if predict is not None:
            masks = predict(np.array([[(column + 0.5) / size[1], (row + 0.5) / size[0]]], np.float32))
            if masks.quality.max() > MIN_QUALITY:
                region = warping.resized(masks.logits[:, masks.quality.argmax()], size, cv2.INTER_LINEAR)[0] > 0

        untried &= _erode(~region, 2)
        untried[:, max(column - MAX_OCCLUDER_PX, 0) : column + MAX_OCCLUDER_PX] = False
        if predict is not None or region[row].mean() > 1 / 3:  # a narrow plain area may be part of any facade
            regions.append(region & frame.is_background & (frame.z >= MIN_DEPTH_SHARE * frame.z[row, column]))
    return [region for region in regions if _erode(region, 1).sum() >= MIN_PIXELS]


def _join_bright_areas(frame: Frame, at_top: Mask) -> Mask:
    """Joins the plain white or blue areas at the top of a frame, because clouds and twigs split a sky."""
    is_bright = frame.brightness > max(MID_GRAY, MIN_BRIGHTNESS_SHARE * _quantile(frame.brightness[at_top]))
    is_bright &= frame.brightness + COLOR_NOISE > frame.rgb.max(-1)
    is_far = frame.z >= MIN_DEPTH_SHARE * _quantile(frame.z[at_top & is_bright], 0.75)
    areas = label_components(frame.is_plain & is_bright & is_far)
    return fill_gaps(frame, np.isin(areas, areas[at_top]) & (areas > 0)) & is_bright


@dataclass(frozen=True, kw_only=True)
class _Cues:
    """What one frame shows about a region. The scene is the rest of the frame, without objects and overlays."""

    detail: float
    skyline_detail: float
    """The detail of the scene just beyond the outline."""
    brightness: float
    skyline_brightness: float
    """The brightness just beyond the outline, relative to that just within it."""
    outshone: float
    """The share of the scene that is no brighter than the region."""
    is_blue: bool
    width: float
    """The share of the frame's top that the region spans."""
    is_below_sky: bool
    """Whether something plain and brighter lies above much of the region, as above a hazy mountain."""
    is_backdrop: bool
    """Whether the region reaches the bottom of the frame without being blue, as a wall, fog or snow may."""
    reach: float
    """The ratio of the region's far end to that of the scene; infinite if the region has no depth."""
    is_behind_scene: bool
    """Whether even the region's near end lies beyond the scene, unlike that of a road."""
    slope: float
    is_outdoors: bool

    @property
    def is_wide(self) -> bool:
        return self.width > 0.5

    @property
    def is_overhead(self) -> bool:
        return self.slope > MIN_SLOPE or self.reach > BEYOND_REACH

    @property
    def has_skyline(self) -> bool:
        return self.skyline_detail > max(SCENERY_DETAIL, 2 * self.detail)


def _measure_cues(frame: Frame, region: Mask) -> _Cues:
    inside = _erode(region, 1)
    scene = ~region & frame.is_background
    skyline, within = nearest(inside, scene & _erode(~region, 2) & ~_erode(~region, 6))

    brightness = _quantile(frame.brightness[inside])
    is_blue = bool(frame.is_blue[inside].mean() > 0.5)
    is_brighter = MIN_BRIGHTNESS_SHARE * frame.brightness[0] > max(brightness, BLACK)
    is_brighter_top = scene[0] & frame.is_plain[0] & is_brighter
    far_end = _quantile(frame.z[inside], 0.9)
    scene_end = _quantile(frame.z[scene], 0.9) or far_end
    lacks_depth = bool(frame.has_depth[inside].mean() < 0.5)
    return _Cues(
        detail=_quantile(frame.detail[inside]),
        skyline_detail=_quantile(frame.detail[skyline]),
        brightness=brightness,
        skyline_brightness=_quantile(frame.brightness[skyline] / frame.brightness[within].clip(min=1)),
        outshone=1 - (frame.brightness[scene] > brightness + CLOUD_DETAIL).sum() / max(scene.sum(), 1),
        is_blue=is_blue,
        width=float(region[: len(region) // 10 + 1].any(0).mean()),
        is_below_sky=bool(is_brighter_top[region.any(0)].sum() > region[0].sum()),
        is_backdrop=bool(region[-2:].any()) and not is_blue,
        reach=np.inf if lacks_depth else far_end / scene_end,
        is_behind_scene=lacks_depth or _quantile(frame.z[inside], 0.1) > scene_end,
        slope=_quantile(frame.slope[inside]),
        is_outdoors=far_end > 1 or (lacks_depth and is_blue),
    )


def judge_region(frame: Frame, region: Mask) -> Verdict:
    """Judges from one frame whether a region is sky.

    The sky has little fine detail, is not on the ground, and reaches the far end of the scene. By day it outshines the
    scene, and at night it spans the frame above a lit skyline.
    """
    cues = _measure_cues(frame, region)

    # Clouds can have as much detail as hazy land, but only they turn the scene into a silhouette.
    is_backlight = cues.is_wide and cues.skyline_brightness < BACKLIT_SHARE
    max_detail = 2 * SCENERY_DETAIL if is_backlight else SCENERY_DETAIL
    is_ground = cues.slope < -MIN_SLOPE and not (cues.is_overhead and cues.is_behind_scene)
    if cues.detail > max_detail or is_ground or (cues.is_below_sky and not cues.is_wide):
        return Verdict.SURFACE

    is_clear_blue = cues.is_blue and (cues.detail < CLEAR_DETAIL or cues.skyline_brightness < BACKLIT_SHARE)
    if not is_clear_blue and cues.outshone < BRIGHT_SHARE:
        return _judge_dark_region(cues)
    if not cues.is_outdoors:
        return _judge_near_region(cues)

    # Haze has no distinct outline, and a bright facade is upright or ends before the street does.
    is_distinct = is_clear_blue or cues.skyline_brightness < SILHOUETTE_SHARE
    if not (is_distinct or (cues.is_wide and cues.is_overhead)):
        return Verdict.UNLIKELY
    if not (is_clear_blue or cues.is_overhead):
        is_last = cues.reach > 1 and cues.outshone > BRIGHTEST_SHARE
        return Verdict.UNCERTAIN if is_last or is_backlight else Verdict.UNLIKELY
    if not (is_clear_blue or cues.is_wide or cues.reach > FULL_REACH):
        return Verdict.UNCERTAIN if cues.reach > MIN_REACH else Verdict.UNLIKELY

    is_soft = is_backlight or cues.detail < CLOUD_DETAIL
    looks_open = is_clear_blue or is_backlight or cues.has_skyline or cues.reach > BEYOND_REACH
    return Verdict.SKY if is_distinct and is_soft and looks_open and not cues.is_backdrop else Verdict.UNCERTAIN


def _judge_dark_region(cues: _Cues) -> Verdict:
    """Judges a region that does not light the scene, and so can only be the sky at night or in a storm."""
    may_hide_skyline = cues.brightness < BLACK and cues.is_wide
    if not ((cues.has_skyline or may_hide_skyline) and cues.detail < CLOUD_DETAIL and cues.reach > MIN_REACH):
        return Verdict.SURFACE

    is_night = cues.is_overhead and cues.has_skyline and cues.skyline_detail > NIGHT_CONTRAST * cues.detail
    spans_frame = cues.width > 0.9
    if not cues.is_outdoors:
        return Verdict.UNCERTAIN if is_night and spans_frame else Verdict.UNLIKELY
    if is_night and spans_frame and BLACK < cues.brightness < MID_GRAY:
        return Verdict.SKY
    is_open = cues.is_wide and (cues.is_overhead or cues.detail < CLEAR_DETAIL)
    return Verdict.UNCERTAIN if is_night or is_open else Verdict.UNLIKELY


def _judge_near_region(cues: _Cues) -> Verdict:
    """Judges a bright region within the depth of a room. A network may put a whole landscape there."""
    if cues.is_backdrop or cues.reach < (MIN_REACH if cues.is_wide else FULL_REACH):
        return Verdict.UNLIKELY

    has_outline = cues.has_skyline or cues.skyline_brightness < BACKLIT_SHARE
    looks_open = cues.is_overhead and has_outline and cues.outshone > BRIGHTEST_SHARE
    if looks_open and cues.is_blue and cues.is_wide:
        return Verdict.SKY
    return Verdict.UNCERTAIN if looks_open or (cues.is_blue and cues.brightness > MID_GRAY) else Verdict.UNLIKELY


def fill_gaps(frame: Frame, sky: Mask) -> Mask:
    """Adds to a frame's sky what an outline leaves out: the sky behind wires and twigs, and the clouds within it."""
    if not sky.any():
        return sky

    brightness = np.median(frame.brightness[sky])
    may_be_sky = frame.is_background & (frame.brightness >= max(MIN_BRIGHTNESS_SHARE * brightness, BLACK))
    may_be_sky &= frame.z >= MIN_DEPTH_SHARE * np.median(frame.z[sky])

    # Add the plain areas that continue the sky's color, except water, hazy land and what the outline cuts off.
    areas = label_components(frame.is_plain & may_be_sky)
    is_ground = mean_by_region(areas, frame.slope < -MIN_SLOPE) > 0.5
    is_land = mean_by_region(areas, frame.detail > CLEAR_DETAIL + np.median(frame.detail[sky]) / 2) > 0.5
    areas *= ~is_ground & ~is_land & ~np.isin(areas, areas[sky])
    added = sky
    while added.any():
        added = np.isin(areas, areas[_match_nearest_color(frame, sky, areas > 0)])
        sky = sky | added

    # Add the pixels at boundaries and in narrow gaps.
    sky |= _match_nearest_color(frame, sky, may_be_sky & ~frame.is_plain & ~_erode(~sky, MAX_OCCLUDER_PX))

    # Fill the bright holes that do not reach the bottom of the frame.
    holes = label_components(~sky)
    return sky | (may_be_sky & (mean_by_region(holes, may_be_sky) > 0.9) & ~np.isin(holes, holes[-1]))


def _match_nearest_color(frame: Frame, sky: Mask, wanted: Mask) -> Mask:
    """Marks the `wanted` pixels outside the sky mask that have about the same color as the nearest sky pixel.

    A pixel that is not blue must also lie within `MAX_OCCLUDER_PX` of the sky.
    """
    beyond, source = nearest(sky & frame.is_plain, wanted & ~sky)
    is_near = frame.is_blue[beyond] | (np.hypot(*np.subtract(beyond, source)) < MAX_OCCLUDER_PX)
    difference = np.abs(frame.rgb[beyond].astype(np.int16) - frame.rgb[source]).max(-1)
    continues = np.zeros_like(sky)
    continues[beyond] = is_near & (difference < MAX_GRADIENT)
    return continues


def mean_by_region(ids: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Gives each pixel the mean of `values` over all pixels with its ID."""
    return (np.bincount(ids.ravel(), values.ravel()) / np.bincount(ids.ravel()).clip(1))[ids]


def label_components(mask: Mask) -> np.ndarray:
    return cv2.connectedComponents(mask.view(np.uint8), connectivity=4)[1]


def _erode(mask: Mask, radius_px: int) -> Mask:
    return cv2.erode(mask.view(np.uint8), np.ones((2 * radius_px + 1,) * 2, np.uint8)) > 0


def _quantile(values: np.ndarray, share: float = 0.5) -> float:
    """Returns a quantile, by default the median, or 0 if there are no values."""
    return float(np.quantile(values, share)) if values.size else 0.0
