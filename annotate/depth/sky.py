"""Finds the sky of a clip: it has no parallax, and it follows the cameras' rotation.

MoGe-2 marks the sky itself. Other networks give it a finite depth, often that of a ceiling. For them, smooth regions of
its colors at the top of the frames are candidates, and those with parallax are surfaces. The others are sky only with
evidence from both depth and color: the network puts them beyond any room, and they are blue or outshine the scene. With
less, they are uncertain.
"""

from dataclasses import dataclass
from typing import Literal

import cv2
import numpy as np
from jaxtyping import Bool, Int32, UInt8

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow, RawDepth
from ...shared.geometry.nearest import nearest
from ..cameras.flags import WITHOUT_PARALLAX
from ..flow import warping
from ..flow.fields import read
from . import far_masks
from .scene_layers.static import COLOR_NOISE, choose_reference_frames
from .views import Map, PosedFrames

MIN_BLUE, BLUE_RATIO = 120, 1.35
"""The least blue level of the sky, and the ratio of blue to red from which it is blue and not white."""
MAX_GRADIENT = 14
"""The largest gradient of the sky, in gray levels across three grid points. The grid is that of `warping.reduced`."""
MIN_PARALLAX_PX, MIN_FLOW_GAIN = 2.0, 0.5
"""The thresholds above which a region has parallax, and so is not sky.

Its flow must differ from that of the camera's rotation by `MIN_PARALLAX_PX` grid points, and must lower the photometric
error by `MIN_FLOW_GAIN` gray levels.
"""
OUTDOORS_M, OUTDOORS_RATIO = 8.0, 3.0
"""The largest depth of a ceiling or wall: in meters, and for relative depth in units of `_SkyCandidates.z`."""
OUTSHONE_SHARE = 0.9
"""A white sky is at least as bright as this share of the scene that it lights. Hazy hills are not."""
MIN_DEPTH_SHARE, MIN_BRIGHTNESS_SHARE = 0.5, 0.8
"""The least depth and blue level of a sky pixel, relative to the sky's usual ones.

Snow and sea are nearer, hazy hills darker.
"""
MAX_OCCLUDER_PX = 8
"""A white sky continues behind wires and branches up to this width, in grid points.

Its color is too common for more.
"""

Mask = Bool[np.ndarray, "h w"]
Verdict = Literal["sky", "uncertain", "surface"]


@dataclass(frozen=True, kw_only=True, eq=False)
class _SkyCandidates:
    """The regions of one frame that may be sky."""

    rgb: UInt8[np.ndarray, "h w 3"]
    regions: Int32[np.ndarray, "h w"]
    """The IDs of the smooth, sky-colored regions without parallax; 0 elsewhere."""
    at_top: Mask
    """The regions that touch the top of the frame. If one also touches the bottom, only its blue pixels count."""
    z: Map
    """The network's depth, divided by `unit`."""
    unit: float
    """The network's median depth outside `at_top`, or 1 for relative inverse depth."""


def find_sky(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"] | None:
    """Returns the sky mask of each frame.

    The mask comes with the instances, or else from a depth network that marks the sky, or else from depth and color.
    Returns None if the instances have none and the clip lacks network depth, flow or cameras.
    """
    raw = clip.raw_depth
    instances = clip.instances
    if instances is not None and instances.sky is not None:
        return instances.sky
    if raw is None or not raw.from_network or clip.flow is None or clip.cameras is None:
        return None

    sky = _propagate_network_sky(clip, raw) if raw.marks_sky else _segment_sky_like_regions(clip, raw, "sky")
    return sky if instances is None else sky & (instances.ids == 0)  # a white shirt has the colors of a cloud


def find_uncertain(clip: AnnotatedClip, raw: RawDepth) -> Bool[np.ndarray, "T H W"]:
    """Marks the regions that may be either sky or a surface, so that their depth can be down-weighted.

    The masks are empty if the clip already has sky, or if the depth network marks the sky itself.
    """
    has_sky = clip.motion is not None and clip.motion.sky is not None and clip.motion.sky.any()
    return np.zeros(clip.shape, bool) if has_sky or raw.marks_sky else _segment_sky_like_regions(clip, raw, "uncertain")


def _downsample_clip(clip: AnnotatedClip, raw: RawDepth) -> tuple[Flow, PosedFrames, list[int]]:
    """Returns the flow and the posed frames at a low resolution, and the numbers of the frames to search for sky."""
    assert clip.flow is not None
    flow = warping.reduced(clip.flow)
    depth_frames = raw.frames or range(len(clip.rgb))
    views = PosedFrames.from_clip(clip).resize((flow.forward.shape[1], flow.forward.shape[2]))
    return flow, views, [depth_frames[k] for k in choose_reference_frames(len(depth_frames))]


def _propagate_network_sky(clip: AnnotatedClip, raw: RawDepth) -> Bool[np.ndarray, "T H W"]:
    """Returns a sky mask for every frame, from a depth network that marks the sky as invalid pixels.

    If the network ran on only some frames, their masks are propagated to the others.
    """
    depth_frames = list(raw.frames or range(len(clip.rgb)))
    if len(depth_frames) == len(clip.rgb):
        return ~raw.valid

    _, views, keyframes = _downsample_clip(clip, raw)
    masks = warping.resized_mask(~raw.valid[keyframes], views.size)
    sky = far_masks.propagate_masks(
        clip.rgb, views, keyframes, masks, set(range(len(clip.rgb))).difference(depth_frames)
    )
    sky[depth_frames] = ~raw.valid[depth_frames]
    return sky


def _segment_sky_like_regions(clip: AnnotatedClip, raw: RawDepth, wanted: Verdict) -> Bool[np.ndarray, "T H W"]:
    """Returns masks of the regions at the top of a clip's frames that look like sky.

    One verdict is reached for the whole clip: the regions are "sky", a "surface" such as a ceiling, or "uncertain". The
    masks are empty unless that verdict equals `wanted`.
    """
    assert clip.cameras is not None
    flow, views, keyframes = _downsample_clip(clip, raw)
    has_parallax = WITHOUT_PARALLAX.isdisjoint(clip.cameras.flags)
    candidates = [_find_sky_candidates(raw, views, flow if has_parallax else None, t) for t in keyframes]
    if _classify_sky_candidates(candidates, raw) != wanted:
        return np.zeros(clip.shape, bool)

    blue = np.concatenate([frame.rgb[frame.at_top, 2] for frame in candidates])
    masks = np.stack([_grow_sky_mask(frame, MIN_BRIGHTNESS_SHARE * float(np.median(blue))) for frame in candidates])
    return far_masks.propagate_masks(clip.rgb, views, keyframes, masks, range(len(clip.rgb)))


def _has_sky_colors(rgb: UInt8[np.ndarray, "h w 3"]) -> Mask:
    """Marks the bright colors from white to blue."""
    red, green, blue = np.moveaxis(rgb.astype(np.int16), -1, 0)
    return (blue > MIN_BLUE) & (blue > green - COLOR_NOISE) & (np.minimum(green, blue) > red - COLOR_NOISE)


def _is_blue(rgb: UInt8[np.ndarray, "*batch 3"]) -> Bool[np.ndarray, "*batch"]:
    return rgb[..., 2] > BLUE_RATIO * rgb[..., 0]


def _is_plain_sky(rgb: UInt8[np.ndarray, "h w 3"]) -> Mask:
    gradient = cv2.morphologyEx(rgb, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    return _has_sky_colors(rgb) & (gradient.max(-1) < MAX_GRADIENT)


def _find_sky_candidates(raw: RawDepth, views: PosedFrames, flow: Flow | None, t: int) -> _SkyCandidates:
    """Finds the regions of frame t that may be sky: they are smooth, white or blue, and have no parallax.

    Without `flow`, parallax is not tested.
    """
    regions = cv2.connectedComponents(_is_plain_sky(views.rgb[t]).view(np.uint8), connectivity=4)[1].astype(np.int32)
    if flow is not None:
        for other in {max(t - KEY_STRIDE, 0), min(t + KEY_STRIDE, len(views.rgb) - 1)} - {t}:
            regions *= ~_has_parallax(regions, views, flow, t, other)

    is_blue = _is_blue(views.rgb[t])
    at_top, at_bottom = (np.isin(regions, rows[rows > 0]) for rows in (regions[:2], regions[-1]))
    at_top &= is_blue | ~at_bottom  # white from top to bottom is a wall, fog or snow

    # Express the depth relative to the rest of the frame.
    (z,) = warping.resized(raw.z[t : t + 1], views.size)
    rest = z if at_top.all() else z[~at_top]
    if raw.inverse:  # its shift is unknown, so what is farthest is put one unit beyond any room
        farthest = float(z.min())
        z = 1 / ((z - farthest).clip(min=0) / max(float(rest.mean()) - farthest, 1e-9) + 1 / (OUTDOORS_RATIO + 1))
        unit = 1.0
    else:
        unit = float(np.median(rest)) + 1e-9
    return _SkyCandidates(rgb=views.rgb[t], regions=regions, at_top=at_top, z=z / unit, unit=unit)


def _has_parallax(regions: Int32[np.ndarray, "h w"], views: PosedFrames, flow: Flow, t: int, other: int) -> Mask:
    """Marks the regions with parallax, for which optical flow explains frame `other` better than pure rotation does.

    The photometric error decides. Flow alone would not tell, because a plain sky takes on the flow of the foreground.
    """
    by_flow = warping.trace(flow, other, t).coordinates
    by_rotation, is_inside = far_masks.project_at_infinity(views, t, other)
    is_plain = _is_plain_sky(views.rgb[other]).view(np.uint8)
    is_seen = is_inside & (
        warping.nearest_values(is_plain, by_flow) & warping.nearest_values(is_plain, by_rotation) > 0
    )
    sizes = np.bincount(regions[is_seen], minlength=regions.max() + 1).clip(1)

    def region_mean(values: np.ndarray) -> np.ndarray:
        return (np.bincount(regions[is_seen], values[is_seen], len(sizes)) / sizes)[regions]

    # Each region's mean change in brightness is subtracted, because the exposure may change.
    gray, other_gray = (views.rgb[frame].mean(-1, dtype=np.float32) for frame in (t, other))
    changes = (gray - read(other_gray, *at) for at in (by_rotation, by_flow))
    rotation_error, flow_error = (region_mean(np.abs(change - region_mean(change))) for change in changes)
    parallax_px = region_mean(np.hypot(*np.subtract(by_flow, by_rotation)))
    return (parallax_px > MIN_PARALLAX_PX) & (rotation_error > flow_error + MIN_FLOW_GAIN)


def _classify_sky_candidates(frames: list[_SkyCandidates], raw: RawDepth) -> Verdict:
    """Classifies the sky-like regions at the top of the frames as sky, uncertain or a surface, by depth and color.

    All frames are classified together, because a depth network's scale jumps between them.
    """
    at_top = np.stack([frame.at_top for frame in frames])
    if not at_top.any():
        return "surface"

    z = np.median(np.stack([frame.z for frame in frames])[at_top])
    rgb = np.stack([frame.rgb for frame in frames])
    is_blue = np.median(_is_blue(rgb[at_top])) > 0

    # What lies within the depth of a room may be a wall or a ceiling.
    max_indoor_z = OUTDOORS_M / np.median([frame.unit for frame in frames]) if raw.metric else OUTDOORS_RATIO
    if z <= max_indoor_z:
        is_behind_scene = z > 1
        return "uncertain" if is_blue and is_behind_scene else "surface"

    # A white sky is brighter than the scene that it lights.
    blue = rgb[..., 2]
    is_outshone = blue[~at_top] <= np.median(blue[at_top]) + COLOR_NOISE
    return "sky" if is_blue or is_outshone.sum() >= OUTSHONE_SHARE * is_outshone.size else "uncertain"


def _grow_sky_mask(frame: _SkyCandidates, min_blue: float) -> Mask:
    """Segments the sky in one frame by region growing, starting from the sky-like regions at the top edge.

    The mask continues past thin occluders such as wires, and includes clouds that it surrounds. Pixels whose blue
    channel is below `min_blue` are never sky.
    """
    if not frame.at_top.any():
        return frame.at_top

    is_far = frame.z >= MIN_DEPTH_SHARE * np.quantile(frame.z[:2][frame.at_top[:2]], 0.75)
    may_be_sky = is_far & (frame.rgb[..., 2] >= min_blue)

    # Add whole regions as long as they continue the sky's color.
    regions = frame.regions * may_be_sky
    sky = added = frame.at_top & may_be_sky
    while added.any():
        added = np.isin(regions, regions[_match_nearest_sky_color(frame.rgb, sky, regions > 0)])
        sky = sky | added

    # Add the pixels at boundaries and in narrow gaps.
    sky |= _match_nearest_sky_color(frame.rgb, sky, may_be_sky & ~_is_plain_sky(frame.rgb))

    # Fill the sky-colored holes that do not reach the bottom of the frame.
    holes = cv2.connectedComponents((~sky).view(np.uint8), connectivity=4)[1].astype(np.intp)
    other_colors = np.bincount(holes.ravel(), ~_has_sky_colors(frame.rgb).ravel()) / np.bincount(holes.ravel()).clip(1)
    return sky | (may_be_sky & (other_colors < 0.1)[holes] & ~np.isin(holes, holes[-1]))


def _match_nearest_sky_color(rgb: UInt8[np.ndarray, "h w 3"], sky: Mask, wanted: Mask) -> Mask:
    """Marks the `wanted` pixels outside the sky mask that have about the same color as the nearest sky pixel.

    A pixel that is not blue must also lie within `MAX_OCCLUDER_PX` of the sky.
    """
    beyond, source = nearest(sky, wanted & ~sky)
    is_near = _is_blue(rgb[beyond]) | (np.hypot(*np.subtract(beyond, source)) < MAX_OCCLUDER_PX)
    continues = np.zeros_like(sky)
    continues[beyond] = is_near & (np.abs(rgb[beyond].astype(np.int16) - rgb[source]).max(-1) < MAX_GRADIENT)
    return continues
