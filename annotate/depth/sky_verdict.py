"""Judges from one frame whether an outlined region is sky.

No single cue decides, because many depth networks give the sky the shape and the distance of a ceiling.
"""

from dataclasses import dataclass
from enum import IntEnum

import numpy as np

from ...shared.geometry.nearest import nearest
from .areas import Mask, erode, quantile
from .sky_regions import BLACK, CLEAR_DETAIL, MID_GRAY, MIN_BRIGHTNESS_SHARE, MIN_SLOPE, Frame

CLOUD_DETAIL, SCENERY_DETAIL = 2.0, 3.0
"""The median `Frame.detail` that most clouds stay below, and that distant trees and houses exceed."""
NIGHT_CONTRAST = 8.0
"""A lit skyline has at least this many times the detail of the night sky. The walls below a ceiling have less."""
BRIGHT_SHARE, BRIGHTEST_SHARE = 0.7, 0.85
"""The share of the scene that the sky outshines by day: at least, and usually."""
SILHOUETTE_SHARE, BACKLIT_SHARE = 0.9, 0.5
"""The brightness of a skyline, relative to the sky beside it, below which it is distinct, and nearly a silhouette."""
MIN_REACH, FULL_REACH, BEYOND_REACH = 0.7, 0.85, 1.5
"""Ratios of a region's far end to that of the scene.

A network puts a sky at least at the first, and usually beyond the second. From the third, it is behind everything.
"""


class Verdict(IntEnum):
    """How likely a region is to be sky."""

    SURFACE = 0
    UNLIKELY = 1
    """It counts as a surface, unless another frame shows that it is sky."""
    UNCERTAIN = 2
    SKY = 3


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
    def spans_frame(self) -> bool:
        return self.width > 0.9

    @property
    def is_backlight(self) -> bool:
        return self.is_wide and self.skyline_brightness < BACKLIT_SHARE

    @property
    def is_clear_blue(self) -> bool:
        """Whether the region is blue, and smoother or brighter than hazy land."""
        return self.is_blue and (self.detail < CLEAR_DETAIL or self.skyline_brightness < BACKLIT_SHARE)

    @property
    def is_overhead(self) -> bool:
        return self.slope > MIN_SLOPE or self.reach > BEYOND_REACH

    @property
    def has_skyline(self) -> bool:
        return self.skyline_detail > max(SCENERY_DETAIL, 2 * self.detail)


def _measure_cues(frame: Frame, region: Mask) -> _Cues:
    inside = erode(region, 1)
    scene = ~region & frame.is_background
    skyline, within = nearest(inside, scene & erode(~region, 2) & ~erode(~region, 6))

    brightness = quantile(frame.brightness[inside])
    is_blue = bool(frame.is_blue[inside].mean() > 0.5)
    is_brighter = MIN_BRIGHTNESS_SHARE * frame.brightness[0] > max(brightness, BLACK)
    is_brighter_top = scene[0] & frame.is_plain[0] & is_brighter
    far_end = quantile(frame.z[inside], 0.9)
    scene_end = quantile(frame.z[scene], 0.9) or far_end
    lacks_depth = bool(frame.has_depth[inside].mean() < 0.5)
    return _Cues(
        detail=quantile(frame.detail[inside]),
        skyline_detail=quantile(frame.detail[skyline]),
        brightness=brightness,
        skyline_brightness=quantile(frame.brightness[skyline] / frame.brightness[within].clip(min=1)),
        outshone=1 - (frame.brightness[scene] > brightness + CLOUD_DETAIL).sum() / max(scene.sum(), 1),
        is_blue=is_blue,
        width=float(region[: len(region) // 10 + 1].any(0).mean()),
        is_below_sky=bool(is_brighter_top[region.any(0)].sum() > region[0].sum()),
        is_backdrop=bool(region[-2:].any()) and not is_blue,
        reach=np.inf if lacks_depth else far_end / scene_end,
        is_behind_scene=lacks_depth or quantile(frame.z[inside], 0.1) > scene_end,
        slope=quantile(frame.slope[inside]),
        is_outdoors=far_end > 1 or (lacks_depth and is_blue),
    )


def judge_region(frame: Frame, region: Mask) -> Verdict:
    """Judges from one frame whether a region is sky.

    The sky has little fine detail, is not on the ground, and reaches the far end of the scene. By day it outshines the
    scene, and at night it spans the frame above a lit skyline.
    """
    cues = _measure_cues(frame, region)

    # Clouds can have as much detail as hazy land, but only they turn the scene into a silhouette.
    max_detail = 2 * SCENERY_DETAIL if cues.is_backlight else SCENERY_DETAIL
    is_ground = cues.slope < -MIN_SLOPE and not (cues.is_overhead and cues.is_behind_scene)
    if cues.detail > max_detail or is_ground or cues.is_below_sky:
        return Verdict.SURFACE

    if not cues.is_clear_blue and cues.outshone < BRIGHT_SHARE:
        return _judge_dark_region(cues)
    if not cues.is_outdoors:
        return _judge_near_region(cues)
    return _judge_far_region(cues)


def _judge_far_region(cues: _Cues) -> Verdict:
    """Judges a bright or clear blue region beyond the depth of a room."""
    # Haze has no distinct outline, and a bright facade is upright or ends before the street does.
    is_distinct = cues.is_clear_blue or cues.skyline_brightness < SILHOUETTE_SHARE
    if not (is_distinct or (cues.is_wide and cues.is_overhead)):
        return Verdict.UNLIKELY
    if not (cues.is_clear_blue or cues.is_overhead):
        is_last = cues.reach > 1 and cues.outshone > BRIGHTEST_SHARE
        return Verdict.UNCERTAIN if is_last or cues.is_backlight else Verdict.UNLIKELY
    if not (cues.is_clear_blue or cues.is_wide or cues.reach > FULL_REACH):
        return Verdict.UNCERTAIN if cues.reach > MIN_REACH else Verdict.UNLIKELY

    looks_open = cues.is_clear_blue or cues.is_backlight or cues.has_skyline or cues.reach > BEYOND_REACH
    return Verdict.SKY if is_distinct and looks_open and not cues.is_backdrop else Verdict.UNCERTAIN


def _judge_dark_region(cues: _Cues) -> Verdict:
    """Judges a region that does not light the scene, and so can only be the sky at night or in a storm."""
    may_have_skyline = cues.has_skyline or cues.brightness < BLACK
    if not may_have_skyline or cues.detail >= CLOUD_DETAIL or cues.reach <= MIN_REACH:
        return Verdict.SURFACE

    is_night = cues.is_overhead and cues.skyline_detail > NIGHT_CONTRAST * cues.detail
    if is_night and cues.spans_frame:
        return Verdict.SKY if cues.is_outdoors and BLACK < cues.brightness < MID_GRAY else Verdict.UNCERTAIN
    return Verdict.UNCERTAIN if cues.is_outdoors and (is_night or cues.is_wide) else Verdict.UNLIKELY


def _judge_near_region(cues: _Cues) -> Verdict:
    """Judges a bright region within the depth of a room. A network may put a whole landscape there."""
    if cues.reach < (MIN_REACH if cues.is_wide else FULL_REACH):
        return Verdict.UNLIKELY

    has_outline = cues.has_skyline or cues.skyline_brightness < BACKLIT_SHARE
    looks_open = cues.is_overhead and has_outline and cues.outshone > BRIGHTEST_SHARE
    if looks_open and cues.is_blue and cues.is_wide:
        return Verdict.SKY
    return Verdict.UNCERTAIN if looks_open or (cues.is_blue and cues.brightness > MID_GRAY) else Verdict.UNLIKELY
