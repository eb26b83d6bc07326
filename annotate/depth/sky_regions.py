"""Outlines the regions at the top of a frame that may be sky, and fills the gaps in them.

All lengths are in pixels of the grid of `FlowGrid.reduced`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import repeat

import cv2
import numpy as np
from jaxtyping import UInt8

from ...shared.geometry import stacks
from ...shared.geometry.nearest import nearest
from ..instances.segmenter import Masks, PredictMasks, Prompts, predict_in_few_calls
from ..instances.tracking import MIN_PIXELS, MIN_QUALITY
from .areas import MAX_GRADIENT, Mask, erode, find_plain, label_components, mean_by_region, quantile
from .scene_layers.static import COLOR_NOISE
from .views import Map

MAX_PROMPTS = 6
"""The most points at which SAM is prompted in a frame. Each takes 0.04 seconds on one core."""
TOP_SHARE = 0.06
"""The height of the band at the top of a frame in which the sky must begin, as a share of the frame's height."""
CLEAR_DETAIL = 1.0
"""The median `Frame.detail` that a clear sky stays below."""
BLACK, MID_GRAY = 32, 128
"""The range of brightness of a certain night sky. A darker one looks like an unlit hall, a brighter one like haze."""
BLUE_RATIO = 1.35
"""The ratio of blue to red from which a region has the color of a clear sky, which few walls have."""
MIN_SLOPE = 0.3
"""The size of `Frame.slope` from which a region is overhead or on the ground, and not upright."""
MIN_DEPTH_SHARE, MIN_BRIGHTNESS_SHARE = 0.5, 0.8
"""The least depth and brightness of a pixel that continues the sky, relative to the sky's.

Snow and sea are nearer, hazy hills darker.
"""
MAX_OCCLUDER_PX = 8
"""A sky that is not blue continues behind wires and branches up to this width. Its color is too common for more."""

Spot = tuple[int, int]
"""The row and the column of a pixel."""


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


def outline_regions(frames: Mapping[int, Frame], predict: PredictMasks | None) -> list[list[Mask]]:
    """Outlines the regions around the plain spots at the top of each frame, the widest and brightest spots first.

    SAM's outlines, from `predict`, include clouds. Without them, a region ends at the first edge. The keys of `frames`
    are those of `predict`. A spot depends on the earlier outlines of its frame, so a call has one spot of each frame.
    """
    searches = {k: _Search(frame, has_sam=predict is not None) for k, frame in frames.items()}
    for _ in range(MAX_PROMPTS):
        spots = {k: search.choose_spot() for k, search in searches.items() if search.has_untried_spots}
        prompts = {k: _to_prompt(spot, frames[k].z.shape) for k, spot in spots.items()}
        outlines = repeat(None) if predict is None else predict_in_few_calls(predict, prompts)
        for (k, spot), masks in zip(spots.items(), outlines):
            searches[k].add_region(spot, masks)
    return [[mask for mask in search.regions if erode(mask, 1).sum() >= MIN_PIXELS] for search in searches.values()]


def _to_prompt(spot: Spot, size: tuple[int, ...]) -> Prompts:
    row, column = spot
    return np.array([[(column + 0.5) / size[1], (row + 0.5) / size[0]]], np.float32)


class _Search:
    """The regions that have been outlined in one frame, and the plain spots at its top that are left to try."""

    def __init__(self, frame: Frame, *, has_sam: bool) -> None:
        self._frame = frame
        self._plain_areas = label_components(frame.is_plain)
        self._untried = frame.is_plain.copy()
        self._untried[max(round(TOP_SHARE * len(frame.z)), 1) :] = False
        self.regions = [] if has_sam else [_join_bright_areas(frame, self._untried)]

    @property
    def has_untried_spots(self) -> bool:
        return bool(self._untried.sum() >= MIN_PIXELS)

    def choose_spot(self) -> Spot:
        """Returns the widest and brightest spot that has not been tried."""
        brightness = self._untried * (self._frame.brightness + BLACK)
        priority = cv2.blur(brightness, (15, 7), borderType=cv2.BORDER_CONSTANT) * self._untried
        row, column = np.unravel_index(priority.argmax(), priority.shape)
        return int(row), int(column)

    def add_region(self, spot: Spot, masks: Masks | None) -> None:
        """Adds the region around a spot: SAM's best mask for it if that is good, and otherwise its plain area."""
        frame = self._frame
        row, column = spot
        region = self._plain_areas == self._plain_areas[spot]
        if masks is not None and masks.quality.max() > MIN_QUALITY:
            region = stacks.resized(masks.logits[:, masks.quality.argmax()], frame.z.shape, cv2.INTER_LINEAR)[0] > 0

        self._untried &= erode(~region, 2)
        self._untried[:, max(column - MAX_OCCLUDER_PX, 0) : column + MAX_OCCLUDER_PX] = False
        if masks is not None or region[row].mean() > 1 / 3:  # a narrow plain area may be part of any facade
            self.regions.append(region & frame.is_background & (frame.z >= MIN_DEPTH_SHARE * frame.z[spot]))


def _join_bright_areas(frame: Frame, at_top: Mask) -> Mask:
    """Joins the plain white or blue areas at the top of a frame, because clouds and twigs split a sky."""
    is_bright = frame.brightness > max(MID_GRAY, MIN_BRIGHTNESS_SHARE * quantile(frame.brightness[at_top]))
    is_bright &= frame.brightness + COLOR_NOISE > frame.rgb.max(-1)
    is_far = frame.z >= MIN_DEPTH_SHARE * quantile(frame.z[at_top & is_bright], 0.75)
    areas = label_components(frame.is_plain & is_bright & is_far)
    return fill_gaps(frame, np.isin(areas, areas[at_top]) & (areas > 0)) & is_bright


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
    sky |= _match_nearest_color(frame, sky, may_be_sky & ~frame.is_plain & ~erode(~sky, MAX_OCCLUDER_PX))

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
