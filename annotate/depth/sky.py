"""Finds the sky of a clip: it has no parallax, and it follows the cameras' rotation.

MoGe-2 marks the sky itself. Other networks give it a finite depth, often that of a ceiling. For them, smooth regions of its colors
at the top of the frames are candidates. Those with parallax are surfaces, and the network's depth over the whole clip must put the
others behind the scene. Every frame then takes its sky from the frames that look in the same direction.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow, RawDepth
from ...shared.geometry.nearest import box_of, nearest
from ...shared.geometry.solver import cauchy_weight
from ..cameras.flags import WITHOUT_PARALLAX
from ..flow import warping
from ..flow.pairs import read
from .layers.static import COLOR_NOISE, choose_anchors
from .views import Map, PosedFrames

MAX_GRADIENT = 14
"""The largest gradient of the sky, in gray levels across three grid points. The grid is that of `warping.reduced`."""
MIN_PARALLAX_PX, MIN_FLOW_GAIN = 2.0, 0.5
"""The least residual of a region with parallax under rotation, in grid points, and the least gain of its flow, in gray levels."""
OUTDOORS_M, OUTDOORS_RATIO = 8.0, 3.0
"""The depth beyond which no ceiling or wall lies: in meters, and for a network without meters in units of `_Candidates.z`."""
BEHIND_RATIO = 1.2
"""The least ratio of a blue sky's depth to the scene's. It holds even where a network takes the clip for a room."""
MIN_DEPTH_SHARE, MIN_BRIGHTNESS_SHARE = 0.5, 0.8
"""The least depth and blue level of a sky pixel, relative to the sky's usual ones. Snow and sea are nearer, hazy hills darker."""
MAX_OCCLUDER_PX = 8
"""A white sky continues behind wires and branches up to this width, in grid points. Its color is too common for more."""
COLOR_BINS = 16
"""The bins of a color histogram in each channel."""

Mask = Bool[np.ndarray, "h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class _Candidates:
    """The regions of one frame that may be sky."""

    rgb: UInt8[np.ndarray, "h w 3"]
    regions: Int32[np.ndarray, "h w"]
    """The IDs of the smooth, sky-colored regions without parallax; 0 elsewhere."""
    at_top: Mask
    """The regions that touch the top of the frame."""
    is_blue: Mask
    """True on blue pixels, except in regions that reach the bottom of the frame, as a backdrop does."""
    z: Map
    """The network's depth in units of the rest of the frame."""
    unit: float
    """The network's median depth of the rest of the frame."""


def find_sky(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"] | None:
    """The sky of all frames. None if it came with none, and no depth network has seen the clip."""
    raw = clip.raw_depth
    instances = clip.instances
    if instances is not None and instances.sky is not None:
        return instances.sky
    if raw is None or not raw.from_network or clip.flow is None or clip.cameras is None:
        return None
    flow = warping.reduced(clip.flow)
    sky = np.zeros(clip.shape, bool)
    seen = list(raw.frames or range(len(clip.rgb)))
    views = PosedFrames.of(clip).resize((flow.forward.shape[1], flow.forward.shape[2]))
    keys = [seen[k] for k in choose_anchors(len(seen))]
    if raw.marks_sky:
        sky[seen] = ~raw.valid[seen]
        masks = warping.resized_mask(sky[keys], views.size)
    else:
        has_parallax = WITHOUT_PARALLAX.isdisjoint(clip.cameras.flags)
        masks = _choose_sky([_find_candidates(raw, views, flow if has_parallax else None, t) for t in keys], raw)
    if masks.any():
        odds = _color_odds(views.rgb[keys], masks)
        for t in set(range(len(sky))).difference(seen if raw.marks_sky else ()):
            sky[t] = _refine(_vote(views, t, keys, masks), clip.rgb[t], odds)
    return sky if instances is None else sky & (instances.ids == 0)  # a white shirt has the colors of a cloud


def _has_sky_colors(rgb: UInt8[np.ndarray, "h w 3"]) -> Mask:
    """True for bright colors from white to blue, but not for the pure blue of lamps and screens."""
    red, green, blue = np.moveaxis(rgb.astype(np.int16), -1, 0)
    return (
        (blue > 120) & (blue > green - COLOR_NOISE) & (np.minimum(green, blue) > red - COLOR_NOISE) & (5 * red > blue)
    )


def _is_blue(rgb: UInt8[np.ndarray, "*batch 3"]) -> Bool[np.ndarray, "*batch"]:
    return rgb[..., 2] > 1.35 * rgb[..., 0]


def _is_plain_sky(rgb: UInt8[np.ndarray, "h w 3"]) -> Mask:
    gradient = cv2.morphologyEx(rgb, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8))
    return _has_sky_colors(rgb) & (gradient.max(-1) < MAX_GRADIENT)


def _find_candidates(raw: RawDepth, views: PosedFrames, flow: Flow | None, t: int) -> _Candidates:
    """The regions of one frame that may be sky. Without `flow`, parallax is not tested."""
    regions = cv2.connectedComponents(_is_plain_sky(views.rgb[t]).view(np.uint8), connectivity=4)[1].astype(np.int32)
    for other in {max(t - KEY_STRIDE, 0), min(t + KEY_STRIDE, len(views.rgb) - 1)} - {t}:
        if flow is not None:
            regions *= ~_has_parallax(regions, views, flow, t, other)
    is_blue = _is_blue(views.rgb[t])
    at_top, at_bottom = (np.isin(regions, rows[rows > 0]) for rows in (regions[:2], regions[-1]))
    at_top &= is_blue | ~at_bottom  # white from top to bottom is a wall, fog or snow
    (z,) = warping.resized(raw.z[t : t + 1], views.size)
    rest = z if at_top.all() else z[~at_top]
    if raw.inverse:  # its shift is unknown, so what is farthest is put at four units
        least = float(np.quantile(z, 0.01))
        z = 1 / ((z - least).clip(min=0) / max(float(rest.mean()) - least, 1e-9) + 0.25)
        unit = 1.0
    else:
        unit = float(np.median(rest)) + 1e-9
    return _Candidates(
        rgb=views.rgb[t], regions=regions, at_top=at_top, is_blue=is_blue & ~at_bottom, z=z / unit, unit=unit
    )


def _has_parallax(regions: Int32[np.ndarray, "h w"], views: PosedFrames, flow: Flow, t: int, other: int) -> Mask:
    """True on the regions whose shading follows the flow to another frame, and not the cameras' rotation.

    Flow alone does not tell: on a plain sky it is that of whatever stands before it.
    """
    by_flow = warping.trace(flow, other, t).coordinates
    by_rotation, is_inside = _rotate(views, t, other)
    is_plain = _is_plain_sky(views.rgb[other]).view(np.uint8)
    is_seen = is_inside & (
        warping.nearest_values(is_plain, by_flow) & warping.nearest_values(is_plain, by_rotation) > 0
    )
    sizes = np.bincount(regions[is_seen], minlength=regions.max() + 1).clip(1)

    def average(values: np.ndarray) -> np.ndarray:
        return (np.bincount(regions[is_seen], values[is_seen], len(sizes)) / sizes)[regions]

    here, there = (views.rgb[one].mean(-1, dtype=np.float32) for one in (t, other))
    changes = (here - read(there, *at) for at in (by_rotation, by_flow))
    of_rotation, of_flow = (average(np.abs(change - average(change))) for change in changes)  # the exposure may change
    parallax_px = average(np.hypot(*np.subtract(by_flow, by_rotation)))
    return (parallax_px > MIN_PARALLAX_PX) & (of_rotation > of_flow + MIN_FLOW_GAIN)


def _rotate(views: PosedFrames, t: int, other: int) -> tuple[warping.Coordinates, Mask]:
    """Where another frame shows what is infinitely far behind the pixels of frame t, and whether that is inside it."""
    at, log_z = views.project(np.full(views.size, np.inf, np.float32), t, other)
    return at, ~np.isnan(log_z)


def _choose_sky(frames: list[_Candidates], raw: RawDepth) -> Bool[np.ndarray, "K h w"]:
    """The sky of these frames. Whether there is one is decided for all together: a network's scale jumps between frames."""
    at_top = np.stack([frame.at_top for frame in frames])
    z, rgb, is_blue = (np.stack(maps)[at_top] for maps in zip(*((f.z, f.rgb, f.is_blue) for f in frames)))
    far = OUTDOORS_M / np.median([frame.unit for frame in frames]) if raw.metric else OUTDOORS_RATIO
    if not len(z) or np.mean(z > np.where(is_blue, far if raw.inverse else min(far, BEHIND_RATIO), far)) < 0.5:
        return np.zeros_like(at_top)
    return np.stack([_grow(frame, MIN_BRIGHTNESS_SHARE * float(np.median(rgb[:, 2]))) for frame in frames])


def _grow(frame: _Candidates, min_blue: float) -> Mask:
    """The sky mask of a frame, grown from the candidates at its top: across occluders by color, and over enclosed clouds."""
    if not frame.at_top.any():
        return frame.at_top
    is_far = frame.z >= MIN_DEPTH_SHARE * np.quantile(frame.z[:2][frame.at_top[:2]], 0.75)
    may_be_sky = is_far & (frame.rgb[..., 2] >= min_blue)
    regions = frame.regions * may_be_sky
    sky = added = frame.at_top & may_be_sky
    while added.any():
        added = np.isin(regions, regions[_continue_colors(frame.rgb, sky, regions > 0)])
        sky = sky | added
    sky |= _continue_colors(frame.rgb, sky, may_be_sky & ~_is_plain_sky(frame.rgb))  # boundaries and narrow gaps
    holes = cv2.connectedComponents((~sky).view(np.uint8), connectivity=4)[1].astype(np.intp)
    other_colors = np.bincount(holes.ravel(), ~_has_sky_colors(frame.rgb).ravel()) / np.bincount(holes.ravel()).clip(1)
    return sky | (may_be_sky & (other_colors < 0.1)[holes] & ~np.isin(holes, holes[-1]))


def _continue_colors(rgb: UInt8[np.ndarray, "h w 3"], sky: Mask, wanted: Mask) -> Mask:
    """True at the wanted pixels outside the sky that have the color of the nearest pixel of the sky."""
    beyond, source = nearest(sky, wanted & ~sky)
    is_near = _is_blue(rgb[beyond]) | (np.hypot(*np.subtract(beyond, source)) < MAX_OCCLUDER_PX)
    continues = np.zeros_like(sky)
    continues[beyond] = is_near & (np.abs(rgb[beyond].astype(np.int16) - rgb[source]).max(-1) < MAX_GRADIENT)
    return continues


def _vote(views: PosedFrames, t: int, keys: list[int], masks: Bool[np.ndarray, "K h w"]) -> Map:
    """The share of the `keys` frames that call each pixel of frame t sky. A frame votes where it shows the same color."""
    votes = np.zeros(views.size, np.float32)
    total = np.full(views.size, 0.1, np.float32)
    for key, mask in zip(keys, masks):
        at, is_inside = _rotate(views, t, key)
        weight = is_inside * cauchy_weight(views.compare_colors(t, key, at) ** 2, COLOR_NOISE)
        votes += weight * warping.nearest_values(mask.view(np.uint8), at)
        total += weight
    return votes / total


def _refine(share: Map, rgb: UInt8[np.ndarray, "H W 3"], odds: Float32[np.ndarray, " B"]) -> Bool[np.ndarray, "H W"]:
    """The sky at full size from a coarse estimate of it, 0 to 1. Near its boundary the color decides."""
    near = cv2.resize(cv2.GaussianBlur(share, (0, 0), 2.5), rgb.shape[1::-1])
    likely = np.zeros(near.shape, bool)
    box = box_of(near > 0)
    likely[box] = near[box] * odds[color_bins(rgb[box])] > 1 - near[box]
    return cv2.medianBlur(likely.view(np.uint8), 3).view(bool)


def _color_odds(rgb: UInt8[np.ndarray, "K h w 3"], sky: Bool[np.ndarray, "K h w"]) -> Float32[np.ndarray, " B"]:
    """For each bin of colors, how many times more frequent it is in the sky than elsewhere."""
    bins = color_bins(rgb)
    inside, outside = (np.bincount(bins[mask], minlength=COLOR_BINS**3) / max(mask.sum(), 1) for mask in (sky, ~sky))
    return ((inside + 1e-5) / (outside + 1e-4)).clip(0.02, 20).astype(np.float32)


def color_bins(rgb: UInt8[np.ndarray, "*batch 3"]) -> np.ndarray:
    """The index of each color in a histogram of `COLOR_BINS`³ bins."""
    red, green, blue = np.moveaxis((rgb // (256 // COLOR_BINS)).astype(np.uint16), -1, 0)
    return (red * COLOR_BINS + green) * COLOR_BINS + blue
